"""Files that a job leaves in its sandboxes' /tmp and home come home in a folder of their own.

The script's process gathers what tasks' results bring (`private.py`), and at its end adds what its
own sandbox holds. Rules:

- nothing is written outside the working folder, and nothing under a hidden name;
- if machines have different files of one name, all are kept, but for one that is only the beginning
  of another;
- what the script removes is gone everywhere. So is what a task removes, unless another one is known
  to have written it, or it changed in a later call;
- bytes that a result names but that can't be had are an error. Those that none names were written
  by runs that don't count.
"""

from __future__ import annotations

import contextlib
import gc
import io
import itertools
import json
import os
import re
import sys
import tempfile
import threading
import zlib
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from typing import Any, Final, TypeAlias

from grid.api.errors import GridError
from grid.api.folders import changes
from grid.api.folders.changes import Change
from grid.api.folders.local_copy import open_inodes
from grid.api.folders.private import Version
from grid.ipc.ranges import Range, RangeSet
from grid.ipc.temporary import TemporaryFolder
from grid.platform.files import path_of

FOLDER: Final = "grid-outside"
BYTES_MAX: Final = 1 << 30
"""Half of what a job may leave in all: its other files must still fit."""
SHOWN_MAX: Final = 3
REMOVALS_MAX: Final = 10_000
"""Remembered for news that is yet to come, which is that of tasks that ran at about the same
time.
"""

Ranges: TypeAlias = tuple[Range, ...]


@dataclass
class _Copy:
    """The latest version of one sandbox's file, and where its bytes are kept."""

    version: Version
    path: str
    call: int  # with whose results its last change came
    named: Ranges = ()
    arrived: Ranges = ()
    held: bool = False
    removed: bool = False

    def begins(self, path: str) -> bool:
        """Whether that file begins with all of this one."""
        data, size = memoryview(changes.read(path)), self.version.size
        return len(data) >= size and zlib.crc32(data[:size]) == self.version.checksum

    def close_gaps(self) -> bool:
        """Leave only the bytes that have arrived. Return whether there were others."""
        if self.arrived == tuple(RangeSet([(0, self.version.size)])):
            return False
        with open(self.path, "r+b") as file:
            for start, end in self.arrived:
                file.write(os.pread(file.fileno(), end - start, start))
            file.truncate()
        return True


