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

Opening a checkpoint with the mode "w" empties it before the file counts as open, which can take
long if it is large. Until then it looks just like an empty marker file. A newly empty file
therefore counts as complete only if it is unchanged and closed after all such calls have ended.

A *name* is a path relative to the folder. The methods raise GridError or OSError.
"""

from __future__ import annotations

import os
import stat
import time
from collections.abc import Callable, Container, Mapping
from contextlib import nullcontext, suppress
from os import scandir  # This skips the grid's hook, which would take the scans for the program's.
from typing import Final, NamedTuple, TypeAlias

from grid.api.commands.resumable import listing
from grid.api.commands.resumable.listing import TICK_S, Detail, Item
from grid.api.commands.resumable.pieces import Pieces
from grid.api.folders import changes, placeholders
from grid.ipc.progress import Entry, ProgramSnapshot, blobs_of
from grid.platform import holding
from grid.platform.placeholders import is_stamped

FREE_ROUNDS: Final = 10
"""This many rounds are tried before the program is held."""
CPU_FACTOR: Final = 2
"""The peer spends about as much processor time on storing a round as the worker on reading it."""
OPEN_FILES_MAX: Final = 64
"""A snapshot names this many of the files that were open. The record has all those names."""
REWRITE_S_MAX: Final = 300.0
"""A file that has been open and shorter than before for longer than this is probably a log."""


class State(NamedTuple):
    """The metadata by which a change is noticed."""

    mode: int
    size: int
    mtime_ns: int
    inode: int
    ctime_ns: int
    """This is 0 for a file with several names. Other workers add names to large inputs."""


class _Contents(NamedTuple):
    """The changes that one snapshot has."""

    entries: dict[str, Entry]
    open_files: list[str]
    worked_s: float


Changes: TypeAlias = dict[str, State | None]
"""The state of each name that differs from the submitted files, or None if it was removed."""


def scan(root: str) -> dict[str, State]:
    """Return the states of all files, links and folders below `root`, except placeholders."""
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
                    if is_stamped(folder + each.name, status):
                        continue
                    ctime_ns = status.st_ctime_ns if is_folder or status.st_nlink == 1 else 0
                    states[folder + each.name] = State(
                        mode, status.st_size, status.st_mtime_ns, status.st_ino, ctime_ns
                    )
    return states


def overwritten(writers: Mapping[str, int]) -> list[str]:
    """Return those of `holding.writers` that are not open for appending."""
    return sorted(name for name, flags in writers.items() if not flags & os.O_APPEND)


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
        self.open_files: list[str] = []
        """The files that were being overwritten at the instant of the latest `copy`."""
        self.is_unsettled = False
        """True if a save seemed to be under way at that instant."""
        self._latest = self._intact = _Contents({}, [], 0.0)
        """The contents of the latest snapshot, and of the latest one without an `intact_key`."""
        self._rewrites_since_s: float | None = None
        """The running time of the first snapshot after `_intact`."""
        self._read: dict[str, tuple[State | None, Item]] = {}
        """The version of each changed file that was read last, in whichever round."""

    def changes(self) -> Changes:
        """Return the present differences from the submitted files."""
        states = scan(self.root)
        removed: Changes = dict.fromkeys(self._submitted.keys() - states.keys())
        return removed | {
            name: state for name, state in states.items() if state != self._submitted.get(name)
        }

    @placeholders.paused()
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
                writers = holding.writers(self.root)
                self.open_files = [name for name in overwritten(writers) if found.get(name)]
                unobservable = self._unobservable(found, writers)
                is_wanted = was_quiet or not tries_left
                is_copied = is_wanted and self._copy_round(found, unobservable if must_hold else ())
            cpu_s = CPU_FACTOR * (time.thread_time() - began_cpu_s)
            self.spent_s += time.monotonic() - began_s if must_hold else cpu_s
            if is_copied and must_hold:
                return was_quiet
            if is_copied and found.keys().isdisjoint(unobservable):
                doubtful = self._perhaps_opening(found, writers)
                # A file that has got its content was in a save, whose end the next round can copy.
                if not any(state and state.size for state in doubtful.values()):
                    self.open_files = sorted([*self.open_files, *doubtful])
                    return was_quiet and not doubtful
        raise OSError("the program's files keep changing, and it can't be held still")

    def _perhaps_opening(self, found: Changes, writers: Container[str]) -> Changes:
        """Return the present states of the files that `open` may have been emptying in a scan."""
        emptied = [
            name
            for name, state in found.items()
            if state and not state.size and stat.S_ISREG(state.mode) and name not in writers
            if state != self.copied.get(name) or name in self._latest.open_files
        ]
        if not emptied:
            return {}
        have_ended = holding.await_opens()
        writers, states = holding.writers(self.root), self.changes()
        return {
            name: states.get(name)
            for name in emptied
            if not have_ended or name in writers or states.get(name) != found[name]
        }

    def _unobservable(self, found: Changes, writers: Mapping[str, int]) -> list[str]:
        """Return the names of the files whose content may change while their metadata doesn't."""
        in_place = [
            name
            for name, flags in writers.items()
            if flags & (os.O_RDWR | os.O_APPEND) == os.O_RDWR
            if found.get(name) != self.copied.get(name)
        ]
        return in_place + holding.mapped(self.root)

    def _copy_round(self, found: Changes, unobservable: Container[str]) -> bool:
        """Read the files of a scan, and return True if the folder has not changed meanwhile."""
        # A file is read only when the tick of its last write is over.
        time.sleep(TICK_S)
        self._read = {name: read for name, read in self._read.items() if name in found}
        for name, state in found.items():
            read = self._read.get(name)
            is_current = read and read[0] == state and self._pieces.are_stored(read[1].entry.pieces)
            if not is_current or name in unobservable:
                try:
                    self._read[name] = state, self._item(name, state)
                except (FileNotFoundError, NotADirectoryError, IsADirectoryError):
                    return False
        return self.changes() == found

    def _item(self, name: str, state: State | None) -> Item:
        if state is None:
            return Item(Entry(name, origin=self._origin(name)), Detail())
        path = f"{self.root}/{name}"
        pieces = []
        if stat.S_ISLNK(state.mode):
            pieces = [self._pieces.store(os.fsencode(changes.target_of(path, self.root)))]
        elif stat.S_ISREG(state.mode):
            earlier = self._latest.entries.get(name, Entry(name)).pieces
            pieces = self._pieces.store_file(path, state.size, earlier)
        entry = Entry(name, state.mode, state.mtime_ns, pieces, self._origin(name))
        return Item(entry, Detail.of(path))

    def _origin(self, name: str) -> tuple[int, int] | None:
        state = self._submitted.get(name)
        return (state.size, state.mtime_ns) if state and stat.S_ISREG(state.mode) else None

    def snapshot(
        self,
        last: ProgramSnapshot | None,
        machine: str,
        worked_s: float,
        is_quiet: bool,
        *,
        may_be_closed: bool = False,
    ) -> ProgramSnapshot | None:
        """Return the snapshot that `copy` has made, or None if it adds nothing to the `last` one.

        `may_be_closed` says that the program may have completed the `open_files` before it ended.
        """
        items = [self._read[name][1] for name in sorted(self._read)]
        entries = {entry.name: entry for entry, _ in items}
        earlier = self._latest
        contents = _Contents(entries, self.open_files, worked_s)
        intact_key = None if may_be_closed else self._intact_key(contents)
        copied = {name: state for name, (state, _) in self._read.items()}
        # The latest snapshot may have come after a save's last write, but before its end was known.
        has_settled = (is_quiet and self.is_unsettled) or (
            self._rewrites_since_s is not None and intact_key is None
        )
        self.is_unsettled = not is_quiet
        if entries == earlier.entries and not has_settled:
            self.copied = copied
            return None
        entry_pieces, detail_pieces = listing.store(items, self._pieces)
        self.copied, self._latest = copied, contents
        if intact_key is None:
            self._intact, self._rewrites_since_s = contents, None
        elif self._rewrites_since_s is None:
            self._rewrites_since_s = worked_s
        # A file that stays open is a log, a database, or one save that is still under way.
        is_same_save = contents.open_files == earlier.open_files and _has_only_grown(
            earlier, contents, contents.open_files
        )
        generation = last.generation if last else 0
        pieces = [piece for entry in entries.values() for piece in entry.pieces]
        return ProgramSnapshot(
            entry_pieces,
            blobs_of(entry_pieces + detail_pieces + pieces),
            sum(not stat.S_ISDIR(entry.mode) for entry in entries.values()),
            sum(piece.size for piece in pieces),
            generation if is_same_save else generation + 1,
            is_quiet,
            machine,
            time.time(),
            worked_s,
            details=detail_pieces,
            open_files=contents.open_files[:OPEN_FILES_MAX],
            intact_key=intact_key,
        )

    def _intact_key(self, contents: _Contents) -> float | None:
        """Return the `ProgramSnapshot.intact_key` of a snapshot with these contents."""
        intact = self._intact
        rewritten = [
            name
            for name in contents.open_files
            if name in intact.entries and name not in intact.open_files
            if contents.entries[name].size < intact.entries[name].size
        ]
        since_s = self._rewrites_since_s or contents.worked_s
        is_recent = contents.worked_s < since_s + REWRITE_S_MAX
        if rewritten and is_recent and _has_only_grown(intact, contents, rewritten):
            return intact.worked_s
        return None

    @placeholders.paused()
    def restore(self, snapshot: ProgramSnapshot, *, keeps_edits: bool = False) -> list[str]:
        """Apply a snapshot's changes to the submitted files.

        With `keeps_edits`, the snapshot is an earlier job's. A file that the user has edited since
        that job then stays as it is. Return the names of such files.
        """
        items = {item.entry.name: item for item in listing.read(snapshot, self._pieces)}
        edited = [
            name
            for name, (entry, _) in items.items()
            if keeps_edits and entry.origin and self._origin(name) not in (None, entry.origin)
        ]
        for name in edited:
            del items[name]
        listing.write(self.root, [*items.values()], self._pieces)
        entries = {name: entry for name, (entry, _) in items.items()}
        self._latest = self._intact = _Contents(entries, snapshot.open_files, snapshot.worked_s)
        self.copied = self.changes()
        for name, entry in entries.items():
            # The details must be comparable with those of files that this machine writes.
            detail = Detail.of(f"{self.root}/{name}") if entry.mode else Detail()
            self._read[name] = self.copied.get(name), Item(entry, detail)
        time.sleep(TICK_S)
        return edited


def _has_only_grown(earlier: _Contents, later: _Contents, ignored: Container[str]) -> bool:
    """Return True if both have the same names, and each file begins with its earlier content."""
    return later.entries.keys() == earlier.entries.keys() and all(
        later.entries[name].pieces[: len(entry.pieces)] == entry.pieces
        for name, entry in earlier.entries.items()
        if name not in ignored
    )
