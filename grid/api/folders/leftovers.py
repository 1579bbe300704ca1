"""Files that a job leaves in its sandboxes' /tmp and home come home in a folder of their own.

The script's process gathers what tasks' results bring (`private.py`), and at its end adds what its own
sandbox holds. Rules:

- nothing is written outside the working folder, and nothing under a hidden name;
- if machines have different files of one name, all are kept;
- what the script removes is gone everywhere. So is what a task removes, unless another one is known
  to have written it, or it changed in a later call;
- a file that is known of but can't be had is an error.
"""

from __future__ import annotations

import contextlib
import filecmp
import gc
import io
import json
import os
import sys
import tempfile
import threading
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

from grid.api.errors import GridError
from grid.api.folders import changes
from grid.api.folders.changes import Change
from grid.api.folders.local_copy import open_inodes
from grid.api.folders.private import Version

FOLDER: Final = "grid-outside"
BYTES_MAX: Final = 1 << 30
"""Half of what a job may leave in all: its other files must still fit."""
SHOWN_MAX: Final = 3
REMOVALS_MAX: Final = 10_000
"""Remembered for news that is yet to come, which is that of tasks that ran at about the same time."""


@dataclass
class _Copy:
    """The latest version of one sandbox's file, where its bytes are kept, and which of them have arrived."""

    version: Version
    path: str
    call: int  # with whose results its last change came
    ranges: list[tuple[int, int]] = field(default_factory=list)
    held: bool = False
    removed: bool = False

    @property
    def is_whole(self) -> bool:
        reached = 0
        for start, end in sorted(self.ranges):
            reached = max(reached, end) if start <= reached else reached
        return reached == self.version.size


