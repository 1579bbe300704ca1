"""Handles Python's own opens of placeholders before they reach the disk.

The fork server would notice them too (`grid.worker.child.placeholders`), but only afterwards, and
without their flags. Here the flags and the caller are known:

    open("a.csv")         raises an error with a traceback, and the job fails even if it is caught
    open("a.csv", "w")    finds no old file
    open("a.csv", "a")    appends to the placeholder, as any other program does
    os.stat("a.csv")      still has the whole size after the fork server has cut the zeros off

A file that Python reads only for itself, such as the source for a traceback, stays absent.
"""

from __future__ import annotations

import contextlib
import errno
import os
import stat
import sys
from collections.abc import Callable, Sequence
from functools import partial
from importlib.machinery import ModuleSpec, PathFinder
from os import chmod, lstat, unlink  # These are the functions without the grid's patches.
from typing import Final, NoReturn

from grid.api import patches
from grid.api.folders import observer, unsent_list
from grid.api.folders.observer import Action, Event
from grid.api.folders.placeholders import check
from grid.api.module_lookup import frame_module
from grid.ipc import project_listing, wire
from grid.platform import placeholders

_SHOWING_CODE: Final = frozenset({"traceback", "warnings", "_py_warnings", "inspect"})
_TOUCHING: Final = os.O_WRONLY | os.O_CREAT
"""`Path.touch` opens a file with these flags. The fork server sees whether a write follows."""


def guard(
    setup: wire.Setup, fail: Callable[[str], NoReturn], is_users: Callable[[Event], object]
) -> None:
    """Install the hooks. `fail` gets the name of a placeholder whose content is needed, and
    `is_users` tells the user's calls from the grid's.
    """
    hooks = _Hooks(setup, fail, is_users)
    observer.subscribe(Action.TEST, after=hooks.after_stat)
    # The other hooks must find the file as the call will.
    observer.subscribe(Action.OPEN, before=hooks.before_open, is_first=True)
    observer.subscribe(Action.OPEN_DESCRIPTOR, before=hooks.before_open, is_first=True)
    observer.subscribe(Action.RENAME, before=hooks.before_rename)
    sys.meta_path.insert(0, hooks)


def _is_for_traceback(event: Event) -> bool:
    """Return True if a call reads source code in order to show it. `getline` also serves jobs."""
    modules = [*map(frame_module, event.call.callers())]
    return "linecache" in modules and not _SHOWING_CODE.isdisjoint(modules)


def _restore_mode(path: str, mode: int, _call: patches.Call) -> None:
    """Give a new file the mode of the placeholder that the call would have reused."""
    with contextlib.suppress(OSError):
        chmod(path, mode)


class _Hooks:
    def __init__(
        self,
        setup: wire.Setup,
        fail: Callable[[str], NoReturn],
        is_users: Callable[[Event], object],
    ) -> None:
        self._is_users = is_users
        self._root = setup.code
        self._listing = project_listing.read(setup.unsent)
        self._fail = fail

    def _placeholder(self, path: str) -> tuple[str, int]:
        """Return the name and the size of the unwritten placeholder at `path`, or "" and 0."""
        name = path.removeprefix(f"{self._root}/")
        if entry := self._listing.unsent(name):
            with contextlib.suppress(OSError):
                status = lstat(path)
                is_unwritten = (status.st_size, status.st_mtime_ns) == (entry.size, entry.time_ns)
                if is_unwritten and placeholders.is_stamped(name, status):
                    return name, entry.size
        return "", 0

    def before_open(self, event: Event) -> None:
        path, flags = event.below_descriptor().path, event.flags
        name, size = self._placeholder(path)
        if not name or flags & (os.O_EXCL | os.O_DIRECTORY):
            return
        is_appending = flags & os.O_APPEND and not flags & os.O_RDWR
        is_touching = flags & (os.O_ACCMODE | os.O_CREAT) == _TOUCHING
        # A removal would make each task's rows replace those of the others.
        starts_anew = flags & os.O_TRUNC or not (size or flags & os.O_APPEND)
        if starts_anew and flags & os.O_CREAT:
            mode = stat.S_IMODE(lstat(path).st_mode)
            unlink(path)
            event.call.after.append(partial(_restore_mode, path, mode))
        elif size and not (flags & os.O_TRUNC or is_appending or is_touching):
            if _is_for_traceback(event):
                raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), event.given)
            self._fail(name)

    def after_stat(self, event: Event) -> None:
        """Add the user's bytes to the size of a file that has only the job's rows."""
        name, status = event.path.removeprefix(f"{self._root}/"), event.call.result
        entry = self._listing.unsent(name)
        if not (entry and status and unsent_list.is_extended(self._root, name)):
            return
        if self._is_users(event):
            # A program may just have overwritten the file.
            check()
            if unsent_list.is_extended(self._root, name):
                _, (fields, more) = status.__reduce__()
                fields = [*fields]
                fields[stat.ST_SIZE] += entry.size
                event.call.result = os.stat_result(fields, more)

    def before_rename(self, event: Event) -> None:
        name, size = self._placeholder(event.below_descriptor().path)
        if size:
            self._fail(name)

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: object = None
    ) -> ModuleSpec | None:
        """Keep an unsent module from hiding one of the standard library.

        A module that the job's own code imports has been sent. The grid imports others.
        """
        if name not in sys.stdlib_module_names:
            return None
        folders = [folder for folder in sys.path if not self._has_module(folder, name)]
        if len(folders) == len(sys.path) or name in sys.builtin_module_names:
            return None
        return PathFinder.find_spec(name, folders)

    def _has_module(self, folder: str, name: str) -> bool:
        stem = os.path.abspath(os.path.join(folder, name))
        return any(self._placeholder(stem + ending)[0] for ending in (".py", "/__init__.py"))
