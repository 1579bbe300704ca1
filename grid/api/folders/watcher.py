"""Watches a process's copy of the job's folder for changes, using inotify.

The kernel reports every change, whether it is made by Python, a C library or a subprocess. Checking
for pending events takes half a microsecond, so a worker can afford to check between tasks. The same
watcher also covers the sandbox's /tmp and home folder. `private.py` collects the changes in those
two folders.

If inotify is unavailable or runs out of watches, the watcher always reports that anything may have
changed. Its callers then scan the whole folder, which is slower but still correct.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from typing import Final

from grid.platform.notifications import (
    ATTRIB,
    CLOSE_WRITE,
    CREATE,
    DELETE,
    IS_FOLDER,
    MODIFY,
    MOVED,
    OPEN,
    OVERFLOW,
    READ,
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
ALL: Final = FINISHED | MODIFY | READ
UNWATCHED_CALLS: Final = 200
"""`Watch.opened` watches only after this many calls. A second queue of events delays the process's
exit by about 10 ms, which only a long loop of calls wins back.
"""
OPENS_FOLDERS_MAX: Final = 256
"""`Watch.opened` doesn't watch a tree with more folders, because a user's watches are limited."""


class Watch:
    """Collects the file events below the folder `root`."""

    def __init__(self, root: str, kinds: int = ALL) -> None:
        self._root = root
        self._kinds = kinds
        self._folders: dict[int, str] = {}
        self._noticed: dict[int, str] = {}
        self._unwatched: dict[str, bool] = {}
        self.elsewhere: dict[str, bool] = {}
        """The changed paths in the folders that were passed to `notice`. A value of True means that
        anything below the path may have changed too.
        """
        self._events = Notifications()
        self._asked = 0
        self._opens: Notifications | None = None
        """A separate queue for opened files, so that these can't crowd out the changes."""
        self._opens_in: dict[int, str] = {}
        """The value of `_folders` when `_opens` was last made to watch them."""

    def follow(self, names: Iterable[str]) -> None:
        """Start to watch the folders with these names, relative to the root ("" is the root).

        If an existing folder can't be watched, the watcher becomes inactive.
        """
        for name in names:
            path = os.path.join(self._root, name)
            if (number := self._events.watch(path, self._kinds)) is not None:
                self._folders[number] = name
            elif self._events.active and os.path.isdir(path):
                self._events.close()

    def notice(self, folder: str) -> None:
        """Start to watch a folder outside the root. Its changes are collected in `elsewhere`."""
        if (number := self._events.watch(folder, FINISHED | MODIFY)) is not None:
            self._noticed[number] = folder
        elif os.access(folder, os.R_OK):
            self._unwatched[folder] = True

    @property
    def active(self) -> bool:
        """True while the kernel reports events. If this is false, the watcher can't tell which
        files have changed.
        """
        return self._events.active

    def quiet(self) -> bool:
        """Return True if it is certain that nothing has changed."""
        return not (self.elsewhere or self._unwatched) and self._events.quiet()

    def opened(self) -> bool:
        """Return False if it is certain that no file was opened since the previous call."""
        self._asked += 1
        if self._asked <= UNWATCHED_CALLS or len(self._folders) > OPENS_FOLDERS_MAX:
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
        missed = not self._events.active
        found: dict[str, int] = {FOLDERS: 0} if missed else {}
        for number, mask, name in self._events.take():
            missed |= bool(mask & OVERFLOW)
            if number in self._noticed:
                if mask & WATCH_ENDED:
                    del self._noticed[number]
                elif name:
                    path = f"{self._noticed[number]}/{name}"
                    is_moved_folder = bool(mask & IS_FOLDER and mask & (MOVED | DELETE))
                    self.elsewhere[path] = self.elsewhere.get(path) or is_moved_folder
                continue
            if mask & OVERFLOW or (mask & ATTRIB and not name and self._folders.get(number) == ""):
                found[FOLDERS] = 0
            if mask & WATCH_ENDED:
                self._folders.pop(number, None)
            elif name and number in self._folders:
                path = os.path.join(self._folders[number], name)
                found[path] = found.get(path, READ_FIRST if mask & READ else 0) | mask
        self.elsewhere |= self._unwatched
        if missed:
            self.elsewhere |= dict.fromkeys(self._noticed.values(), True)
        return found
