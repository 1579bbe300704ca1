"""Copies the changes in a running program's folder as they were at one instant, and restores them.

The problem. A database and its journal, or a checkpoint and its log, are useful only if they are
from the same instant. Copying takes time, and holding the program still for all of it would cost
seconds for each gigabyte.

The approach. As in the live migration of virtual machines, the files are copied in rounds while the
program runs. Each round scans the folder, copies the files that have changed since the round
before, and scans again. The first round copies the large checkpoint, and the second only the log
that has grown meanwhile. If the two scans of a round agree, the copy is the folder as it was
between them. Only if that doesn't happen soon is the program held for one last round.

A scan compares metadata, which misses two kinds of write: those through a memory map, and the rest
of a long write in place. Files that allow those are always read while the program is held.

A *name* is a path relative to the folder. The methods raise GridError or OSError.
"""

from __future__ import annotations

import os
import stat
import time
import zlib
from collections.abc import Callable, Container
from contextlib import nullcontext, suppress
from os import scandir  # This skips the grid's hook, which would take the scans for the program's.
from typing import Final, NamedTuple, TypeAlias

from grid import msgpack
from grid.api.commands.resumable.pieces import Pieces
from grid.api.folders import changes
from grid.ipc.progress import Piece, Snapshot, blobs_of
from grid.platform import holding

TICK_S: Final = 0.011
"""Two writes within one tick of the kernel's clock may give a file the same time. A file is
therefore read only when the tick of its last write is over.
"""
FREE_ROUNDS: Final = 10
"""This many rounds are tried before the program is held."""
CPU_FACTOR: Final = 2
"""The peer spends about as much processor time on storing a round as the worker on reading it."""
GROUP_FILES: Final = 32
"""The listing is cut into pieces with this many files on average. The borders depend only on the
names, so a change to one file changes one piece.
"""


class State(NamedTuple):
    """The metadata by which a change is noticed."""

    mode: int
    size: int
    mtime_ns: int
    inode: int
    ctime_ns: int
    """This is 0 for a file with several names. Other workers add names to large inputs."""


class Entry(NamedTuple):
    """A changed file, link or folder. A link's content is its target."""

    name: str
    mode: int = 0
    """The `st_mode`, or 0 if the name was removed."""
    mtime_ns: int = 0
    pieces: list[Piece] = []
    origin: tuple[int, int] | None = None
    """The size and the time of the submitted file that this one has replaced, if any."""


Changes: TypeAlias = dict[str, State | None]
"""The state of each name that differs from the submitted files, or None if it was removed."""
_DECODER: Final = msgpack.Decoder[list[Entry]](list[Entry])


def scan(root: str) -> dict[str, State]:
    """Return the states of all files, links and folders below `root`, by name."""
    states = {}
    folders = [""]
    while folders:
        folder = folders.pop()
        with suppress(FileNotFoundError, NotADirectoryError), scandir(f"{root}/{folder}") as found:
            for each in found:
                with suppress(FileNotFoundError):
                    status = each.stat(follow_symlinks=False)
                    is_folder = stat.S_ISDIR(mode := status.st_mode)
                    if is_folder and each.name != changes.CACHE_FOLDER:
                        folders.append(f"{folder}{each.name}/")
                    elif not (stat.S_ISREG(mode) or stat.S_ISLNK(mode)):
                        continue
                    ctime_ns = status.st_ctime_ns if is_folder or status.st_nlink == 1 else 0
                    states[folder + each.name] = State(
                        mode, status.st_size, status.st_mtime_ns, status.st_ino, ctime_ns
                    )
    return states


