"""Creates and recognizes placeholders, which stand in for the user's files that were not sent.

A placeholder is a sparse file with the size, mode and modification time of the user's file. Every
program can list and examine it, but reading it gives zeros, so it may exist only while it is
watched (see `grid.worker.child.placeholders`).

Its *stamp* is an access time in the early 1970s that depends on its name. Any process can thus
recognize it by one `lstat`, and a file to which `touch -r` has copied that time is not taken for
one. A write leaves the stamp in place. A written placeholder therefore stays hidden from the
grid's own scans until its watcher has found that no zeros remain, and has removed the stamp.

A *name* is a path relative to a process's copy of the job's folder. The functions raise OSError.
"""

from __future__ import annotations

import ctypes
import os
import struct
import zlib
from os import open as os_open  # This is the function without the grid's patches.
from typing import Final

from grid.platform.features import c_function

STAMPS_S: Final = 100_000_000
"""Every stamp is earlier than this Unix time, which lies in 1973."""
_PROBE_BYTES: Final = 1 << 20
_AT_FDCWD, _AT_SYMLINK_NOFOLLOW, _UTIME_NOW, _UTIME_OMIT = -100, 0x100, (1 << 30) - 1, (1 << 30) - 2


def _stamp_s(name: str) -> int:
    return zlib.crc32(os.fsencode(name)) % STAMPS_S


def is_stamped(name: str, status: os.stat_result) -> bool:
    """Return True if the file with this name and status is, or began as, a placeholder."""
    return status.st_atime < STAMPS_S and status.st_atime == _stamp_s(name)


def may_be_one(status: os.stat_result) -> bool:
    """Return False if a file is certainly no placeholder that has got another name."""
    return bool(status.st_size) and (not status.st_blocks or status.st_atime < STAMPS_S)


def create(root: str, name: str, mode: int, size: int, time_ns: int) -> None:
    """Create a placeholder below the folder `root`. Raises FileExistsError if the name is taken."""
    file = os_open(f"{root}/{name}", os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        os.ftruncate(file, size)
        # An open that the kernel refuses would cause no event.
        os.fchmod(file, mode & 0o777 | 0o400)
        os.utime(file, ns=(_stamp_s(name) * 10**9, time_ns))
    except OSError:
        os.unlink(f"{root}/{name}")
        raise
    finally:
        os.close(file)


def stamp(root: str, name: str, time_ns: int) -> None:
    """Renew the stamp of a placeholder, whose modification time is `time_ns`."""
    os.utime(f"{root}/{name}", ns=(_stamp_s(name) * 10**9, time_ns), follow_symlinks=False)


def unstamp(path: str) -> None:
    """Remove a file's stamp, if it still exists."""
    # `os.utime` would also set the modification time, and so undo that of a concurrent write.
    times = ctypes.create_string_buffer(struct.pack("llll", 0, _UTIME_NOW, 0, _UTIME_OMIT))
    c_function("utimensat")(_AT_FDCWD, os.fsencode(path), times, _AT_SYMLINK_NOFOLLOW)


def can_be_watched() -> bool:
    """Return True if this system reports the opens of files."""
    return c_function("inotify_init1") is not None


def can_exist_in(folder: str) -> bool:
    """Return True if the files in this folder can be sparse, keep a stamp, and be watched."""
    if not can_be_watched():
        return False
    name = f".probe-{os.urandom(8).hex()}"
    create(folder, name, 0o600, _PROBE_BYTES, 0)
    status = os.lstat(f"{folder}/{name}")
    os.unlink(f"{folder}/{name}")
    return is_stamped(name, status) and status.st_blocks * 512 < _PROBE_BYTES
