"""Follows the placeholders in one process's copy of the job's folder. The package has the design.

Each unsent file is in one of three states:

- It is a placeholder. One that has had an event since it was last judged has a `_Use`.
- It is *extended*: the file has only what the job has appended. Reading it is a miss too.
- It is *released*: the job has removed or overwritten it, and may do anything with that name.

Events say in which order a file was read and written, but not whether a write was an overwrite. If
the kernel reports the opens that keep a file's content, any other open that writes has truncated
it. Otherwise the file is examined right after the write. If it is read or renamed, and changed
again, before that can happen, it counts as missed.

A *name* is a path relative to the copy. The methods raise OSError.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from grid.api.folders import unsent_list
from grid.api.folders.unsent_list import Mark
from grid.ipc import project_listing, wire
from grid.ipc.patterns import upwards
from grid.ipc.placeholder_layout import create
from grid.ipc.project_listing import Unsent
from grid.platform import files, holding, open_log, placeholders
from grid.platform.notifications import (
    ATTRIB,
    CLOSE_UNWRITTEN,
    CLOSE_WRITE,
    DELETE,
    IS_FOLDER,
    MODIFY,
    MOVED,
    MOVED_AWAY,
    OPEN,
    READ,
)
from grid.worker.child.placeholders import writes
from grid.worker.child.placeholders.writes import Write

BEGINNING_BYTES: Final = 256
"""An extended file counts as overwritten if it no longer begins with this many of its bytes."""
READING: Final = READ | CLOSE_UNWRITTEN
"""`cp` and `tar -S` copy a sparse file without reading it, so a close counts too."""
MODE_BITS: Final = 0o377
"""The permissions that a placeholder shares with the user's file. Its owner can always read it."""
DATED_S_MIN: Final = 2.0
"""A file whose time differs by more than this from that of its last change was given a date."""
HDF5_SUFFIXES: Final = (".h5", ".h5ad", ".hdf5", ".nc")
"""Before HDF5 overwrites a file, it tries once to open it for reading and writing."""


class MissedError(Exception):
    """The process may have used the content of an unsent file. The argument is the file's name."""


@dataclass(slots=True)
class _Use:
    """The events of a placeholder or an extended file, and what a look at it has shown."""

    is_opened: bool = False
    is_touched: bool = False
    is_written: bool = False
    is_read: bool = False
    """True if it was read after a write, which may have been an overwrite."""
    is_truncated: bool = False
    """True if the opens show that it was overwritten before any read."""
    is_refused: bool = False
    """True if an open of an HDF5 file has been made to fail. An overwrite must follow."""
    write: Write | None = None


