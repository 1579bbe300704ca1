"""Walks, reads and removes folder trees while an untrusted job may be changing them.

- The job could replace any part of a path with a symbolic link at any moment. Every step therefore
  opens a single name relative to an open folder, and refuses to follow a link.
- The job could replace a file with a named pipe. Files are therefore opened in non-blocking mode
  and then checked.
- The job could remove permissions or nest folders very deeply. Neither prevents a tree from being
  removed.

All functions block.
"""

from __future__ import annotations

import errno
import fcntl
import os
import stat
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from io import FileIO
from pathlib import Path
from typing import Final

from grid.platform.files import grant_rights

DEPTH_MAX: Final = 128
"""The limit on the nesting of open folders. Each level takes two file descriptors and a stack
frame.
"""
REMOVAL_PASSES_MAX: Final = 4
"""The limit on the attempts to remove a tree. A thread that is just beginning an `announced_walk`
may create its marker in a folder that was already listed for removal, and that folder then stays.
Few walks run at once, and each can spoil only one attempt.
"""
FOLDER_FLAGS: Final = os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC
"""The flags that open a folder for reading, and fail if its name is a symbolic link."""


class TooDeepError(Exception):
    """Folders are nested more than `DEPTH_MAX` deep."""


@contextmanager
def opened(base: Path | int, name: str, needed: int = stat.S_IRUSR | stat.S_IXUSR) -> Iterator[int]:
    """Open the folder at the relative path `name` below `base`, and yield its descriptor.

    `base` is the descriptor of an open folder, or a path that no job can replace. Each folder on
    the way gets the owner permissions in `needed` if it lacks them. Raises OSError.
    """
    folder = os.dup(base) if isinstance(base, int) else os.open(base, os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        for part in filter(None, name.split("/")):
            outer = folder
            folder = _enter(folder, part, needed)
            os.close(outer)
        yield folder
    finally:
        os.close(folder)


def _enter(folder: int, name: str, needed: int) -> int:
    """Open a subfolder of an open folder, after restoring the owner permissions in `needed`."""
    grant_rights(folder, name, stat.S_IFDIR, needed)
    return os.open(name, FOLDER_FLAGS, dir_fd=folder)


def make_readable(folder: int, name: str) -> None:
    """Give the owner permission to read the regular file `name` in an open folder. Raises
    OSError.
    """
    grant_rights(folder, name, stat.S_IFREG, stat.S_IRUSR)


def open_file(folder: int, name: str) -> FileIO:
    """Open the file `name` in an open folder for reading.

    Raises OSError if that fails, or if `name` is not a regular file.
    """
    fd = os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC, dir_fd=folder)
    if not stat.S_ISREG(os.fstat(fd).st_mode):
        os.close(fd)
        raise OSError(errno.EINVAL, "not a regular file", name)
    return FileIO(fd)


@contextmanager
def announced_walk(workspace: Path, marker: str) -> Iterator[None]:
    """Let a running job know that the peer, and not a task, lists its folders during this block.

    A job's processes use inotify to see which folders they list, but inotify doesn't name the
    process. The peer therefore locks and touches the file `marker`, which is one of
    `notifications.WALK_MARKERS`. A job that tampers with that file harms only itself.
    """
    flags = os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW | os.O_NONBLOCK
    with ExitStack() as stack:
        with suppress(OSError), opened(workspace, "work") as work:
            file = os.open(marker, flags, 0o600, dir_fd=work)
            stack.callback(os.close, file)
            with suppress(BlockingIOError):
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            os.utime(file)
        yield


def walk(folder: int, prefix: str = "") -> Iterator[tuple[str, os.stat_result]]:
    """Yield the relative path and the status of every entry below an open folder.

    Entries that disappear during the walk are skipped. Raises TooDeepError or OSError.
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
    """Remove a tree as far as possible, and ignore errors.

    The parent folder of `path` is opened by its path, so it must be a folder that no job can
    replace.
    """
    with suppress(OSError), opened(path.parent, "") as top:
        for _ in range(REMOVAL_PASSES_MAX):
            pending = [path.name]
            while pending:
                _remove(top, pending.pop(), DEPTH_MAX, top, pending)
            if not os.path.lexists(path):
                return


def _remove(folder: int, name: str, levels: int, top: int, pending: list[str]) -> None:
    """Remove the entry `name` of an open folder, and descend at most `levels` levels.

    A folder that lies deeper is moved into the folder `top`, and its new name is appended to
    `pending` for a later pass.
    """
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
