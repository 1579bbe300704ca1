"""Finds the files that a job has created or changed, and applies the limits on their number.

The script runs in a private copy of the job's folders. The leader compares that copy with the
original, the *base snapshot*. A program may edit a file and keep its size and its time, so a file
that looks unchanged is compared byte for byte if its inode has changed since it was copied.

A job that exceeds a limit is warned while it runs. It is not stopped, because the files may be
temporary and the job's other work is still useful. If the job is still over the limit when it ends,
it fails. We keep as many files as the limit allows, and the error says how many were lost.

The job's processes may be running during the search, and could replace a folder with a symbolic
link. The folders are therefore read only through `grid.storage.trees`, which follows no links. The
search runs in a thread of the peer. No step may hold the GIL for long, even with a million files.
Otherwise the peer would miss its heartbeats, and another peer would take the job over.

In this file, `place` is the job's workspace on this machine, `root` is a process's copy of the
job's folder, and `top` is an open file descriptor of `root`. The parameter `before` holds the
states of the files in the base snapshot.
"""

from __future__ import annotations

import heapq
import os
import stat
import sys
from collections import Counter
from collections.abc import Callable, Container, Iterator
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass
from itertools import accumulate, groupby
from pathlib import Path
from typing import TYPE_CHECKING, Final, TypeAlias

import trio

from dht.ticks import next_tick
from grid.api.folders import changes
from grid.ipc import umask
from grid.ipc.patterns import MARKS, RECEIPTS, REMOVED_INPUTS
from grid.platform import placeholders
from grid.platform.notifications import COUNTING
from grid.protocol import limits
from grid.storage import trees
from grid.storage.blobs.extract import mode_of

if TYPE_CHECKING:
    from grid.worker.workspace import Workspace

Submitted: TypeAlias = dict[str, changes.State]
"""The state of each file that was submitted with the job, by name. A state begins with the fields
(mode, size, changed_ns), where `changed_ns` is the mtime and not the ctime.
"""
LOOK_S: Final = 1.0
"""The interval between checks of the free inodes. The files are counted at most this often."""
PAUSE_PER_COUNT: Final = 100
PAUSE_PER_COUNT_NEAR: Final = 2
"""The pause after counting the files is a multiple of the time that the count took. The factor is
`PAUSE_PER_COUNT` while the job is far from all limits, and `PAUSE_PER_COUNT_NEAR` when the job is
near a limit.
"""
NEAR_SHARE: Final = 0.9
"""A job is near a limit when its estimated output exceeds this share of the limit. The estimate
comes from the drop in the disk's free inodes, so it is too low if other programs delete files. The
margin allows for that.
"""
SORTED_AT_ONCE: Final = 20_000
"""Files are sorted in runs of this length, each of which holds the GIL for about 20 ms."""

Found: TypeAlias = tuple[str, int, int, int]
"""An output file as (path, mode, size, mtime in ns). The path is relative to the job's root."""


@dataclass
class Tally:
    """The totals to which the limits on a job's output apply."""

    files: int = 0
    name_chars: int = 0

    def add(self, file: Found) -> None:
        self.files += 1
        self.name_chars += len(file[0])

    def passed(self) -> str:
        """Return the limit that is exceeded, such as "1,000,000 files", or "" if none is."""
        if self.files > limits.OUTPUT_FILES_MAX:
            return f"{limits.OUTPUT_FILES_MAX:,} files"
        if self.name_chars > limits.OUTPUT_NAME_CHARS_MAX:
            return f"{limits.OUTPUT_NAME_CHARS_MAX:,} characters of file names"
        return ""


def folder_of(file: Found) -> str:
    """Return the path of the folder that contains a file, or "" for the job's root."""
    return file[0].rpartition("/")[0]


def open_root(place: Workspace, root: Path) -> AbstractContextManager[int]:
    """Open the folder `root` of one of the job's processes, without following the job's links."""
    return trees.opened(place.folder, str(root.relative_to(place.folder)))