class ProgramFolder:
    """The folder `root`, which must have the submitted files when this object is made."""

    def __init__(self, root: str, pieces: Pieces) -> None:
        self.root = root
        self.copied: Changes = {}
        """The changes as the latest snapshot has them."""
        self.spent_s = 0.0
        """The time that the latest `copy` may have cost the program.

        A round in which the program runs on counts by its processor time. Its duration would say
        more about the machine's other work, and put the next snapshot off for too long.
        """
        self._pieces = pieces
        self._submitted = scan(root)
        self._entries: dict[str, Entry] = {}
        """The listing of the latest snapshot."""
        self._read: dict[str, tuple[State | None, Entry]] = {}
        """The version of each changed file that was read last, in whichever round."""

    def changes(self) -> Changes:
        """Return the present differences from the submitted files."""
        states = scan(self.root)
        removed: Changes = dict.fromkeys(self._submitted.keys() - states.keys())
        return removed | {
            name: state for name, state in states.items() if state != self._submitted.get(name)
        }

    def copy(self, is_quiet: Callable[[Changes], bool], tries: int) -> bool:
        """Copy the folder at one instant, and return True if `is_quiet` has accepted that one.

        The last of the `tries` takes any instant. Raises OSError if the folder changes even then.
        """
        self.spent_s = 0.0
        rounds = 0
        unobservable: list[str] = []
        for tries_left in reversed(range(tries)):
            if tries_left and not is_quiet(self.changes()):
                time.sleep(TICK_S)
                continue
            began_s, began_cpu_s = time.monotonic(), time.thread_time()
            # The first round does the bulk of the work, so it holds nothing if another can follow.
            must_hold = not tries_left or rounds >= FREE_ROUNDS or (rounds and unobservable)
            rounds += 1
            with holding.held() if must_hold else nullcontext():
                found = self.changes()
                was_quiet = is_quiet(found)
                unobservable = self._unobservable(found)
                is_wanted = was_quiet or not tries_left
                is_copied = is_wanted and self._copy_round(found, unobservable if must_hold else ())
            cpu_s = CPU_FACTOR * (time.thread_time() - began_cpu_s)
            self.spent_s += time.monotonic() - began_s if must_hold else cpu_s
            if is_copied and (must_hold or found.keys().isdisjoint(unobservable)):
                return was_quiet
        raise OSError("the program's files keep changing, and it can't be held still")

    def _unobservable(self, found: Changes) -> list[str]:
        """Return the names of the files whose content may change while their metadata doesn't."""
        in_place = [
            name
            for name, flags in holding.writers(self.root).items()
            if flags & (os.O_RDWR | os.O_APPEND) == os.O_RDWR
            if found.get(name) != self.copied.get(name)
        ]
        return in_place + holding.mapped(self.root)

    def _copy_round(self, found: Changes, unobservable: Container[str]) -> bool:
        """Read the files of a scan, and return True if the folder has not changed meanwhile."""
        time.sleep(TICK_S)
        self._read = {name: read for name, read in self._read.items() if name in found}
        for name, state in found.items():
            read = self._read.get(name)
            is_current = read and read[0] == state and self._pieces.are_stored(read[1].pieces)
            if not is_current or name in unobservable:
                try:
                    self._read[name] = state, self._entry(name, state)
                except (FileNotFoundError, NotADirectoryError, IsADirectoryError):
                    return False
        return self.changes() == found

    def _entry(self, name: str, state: State | None) -> Entry:
        if state is None:
            return Entry(name, origin=self._origin(name))
        path = f"{self.root}/{name}"
        pieces = []
        if stat.S_ISLNK(state.mode):
            pieces = [self._pieces.store(os.fsencode(changes.target_of(path, self.root)))]
        elif stat.S_ISREG(state.mode):
            earlier = self._entries.get(name, Entry(name)).pieces
            pieces = self._pieces.store_file(path, state.size, earlier)
        return Entry(name, state.mode, state.mtime_ns, pieces, self._origin(name))

    def _origin(self, name: str) -> tuple[int, int] | None:
        state = self._submitted.get(name)
        return (state.size, state.mtime_ns) if state and stat.S_ISREG(state.mode) else None

    def snapshot(
        self, last: Snapshot | None, machine: str, worked_s: float, is_quiet: bool
    ) -> Snapshot | None:
        """Return the snapshot that `copy` has made, or None if it equals the `last` one."""
        entries = {name: self._read[name][1] for name in sorted(self._read)}
        groups: list[list[Entry]] = [[]]
        for name, entry in entries.items():
            groups[-1].append(entry)
            if zlib.crc32(os.fsencode(name)) % GROUP_FILES == 0:
                groups.append([])
        encode = msgpack.Encoder().encode
        listing = [
            self._pieces.store(encode(group), inline_bytes_max=0) for group in groups if group
        ]
        earlier, self._entries = self._entries, entries
        self.copied = {name: state for name, (state, _) in self._read.items()}
        if entries == earlier:
            return None
        has_only_grown = entries.keys() == earlier.keys() and all(
            entries[name].pieces[: len(entry.pieces)] == entry.pieces
            for name, entry in earlier.items()
        )
        generation = last.generation if last else 0
        pieces = [piece for entry in entries.values() for piece in entry.pieces]
        return Snapshot(
            listing,
            blobs_of(listing + pieces),
            sum(not stat.S_ISDIR(entry.mode) for entry in entries.values()),
            sum(piece.size for piece in pieces),
            generation if has_only_grown else generation + 1,
            is_quiet,
            machine,
            time.time(),
            worked_s,
        )

    def restore(self, snapshot: Snapshot, *, keeps_edits: bool = False) -> list[str]:
        """Apply a snapshot's changes to the submitted files.

        With `keeps_edits`, the snapshot is an earlier job's. A file that the user has edited since
        that job then stays as it is. Return the names of such files.
        """
        groups = map(_DECODER.decode, map(self._pieces.read, snapshot.listing))
        self._entries = {entry.name: entry for group in groups for entry in group}
        edited = [
            name
            for name, entry in self._entries.items()
            if keeps_edits and entry.origin and self._origin(name) not in (None, entry.origin)
        ]
        for name in edited:
            del self._entries[name]
        # Removals come first, because a link may take the place of a removed file's folder.
        entries = sorted(self._entries.values(), key=lambda entry: entry.mode != 0)
        for name, mode, _, pieces, _ in entries:
            path = changes.path_of(self.root, name)
            if stat.S_ISDIR(mode):
                changes.make(self.root, changes.Change(name, changes.FOLDER, stat.S_IRWXU))
                continue
            changes.remove(path)
            if stat.S_ISLNK(mode):
                os.symlink(self._pieces.read(pieces[0]), path)
            elif mode:
                self._pieces.write_file(path, pieces)
        # A folder gets its time and its permissions only once its contents are complete.
        for name, mode, mtime_ns, _, _ in reversed(entries):
            if mode and not stat.S_ISLNK(mode):
                os.utime(f"{self.root}/{name}", ns=(mtime_ns, mtime_ns))
                os.chmod(f"{self.root}/{name}", stat.S_IMODE(mode))
        self.copied = self.changes()
        self._read = {name: (self.copied.get(name), entry) for name, entry in self._entries.items()}
        time.sleep(TICK_S)
        return edited