class WatchedCopy:
    """The copy of the process `pid`. With `has_log`, the kernel logs its opens for writing."""

    def __init__(self, pid: int, setup: wire.Setup, *, has_log: bool) -> None:
        self.pid = pid
        self.setup = setup
        self.root = setup.code
        self.listing = project_listing.read(setup.unsent)
        self.pauses = 0
        """The number of blocks in which the process is using its files for the grid."""
        self._has_log = has_log
        self._uses: dict[str, _Use] = {}
        self._unexamined: set[str] = set()
        self._keeping_opens = Counter[str]()
        """The reported opens that may write to a file and keep its content, until their close."""
        self._extended: dict[str, bytes] = {}
        """The first bytes of each extended file."""
        self._released: set[str] = set()
        self._deleted: dict[str, bool] = {}
        """The names that were removed since the last `pause`. True if the job has done that."""
        self._unlinked: dict[str, Unsent] = {}
        """The placeholders that the job has removed or replaced. Each may have another name."""
        self._own_events = Counter[tuple[str, int]]()
        """The events that this module's own looks have caused, and that are yet to be read."""
        self._removal_marks = unsent_list.marked_names(self.root, Mark.REMOVED)
        self._began_ns = time.time_ns()
        self._checked_ns: dict[str, int] = {}
        """The time until which each renewed or used placeholder is known to have had no link."""

    # ---- events ----

    def on_event(self, name: str, mask: int) -> None:
        """Follow an event of inotify. Raises MissedError."""
        entry = self.listing.unsent(name)
        if mask & IS_FOLDER:
            if mask & (DELETE | MOVED_AWAY) and (entry or name in self.listing.holders):
                self._on_lost_folder(name, mask)
        elif entry is None or entry.is_folder:
            return
        elif self._own_events[name, mask]:
            self._own_events[name, mask] -= 1
        elif mask & (DELETE | MOVED):
            self._on_lost_name(name, entry, mask)
        elif self._is_guarded(name):
            self._on_use(name, entry, mask)
        if mask & CLOSE_WRITE and self._keeping_opens[name]:
            self._keeping_opens[name] -= 1

    def _is_guarded(self, name: str) -> bool:
        """Return True if reading the file of this unsent name would be a miss."""
        if name in self._extended:
            return not self.pauses
        if name in self._released:
            return False
        # With `--after`, an earlier step may have written or removed the file.
        base = self.setup.base_snapshot
        is_inherited = name not in self._uses and (
            os.path.lexists(f"{base}/{name}") or unsent_list.has_mark(base, name, Mark.REMOVED)
        )
        return not is_inherited

    def _on_use(self, name: str, entry: Unsent, mask: int) -> None:
        use = self._uses.setdefault(name, _Use())
        if mask & MODIFY:
            if use.is_read and not use.is_truncated:
                raise MissedError(name)
            use.is_written = True
        elif mask & OPEN:
            use.is_opened = True
        elif mask & ATTRIB:
            use.is_touched = True
        # The content of an empty file is known.
        elif mask & READING and entry.size:
            if not use.is_written:
                raise MissedError(name)
            use.is_read = True
        # A write through a memory map causes no event until the file is closed.
        if use.is_written:
            self._unexamined.add(name)
        is_by_other_open = self._has_log and use.is_opened and not self._keeping_opens[name]
        if mask & (MODIFY | CLOSE_WRITE) and is_by_other_open and not use.is_read:
            use.is_truncated |= use.is_written
        # A later change without an open is a call of `truncate`, which may keep zeros.
        if mask & CLOSE_WRITE:
            use.is_opened = False

    def _on_lost_name(self, name: str, entry: Unsent, mask: int) -> None:
        """Follow the removal or renaming of a file, or its replacement by a renamed one."""
        use = self._uses.get(name, _Use())
        is_needed = use.is_read or (mask & MOVED_AWAY and entry.size)
        if self._is_guarded(name) and not use.is_truncated:
            if is_needed:
                raise MissedError(name)
            if entry.size and not self.pauses:
                self._unlinked[name] = entry
        # A command reports the removal of its own input by itself.
        if mask & (DELETE | MOVED_AWAY) and not entry.is_input:
            self._deleted[name] = not self.pauses
        self._release(name)

    def _on_lost_folder(self, name: str, mask: int) -> None:
        for each, entry in self.listing.unsent_below(name):
            is_needed = entry.size and not self._uses.get(each, _Use()).is_truncated
            if mask & MOVED_AWAY and is_needed and self._is_guarded(each):
                raise MissedError(each)
            self._release(each)
        self._deleted[name] = not self.pauses

    def _release(self, name: str) -> None:
        self._released.add(name)
        self._uses.pop(name, None)
        self._unexamined.discard(name)
        if self._extended.pop(name, None) is not None and not self.pauses:
            # Whatever the job writes there from now on doesn't belong after the user's rows.
            unsent_list.mark(self.root, name, Mark.REMOVED)
            self._log(name, open_log.REMOVED, open_log.REPLACED)

    def _log(self, name: str, *kinds: str) -> None:
        for kind in kinds:
            open_log.add(open_log.path_for(self.root), open_log.Entry(kind, name))

    def refuses(self, name: str, access: int) -> bool:
        """Return True if a paused call that keeps the content of the file `name` must fail.

        Raises MissedError instead, unless HDF5 may be about to overwrite the file. Any other
        program might take the failure as a reason to start the file anew.
        """
        entry = self.listing.unsent(name)
        if access != os.O_WRONLY and entry and entry.size and self._is_guarded(name):
            if access == os.O_RDONLY:
                raise MissedError(name)
            if self.setup.is_strict:
                use = self._uses.setdefault(name, _Use())
                if use.is_refused or not name.endswith(HDF5_SUFFIXES):
                    raise MissedError(name)
                use.is_refused = True
                return True
        if access != os.O_RDONLY:
            self._keeping_opens[name] += 1
        return False

    # ---- looks ----

    def examine_writes(self) -> None:
        """Look at the files that were written since the last call. Raises MissedError."""
        while self._unexamined:
            name = self._unexamined.pop()
            use = self._uses[name]
            # If the name has gone to something else, an event that is yet to be read says so.
            with contextlib.suppress(OSError):
                use.write = Write.OVERWRITE if use.is_truncated else self._classify(name)
            if use.write is Write.OVERWRITE:
                self._release(name)
                placeholders.unstamp(f"{self.root}/{name}")
            elif use.is_read:
                raise MissedError(name)

    def _classify(self, name: str) -> Write:
        """Return how a placeholder or an extended file was written."""
        with files.open_unnoticed(f"{self.root}/{name}") as file:
            self._own_events.update([(name, OPEN), (name, CLOSE_UNWRITTEN)])
            if name in self._extended:
                old, data = self._extended[name], file.read(BEGINNING_BYTES)
                self._extended[name] = data
                write = Write.APPEND if data.startswith(old) else Write.OVERWRITE
            else:
                write, data = writes.classify(file, self._entry(name).size)
            if data:
                self._own_events[name, READ] += 1
        return write

    def _entry(self, name: str) -> Unsent:
        entry = self.listing.unsent(name)
        assert entry is not None, f"{name} is not unsent"
        return entry

    def _accesses(self) -> Iterator[tuple[str, int]]:
        """Yield the name and the flags for each use that is still under way."""
        accesses = holding.accesses(self.pid, os.path.realpath(self.root)) if self._uses else ()
        return ((name, flags) for name, flags in accesses if name in self._uses)

    def check(self) -> None:
        """Raise MissedError for a use of a file's content that no event has shown."""
        for name, flags in self._accesses():
            if flags & os.O_ACCMODE == os.O_RDONLY and self._entry(name).size:
                raise MissedError(name)
        for name, use in [*self._uses.items()]:
            if use.write is Write.EDIT or use.is_refused:
                raise MissedError(name)
            if use.is_touched and (use.write is Write.APPEND or name in self._extended):
                self._check_appended(name)
            if name in self._extended or not use.is_written:
                del self._uses[name]
            if name not in self._extended and not use.is_written:
                with contextlib.suppress(FileNotFoundError, NotADirectoryError):
                    self._check_unwritten(name, is_touched=use.is_touched)

    def _check_appended(self, name: str) -> None:
        """Raise MissedError if a file has got a mode or a time that an append wouldn't give it."""
        with contextlib.suppress(FileNotFoundError, NotADirectoryError):
            status = os.lstat(f"{self.root}/{name}")
            is_dated = abs(status.st_ctime - status.st_mtime) > DATED_S_MIN
            if is_dated or (status.st_mode ^ self._entry(name).mode) & MODE_BITS:
                raise MissedError(name)

    def _check_unwritten(self, name: str, *, is_touched: bool) -> None:
        """Raise MissedError if a placeholder was mapped, or given another mode or time."""
        entry, status = self._entry(name), os.lstat(f"{self.root}/{name}")
        # An overwrite may have begun since the last event.
        if status.st_size != entry.size:
            return
        # Reading through a memory map causes no event, but sets the access time.
        is_stamped = placeholders.is_stamped(name, status)
        is_mapped = entry.size and not (is_stamped or is_touched)
        changed_bits = (status.st_mode ^ entry.mode) & MODE_BITS
        is_changed = status.st_mtime_ns != entry.time_ns or changed_bits
        # An empty file is whole, so it can go home like any other output.
        if is_changed and not entry.size:
            self._release(name)
            self._log(name, open_log.REPLACED)
            placeholders.unstamp(f"{self.root}/{name}")
            return
        if is_mapped or is_changed:
            raise MissedError(name)
        if not is_stamped:
            placeholders.stamp(self.root, name, status.st_mtime_ns)
        self._checked_ns[name] = time.time_ns()

    def check_links(self) -> None:
        """Raise MissedError if a placeholder has had a hard link, whose uses cause no events."""
        for name, entry in self.listing.unsent_below():
            if not entry.size or name in self._released:
                continue
            with contextlib.suppress(FileNotFoundError, NotADirectoryError):
                status = os.lstat(f"{self.root}/{name}")
                checked_ns = self._checked_ns.get(name, self._began_ns)
                is_intact = (status.st_size, status.st_mtime_ns) == (entry.size, entry.time_ns)
                is_changed = (
                    is_intact and name not in self._uses and status.st_ctime_ns > checked_ns
                )
                if (is_changed or status.st_nlink > 1) and self._is_guarded(name):
                    raise MissedError(name)

    def check_file(self, name: str) -> None:
        """Raise MissedError if a file is a placeholder that was moved, as by `ln a b; rm a`."""
        with contextlib.suppress(FileNotFoundError, NotADirectoryError):
            status = os.lstat(f"{self.root}/{name}")
            if placeholders.may_be_one(status) and not placeholders.is_stamped(name, status):
                # A stub for a file that was sent has no blocks either.
                is_new = not os.path.lexists(f"{self.setup.base_snapshot}/{name}")
                found = status.st_size, status.st_mtime_ns
                for old, entry in self._unlinked.items():
                    is_alike = is_new and found == (entry.size, entry.time_ns)
                    if is_alike or placeholders.is_stamped(old, status):
                        raise MissedError(old)

    def check_all_files(self) -> None:
        """Do that for every file. The process must have ended, or it would notice the listings."""
        for folder, _, bases in os.walk(self.root) if self._unlinked else ():
            for base in bases:
                self.check_file(f"{folder}/{base}"[len(self.root) + 1 :])

    def assume_use_of_all(self) -> None:
        """Make up for lost events in a strict process, which can't have read a placeholder."""
        self._own_events.clear()
        for name, entry in self.listing.unsent_below():
            if entry.is_folder or name in self._released or not self._is_guarded(name):
                continue
            try:
                status = os.lstat(f"{self.root}/{name}")
            except (FileNotFoundError, NotADirectoryError):
                status = None
            if status and name in self._extended:
                self._on_use(name, entry, MODIFY)
            elif status is None or not placeholders.is_stamped(name, status):
                self._on_lost_name(name, entry, DELETE)
            elif (status.st_size, status.st_mtime_ns) != (entry.size, entry.time_ns):
                self._on_use(name, entry, MODIFY)

    # ---- the grid's own use of the files ----

    def pause(self) -> bool:
        """Mark the removed files, and begin a pause. Return True if `detach` has work to do."""
        deleted, self._deleted = self._deleted, {}
        # A folder's mark covers all that was in it.
        for name, is_by_job in sorted(deleted.items()):
            if name in self._extended:
                continue
            entry = self.listing.unsent(name)
            is_folder = not entry or entry.is_folder
            is_gone = not os.path.lexists(f"{self.root}/{name}")
            if (is_folder or is_gone) and not unsent_list.has_mark(self.root, name, Mark.REMOVED):
                unsent_list.mark(self.root, name, Mark.REMOVED)
            if is_folder and is_gone and not unsent_list.has_mark(self.root, name, Mark.GONE):
                unsent_list.mark(self.root, name, Mark.GONE)
            if is_by_job:
                self._log(name, open_log.REMOVED, open_log.REPLACED)
        self.pauses += 1
        return any(use.write is Write.APPEND for use in self._uses.values())

    def detach(self) -> None:
        """Turn the placeholders that were appended to into extended files. Raises MissedError."""
        for name, flags in self._accesses():
            # Such a writer would go on at its old position.
            if self._uses[name].is_written and not flags & os.O_APPEND:
                raise MissedError(name)
        for name in [name for name, use in self._uses.items() if use.write is Write.APPEND]:
            self._release(name)
            self._extended[name] = b""
            unsent_list.mark(self.root, name, Mark.EXTENDED)
            writes.cut_off_zeros(f"{self.root}/{name}", self._entry(name).size)
            self._log(name, open_log.CONTINUED)

    def follow_marks(self, *, restores: bool) -> list[str]:
        """Remove the placeholders of the files that other processes have removed.

        If the process `restores` its folder, also recreate those that it has removed or replaced
        itself. Return their names, which `resume` needs.
        """
        marks = unsent_list.marked_names(self.root, Mark.REMOVED)
        for top in sorted(marks - self._removal_marks):
            for name in [top, *(each for each, _ in self.listing.unsent_below(top))]:
                with contextlib.suppress(FileNotFoundError, NotADirectoryError):
                    if placeholders.is_stamped(name, os.lstat(f"{self.root}/{name}")):
                        os.unlink(f"{self.root}/{name}")
        self._removal_marks = marks
        if not restores:
            return []
        self._deleted.clear()
        names = [
            name
            for name in sorted(self._released)
            if marks.isdisjoint(upwards(name)) and not os.path.lexists(f"{self.root}/{name}")
        ]
        create(self.root, ((name, self._entry(name)) for name in names), self.setup.base_snapshot)
        return names

    def resume(self, recreated: list[str]) -> None:
        """End a pause, all of whose events must have been read."""
        self.pauses -= 1
        self._released.difference_update(recreated)
        for name in recreated:
            self._unlinked.pop(name, None)
        self._checked_ns |= dict.fromkeys(recreated, time.time_ns())
        self._extended = {}
        for name in sorted(unsent_list.marked_names(self.root, Mark.EXTENDED) & self._released):
            if unsent_list.is_extended(self.root, name):
                self._extended[name] = b""
                with contextlib.suppress(OSError):
                    self._classify(name)

    def remove_empty_folders(self) -> None:
        """Remove the empty folders that exist only because the user has them."""
        for name in sorted(self.listing.unsent_folders, reverse=True):
            with contextlib.suppress(OSError):
                if not unsent_list.has_mark(self.root, name, Mark.REMOVED):
                    os.rmdir(f"{self.root}/{name}")
