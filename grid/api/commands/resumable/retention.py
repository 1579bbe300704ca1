"""Decides which of a program's snapshots are kept. This module does no I/O.

The problem. A snapshot from the middle of a save is useless, and whether a save was under way is
only a guess. A slow save may be spread over many snapshots, of which several look complete. If each
of those displaced its predecessor, the last complete save would be gone when it is needed.

The approach. No snapshot is dropped for being superseded. All are kept until they exceed a limit on
their number or their bytes. That costs little, because the snapshots of one save consist of pieces
of the old version and of the new one, which they share. At a limit, the guesses only choose what to
give up first. These snapshots are never given up:

- the newest, the last safe one, and the *spare*, which is the last quiet one with an earlier save;
- the spares from before an interruption, until an attempt has shown that it can use its files;
- while older snapshots are being tried (see `trial.py`), all that existed before.

Of the others, two kinds go last: the last one in which a file was closed that is now being written,
and, unless bytes are short, those from which attempts have lately started with success. The rest
are valued by how long the folder has stayed as they show it, divided by their age. A program
computes for longer than it pauses within a save, so a complete save outlasts the partial ones after
it, and yields in the end to the complete ones after it.

For example, a program computes for a minute, and then rewrites 30 files with a pause of six seconds
after each. Every pause gets a quiet snapshot. The record keeps the last nine of those, and the one
from before the save. Together they have less than two versions of the 30 files.
"""

from __future__ import annotations

from collections import Counter
from typing import Final

from grid.ipc.progress import ProgramSnapshot, Progress

SNAPSHOTS_MAX: Final = 10
"""A failure that has nothing to do with the snapshots may cost one start for each of them.

Those after `Progress.restart_key` are counted apart. Each start may write a few files, and a series
of failed starts would otherwise displace the one snapshot that works.
"""
VERSIONS_MAX: Final = 3
"""The snapshots may together have this many times the bytes of the largest. They may also have one
such version more than those have that are never given up.
"""
SLACK_BYTES: Final = 8 << 20
"""The bytes that are allowed on top. Small files are part of the listing, and are seldom shared."""
BLOB_NAMES_MAX: Final = 5000
"""The snapshots that may be given up name at most this many blobs, or the record, which is saved
every few seconds, would get large.
"""


def add(record: Progress, snapshot: ProgramSnapshot) -> None:
    """Make `snapshot` the newest, and drop others if a limit is exceeded."""
    kept = record.snapshots()
    last = record.newest
    if last is not None and (last.is_quiet or last == record.spare):
        _extend_period(record, last, snapshot)
        has_earlier_save = record.spare is not None and record.spare.generation < last.generation
        if last.generation < snapshot.generation or not has_earlier_save:
            record.spare = last
    record.newest = snapshot
    _keep_within_limits(record, [snapshot, *kept])


def mark_safe(record: Progress) -> None:
    """Record that two machines have the newest snapshot."""
    if record.safe != record.newest:
        kept = record.snapshots()
        record.safe = record.newest
        _keep_within_limits(record, kept)


def switch_to(record: Progress, snapshot: ProgramSnapshot | None) -> None:
    """Let the program's next files derive from a kept snapshot or from none, and drop nothing."""
    kept = record.snapshots()
    record.newest = record.spare = snapshot
    _keep(record, kept)


def pin_spare(record: Progress) -> None:
    """Keep the spare until `record.pinned` is cleared, because the program was interrupted."""
    if record.spare is not None and record.spare.worked_s not in record.pinned:
        record.pinned = [*record.pinned[:1], record.spare.worked_s]


def drop_after(record: Progress, key: float, snapshot: ProgramSnapshot | None) -> None:
    """Switch to `snapshot`, and drop all that were taken after the one with this key."""
    switch_to(record, snapshot)
    if record.safe is not None and record.safe.worked_s > key:
        record.safe = None
    _keep(record, [each for each in record.snapshots() if each.worked_s <= key])


def make_room(record: Progress) -> None:
    """Drop all snapshots that may be given up, because the machine has no room for a new one."""
    _keep(record, [each for each in record.snapshots() if _is_needed(record, each)])