class Leftovers:
    """What other sandboxes than this process's hold."""

    def __init__(self) -> None:
        self._copies: dict[str, dict[str, _Copy]] = {}  # by name and sandbox
        self._removals: dict[str, tuple[int, int]] = {}  # by name: the last call to remove it, and when (ns) that was heard
        self._own: dict[str, tuple[int, bool]] = {}  # of this sandbox's files: `call` and `held`
        self._count = 0
        self._told = False
        self._lock = threading.RLock()  # results are read by several threads, and finalizers remove files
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
            self._store = self._store or tempfile.mkdtemp(prefix="grid-")
            self._count += 1
            copies = self._copies.setdefault(version.name, {})
            copy = copies.setdefault(version.sandbox, _Copy(version, f"{self._store}/{self._count}", call))
            copy.held |= version.held
            if version.base > copy.version.base:
                copy.ranges.clear()
                changes.remove(copy.path)
            if version.number > copy.version.number:
                if version.held or (version.changed_ns, version.checksum) != (copy.version.changed_ns, copy.version.checksum):
                    copy.call, copy.removed = call, False
                copy.version = version
            if version.base == copy.version.base and version.size >= 0:
                mode = version.mode & 0o777 | 0o600
                with contextlib.suppress(OSError):  # then it isn't whole, which is told
                    with open(os.open(copy.path, os.O_WRONLY | os.O_CREAT, mode), "wb") as file:
                        file.seek(start := version.size - len(change.data))
                        file.write(change.data)
                    copy.ranges.append((start, version.size))

    def _note_removal(self, name: str, call: int) -> None:
        with self._lock:
            self._removals[name] = max((call, changes.now_ns()), self._removals.pop(name, (call, 0)))
            if len(self._removals) > REMOVALS_MAX:
                self._left()
                self._removals = dict([*self._removals.items()][REMOVALS_MAX // 2 :])

    def _left(self, below: str = "") -> list[_Copy]:
        """Apply tasks' removals to the files at or below a name, and return the rest of them."""
        with self._lock:
            start = below and f"{below}/"
            names = [below] if below in self._copies else [name for name in self._copies if name.startswith(start)]
            copies = [copy for name in names for copy in self._copies[name].values() if copy.version.size >= 0]
            for copy in copies:
                copy.removed = copy.removed or (not copy.held and self._is_removed(copy.version.name, copy.call))
            return [copy for copy in copies if not copy.removed]

    def _is_removed(self, name: str, call: int, changed_ns: int = 0) -> bool:
        while name:
            if (removal := self._removals.get(name)) and removal[0] >= call and removal[1] > changed_ns:
                return True
            name = name.rpartition("/")[0]
        return False

    def is_scratch(self, name: str, path: str) -> bool:
        """Return whether a task has removed this sandbox's file elsewhere, since it last changed here."""
        call, held = self._own.get(name, (0, False))
        try:
            changed_ns = os.lstat(path).st_ctime_ns
        except OSError:
            return True
        return not held and self._is_removed(name, call, changed_ns)

    def remove(self, name: str) -> None:
        """The script has removed this file or folder."""
        for copy in self._left(name):
            copy.removed = True
            if not self._told:  # it may have read its own machine's part, and taken that for all
                self._told = True
                _say(f"the script removed {listed([name])}, and couldn't see what other machines had written there")

    def names(self, below: str = "") -> list[str]:
        """Return the names of the files that weren't removed: all, or those at or below a name."""
        return [copy.version.name for copy in self._left(below)]

    def deliver(self, own: dict[str, str], workdir: str) -> None:
        """Put all into the working folder, with these files (name → path), and say so. Raises GridError."""
        try:
            _close(own.values())
            held = {f"/{name}" for name in open_inodes("/").values()}  # by C libraries
            if names := [name for name, path in own.items() if path in held]:
                _say(f"the script didn't close {listed(names)}: what comes home may be incomplete")
            self._deliver(own, workdir)
        except OSError as error:
            raise GridError(f"what the job left in /tmp or ~ can't be put into {FOLDER}/: {error}") from error
        finally:
            changes.remove(self._store)

    def _deliver(self, own: dict[str, str], workdir: str) -> None:
        found = {name: [path] for name, path in own.items() if os.access(path, os.F_OK)}
        copies = self._left()
        several = set[str]()
        for copy in sorted((copy for copy in copies if copy.is_whole), key=lambda copy: -copy.version.size):
            paths = found.setdefault(copy.version.name, [])
            if paths:
                several.add(copy.version.name)
            if not any(filecmp.cmp(copy.path, path, shallow=False) for path in paths):
                paths.append(copy.path)
        sizes = {name: [*map(os.path.getsize, paths)] for name, paths in found.items()}
        # One that has only been heard of is no loss if its task has run again elsewhere.
        lost = {copy.version.name for copy in copies if copy.version.size not in sizes.get(copy.version.name, ())}
        room_bytes = BYTES_MAX
        for name in sorted(found, key=lambda name: sum(sizes[name])):
            room_bytes -= sum(sizes[name])
            if room_bytes < 0:
                lost.add(name)
                del found[name]
            for number, path in enumerate(found.get(name, ())):
                target = changes.path_of(workdir, f"{FOLDER}/{name}".replace("/.", "/_.") + f".~{number}~" * bool(number))
                os.makedirs(os.path.dirname(target), exist_ok=True)
                changes.copy(path, target, linked=False)
        if found:
            _say(f"a sandbox has its own /tmp and ~, empty at first; what the job left there is in {FOLDER}/: {listed(found)}")
        if several:
            _say(f"several machines each wrote their own {listed(several)}; those that differ are kept as NAME.~1~ and so on")
        if lost:
            how = "write results to a relative path, and remove the rest or make it with tempfile"
            raise GridError(f"{listed(lost)} stayed in a sandbox, too large to bring home or on a machine that is gone: {how}")


def listed(names: Iterable[str]) -> str:
    """Return a few of these names, as the paths that the script has used."""
    paths = sorted(f"~{name[4:]}" if name.startswith("home/") else f"/{name}" for name in names)
    return ", ".join(paths[:SHOWN_MAX]) + f" and {len(paths) - SHOWN_MAX} more" * (len(paths) > SHOWN_MAX)


def _say(text: str) -> None:
    print(f"grid: {text}", file=sys.stderr)


def _close(paths: Iterable[str]) -> None:
    """Close those that the script has left open, outer layers first. Python would do it only after they were copied."""
    wanted, streams = set(paths), []
    for thing in gc.get_objects() if wanted else ():
        with contextlib.suppress(Exception):  # it is closed, or of a class of the script's
            is_stream = issubclass(type(thing), io.IOBase)
            if is_stream and thing.fileno() > 2 and os.readlink(f"/proc/self/fd/{thing.fileno()}") in wanted:
                streams.append(thing)
    layers: dict[type, int] = {io.TextIOWrapper: 0, io.BufferedWriter: 2, io.BufferedRandom: 2, io.FileIO: 3}
    for stream in sorted(streams, key=lambda stream: layers.get(type(stream), 1)):
        stream.close()
    if streams:  # the script may have redirected them there
        sys.stdout, sys.stderr = sys.__stdout__, sys.__stderr__
