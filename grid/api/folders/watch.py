"""Notices that files below a folder change, and how a process opened those that it wrote.

The kernel tells of every change (inotify), whoever makes it: Python, a C library, a program that a
task runs. To ask whether there was one takes half a microsecond. Where the kernel has no watch left
to give, everything may have changed at any time: that is slower, never wrong.

How a file was opened, only Python's audit hook tells. With any hook at all `id()` takes ten times
as long, so a process has it only if something in its job's sources may depend on it.
"""

from __future__ import annotations

import contextlib
import functools
import os
import re
import sys
from collections.abc import Callable, Iterable
from typing import Any, Final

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
"""Stands among the names if whole folders may have changed."""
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
        """Paths that have changed in the folders given to `notice`; True: anything below may have."""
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
                    self.elsewhere[path] = self.elsewhere.get(path) or bool(mask & IS_FOLDER and mask & (MOVED | DELETE))
                continue
            if mask & OVERFLOW or (mask & IS_FOLDER and mask & ~(IS_FOLDER | READ)):
                found[FOLDERS] = 0
            if mask & WATCH_ENDED:
                self._folders.pop(number, None)
            elif name and number in self._folders:
                path = os.path.join(self._folders[number], name)
                found[path] = found.get(path, READ_FIRST if mask & READ else 0) | mask
        self.elsewhere |= self._unwatched | dict.fromkeys(self._noticed.values() if missed else (), True)
        return found


# ---- how files were opened -----------------------------------------------------------------------

WRITES: Final = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_APPEND
OPENED_MAX: Final = 10_000
"""Files of which it is remembered how they were opened; of more, nothing is known."""
_TELLING: Final = (
    rb"""(?:,|\bopen\(|\bmode\s*=|\belse)\s*["'](?:a[bt+]{0,2}|[rwbt]{1,2}\+[bt]?)["']\s*(?:[,)\n]|if\b)"""
    rb"""|FileHandler|basicConfig|O_APPEND|O_RDWR|shelve|dbm"""
)
"""In a source: a mode that keeps what a file holds, or what uses such a mode by itself."""

_LOOKING: Final = re.compile(rb"exists\(|is_?file\(|getsize\(|\.stat\(")
missing: dict[str, None] = {}
"""Absolute paths where a task found no file: what it writes there may depend on that."""
opened: dict[str, tuple[int, int]] = {}
"""By the path of each file opened for writing: the flags of the first open(2), and of all."""
_installed = False


def depends_on_modes(source: bytes) -> bool:
    """Whether this source may write to files without replacing them, which only the mode tells."""
    return re.search(_TELLING, source) is not None


def note_modes() -> None:
    """Fill `opened` from now on, also in forked processes. It can't be undone."""
    global _installed
    if not _installed:
        _installed = True
        sys.addaudithook(_hook)


def looks_for_files(source: bytes) -> bool:
    """Whether code like this may do one thing where a file is there, and another where it isn't."""
    return _LOOKING.search(source) is not None


def note_missing() -> None:
    """Have `missing` filled in this process: `os.stat` is what all ask."""
    real = os.stat

    def stat(path: Any, *arguments: Any, **options: Any) -> os.stat_result:
        try:
            return real(path, *arguments, **options)
        except FileNotFoundError:
            if len(missing) < OPENED_MAX:
                missing[os.path.abspath(os.fsdecode(path))] = None
            raise

    replace(real, stat)


def replace(real: Callable[..., Any], new: Callable[..., Any]) -> None:
    """Put another function in the place of one of module `os`."""
    functools.update_wrapper(new, real)
    for module in (os, sys.modules[real.__module__]):  # under whose name it is pickled
        setattr(module, real.__name__, new)
    for kinds in (os.supports_fd, os.supports_dir_fd, os.supports_follow_symlinks):
        if real in kinds:
            kinds.add(new)


def forget() -> None:
    """What was noted belongs to a task that has ended."""
    opened.clear()
    missing.clear()


def _hook(event: str, arguments: tuple[Any, ...], opened: dict[str, tuple[int, int]] = opened) -> None:
    if event == "open":
        path, _, flags = arguments
        if isinstance(flags, int) and flags & WRITES and not isinstance(path, int):
            with contextlib.suppress(TypeError, ValueError, OSError):  # open itself will say so
                name = os.path.abspath(os.fsdecode(path))
                if len(opened) < OPENED_MAX or name in opened:
                    first, together = opened.get(name, (flags, 0))
                    opened[name] = first, together | flags