class Leftovers:
    """What other sandboxes than this process's hold."""

    def __init__(self, sandboxed: bool = False) -> None:
        self._sandboxed = sandboxed
        self._cleanup = contextlib.ExitStack()
        self._copies: dict[str, dict[str, _Copy]] = {}  # by name and sandbox
        # by name: the last call to remove it, and when (ns) that was heard
        self._removals: dict[str, tuple[int, int]] = {}
        self._own: dict[str, tuple[int, bool]] = {}  # of this sandbox's files: `call` and `held`
        self._count = 0
        self._warned = False
        # results are read by several threads, and finalizers remove files
        self._lock = threading.RLock()
        self._store = ""

    def arrive(self, change: Change, own_sandbox: str, call: int = 0) -> None:
        """Take in news of a file, in any order."""
        if not change.before:
            self._note_removal(change.name, call)
            return
        version = Version(*json.loads(change.before))
        with self._lock:
            if version.sandbox == own_sandbox:
                last, held = self._own.get(version.name, (call, False))
                self._own[version.name] = max(call, last), held or version.held
                return
            copies = self._copies.setdefault(version.name, {})
            copy = copies.setdefault(version.sandbox, _Copy(version, self._new_path(), call))
            copy.held |= version.held
            if version.base > copy.version.base:
                copy.named = copy.arrived = ()
                changes.remove(copy.path)
            if version.number >= copy.version.number:
                if version.held or (version.changed_ns, version.checksum) != (
                    copy.version.changed_ns,
                    copy.version.checksum,
                ):
                    copy.call, copy.removed = call, False
                copy.version = version
            if version.base == copy.version.base and version.size >= 0:
                copy.named = tuple(RangeSet([*copy.named, (version.start, version.size)]))
                mode = version.mode & 0o777 | 0o600
                with contextlib.suppress(OSError):  # then it isn't whole, which is told
                    with open(os.open(copy.path, os.O_WRONLY | os.O_CREAT, mode), "wb") as file:
                        file.seek(start := version.size - len(change.data))
                        file.write(change.data)
                    copy.arrived = tuple(RangeSet([*copy.arrived, (start, version.size)]))

    def _new_path(self) -> str:
        # TMPDIR is in the workspace, and /tmp would come home
        if not self._store and self._sandboxed:
            self._store = tempfile.mkdtemp(prefix="grid-")
            self._cleanup.callback(changes.remove, self._store)
        elif not self._store:
            self._store = str(self._cleanup.enter_context(TemporaryFolder()))
        self._count += 1
        return f"{self._store}/{self._count}"

    def save(self, store: Callable[[str], Any]) -> list[Any]:
        """Return all that `restore` needs. No call is under way. store: returns what stands for a
        file's content.
        """
        # calls are numbered anew
        return [(replace(copy, call=0), store(copy.path)) for copy in self._remaining()]

    def restore(self, saved: list[Any], write: Callable[[str, Any], None]) -> None:
        """Go on from what another run has saved. write: undoes `store`, at a new path."""
        with self._lock:
            self._cleanup.close()
            self._store, self._copies, self._removals = "", {}, {}
            for copy, content in saved:
                copy.path = self._new_path()
                write(copy.path, content)
                self._copies.setdefault(copy.version.name, {})[copy.version.sandbox] = copy

    def _note_removal(self, name: str, call: int) -> None:
        with self._lock:
            self._removals[name] = max(
                (call, changes.now_ns()), self._removals.pop(name, (call, 0))
            )
            if len(self._removals) > REMOVALS_MAX:
                self._remaining()
                self._removals = dict([*self._removals.items()][REMOVALS_MAX // 2 :])

    def _remaining(self, below: str = "") -> list[_Copy]:
        """Apply tasks' removals to the files at or below a name, and return the rest of them."""
        with self._lock:
            start = below and f"{below}/"
            names = (
                [below]
                if below in self._copies
                else [name for name in self._copies if name.startswith(start)]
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
        while name:
            if (
                (removal := self._removals.get(name))
                and removal[0] >= call
                and removal[1] > changed_ns
            ):
                return True
            name = name.rpartition("/")[0]
        return False

    def is_scratch(self, name: str, path: str) -> bool:
        """Return whether a task has removed this sandbox's file elsewhere, since it last changed
        here.
        """
        call, held = self._own.get(name, (0, False))
        try:
            changed_ns = os.lstat(path).st_ctime_ns
        except OSError:
            return True
        return not held and self._is_removed(name, call, changed_ns)

    def remove(self, name: str) -> None:
        """The script has removed this file or folder."""
        for copy in self._remaining(name):
            copy.removed = True
            if not self._warned:  # it may have read its own machine's part, and taken that for all
                self._warned = True
                _warn(
                    f"the script removed {listed([name])}, and couldn't see what other machines had written there"
                )

    def names(self, below: str = "") -> list[str]:
        """Return the names of the files that weren't removed: all, or those at or below a name."""
        return [copy.version.name for copy in self._remaining(below)]

    def deliver(self, own: dict[str, str], workdir: str) -> None:
        """Put all into the working folder, with these files (name → path), and say so. Raises
        GridError.
        """
        try:
            _close(own.values())
            held = {f"/{name}" for name in open_inodes("/").values()}  # by C libraries
            if names := [name for name, path in own.items() if path in held]:
                _warn(f"the script didn't close {listed(names)}: what comes home may be incomplete")
            self._deliver(own, workdir)
        except OSError as error:
            raise GridError(
                f"what the job left in /tmp or ~ can't be put into {FOLDER}/: {error}"
            ) from error
        finally:
            self._cleanup.close()

    def _deliver(self, own: dict[str, str], workdir: str) -> None:
        found = {name: [path] for name, path in own.items() if os.access(path, os.F_OK)}
        several, cut, lost = set[str](), set[str](), set[str]()
        for copy in sorted(
            self._remaining(),
            key=lambda copy: (-copy.version.size, -sum(end - start for start, end in copy.arrived)),
        ):
            name = copy.version.name
            paths = found.get(name, [])
            if paths:
                several.add(name)
            if (not copy.held or copy.version.size in map(os.path.getsize, paths)) and any(
                map(copy.begins, paths)
            ):
                continue  # it is the same, or its run was cut short
            if copy.named == copy.arrived:
                found[name] = [*paths, copy.path]
                if copy.close_gaps():
                    cut.add(name)
            # else its task has run again elsewhere
            elif copy.version.size not in map(os.path.getsize, paths):
                lost.add(name)
        room_bytes = BYTES_MAX
        for size, name in sorted(
            (sum(map(os.path.getsize, paths)), name) for name, paths in found.items()
        ):
            room_bytes -= size
            if room_bytes < 0:
                lost.add(name)
                del found[name]
        _copy_out(found, workdir)
        if found:
            _warn(
                f"a sandbox has its own /tmp and ~, empty at first; what the job left there is in {FOLDER}/: {listed(found)}"
            )
        if several:
            _warn(
                f"several machines each wrote their own {listed(several)}; those that differ are kept as NAME.~1~ and so on"
            )
        if cut:
            _warn(
                f"{listed(cut)} may come home in pieces, as tasks that appended to it ran again or the script resumed"
            )
        if lost:
            how = "write results to a relative path, and remove the rest or make it with tempfile"
            raise GridError(
                f"{listed(lost)} stayed in a sandbox, too large to bring home or on a machine that is gone: {how}"
            )


def _copy_out(found: dict[str, list[str]], workdir: str) -> None:
    """Copy each name's files. One machine's file may have the name of another one's folder."""
    shown = {re.sub(r"/(?=_*\.)", "/_", f"{FOLDER}/{name}"): paths for name, paths in found.items()}
    taken = {name[: slash.start()] for name in shown for slash in re.finditer("/", name)}
    # so that a real NAME.~1~ keeps its name
    for name, paths in sorted(shown.items(), reverse=True):
        names = (name + f".~{number}~" * bool(number) for number in itertools.count())
        for path in paths:
            taken.add(free := next(each for each in names if each not in taken))
            target = changes.path_of(workdir, free)
            os.makedirs(os.path.dirname(target), exist_ok=True)
            changes.copy(path, target, linked=False)


def listed(names: Iterable[str]) -> str:
    """Return a few of these names, as the paths that the script has used."""
    paths = sorted(f"~{name[4:]}" if name.startswith("home/") else f"/{name}" for name in names)
    return ", ".join(paths[:SHOWN_MAX]) + f" and {len(paths) - SHOWN_MAX} more" * (
        len(paths) > SHOWN_MAX
    )


def _warn(text: str) -> None:
    print(f"grid: {text}", file=sys.stderr)


def _close(paths: Iterable[str]) -> None:
    """Close those that the script has left open, outer layers first. Python would do it only after
    they were copied.
    """
    wanted, streams = set(paths), []
    for thing in gc.get_objects() if wanted else ():
        with contextlib.suppress(Exception):  # it is closed, or of a class of the script's
            is_stream = issubclass(type(thing), io.IOBase)
            if is_stream and thing.fileno() > 2 and path_of(thing.fileno()) in wanted:
                streams.append(thing)
    layers: dict[type, int] = {
        io.TextIOWrapper: 0,
        io.BufferedWriter: 2,
        io.BufferedRandom: 2,
        io.FileIO: 3,
    }
    for stream in sorted(streams, key=lambda stream: layers.get(type(stream), 1)):
        stream.close()
    if streams:  # the script may have redirected them there
        sys.stdout, sys.stderr = sys.__stdout__, sys.__stderr__