def left_in(
    top: int,
    root: Path,
    before: Submitted,
    mask: int,
    tally: Tally,
    edited: Container[str] = (),
) -> list[Found]:
    """Return the files in `root` that differ from `before` or are `edited`, sorted by name.

    `edited` names files that have changed but kept their size and time. `mask` is the job's umask.

    Every file is added to `tally`, but the returned list is capped to bound memory use. The list
    stops growing when it reaches twice either limit of `Tally`. The surplus lets `within_limits`
    choose which files to keep. No single folder contributes more files than the limit for the whole
    job.
    """
    runs: list[list[Found]] = [[]]
    listed = Tally()
    count_by_folder: Counter[str] = Counter()
    for file in _changed(top, root, before, mask, edited):
        tally.add(file)
        folder = folder_of(file)
        has_room = (
            listed.files < 2 * limits.OUTPUT_FILES_MAX
            and listed.name_chars < 2 * limits.OUTPUT_NAME_CHARS_MAX
        )
        if has_room and count_by_folder[folder] < limits.OUTPUT_FILES_MAX:
            count_by_folder[folder] += 1
            listed.add(file)
            if len(runs[-1]) == SORTED_AT_ONCE:
                runs.append([])
            runs[-1].append(file)
    return list(heapq.merge(*[sorted(run) for run in runs]))


