"""Finds the files that a job has made or changed, and holds them against the limits on output.

A job that passes a limit is warned while it runs, but it is not ended: the files may be temporary,
and its other work is still of use. If it is over a limit at its end, as many files as fit come home,
and the job fails with an error that counts the rest.

The job's processes may be running, so its folders are read through `trees` alone. The search runs
in a thread of the peer. No single step of it may hold the GIL for long, even with a million files,
or the peer would miss its heartbeats and lose the job.
"""

from __future__ import annotations

import heapq
import os
import stat
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import accumulate
from pathlib import Path
from typing import TYPE_CHECKING, Final, TypeAlias

import trio

from grid.api.folders import changes
from grid.ipc import umask
from grid.protocol import limits
from grid.storage import trees

if TYPE_CHECKING:
    from grid.worker.workspace import Workspace

LOOK_S: Final = 1.0
"""The time between two looks at the disk's totals, and the least between two counts of the files."""
PAUSE_PER_COUNT: Final = 100
PAUSE_PER_COUNT_NEAR: Final = 2
"""After a count, the next one waits this many times as long: far from a limit, and near one."""
NEAR_SHARE: Final = 0.9
"""A job is near a limit from this share of it on. The estimate is too low if others free space."""
SORTED_AT_ONCE: Final = 20_000
"""Sorting this many files holds the GIL for some 20 ms."""

Found: TypeAlias = tuple[str, int, int, int]
"""A file's name in the job's folders, its mode, size and time of the last change."""


@dataclass
class Tally:
    """The totals that the limits on a job's output apply to."""

    files: int = 0
    size: int = 0
    name_chars: int = 0

    def add(self, file: Found) -> None:
        self.files += 1
        self.size += file[2]
        self.name_chars += len(file[0])

    def passed(self) -> str:
        """Return the limit that is passed, such as "1,000,000 files", or "" if none is."""
        if self.files > limits.OUTPUT_FILES_MAX:
            return f"{limits.OUTPUT_FILES_MAX:,} files"
        if self.size > limits.OUTPUT_FILE_BYTES_MAX:
            return f"{limits.OUTPUT_FILE_BYTES_MAX / (1 << 30):g} GiB of files"
        if self.name_chars > limits.OUTPUT_NAME_CHARS_MAX:
            return f"{limits.OUTPUT_NAME_CHARS_MAX:,} characters of file names"
        return ""


def left_in(top: int, root: Path, picture: str, mask: int, tally: Tally) -> list[Found]:
    """Return the output files in a copy of `picture`, sorted by name, and add all of them to `tally`.

    `top` is `root`, open, and `mask` is the job's umask. To bound its memory, the list leaves out
    files far beyond the limits, first of all those of a folder that passes the limit by itself.
    """
    runs: list[list[Found]] = [[]]
    listed = Tally()
    in_folder: Counter[str] = Counter()
    for file in _changed(top, root, picture, mask):
        tally.add(file)
        folder = file[0].rpartition("/")[0]
        has_room = (
            listed.files < 2 * limits.OUTPUT_FILES_MAX
            and listed.name_chars < 2 * limits.OUTPUT_NAME_CHARS_MAX
        )
        if has_room and in_folder[folder] < limits.OUTPUT_FILES_MAX:
            in_folder[folder] += 1
            listed.add(file)
            if len(runs[-1]) == SORTED_AT_ONCE:
                runs.append([])
            runs[-1].append(file)
    return list(heapq.merge(*[sorted(run) for run in runs]))


def within_limits(found: list[Found]) -> list[Found]:
    """Return as many of the files as the limits allow, in the same order.

    The largest files go first if there are too many bytes, and those of the fullest folder if there
    are too many files. So a report survives the mass of files that it sums up.
    """
    in_folder = Counter(file[0].rpartition("/")[0] for file in found)
    found = _cut(
        found, limits.OUTPUT_FILE_BYTES_MAX, cost=lambda file: file[2], rank=lambda file: file[2]
    )
    found = _cut(
        found,
        limits.OUTPUT_FILES_MAX,
        cost=lambda _: 1,
        rank=lambda file: in_folder[file[0].rpartition("/")[0]],
    )
    return _cut(
        found,
        limits.OUTPUT_NAME_CHARS_MAX,
        cost=lambda file: len(file[0]),
        rank=lambda file: len(file[0]),
    )


