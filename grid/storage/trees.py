"""Walking, reading and removing folders that a job can write to, even while it does.

Rules: each step is one name in a folder that is open, so no link is followed, whenever it appears;
nothing waits for a pipe; neither modes nor depth keep a tree from being removed. All of it blocks.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from io import FileIO
from pathlib import Path
from typing import Final

from grid.platform.files import grant_rights

DEPTH_MAX: Final = 128
"""Each level that is open takes two descriptors and a stack frame."""
_FOLDER: Final = os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC


class TooDeepError(Exception):
    """Folders are nested more than DEPTH_MAX deep."""


@contextmanager
def opened(base: Path | int, name: str, needed: int = stat.S_IRUSR | stat.S_IXUSR) -> Iterator[int]:
    """Open a folder below `base`, which no job can replace, or which is open. Raises OSError."""
    folder = os.dup(base) if isinstance(base, int) else os.open(base, os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        for part in filter(None, name.split("/")):
            outer, folder = folder, _enter(folder, part, needed)
            os.close(outer)
        yield folder
    finally:
        os.close(folder)


def _enter(folder: int, name: str, needed: int) -> int:
    """Open a folder in another, and give its owner the `needed` rights back."""
    grant_rights(folder, name, stat.S_IFDIR, needed)
    return os.open(name, _FOLDER, dir_fd=folder)


def make_readable(folder: int, name: str) -> None:
    """Let its owner read a regular file in a folder. Raises OSError."""
    grant_rights(folder, name, stat.S_IFREG, stat.S_IRUSR)


def open_file(folder: int, name: str) -> FileIO:
    """Open a regular file in a folder for reading. Raises OSError."""
    fd = os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC, dir_fd=folder)
    if not stat.S_ISREG(os.fstat(fd).st_mode):
        os.close(fd)
        raise OSError(errno.EINVAL, "not a regular file", name)
    return FileIO(fd)


def walk(folder: int, prefix: str = "") -> Iterator[tuple[str, os.stat_result]]:
    """Yield the name and status of all below a folder, but for what vanishes. Raises TooDeepError,
    OSError.
    """
    if prefix.count("/") > DEPTH_MAX:
        raise TooDeepError(f"folders are nested more than {DEPTH_MAX} deep")
    with os.scandir(folder) as entries:
        for entry in entries:
            with suppress(FileNotFoundError, NotADirectoryError):
                status = entry.stat(follow_symlinks=False)
                yield prefix + entry.name, status
                if stat.S_ISDIR(status.st_mode):
                    with opened(folder, entry.name) as inner:
                        yield from walk(inner, f"{prefix}{entry.name}/")


def remove(path: Path) -> None:
    """Remove a tree, as far as it can be. No job can replace the folder that it lies in."""
    with suppress(OSError), opened(path.parent, "") as top:
        pending = [path.name]
        while pending:
            _remove(top, pending.pop(), DEPTH_MAX, top, pending)


def _remove(folder: int, name: str, levels: int, top: int, pending: list[str]) -> None:
    """What lies more than `levels` deep is moved to `top`, and is `pending` there."""
    with suppress(OSError):
        os.unlink(name, dir_fd=folder)
        return
    with suppress(OSError):
        inner = _enter(folder, name, stat.S_IRWXU)
        try:
            if levels:
                for entry in os.listdir(inner):
                    _remove(inner, entry, levels - 1, top, pending)
                os.rmdir(name, dir_fd=folder)
            else:
                pending.append(f"{os.urandom(8).hex()}.tmp")
                os.rename(name, pending[-1], src_dir_fd=folder, dst_dir_fd=top)
        finally:
            os.close(inner)