def within_limits(found: list[Found]) -> list[Found]:
    """Return as many of the files as the limits allow, in the same order.

    If there are too many files, those in the fullest folder are dropped first. A small report thus
    survives next to a mass of data files.
    """
    count_by_folder = Counter(map(folder_of, found))
    found = _cut(
        found,
        limits.OUTPUT_FILES_MAX,
        cost=lambda _: 1,
        rank=lambda file: count_by_folder[folder_of(file)],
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
    """Keep files in order of increasing `rank` while their total `cost` fits the budget."""
    cost_by_rank: Counter[int] = Counter()
    for file in found:
        cost_by_rank[rank(file)] += cost(file)
    ranks = sorted(cost_by_rank)
    for cutoff_rank, total in zip(
        ranks, accumulate(cost_by_rank[each] for each in ranks), strict=True
    ):
        if total > budget:
            # All lower ranks fit. Files of this rank are kept until the budget is used up.
            room = budget - total + cost_by_rank[cutoff_rank]
            kept = []
            for file in found:
                room -= cost(file) if rank(file) == cutoff_rank else 0
                if rank(file) < cutoff_rank or (rank(file) == cutoff_rank and room >= 0):
                    kept.append(file)
            return kept
    return found


def touched_in(top: int, before: Submitted, since_ns: int) -> list[str]:
    """Return the submitted files that keep their size and time, but may have been edited.

    Their inodes have changed since `since_ns`, at which the script's copy was complete.
    """
    names = []
    for parent, group in groupby(before, os.path.dirname):
        with suppress(OSError), trees.opened(top, parent) as folder:
            for name in group:
                with suppress(OSError):
                    status = os.lstat(os.path.basename(name), dir_fd=folder)
                    if _is_touched(status, before[name], since_ns):
                        names.append(name)
    return names


def _is_touched(status: os.stat_result, old: changes.State, since_ns: int) -> bool:
    # The original is opened for a comparison, and a submitted link may lead anywhere.
    are_files = stat.S_ISREG(status.st_mode) and not old.is_link
    is_alike = (status.st_size, status.st_mtime_ns) == (old.size, old.changed_ns)
    return are_files and is_alike and status.st_ctime_ns >= since_ns


def removed_from(top: int, before: Submitted) -> list[str]:
    """Return the submitted names that the open folder `top` lacks, without those below them."""
    by_folder: dict[str, list[str]] = {}
    for name in before:
        by_folder.setdefault(os.path.dirname(name), []).append(name)
    removed = []
    for parent, names in by_folder.items():
        with suppress(OSError), trees.opened(top, parent) as folder:
            present = set(os.listdir(folder))
            removed += [name for name in names if os.path.basename(name) not in present]
    return sorted(removed)


def submitted(place: Workspace) -> Submitted:
    """Return the states of the files in the base snapshot.

    The snapshot is the folder `place.setup.code`. For some input files it has only a symbolic link
    to the machine's extracted copy. The script may have edited that copy through a hard link, so
    the original mode and size are taken from the job's list of inputs. The symbolic link itself
    carries the original mtime.
    """
    states = changes.scan(place.setup.code)
    inputs_by_path = place.data.inputs.placed if place.data.inputs else {}
    for name, state in states.items():
        if state.is_link and (
            input_file := inputs_by_path.get(os.path.join(place.setup.code, name))
        ):
            states[name] = changes.State(
                stat.S_IFREG | mode_of(input_file), input_file.size, state.changed_ns
            )
    return states


def _changed(
    top: int, root: Path, before: Submitted, mask: int, edited: Container[str] = ()
) -> Iterator[Found]:
    """Yield the new or changed files and links, and some of the new folders.

    A new folder is yielded only if it is empty or has an unusual mode. Other folders need no entry,
    because the download creates them for the files in them.
    """
    maybe_empty: Found | None = None
    for name, status in trees.walk(top):
        mode = status.st_mode
        old = before.get(name)
        parts = name.split("/")
        is_own = (
            name in (RECEIPTS, REMOVED_INPUTS) or changes.CACHE_FOLDER in parts or MARKS in parts
        )
        if is_own or stat.S_IFMT(mode) not in (
            stat.S_IFREG,
            stat.S_IFLNK,
            stat.S_IFDIR,
        ):
            continue
        # The walk lists a folder's contents right after the folder. If the next name lies outside
        # the folder, the folder is therefore empty.
        if maybe_empty is not None and not name.startswith(f"{maybe_empty[0]}/"):
            yield maybe_empty
        maybe_empty = None
        if placeholders.is_stamped(name, status):
            continue
        # Report the mode that the program asked for before the umask took bits away, such as 0o666
        # for a file with 0o644. But if the script has changed the mode of an existing file, it
        # meant exactly that mode.
        requested_mode = (
            mode if old is not None and old.mode != mode else umask.requested_mode(mode, mask)
        )
        if stat.S_ISDIR(mode):
            # The usual mode leaves the rights of the group and of others to the umask.
            if old is None and requested_mode & 0o077 == 0o077:
                maybe_empty = name, requested_mode, 0, 0
            elif old is None:
                yield name, requested_mode, 0, 0
        elif old is None or name in edited or old[:3] != (mode, status.st_size, status.st_mtime_ns):
            size = status.st_size
            if stat.S_ISLNK(mode):
                with trees.opened(top, os.path.dirname(name)) as folder:
                    size = len(link_target(folder, root, name))
            yield name, requested_mode, size, min(max(status.st_mtime_ns, 0), sys.maxsize)
    if maybe_empty is not None:
        yield maybe_empty


def link_target(folder: int, root: Path, name: str) -> bytes:
    """Return the target of the link `name` below `root`.

    `folder` is a file descriptor of the folder that contains the link.
    """
    return os.fsencode(changes.target_of(str(root / name), str(root), folder))


def umask_of(place: Workspace) -> int:
    """Return the umask with which the job's processes started."""
    mask = umask.of_job(place.setup.env)
    return umask.USUAL if mask is None else mask


async def warn_of_limits(
    place: Workspace, root: Path, exited: trio.Event, tell: Callable[[str, str], None]
) -> None:
    """Watch the script's folder until the script exits, and warn once if it exceeds a limit.

    The warning is passed to `tell`, as a key and a text. Counting a million files takes seconds, so
    counts are rare until the job is near a limit. Between counts, we estimate the output from the
    disk's loss of free inodes.
    """
    estimate = Tally()
    free_inodes = 0
    count_ended_s = count_duration_s = 0.0
    while not exited.is_set():
        await next_tick(LOOK_S)
        # These errors are expected, because the script is changing the folder during the count.
        with suppress(OSError, trees.TooDeepError):
            previous_free_inodes = free_inodes
            free_inodes = os.statvfs(place.folder).f_ffree
            estimate.files += max(0, previous_free_inodes - free_inodes)
            is_near = estimate.files > NEAR_SHARE * limits.OUTPUT_FILES_MAX
            began_s = trio.current_time()
            if count_duration_s and began_s < count_ended_s + count_duration_s * (
                PAUSE_PER_COUNT_NEAR if is_near else PAUSE_PER_COUNT
            ):
                continue
            estimate = await trio.to_thread.run_sync(_count, place, root, abandon_on_cancel=True)
            count_ended_s = trio.current_time()
            count_duration_s = count_ended_s - began_s
            if (limit := estimate.passed()) and not exited.is_set():
                tell(
                    "output-limit",
                    f"the job has written more than {limit}, which is the limit on its output. "
                    "Unless the job deletes some files before it ends, the files over the limit "
                    "are lost and the job fails. "
                    "Write fewer files, or write to grid://",
                )
                return


def _count(place: Workspace, root: Path) -> Tally:
    tally = Tally()
    # The job watches which folders get listed. `announced_walk` tells it that these listings are
    # the peer's and not a task's.
    with trees.announced_walk(place.folder, COUNTING), open_root(place, root) as top:
        for file in _changed(top, root, submitted(place), umask_of(place)):
            tally.add(file)
    return tally