def _cut(
    found: list[Found], budget: int, cost: Callable[[Found], int], rank: Callable[[Found], int]
) -> list[Found]:
    """Keep the files of the lowest ranks whose costs fit the budget together."""
    spent: Counter[int] = Counter()
    for file in found:
        spent[rank(file)] += cost(file)
    ranks = sorted(spent)
    for last, total in zip(ranks, accumulate(spent[each] for each in ranks), strict=True):
        if total > budget:
            room, kept = budget - total + spent[last], []
            for file in found:
                room -= cost(file) if rank(file) == last else 0
                if rank(file) < last or (rank(file) == last and room >= 0):
                    kept.append(file)
            return kept
    return found


def _changed(top: int, root: Path, picture: str, mask: int) -> Iterator[Found]:
    """Yield the new or changed files and links, and new folders that are empty or have an unusual mode.

    Other folders need no entry: they are made for the files in them.
    """
    before = changes.scan(picture)
    maybe_empty: Found | None = None
    for name, status in trees.walk(top):
        mode, old = status.st_mode, before.get(name)
        if changes.CACHE_FOLDER in name.split("/") or stat.S_IFMT(mode) not in (
            stat.S_IFREG,
            stat.S_IFLNK,
            stat.S_IFDIR,
        ):
            continue
        if maybe_empty is not None and not name.startswith(
            f"{maybe_empty[0]}/"
        ):  # A folder's contents follow it.
            yield maybe_empty
        maybe_empty = None
        if old is not None and old.is_link and stat.S_ISREG(mode):  # an input file
            target = os.stat(os.path.join(picture, name))
            old = changes.State(mode, target.st_size, target.st_mtime_ns)
        # If the script has changed the mode of a file that it brought along, it meant that very mode.
        requested = (
            mode if old is not None and old.mode != mode else umask.requested_mode(mode, mask)
        )
        if stat.S_ISDIR(mode):
            if old is None and requested & 0o077 == 0o077:
                maybe_empty = name, requested, 0, 0
            elif old is None:
                yield name, requested, 0, 0
        elif old is None or old[:3] != (mode, status.st_size, status.st_mtime_ns):
            size = status.st_size
            if stat.S_ISLNK(mode):
                with trees.opened(top, os.path.dirname(name)) as folder:
                    size = len(link_target(folder, root, name))
            yield name, requested, size, min(max(status.st_mtime_ns, 0), sys.maxsize)
    if maybe_empty is not None:
        yield maybe_empty


def link_target(folder: int, root: Path, name: str) -> bytes:
    """Return the target of the link `name` below `root`. `folder` is the link's folder, open."""
    return os.fsencode(changes.target_of(str(root / name), str(root), folder))


def umask_of(place: Workspace) -> int:
    """Return the umask with which the job's processes started."""
    mask = umask.of_job(place.setup.env)
    return umask.USUAL if mask is None else mask


async def warn_of_limits(
    place: Workspace, root: Path, exited: trio.Event, tell: Callable[[str, str], None]
) -> None:
    """Watch the script's folder until it has exited. Call `tell` with a key and a text if it passes a limit.

    Counting a million files takes seconds, so counts are rare until the job is near a limit. In
    between, the inodes and bytes that the whole disk has lost serve as an estimate.
    """
    estimate, free = Tally(), (0, 0)
    counted_s = spent_s = 0.0
    while not exited.is_set():
        await trio.sleep(LOOK_S)
        with suppress(OSError, trees.TooDeepError):  # The script changes the folder meanwhile.
            disk = os.statvfs(place.folder)
            before, free = free, (disk.f_ffree, disk.f_bfree * disk.f_frsize)
            estimate.files += max(0, before[0] - free[0])
            estimate.size += max(0, before[1] - free[1])
            is_near = (
                max(
                    estimate.files / limits.OUTPUT_FILES_MAX,
                    estimate.size / limits.OUTPUT_FILE_BYTES_MAX,
                )
                > NEAR_SHARE
            )
            began_s = trio.current_time()
            if spent_s and began_s < counted_s + spent_s * (
                PAUSE_PER_COUNT_NEAR if is_near else PAUSE_PER_COUNT
            ):
                continue
            estimate = await trio.to_thread.run_sync(_count, place, root, abandon_on_cancel=True)
            counted_s = trio.current_time()
            spent_s = counted_s - began_s
            if (passed := estimate.passed()) and not exited.is_set():
                tell(
                    "output-limit",
                    f"the job has written more than {passed}, which is the most that comes home. Unless it removes some "
                    "before it ends, the rest is lost and the job fails. Write fewer or smaller files, or write to grid://",
                )
                return


def _count(place: Workspace, root: Path) -> Tally:
    tally = Tally()
    with trees.opened(place.folder, str(root.relative_to(place.folder))) as top:
        for file in _changed(top, root, place.setup.code, umask_of(place)):
            tally.add(file)
    return tally
