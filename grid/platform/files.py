"""Operations on files and descriptors that differ between systems."""

from __future__ import annotations

import errno
import fcntl
import os
import stat
import struct
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from io import FileIO

# Every map calls this, so it is bound before the grid patches it or a script mocks it.
from os import listdir
from typing import Final

from grid.platform.features import HAS_PROC, optional

COPY_BYTES: Final = 1 << 20
"""The size of one read where the kernel can't copy for us."""
SCANNED_DESCRIPTORS_MAX: Final = 8192
"""If the system has no folder of open descriptors, all numbers below this one are tried."""
_DESCRIPTORS: Final = "/proc/self/fd" if HAS_PROC else "/dev/fd"
_CANT_COPY_HERE: Final = frozenset(
    {errno.EXDEV, errno.ENOSYS, errno.EINVAL, errno.EOPNOTSUPP, errno.EPERM}
)


def sync(fd: int) -> None:
    """Make what was written to a file survive a power cut. Raises OSError."""
    # On macOS, fsync leaves the data in the drive's cache.
    if (full_sync := optional(fcntl, "F_FULLFSYNC")) is not None:
        try:
            fcntl.fcntl(fd, full_sync)
            return
        except OSError as error:
            # a network disk lacks it
            if error.errno not in (errno.ENOTSUP, errno.ENOTTY, errno.EINVAL):
                raise
    os.fsync(fd)


def uncache(path: os.PathLike[str]) -> None:
    """Advise the kernel to begin writing a file out, and to free the memory of what is written."""
    if advise := optional(os, "posix_fadvise"):
        with suppress(OSError), FileIO(path) as file:
            advise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def copy_some(source: int, target: int, offset: int, length: int) -> int:
    """Copy up to `length` bytes from an offset in `source` to the current position of `target`.

    Return how many were copied, which is 0 only at the end of `source`. Where the file system can,
    the two files share their blocks. Raises OSError.
    """
    if copy := optional(os, "copy_file_range"):
        try:
            return int(copy(source, target, length, offset_src=offset))
        except OSError as error:
            if error.errno not in _CANT_COPY_HERE:
                raise
    return os.write(target, os.pread(source, min(length, COPY_BYTES), offset))


def grant_rights(folder: int, name: str, kind: int, rights: int) -> None:
    """Add `rights` to the mode of an entry in a folder, if it is of this kind (`stat.S_IFDIR`,
    say).

    On Linux no link is followed, even if a job swaps one in meanwhile. The fallback can't promise
    that, but it runs only where there is no sandbox, so that jobs have the user's rights anyway.
    Raises OSError.
    """
    mode = os.stat(name, dir_fd=folder, follow_symlinks=False).st_mode
    if stat.S_IFMT(mode) != kind or mode & rights == rights:
        return
    if not HAS_PROC or optional(os, "O_PATH") is None:
        os.chmod(name, stat.S_IMODE(mode) | rights, dir_fd=folder)
        return
    handle = os.open(name, os.O_PATH | os.O_NOFOLLOW, dir_fd=folder)
    try:
        if stat.S_IFMT(mode := os.fstat(handle).st_mode) == kind:
            os.chmod(f"/proc/self/fd/{handle}", stat.S_IMODE(mode) | rights)
    finally:
        os.close(handle)


@contextmanager
def shared_lock(path: str, start: int, length: int) -> Iterator[None]:
    """Hold a read lock on a range of a file, as if another process held it. Raises OSError.

    POSIX locks never conflict within one process, so the fallback takes none.
    """
    if not HAS_PROC or optional(fcntl, "F_OFD_SETLK") is None:  # the layout below is Linux's
        yield
        return
    with FileIO(path) as file:
        fcntl.fcntl(
            file,
            fcntl.F_OFD_SETLK,
            struct.pack("hhqqi4x", fcntl.F_RDLCK, os.SEEK_SET, start, length, 0),
        )
        yield


def descriptors() -> list[int]:
    """Return this process's open descriptors, and perhaps some numbers that are not open."""
    try:
        return [int(name) for name in listdir(_DESCRIPTORS)]
    except FileNotFoundError:
        return list(range(SCANNED_DESCRIPTORS_MAX))


def path_of(fd: int) -> str:
    """Return the real path of an open file. Raises OSError."""
    if (get_path := optional(fcntl, "F_GETPATH")) is not None:  # macOS, whose /dev/fd has no links
        return os.fsdecode(fcntl.fcntl(fd, get_path, bytes(1024)).partition(b"\0")[0])
    return os.readlink(f"{_DESCRIPTORS}/{fd}")


def open_files(prefix: str) -> Iterator[tuple[str, int, int]]:
    """Yield the path, inode and access mode of each open file whose path begins with `prefix`."""
    for fd in descriptors():
        with suppress(OSError):
            if (path := path_of(fd)).startswith(prefix):
                yield path, os.fstat(fd).st_ino, fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_ACCMODE
