"""Provides operations on files and descriptors that differ between operating systems.

Most functions use a system-specific facility where one exists, and fall back to portable calls
otherwise.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import stat
import struct
import sys
from collections.abc import Container, Iterator
from contextlib import contextmanager, suppress
from io import FileIO

# Every `grid.map` uses `listdir`. Importing it by name keeps the original function, even if the
# grid patches `os.listdir` or a script mocks it.
from os import close, listdir
from os import open as os_open
from typing import BinaryIO, Final

from grid.platform.features import HAS_PROC, O_PATH, c_function, optional
from grid.platform.signals import open_raw

COPY_BYTES: Final = 1 << 20
"""The size of one read when the kernel can't copy between the files directly."""
SCANNED_DESCRIPTORS_MAX: Final = 8192
"""The number of descriptors to try if the system has no folder that lists the open ones."""
SHARED_MEMORY: Final = "/dev/shm"
"""The folder of named shared memory. Other systems than Linux lack it."""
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
            # Network file systems don't support F_FULLFSYNC, so they get a plain fsync.
            if error.errno not in (errno.ENOTSUP, errno.ENOTTY, errno.EINVAL):
                raise
    os.fsync(fd)


def sync_all(folder: str) -> None:
    """Make all that was written to a folder's file system survive a power cut. Errors are ignored,
    because they may be about the files of other programs.
    """
    if (sync_file_system := c_function("syncfs")) is None:
        os.sync()
        return
    with suppress(OSError):
        fd = os_open(folder, os.O_RDONLY)
        sync_file_system(fd)
        close(fd)


def uncache(path: os.PathLike[str]) -> None:
    """Advise the kernel to start writing a file to disk, and to evict the file's already written
    pages from the page cache.
    """
    if advise := optional(os, "posix_fadvise"):
        with suppress(OSError), FileIO(path) as file:
            advise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)  # type: ignore[attr-defined, unused-ignore]


def copy_some(source: int, target: int, offset: int, length: int) -> int:
    """Copy up to `length` bytes from `offset` in `source` to the current position of `target`.

    Return the number of bytes copied, which is 0 only at the end of `source`. If the file system
    supports it, the two files share their disk blocks. Raise OSError on failure.
    """
    if copy := optional(os, "copy_file_range"):
        try:
            return int(copy(source, target, length, offset_src=offset))
        except OSError as error:
            if error.errno not in _CANT_COPY_HERE:
                raise
    return os.write(target, os.pread(source, min(length, COPY_BYTES), offset))


def copy_range(source: int, target: int, offset: int, length: int) -> None:
    """Do what `copy_some` does, for all `length` bytes. Raises OSError, also if there are fewer."""
    while length:
        if not (copied := copy_some(source, target, offset, length)):
            raise OSError(errno.EIO, f"the file ends {length} bytes too early")
        offset = offset + copied
        length = length - copied


def drop_acl(path: str) -> None:
    """Remove the access control list that a file has inherited from its folder, if it has one."""
    if remove := optional(os, "removexattr"):
        with suppress(OSError):
            remove(path, "system.posix_acl_access")


def grant_rights(folder: int, name: str, kind: int, rights: int) -> None:
    """Add the permission bits `rights` to the entry `name` in the open folder `folder`.

    Nothing happens unless the entry has the file type `kind`, such as `stat.S_IFDIR`. Raise OSError
    on failure.

    On Linux no symbolic link is followed, even if a job replaces the entry with a link during the
    call. On other systems such a link might be followed. That gives a job no new power, because
    those systems have no sandbox, so jobs already have the user's permissions.
    """
    mode = os.stat(name, dir_fd=folder, follow_symlinks=False).st_mode
    if stat.S_IFMT(mode) != kind or mode & rights == rights:
        return
    if not HAS_PROC or optional(os, "O_PATH") is None:
        os.chmod(name, stat.S_IMODE(mode) | rights, dir_fd=folder)
        return
    handle = os.open(name, O_PATH | os.O_NOFOLLOW, dir_fd=folder)
    try:
        if stat.S_IFMT(mode := os.fstat(handle).st_mode) == kind:
            os.chmod(f"/proc/self/fd/{handle}", stat.S_IMODE(mode) | rights)
    finally:
        os.close(handle)


