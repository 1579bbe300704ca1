"""Watches a process's copy of the job's folder for changes, using inotify.

The kernel reports every change, whether it is made by Python, a C library or a subprocess. Checking
for pending events takes half a microsecond, so a worker can afford to check between tasks. The same
watcher also covers the sandbox's /tmp and home folder. `private.py` collects the changes in those
two folders.

If inotify is unavailable or runs out of watches, the watcher always reports that anything may have
changed. Its callers then scan the whole folder, which is slower but still correct.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
from collections.abc import Iterable
from os import listdir  # This is the function without the grid's patches.
from typing import Final

from grid.platform.notifications import (
    ATTRIB,
    CLOSE_UNWRITTEN,
    CLOSE_WRITE,
    CREATE,
    DELETE,
    IS_FOLDER,
    MODIFY,
    MOVED,
    OPEN,
    OVERFLOW,
    READ,
    WALK_MARKERS,
    WATCH_ENDED,
    Notifications,
)

READ_FIRST: Final = 1 << 16
"""An extra bit in a file's event mask, which means that the file's first event was a read."""
FOLDERS: Final = ""
"""A special key in the result of `Watch.take`. Its presence means that any file or folder may have
changed, usually because events were missed.
"""
FINISHED: Final = ATTRIB | CLOSE_WRITE | MOVED | CREATE | DELETE
"""The events of completed changes. Writes to a file that is still open are not included."""
ALL: Final = FINISHED | MODIFY | READ | CLOSE_UNWRITTEN
UNWATCHED_CALLS: Final = 200
"""`Watch.opened` watches only after this many calls. A second queue of events delays the process's
exit by about 10 ms, which only a long loop of calls wins back.
"""
OPENS_FOLDERS_MAX: Final = 256
"""`Watch.opened` doesn't watch a tree with more folders, because a user's watches are limited."""


is_allowed = True
"""False in a worker that must leave the remaining inotify instances to the user."""


def claim_instance(work: str, count_max: int) -> None:
    """Take one of `count_max` locks until this process exits, or else clear `is_allowed`."""
    global is_allowed
    os.makedirs(work, exist_ok=True)
    locks = os.open(f"{work}/.watchers", os.O_WRONLY | os.O_CREAT, 0o600)
    for place in range(count_max):
        with contextlib.suppress(OSError):
            fcntl.lockf(locks, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, place)
            return
    is_allowed = False


class Watch:
    """Collects the file events below the folder `root`."""

    def __init__(self, root: str, kinds: int = ALL) -> None:
        self._root = root
        self._kinds = kinds
        self._folders: dict[int, str] = {}
        self._outside: dict[int, str] = {}
        self._unwatchable: dict[str, bool] = {}
        self.elsewhere: dict[str, bool] = {}
        """The changed paths in the folders that were passed to `follow_outside`. A value of True
        means that anything below the path may have changed too.
        """
        self.closed: set[str] = set()
        """The names that were open only for reading. The owner of the watcher clears this set."""
        self.entered: set[str] = set()
        """The names that were opened after `follow_opens`. The owner clears this set too."""
        self.listings = Listings(root)
        self._markers: set[int | None] = set()
        self._extra_kinds = 0
        self._events = Notifications(is_allowed)
        self._has_all_watches = True
        self._asked = 0
        self._opens: Notifications | None = None
        """A separate queue for opened files, so that these can't crowd out the changes."""
        self._opens_in: dict[int, str] = {}
        """The value of `_folders` when `_opens` was last made to watch them."""

    def follow(self, names: Iterable[str]) -> None:
        """Start to watch the folders with these names, relative to the root ("" is the root).

        If an existing folder can't be watched, the watcher becomes inactive. It keeps its other
        watches, whose events may be the only trace of an edit that has kept a file's time.
        """
        for name in names:
            path = os.path.join(self._root, name)
            if (number := self._events.watch(path, self._kinds | self._extra_kinds)) is not None:
                self._folders[number] = name
            elif self.active and os.path.isdir(path):
                self._has_all_watches = False

    def follow_listings(self) -> None:
        """Start to fill `listings`, even if reads are not among the events that `take` returns."""
        if not self._extra_kinds & READ:
            self._extra_kinds |= READ
            self.listings = Listings(self._root)
            for name in WALK_MARKERS:
                self._follow_marker(f"{os.path.dirname(self._root)}/{name}")
            self.follow([*self._folders.values()])

    def follow_opens(self) -> None:
        """Start to fill `entered`."""
        if not self._extra_kinds & OPEN:
            self._extra_kinds |= OPEN
            self.follow([*self._folders.values()])

    def _follow_marker(self, path: str) -> None:
        """Learn of the peer's walks from now on, and of one that is in progress."""
        marker = os.open(path, os.O_RDONLY | os.O_CREAT, 0o600)
        self._markers.add(number := self._events.watch(path, ATTRIB | CLOSE_WRITE))
        try:
            fcntl.flock(marker, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except OSError:
            self.listings.walks.add(number)
        finally:
            os.close(marker)

    def follow_outside(self, folder: str) -> None:
        """Start to watch a folder outside the root. Its changes are collected in `elsewhere`."""
        if (number := self._events.watch(folder, FINISHED | MODIFY)) is not None:
            self._outside[number] = folder
        elif os.access(folder, os.R_OK):
            self._unwatchable[folder] = True

    @property
    def active(self) -> bool:
        """True while the kernel reports all events. Otherwise, any file may have changed."""
        return self._has_all_watches and self._events.active

    def quiet(self) -> bool:
        """Return True if it is certain that nothing has changed."""
        has_news = self.elsewhere or self._unwatchable
        return self._has_all_watches and not has_news and self._events.quiet()

    def opened(self) -> bool:
        """Return False if it is certain that no file was opened since the previous call."""
        self._asked += 1
        if (
            not self.active
            or self._asked <= UNWATCHED_CALLS
            or len(self._folders) > OPENS_FOLDERS_MAX
        ):
            return True
        opens = self._opens = self._opens or Notifications()
        if self._opens_in == self._folders:
            return not opens.quiet() and (bool([*opens.take()]) or not opens.active)
        self._opens_in = dict(self._folders)
        for name in self._opens_in.values():
            if opens.watch(os.path.join(self._root, name), OPEN) is None:
                opens.close()
        return True

    def take(self) -> dict[str, int]:
        """Return the events since the last `take`. Each key is a path relative to the root, and its
        value is the bitwise OR of that path's event masks.
        """
        missed = not self.active
        found: dict[str, int] = {FOLDERS: 0} if missed else {}
        for number, mask, name in self._events.take():
            missed |= bool(mask & OVERFLOW)
            if number in self._markers:
                note = self.listings.walks.add if mask & ATTRIB else self.listings.walks.discard
                note(number)
            elif number in self._outside:
                if mask & WATCH_ENDED:
                    del self._outside[number]
                elif name:
                    path = f"{self._outside[number]}/{name}"
                    is_moved_folder = bool(mask & IS_FOLDER and mask & (MOVED | DELETE))
                    self.elsewhere[path] = self.elsewhere.get(path) or is_moved_folder
            elif mask & OVERFLOW or (
                mask & ATTRIB and not name and self._folders.get(number) == ""
            ):
                found[FOLDERS] = 0
            elif mask & WATCH_ENDED:
                self._folders.pop(number, None)
            elif number in self._folders:
                path = os.path.join(self._folders[number], name).rstrip("/")
                if mask & READ:
                    self.listings.note_read(path, is_folder=bool(mask & IS_FOLDER))
                # The peer may be copying a file that the task has written. Such a read is never the
                # file's first event, and it must not count as a later read by the task either.
                is_walked = bool(self.listings.walks)
                if mask & OPEN or (is_walked and mask & CLOSE_UNWRITTEN):
                    self.entered.add(path)
                elif mask & CLOSE_UNWRITTEN:
                    self.closed.add(path)
                elif name and mask & self._kinds and mask != READ | IS_FOLDER:
                    earlier = found.get(path, READ_FIRST if mask & READ else 0)
                    found[path] = earlier | (mask & ~READ if is_walked else mask)
        self.listings.conclude()
        self.elsewhere |= self._unwatchable
        if missed:
            self.elsewhere |= dict.fromkeys(self._outside.values(), True)
        return found


class Listings:
    """Finds the folders that other programs have listed, among all listings that inotify reports.

    An event doesn't name its process. Three others list folders too, and must be told apart: this
    process's own Python code, the peer, and another Python interpreter that imports modules.
    """

    def __init__(self, root: str) -> None:
        self.found: set[str] = set()
        self.walks: set[int | None] = set()
        """The watches of those `WALK_MARKERS` that are open."""
        self._root = root
        self._new: set[str] = set()
        self._expected: set[str] = set()
        self._has_read_module = False

    def expect(self, path: str) -> None:
        """Ignore the listings of the folder at this absolute path until the next `conclude`."""
        if f"{path}/".startswith(f"{self._root}/"):
            self._expected.add(path[len(self._root) + 1 :])

    def note_read(self, name: str, is_folder: bool) -> None:
        if is_folder and not self.walks:
            self._new.add(name)
        self._has_read_module |= name.endswith(".py")

    def conclude(self) -> None:
        """Add the listings that were noted since the last call to `found`."""
        names, self._new, self._expected = self._new - self._expected, set(), set()
        if self._has_read_module:
            # Looking for modules lists the folders once more.
            self._expected, self._has_read_module = names, False
            names = {name for name in names if not self._has_modules(name)}
        self.found |= names

    def _has_modules(self, name: str) -> bool:
        with contextlib.suppress(OSError):
            return any(entry.endswith(".py") for entry in listdir(f"{self._root}/{name}"))
        return False
