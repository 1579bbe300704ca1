"""Records in a job's log what the tasks on each machine could reach outside the job.

`--reuse` must know whether a result may depend on outside data, such as the network, grid:// or a
shared folder, because that data may have changed. Such access is called *exposure*.

A machine reports its exposure with its results, as the flags of `exposure_flags`. They describe all
of the job's processes there, because a task may cache what it has read for later tasks. For each
machine and flag, a note in the log holds the lowest stage that has a result with that flag. The
note precedes that result, and a job writes only a few notes however many tasks it has.

For example, if a machine's first result with a flag belongs to stage 3, all its results from stage
3 on count as exposed.

A log from 0.1.0 has no such notes, so their absence alone proves nothing. Each leader therefore
logs a marker with the number of its term (its epoch).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from grid.ipc import exposure_flags
from grid.replication.state.events import JobEvent, Noted, Notes
from grid.replication.state.job_state import TOLD_MAX

_LEADER = "reports exposure:"


class Exposure:
    """Writes the notes of one leader."""

    def __init__(self, record: Callable[[JobEvent], None]) -> None:
        """`record` appends an event to the log."""
        self._notes: Notes = {}
        self._record = record
        self._lowest_stages: dict[tuple[bytes, int], int] = {}
        """The lowest stage that this leader has seen for each (peer, flag)."""

    def begin(self, epoch: int, notes: Notes) -> None:
        """Record that the leader of this term writes the notes. The log has `notes` so far."""
        self._notes = notes
        self._record(Noted(f"{_LEADER}{epoch}", b""))

    def add(self, peer: bytes, stage: int, flags: int) -> None:
        """Note that `peer` has a result of `stage`. Call this before the result is recorded."""
        for flag in exposure_flags.OUTSIDE if flags else ():
            if flags & flag and stage < self._lowest_stages.get((peer, flag), stage + 1):
                self._lowest_stages[peer, flag] = stage
                if stage < _stage_in_note(self._notes.get(_key(peer, flag)), stage + 1):
                    self._record(Noted(_key(peer, flag), b"%d" % stage))


def is_recorded(notes: Notes) -> bool:
    """Return True if any of a job's leaders has recorded what reuse needs."""
    return any(key.startswith(_LEADER) for key in notes)


def is_complete(notes: Notes, epochs: Iterable[int]) -> bool:
    """Return True if no note can be missing. `epochs` are those in which the job had a leader.

    The first leader doesn't count. If it wrote no notes, it logged no `StageOpened.key` either, so
    its stages count as changed anyway.
    """
    reported = all(f"{_LEADER}{epoch}" in notes for epoch in epochs if epoch > 1)
    # A state with `TOLD_MAX` notes ignores further ones.
    return reported and len(notes) < TOLD_MAX


def flags_of(notes: Notes, peer: bytes, stage: int) -> int:
    """Return the flags for the results that `peer` has contributed to a stage."""
    return sum(
        flag
        for flag in exposure_flags.OUTSIDE
        if _stage_in_note(notes.get(_key(peer, flag)), stage + 1) <= stage
    )


def _key(peer: bytes, flag: int) -> str:
    return f"exposed:{peer.hex()}:{flag}"


def _stage_in_note(note: bytes | None, default: int) -> int:
    if note is None:
        return default
    # A malformed note counts as stage 0, so that all results count as exposed.
    return int(note[:18]) if note.isdigit() else 0