@contextmanager
def shared_lock(path: str, start: int, length: int) -> Iterator[None]:
    """Hold a read lock on a byte range of a file. Raise OSError if the lock can't be taken.

    The lock must also conflict with other locks of this same process, which requires Linux's open
    file description locks. Plain POSIX locks never conflict within a process, so on other systems
    this function takes no lock at all.
    """
    # `HAS_PROC` confirms that this is Linux, whose layout of `struct flock` is used below.
    if not HAS_PROC or optional(fcntl, "F_OFD_SETLK") is None:
        yield
        return
    with open_raw(path) as file:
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
    # macOS needs F_GETPATH, because the entries of its /dev/fd are not links.
    if (get_path := optional(fcntl, "F_GETPATH")) is not None:
        return os.fsdecode(fcntl.fcntl(fd, get_path, bytes(1024)).partition(b"\0")[0])
    return os.readlink(f"{_DESCRIPTORS}/{fd}")


def open_files(prefix: str, inodes: Container[int] | None = None) -> Iterator[tuple[str, int, int]]:
    """Yield the path, inode and access mode of each open regular file below `prefix`, or only of
    those with one of the `inodes`.
    """
    for fd in descriptors():
        try:
            # Most descriptors are sockets and pipes, and `fstat` is much faster than `path_of`.
            status = os.fstat(fd)
            is_wanted = stat.S_ISREG(status.st_mode) and (inodes is None or status.st_ino in inodes)
            if is_wanted and (path := path_of(fd)).startswith(prefix):
                yield path, status.st_ino, fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_ACCMODE
        except OSError:
            continue


def writers(prefix: str) -> dict[int, str]:
    """Return the path of each descriptor that can only write, to a regular file below `prefix`."""
    paths = {}
    for fd in descriptors():
        with contextlib.suppress(OSError):
            is_writer = fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_ACCMODE == os.O_WRONLY
            if is_writer and stat.S_ISREG(os.fstat(fd).st_mode):
                paths[fd] = path_of(fd)
    return {fd: path for fd, path in paths.items() if path.startswith(prefix)}


def names_descriptor(path: str) -> bool:
    """Return whether `path` names a file descriptor, and so means nothing to another process."""
    return os.path.dirname(path) in ("/dev/fd", _DESCRIPTORS)


def is_hole(file: BinaryIO, size: int) -> bool:
    """Return True if the file's next `size` bytes are known to lie in a hole."""
    if (seek_data := optional(os, "SEEK_DATA")) is None:
        return False
    start = file.tell()
    try:
        return file.seek(start, seek_data) >= start + size
    except OSError as error:
        # ENXIO means that no data follows.
        return error.errno == errno.ENXIO
    finally:
        file.seek(start)


def has_hole(file: BinaryIO, size: int) -> bool:
    """Return True if a hole is known to begin within the file's first `size` bytes."""
    seek_hole = optional(os, "SEEK_HOLE")
    return seek_hole is not None and os.lseek(file.fileno(), 0, seek_hole) < size


def open_unnoticed(path: str) -> BinaryIO:
    """Open a file of this user's for reading, without following a link or setting its atime."""
    flags = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | (optional(os, "O_NOATIME") or 0)
    descriptor = os.open(path, flags)
    if not stat.S_ISREG(os.fstat(descriptor).st_mode):
        os.close(descriptor)
        raise OSError(errno.EINVAL, "not a regular file", path)
    return open(descriptor, "rb", buffering=0)


def watches_whole_trees() -> bool:
    """Return whether the system watches a whole tree at no cost, but single folders slowly."""
    return sys.platform == "darwin"
