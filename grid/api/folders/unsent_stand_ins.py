"""Stands in for the results of `os.stat` and `os.scandir`, for files of which a job has only names.

These objects answer what a name tells, which is whether it is a file or a folder. Any question
about a file's size or times makes the job fail.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any, NoReturn, Self


class Status:
    """An `os.stat_result` that is enough for `exists`, `isfile`, `isdir` and `samefile`."""

    st_dev = 0

    def __init__(self, path: str, is_folder: bool, fail: Callable[[], NoReturn]) -> None:
        self.st_mode = stat.S_IFDIR | 0o755 if is_folder else stat.S_IFREG | 0o644
        self.st_ino = abs(hash(path))
        self._fail = fail

    def __getattr__(self, name: str) -> NoReturn:
        if hasattr(os.stat_result, name):
            self._fail()
        raise AttributeError(name)

    def __getitem__(self, index: int) -> int:
        return self.st_mode if index == stat.ST_MODE else self._fail()


@dataclass(frozen=True)
class Entry:
    """An `os.DirEntry`."""

    name: Any
    path: Any
    _is_folder: bool
    _status: Callable[[], Any]

    def __fspath__(self) -> Any:
        return self.path

    def __reduce__(self) -> Any:
        # This is imported late, because a guarded program needs nothing else of pickling.
        from grid.api.pickling.reducers import DirEntry

        return DirEntry, (self.path,)

    def is_dir(self, *, follow_symlinks: bool = True) -> bool:
        return self._is_folder

    def is_file(self, *, follow_symlinks: bool = True) -> bool:
        return not self._is_folder

    def is_symlink(self) -> bool:
        return False

    is_junction = is_symlink

    def stat(self, *, follow_symlinks: bool = True) -> Any:
        return self._status()

    def inode(self) -> Any:
        return self._status().st_ino


class Listing:
    """The iterator that `os.scandir` returns."""

    def __init__(self, entries: Iterable[Any]) -> None:
        self._entries = iter(entries)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Any:
        return next(self._entries)

    def close(self, *_: object) -> None:
        """Do nothing, since no descriptor is open."""

    __enter__, __exit__ = __iter__, close
