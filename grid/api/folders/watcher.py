"""Notices that files below a folder change.

The kernel tells of every change (inotify), whoever makes it: Python, a C library, a program that a
task runs. To ask whether there was one takes half a microsecond. Where the kernel has no watch left
to give, everything may have changed at any time: that is slower, never wrong.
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
    OVERFLOW,
    READ,
    WATCH_ENDED,
    Notifications,
)

READ_FIRST: Final = 1 << 16
"""Of a file's events together: it was read before it was changed."""
FOLDERS: Final = ""
"""Stands among the names if events were missed, so that anything may have changed."""
FINISHED: Final = ATTRIB | CLOSE_WRITE | MOVED | CREATE | DELETE
"""Without what is written to a file that stays open."""
ALL: Final = FINISHED | MODIFY | READ


class Watch:
    """What happened below a folder since it was last taken."""

    def __init__(self, root: str, kinds: int = ALL) -> None:
        self._root = root
        self._kinds = kinds
        self._folders: dict[int, str] = {}
        self._noticed: dict[int, str] = {}
        self._unwatched: dict[str, bool] = {}
        self.elsewhere: dict[str, bool] = {}
        """Paths that have changed in the folders given to `notice`; True: anything below may
        have.
        """
        self._events = Notifications()

    def follow(self, names: Iterable[str]) -> None:
        """Watch these folders, too (relative names, "" is the root)."""
        for name in names:
            path = os.path.join(self._root, name)
            if (number := self._events.watch(path, self._kinds)) is not None:
                self._folders[number] = name
            elif self._events.active and os.path.isdir(path):
                self._events.close()

    def notice(self, folder: str) -> None:
        """Watch a folder that lies elsewhere, too."""
        if (number := self._events.watch(folder, FINISHED | MODIFY)) is not None:
            self._noticed[number] = folder
        elif os.access(folder, os.R_OK):
            self._unwatched[folder] = True

    @property
    def active(self) -> bool:
        """False if the kernel reports no events, so that nothing is known about single files."""
        return self._events.active

    def quiet(self) -> bool:
        """Whether nothing has changed for certain."""
        return not (self.elsewhere or self._unwatched) and self._events.quiet()

    def take(self) -> dict[str, int]:
        """What happened: relative name → kinds of event."""
        missed = not self._events.active
        found: dict[str, int] = {FOLDERS: 0} if missed else {}
        for number, mask, name in self._events.take():
            missed |= bool(mask & OVERFLOW)
            if number in self._noticed:
                if mask & WATCH_ENDED:
                    del self._noticed[number]
                elif name:
                    path = f"{self._noticed[number]}/{name}"
                    self.elsewhere[path] = self.elsewhere.get(path) or bool(
                        mask & IS_FOLDER and mask & (MOVED | DELETE)
                    )
                continue
            if mask & OVERFLOW or (mask & ATTRIB and not name and self._folders.get(number) == ""):
                found[FOLDERS] = 0
            if mask & WATCH_ENDED:
                self._folders.pop(number, None)
            elif name and number in self._folders:
                path = os.path.join(self._folders[number], name)
                found[path] = found.get(path, READ_FIRST if mask & READ else 0) | mask
        self.elsewhere |= self._unwatched | dict.fromkeys(
            self._noticed.values() if missed else (), True
        )
        return found
