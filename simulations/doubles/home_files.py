"""Makes writes to a host's real files fail while its simulated disk is full or broken.

Only journals lie on the disk of `disk.py`. Blobs, output and workspaces are real files, which the
peer writes through many functions of the standard library. A real disk fails them all at once, so
those functions are replaced while a world runs. Creating an empty file, renaming and deleting still
succeed, as they usually do on a full disk.
"""

from __future__ import annotations

import builtins
import errno
import io
import os
import stat
from collections.abc import Callable
from typing import Any


def replacements(write_errno: Callable[[], int]) -> list[tuple[Any, str, Any]]:
    """Return each function's owner, name and replacement.

    `write_errno` returns the error with which writes fail on the running task's host, or 0.
    """
    real_open, real_mkdir, real_statvfs = io.open, os.mkdir, os.statvfs

    def check() -> None:
        if code := write_errno():
            raise OSError(code, os.strerror(code))

    def checked(write: Callable[..., int]) -> Callable[..., int]:
        def checked_write(fd: int, *arguments: Any) -> int:
            if write_errno() and stat.S_ISREG(os.fstat(fd).st_mode):
                check()
            return write(fd, *arguments)

        return checked_write

    def open_file(*arguments: Any, **options: Any) -> Any:
        file = real_open(*arguments, **options)
        if write_errno() and file.writable():
            # The raw file fails, so a buffered write raises only when it is flushed.
            binary = getattr(file, "buffer", file)
            raw, fd = getattr(binary, "raw", binary), file.fileno()
            raw.write = lambda data: os.write(fd, data)
        return file

    def mkdir(path: Any, mode: int = 0o777, *, dir_fd: int | None = None) -> None:
        if write_errno() and not os.access(path, os.F_OK, dir_fd=dir_fd):
            check()
        real_mkdir(path, mode, dir_fd=dir_fd)

    def statvfs(path: Any) -> os.statvfs_result:
        found = real_statvfs(path)
        if write_errno() != errno.ENOSPC:
            return found
        return os.statvfs_result((*found[:3], 0, 0, *found[5:]))  # No block is free or available.

    return [
        (io, "open", open_file),
        (builtins, "open", open_file),
        (os, "write", checked(os.write)),
        (os, "pwrite", checked(os.pwrite)),
        (os, "mkdir", mkdir),
        (os, "statvfs", statvfs),
    ]
