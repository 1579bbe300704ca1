"""Gives the user the files that a job leaves in its sandboxes' /tmp and home directory.

A job runs in one sandbox on each machine. Each sandbox has its own /tmp and home directory, which
are deleted with it. Workers therefore send the files in these folders along with the tasks' results
(`private.py` explains how). This module runs in the script's process and reassembles those files in
a temporary folder, with one copy for each file and sandbox. When the script ends, the copies and
the files in the script's own sandbox are placed in `grid-outside/` in the working folder. For
example, /tmp/a.csv becomes `grid-outside/tmp/a.csv`.

Results arrive in any order, and a file that grows arrives in pieces. Each result *names* the range
of bytes that its task may have written. It also includes those bytes, unless they exceed the
sandbox's allowance. Suppose that a file has 30 kB, and that 0-10 kB and 20-30 kB have arrived:

- If a result has named 10-20 kB, a finished task's output may be missing. The file is reported as
  lost.
- Otherwise, those bytes came from a task whose result was discarded. The gap is cut out, and the
  other 20 kB are delivered with a warning.

The workers of a sandbox share its /tmp, so a result may also include the scratch file of another
task that is still running. A file is *held* if the task that reports it has itself opened it for
writing, or passed it to a program. That task has finished and left the file behind, so a held file
is real output. Any other file may be scratch, which stays behind if its task is interrupted.

Further rules:

- Nothing is written outside the working folder or under a hidden name. A name such as `.config`
  becomes `_.config`.
- If machines have different files of the same name, all are kept, as NAME, NAME.~1~ and so on. If
  one of these files is only a prefix of another, the shorter file is probably from an interrupted
  task. It is dropped, unless it is held.
- A file that the script removes counts as removed on all machines.
- A file that a task removes also counts as removed on all machines, because an interrupted run of
  that task may have left it elsewhere. A copy is still kept if it is held, or if it changed during
  a later call to the grid, such as a later `grid.map`.
"""

from __future__ import annotations

import contextlib
import gc
import io
import itertools
import os
import re
import shutil
import sys
import tempfile
import threading
import zlib
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from typing import Any, Final, TypeAlias

from grid.api.errors import GridError, tell
from grid.api.folders import changes
from grid.api.folders.changes import open_inodes
from grid.api.folders.private import DATASETS, Leftover, Version
from grid.api.patches import exists
from grid.ipc.phrases import first_few
from grid.ipc.ranges import Range, RangeSet
from grid.ipc.temporary import TemporaryFolder
from grid.platform.files import path_of

FOLDER: Final = "grid-outside"
BYTES_MAX: Final = 1 << 30
"""The limit on the total size of the delivered files."""
SHOWN_MAX: Final = 3
"""The number of files that a message lists by name."""
OMITTED_SHOWN_MAX: Final = 20
"""The same for paths that are left behind. It is higher, since the user can't look them up."""
REMOVALS_MAX: Final = 10_000
"""The maximum number of removals that are remembered.

A removal is remembered because a result that arrives later may still include the removed file. Such
a result comes from a task that ran at about the same time as the removal. It normally arrives soon
afterwards, so old removals can be forgotten.
"""

Ranges: TypeAlias = tuple[Range, ...]
"""Sorted, disjoint byte ranges.

They are pickled in checkpoints, which are saved states from which a restarted script resumes. With
plain tuples, a checkpoint doesn't depend on the internals of `RangeSet`.
"""


@dataclass
class _Copy:
    """The local copy of one file of another sandbox.

    This class is pickled in checkpoints, so its name and fields must not change.
    """

    version: Version
    """The latest version that a result has reported. Its size is -1 if the file is gone."""
    path: str
    """The temporary file that holds the received bytes, each at its original offset."""
    call: int
    """Identifies the call that reported the file's last change. The script's calls to the grid,
    such as `grid.map`, are numbered in order.
    """
    named: Ranges = ()
    """The byte ranges that results have named, with or without their data."""
    arrived: Ranges = ()
    """The byte ranges whose data has been received."""
    held: bool = False
    """True if a finished task is known to have written the file."""
    removed: bool = False
    """True if the script or a task has removed this name, possibly in another sandbox."""

    def begins(self, path: str) -> bool:
        """Return True if this file's contents are a prefix of the file at `path`."""
        data = memoryview(changes.read(path))
        size = self.version.size
        return len(data) >= size and zlib.crc32(data[:size]) == self.version.checksum

    def close_gaps(self) -> bool:
        """Remove the file's holes, where bytes never arrived. Return True if it had any."""
        if self.arrived == tuple(RangeSet([(0, self.version.size)])):
            return False
        with open(self.path, "r+b") as file:
            for start, end in self.arrived:
                file.write(os.pread(file.fileno(), end - start, start))
            file.truncate()
        return True