def _extend_period(record: Progress, last: ProgramSnapshot, snapshot: ProgramSnapshot) -> None:
    """Record that the folder has stayed as `last` shows it until about the time of `snapshot`."""
    # What an attempt does with an older snapshot may yet be dropped.
    if record.search is not None and record.search.return_key is not None:
        return
    began_s, _ = record.still_periods.pop(last.worked_s, (last.worked_s, 0.0))
    is_same_save = snapshot.is_quiet and snapshot.generation == last.generation
    heir = snapshot if is_same_save else last
    record.still_periods[heir.worked_s] = began_s, snapshot.worked_s


def _is_needed(record: Progress, snapshot: ProgramSnapshot) -> bool:
    """Return True for a snapshot that is never given up."""
    search = record.search
    if search and search.return_key is not None and snapshot.worked_s <= search.last_key:
        return True
    is_pinned = snapshot.worked_s in record.pinned
    return is_pinned or snapshot in (record.newest, record.spare, record.safe)


def _keep_within_limits(record: Progress, kept: list[ProgramSnapshot]) -> None:
    """Keep as many of these snapshots as the limits allow. They are ordered from the latest."""
    needed = [each for each in kept if _is_needed(record, each)]
    optional = [each for each in kept if not _is_needed(record, each)]
    version_bytes = max((_bytes_of([each]) for each in kept), default=0)
    bytes_max = SLACK_BYTES + max(VERSIONS_MAX * version_bytes, _bytes_of(needed) + version_bytes)
    while optional:
        is_too_large = _bytes_of(kept) > bytes_max
        blob_names = sum(len(each.blobs) for each in optional)
        has_long_record = len(optional) > 1 and blob_names > BLOB_NAMES_MAX
        candidates = optional if is_too_large or has_long_record else _surplus(record, kept)
        if not candidates:
            break
        least = _least_valuable(record, candidates, kept, by_bytes=is_too_large)
        optional.remove(least)
        kept.remove(least)
    _keep(record, kept)


def _surplus(record: Progress, kept: list[ProgramSnapshot]) -> list[ProgramSnapshot]:
    """Return the snapshots of which one must go because of `SNAPSHOTS_MAX`."""
    earlier = [each for each in kept if each.worked_s <= (record.restart_key or 0.0)]
    later = [each for each in kept if each not in earlier]
    crowded = [each for group in (earlier, later) if len(group) > SNAPSHOTS_MAX for each in group]
    return [each for each in crowded if not _is_needed(record, each)]


def _least_valuable(
    record: Progress,
    optional: list[ProgramSnapshot],
    kept: list[ProgramSnapshot],
    *,
    by_bytes: bool,
) -> ProgramSnapshot:
    """Return the snapshot to give up. With `by_bytes`, weigh each against the bytes it frees."""
    now_s = kept[0].worked_s
    users = Counter(blob for each in kept for blob in each.blobs)
    last_closed = [
        next((each for each in kept if name not in each.open_files), None)
        for name in kept[0].open_files
    ]

    def value(snapshot: ProgramSnapshot) -> tuple[bool, float]:
        key = snapshot.worked_s
        began_s, ended_s = record.still_periods.get(key, (key, key))
        # The added second orders the snapshots that have no period by their age.
        worth = (1 + ended_s - began_s) / (1 + max(0.0, now_s - ended_s))
        if by_bytes:
            worth /= 1 + sum(size for blob, size in snapshot.blobs.items() if users[blob] == 1)
        return snapshot in last_closed or (key in record.origins and not by_bytes), worth

    return min(optional, key=value)


def _bytes_of(snapshots: list[ProgramSnapshot]) -> int:
    sizes = {blob: size for each in snapshots for blob, size in each.blobs.items()}
    return sum(sizes.values())


def _keep(record: Progress, kept: list[ProgramSnapshot]) -> None:
    """Make these the record's snapshots. They must include its newest, spare and safe one."""
    named = record.newest, record.spare, record.safe
    record.fallbacks = [each for each in reversed(kept) if each not in named]
    keys = {each.worked_s for each in kept}
    record.still_periods = {key: each for key, each in record.still_periods.items() if key in keys}