class Leftovers:
    """The files that tasks have left in sandboxes other than this process's own.

    A file is identified by a name that is the same on all machines, such as "tmp/a.csv".
    """

    def __init__(self, sandboxed: bool = False) -> None:
        self._sandboxed = sandboxed
        self._cleanup = contextlib.ExitStack()
        self._copies: dict[str, dict[str, _Copy]] = {}
        """The copies by file name, and then by sandbox ID."""
        self._removals: dict[str, tuple[int, int]] = {}
        """Maps each removed name to (call number, time in ns). The call is the last one that
        removed the name. The time says when the removal was reported.
        """
        self._local_files: dict[str, tuple[int, bool]] = {}
        """The equivalents of `_Copy.call` and `_Copy.held` for this sandbox's files."""
        self._last_number = 0
        """The number of the latest file in `_copies_folder`. They are named 1, 2 and so on."""
        self._warned = False
        # Several threads may read results. The lock is reentrant because a finalizer may remove a
        # file while the lock is held.
        self._lock = lock = threading.RLock()
        # A fork needs the lock when it removes a file, so it must not inherit the lock while
        # another thread holds it.
        os.register_at_fork(
            before=lock.acquire, after_in_parent=lock.release, after_in_child=lock.release
        )
        self._copies_folder = ""
        """The temporary folder with the copies, or "" until the first copy arrives."""
        self._previewed: dict[str, Version] = {}
        """The version of each name that `preview` has last written."""

    def arrive(self, change: Leftover, own_sandbox: str, call: int = 0) -> None:
        """Record one change from a result of the call numbered `call`. Any order is allowed.

        `own_sandbox` is the ID of this process's sandbox, whose files need no copy.
        """
        # A change without a version says that the task has removed the file.
        if (version := change.version) is None:
            self._note_removal(change.name, call)
            return
        with self._lock:
            if version.sandbox == own_sandbox:
                last_call, held = self._local_files.get(version.name, (call, False))
                self._local_files[version.name] = max(call, last_call), held or version.held
                return
            copies = self._copies.setdefault(version.name, {})
            copy = copies.setdefault(version.sandbox, _Copy(version, self._new_path(), call))
            copy.held |= version.held
            # A sandbox gives the versions of its files increasing numbers (`number`). `base` is the
            # number of the last version that rewrote the file instead of appending to it. If `base`
            # has grown, the bytes received so far are stale.
            if version.base > copy.version.base:
                copy.named = copy.arrived = ()
                changes.remove(copy.path)
            # Only the newest version describes the file. An older one may still add bytes below.
            if version.number >= copy.version.number:
                # `changed_ns` is the file's mtime, and `checksum` the CRC-32 of its contents.
                is_modified = (
                    version.changed_ns != copy.version.changed_ns
                    or version.checksum != copy.version.checksum
                )
                # The file was written again, so a removal in an earlier call no longer applies.
                # `held` shows such a write even if the time and the contents are the same.
                if version.held or is_modified:
                    copy.call = call
                    copy.removed = False
                copy.version = version
            # Store the bytes, unless they predate the last rewrite or the file is gone (size -1).
            # The result names the range from `start`, the first byte that its worker has not
            # reported before, to the end. `change.data` is the end of the file, and may cover less.
            if version.base == copy.version.base and version.size >= 0:
                copy.named = tuple(RangeSet([*copy.named, (version.start, version.size)]))
                mode = version.mode & 0o777 | 0o600
                # If the write fails, the range stays missing, and `deliver` reports the file as
                # lost.
                with contextlib.suppress(OSError):
                    with open(os.open(copy.path, os.O_WRONLY | os.O_CREAT, mode), "wb") as file:
                        file.seek(start := version.size - len(change.data))
                        file.write(change.data)
                    copy.arrived = tuple(RangeSet([*copy.arrived, (start, version.size)]))

    def _new_path(self) -> str:
        # In a sandbox, use TMPDIR, which is in the job's workspace. Copies under /tmp would be
        # mistaken for the job's own files.
        if not self._copies_folder and self._sandboxed:
            self._copies_folder = tempfile.mkdtemp(prefix="grid-")
            self._cleanup.callback(changes.remove, self._copies_folder)
        elif not self._copies_folder:
            self._copies_folder = str(self._cleanup.enter_context(TemporaryFolder()))
        self._last_number += 1
        return f"{self._copies_folder}/{self._last_number}"

    def save(self, store: Callable[[str], Any]) -> list[Any]:
        """Return the state for a checkpoint. No call may be in progress.

        `store` takes the path of a file, saves the file, and returns a value that represents it.
        """
        # A resumed script numbers its calls from 0 again, so the saved call numbers are reset too.
        return [(replace(copy, call=0), store(copy.path)) for copy in self._remaining()]

    def restore(self, saved: list[Any], write: Callable[[str, Any], None]) -> None:
        """Replace the current state with the result of an earlier `save`.

        `write` takes a new path and a value that `store` returned, and recreates the file there.
        """
        with self._lock:
            self._cleanup.close()
            self._copies_folder = ""
            self._copies = {}
            self._removals = {}
            for copy, content in saved:
                copy.path = self._new_path()
                write(copy.path, content)
                self._copies.setdefault(copy.version.name, {})[copy.version.sandbox] = copy

    def _note_removal(self, name: str, call: int) -> None:
        with self._lock:
            # Keep the removal from the later call, or the newer report within one call. Popping
            # moves the name to the end, which keeps the oldest removals first.
            self._removals[name] = max(
                (call, changes.now_ns()), self._removals.pop(name, (call, 0))
            )
            if len(self._removals) > REMOVALS_MAX:
                # Apply the removals to the copies before the older half is forgotten.
                self._remaining()
                self._removals = dict([*self._removals.items()][REMOVALS_MAX // 2 :])

    def _remaining(self, below: str = "") -> list[_Copy]:
        """Mark a copy as removed if a task has removed its file, and return the unmarked copies.

        If `below` is given, only the file of that name, or the files in that folder, are
        considered. Files that are gone from their own sandbox (size -1) are left out.
        """
        with self._lock:
            prefix = f"{below}/" if below else ""
            names = (
                [below]
                if below in self._copies
                else [name for name in self._copies if name.startswith(prefix)]
            )
            copies = [
                copy
                for name in names
                for copy in self._copies[name].values()
                if copy.version.size >= 0
            ]
            for copy in copies:
                copy.removed = copy.removed or (
                    not copy.held and self._is_removed(copy.version.name, copy.call)
                )
            return [copy for copy in copies if not copy.removed]

    def _is_removed(self, name: str, call: int, changed_ns: int = 0) -> bool:
        """Return True if a task has removed `name` or a folder that contains it.

        A removal counts only if it came from call number `call` or a later one, and if it was
        reported after the time `changed_ns`.
        """
        while name:
            if removal := self._removals.get(name):
                removal_call, reported_ns = removal
                if removal_call >= call and reported_ns > changed_ns:
                    return True
            name = name.rpartition("/")[0]
        return False

    def is_scratch(self, name: str, path: str) -> bool:
        """Return True if a file in this process's sandbox should not be delivered.

        A file is not delivered if it no longer exists. Nor is it delivered if a task removed a file
        of that name after this file last changed. The second rule does not apply if a finished task
        is known to have written this file.
        """
        call, held = self._local_files.get(name, (0, False))
        try:
            changed_ns = os.lstat(path).st_ctime_ns
        except OSError:
            return True
        return not held and self._is_removed(name, call, changed_ns)

    def remove(self, name: str) -> None:
        """Mark all copies at or below `name` as removed, because the script has removed `name`."""
        for copy in self._remaining(name):
            copy.removed = True
            # Warn, because the script may have read the file before removing it, and assumed that
            # it had seen the output of all machines.
            if not self._warned:
                self._warned = True
                tell(
                    f"the script removed {listed([name])}, "
                    "but it could not see what tasks on other machines had written to that path: "
                    "if the script needs that data, use a relative path"
                )

    def names(self, below: str = "") -> list[str]:
        """Return the names of the remaining files. `below` selects a single file or folder."""
        return [copy.version.name for copy in self._remaining(below)]

    def preview(self, workdir: str) -> None:
        """Place the files that have newly arrived in full in `grid-outside/`, and name them.

        A notebook's kernel may run for days and is often killed, so its user can't wait for
        `deliver`. That method still follows. It adds other machines' versions, and reports errors.
        """
        with self._lock, contextlib.suppress(OSError):
            # Choose the largest complete copy of each name. It sorts last, so it stays in the dict.
            largest = {
                copy.version.name: copy
                for copy in sorted(self._remaining(), key=lambda copy: copy.version.size)
                if copy.arrived == tuple(RangeSet([(0, copy.version.size)]))
            }
            if paths_by_name := {
                name: [copy.path]
                for name, copy in largest.items()
                if self._previewed.get(name) != copy.version
            }:
                copy_out(paths_by_name, workdir)
                self._previewed |= {name: largest[name].version for name in paths_by_name}
                tell(f"what tasks left in their sandbox is in {FOLDER}/: {listed(paths_by_name)}")

    def deliver(self, local_paths: dict[str, str], workdir: str) -> None:
        """Place all files in `grid-outside/` below `workdir`, and print a summary.

        `local_paths` maps the names of the files in this process's sandbox to their paths. Raises
        GridError if a file can't be written. If some files are lost or too large, it delivers the
        others and then raises GridError.
        """
        try:
            close_streams(local_paths.values())
            # Python's streams are closed, so any file that is still open for writing belongs to C
            # code. `open_inodes` gives the names of such files, relative to the folder "/".
            open_paths = {f"/{name}" for name in open_inodes("/").values()}
            if names := [name for name, path in local_paths.items() if path in open_paths]:
                tell(
                    f"the script didn't close {listed(names)}: the returned copy may be "
                    "incomplete. Close such files before the script ends"
                )
            self._deliver(local_paths, workdir)
        except OSError as error:
            raise GridError(
                f"the files that the job left in /tmp or ~ can't be put into {FOLDER}/: {error}. "
                "Check the free space and the permissions of that folder"
            ) from error
        finally:
            self._cleanup.close()

    def _deliver(self, local_paths: dict[str, str], workdir: str) -> None:
        """Choose the copies of each file to keep, write them, and report what is incomplete."""
        # The files to deliver under each name. The script's own is first, so it gets no suffix.
        paths_by_name = {name: [path] for name, path in local_paths.items() if exists(path)}
        duplicate_names = set[str]()
        incomplete_names = set[str]()
        lost_names = set[str]()
        # The largest and most complete copies go first, so that their prefixes can be recognized.
        for copy in sorted(
            self._remaining(),
            key=lambda copy: (-copy.version.size, -sum(end - start for start, end in copy.arrived)),
        ):
            name = copy.version.name
            paths = paths_by_name.get(name, [])
            if paths:
                duplicate_names.add(name)
            # Drop a copy that is a prefix of a chosen file, as the partial output of an interrupted
            # run. A held copy is finished output, and goes only if a chosen file has its size too.
            may_be_redundant = not copy.held or copy.version.size in map(os.path.getsize, paths)
            if may_be_redundant and any(map(copy.begins, paths)):
                continue
            if copy.named == copy.arrived:
                # All bytes that results have named are here. Gaps are from discarded results.
                paths_by_name[name] = [*paths, copy.path]
                if copy.close_gaps():
                    incomplete_names.add(name)
            # Some bytes are missing. If there is a complete file of the same size, we assume that
            # the task ran again on another machine, so nothing is lost.
            elif copy.version.size not in map(os.path.getsize, paths):
                lost_names.add(name)
        # Keep the smallest files that fit into the limit together. Data sets come last.
        datasets = {name for name in (*paths_by_name, *lost_names) if re.match(DATASETS, name)}
        room_bytes = BYTES_MAX
        for _, size, name in sorted(
            (name in datasets, sum(map(os.path.getsize, paths)), name)
            for name, paths in paths_by_name.items()
        ):
            room_bytes -= size
            if room_bytes < 0:
                lost_names.add(name)
                del paths_by_name[name]
        copy_out(paths_by_name, workdir)
        if paths_by_name:
            tell(
                "a sandbox has its own /tmp and ~, which start empty; "
                f"what the job left there is in {FOLDER}/: {listed(paths_by_name)}"
            )
        if duplicate_names:
            tell(
                f"several machines each wrote their own version of {listed(duplicate_names)}; "
                "copies that differ are kept as NAME.~1~ and so on. "
                "To avoid that, give each task its own file"
            )
        if incomplete_names:
            tell(
                f"{listed(incomplete_names)} may have parts missing, "
                "because tasks that appended to the file ran again, or the script resumed: "
                "check the contents, and use a relative path next time"
            )
        if lost_names & datasets:
            tell(left_behind(lost_names & datasets))
        if lost_names := lost_names - datasets:
            remedy = (
                "Write results to a relative path. Remove temporary files before the task ends, "
                "or create them with the tempfile module"
            )
            raise GridError(
                f"{listed(lost_names)} stayed in a sandbox and could not be returned to you. "
                "Each such file is too large, or is on a machine that is no longer reachable. "
                f"{remedy}"
            )


def copy_out(
    paths_by_name: dict[str, list[str]],
    workdir: str,
    folder: str = FOLDER,
    transfer: Callable[[str, str], object] = shutil.copy2,
) -> None:
    """Copy the source files that `paths_by_name` lists for each name to `folder` in `workdir`.

    A file gets a suffix such as `.~1~` if its name is taken by another machine's file or folder.
    """
    # `.config` becomes `_.config`, and `_.config` becomes `__.config`, so the two can't collide.
    sources_by_target = {
        re.sub(r"/(?=_*\.)", "/_", f"{folder}/{name}"): paths
        for name, paths in paths_by_name.items()
    }
    # Reserve the names of all parent folders first. One machine's file may be another's folder.
    used_names = {
        name[: slash.start()] for name in sources_by_target for slash in re.finditer("/", name)
    }
    # A job's own file may be called NAME.~1~. In reverse order, that file gets its name before the
    # copies of NAME can take it.
    for name, paths in sorted(sources_by_target.items(), reverse=True):
        candidates = (f"{name}.~{number}~" if number else name for number in itertools.count())
        for path in paths:
            used_names.add(free_name := next(each for each in candidates if each not in used_names))
            target = changes.path_of(workdir, free_name)
            os.makedirs(os.path.dirname(target), exist_ok=True)
            changes.remove(target)
            transfer(path, target)


def listed(names: Iterable[str], most: int = SHOWN_MAX) -> str:
    """Format the first few of these names for a message, as paths such as /tmp/a or ~/a."""
    paths = sorted(f"~{name[4:]}" if name.startswith("home/") else f"/{name}" for name in names)
    return first_few(paths, most)


def left_behind(names: Iterable[str]) -> str:
    """Return the warning about paths that are not returned because they seem to be a library's."""
    return (
        f"not returned from the sandbox: {listed(names, OMITTED_SHOWN_MAX)}. "
        "If you need any of that, write it to a relative path"
    )


def close_streams(paths: Iterable[str]) -> None:
    """Close the streams that the script has left open on these paths, outer wrappers first.

    Python itself would flush them only at exit, after the files have been copied.
    """
    wanted = set(paths)
    streams = []
    for thing in gc.get_objects() if wanted else ():
        # A closed stream raises an error, and the script's own classes may raise anything.
        with contextlib.suppress(Exception):
            is_stream = issubclass(type(thing), io.IOBase)
            if is_stream and thing.fileno() > 2 and path_of(thing.fileno()) in wanted:
                streams.append(thing)
    # Closing a layer flushes it into the next one, which must still be open. Any other class gets
    # rank 1, because a wrapper such as `GzipFile` sits between the text layer and the buffer.
    closing_order: dict[type, int] = {
        io.TextIOWrapper: 0,
        io.BufferedWriter: 2,
        io.BufferedRandom: 2,
        io.FileIO: 3,
    }
    for stream in sorted(streams, key=lambda stream: closing_order.get(type(stream), 1)):
        stream.close()
    # The script may have redirected its output to one of the files that were just closed.
    if streams:
        sys.stdout, sys.stderr = sys.__stdout__, sys.__stderr__
