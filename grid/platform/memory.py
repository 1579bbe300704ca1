"""Files in memory, and the sharing of them between processes."""

from __future__ import annotations

import errno
import fcntl
import functools
import mmap
import os
import re
from typing import Final

from grid.platform.features import HAS_PROC, c_function

# These are Linux's values on every architecture. Portable builds of Python lack the names.
_MFD_CLOEXEC, _MFD_ALLOW_SEALING = 0x1, 0x2
_F_ADD_SEALS, _F_SEAL_SHRINK, _F_SEAL_GROW = 1033, 0x2, 0x4
_MADV_POPULATE_READ: Final = 22
_MADV_POPULATE_WRITE: Final = 23


@functools.cache
def has_memfd() -> bool:
    """Return whether anonymous files are memfds, which can be sealed and opened through /proc."""
    create = c_function("memfd_create")
    if not HAS_PROC or create is None:
        return False
    if (fd := create(b"probe", _MFD_CLOEXEC)) < 0:
        return _last_error().errno in (errno.EMFILE, errno.ENFILE, errno.ENOMEM)  # these will pass
    os.close(fd)
    return True


def anonymous_file(name: str, fixed_size: int = 0) -> int:
    """Return the descriptor of a new file that has no name in any folder. Raises OSError.

    `name` only helps with debugging. With `fixed_size` the file has that size, and a memfd is
    sealed so that no process can change it: reading a mapping whose file was shortened kills the
    reader. The fallback is a temporary file, which can't be sealed.
    """
    if has_memfd():
        # The C library has this call even where Python was built without it.
        fd: int = c_function("memfd_create")(
            name.encode(), _MFD_CLOEXEC | (_MFD_ALLOW_SEALING if fixed_size else 0)
        )
        if fd < 0:
            raise _last_error()
    else:
        import tempfile

        fd, path = tempfile.mkstemp(prefix=f"grid-{name}-")
        os.unlink(path)
    try:
        if fixed_size:
            os.ftruncate(fd, fixed_size)
        if fixed_size and has_memfd():
            fcntl.fcntl(fd, _F_ADD_SEALS, _F_SEAL_SHRINK | _F_SEAL_GROW)
    except OSError:
        os.close(fd)
        raise
    return fd


def shared_path(fd: int) -> str:
    """Return the path by which other processes can open a memfd of this process."""
    return f"/proc/{os.getpid()}/fd/{fd}"


def open_shared(path: str, bytes_max: int, pid: int | None = None) -> int:
    """Open another process's `shared_path` for reading. Raises OSError.

    The path may come from a hostile job. It is examined before it is opened, because opening a
    device can have effects. `pid` is our number for the process if it has another in its sandbox.
    """
    named = re.fullmatch(r"/proc/[0-9]+/fd/([0-9]+)", path)
    if named is not None and has_memfd():
        handle = os.open(path if pid is None else f"/proc/{pid}/fd/{named[1]}", os.O_PATH)
        try:
            if (
                os.readlink(f"/proc/self/fd/{handle}").startswith("/memfd:")
                and os.fstat(handle).st_size <= bytes_max
            ):
                return os.open(f"/proc/self/fd/{handle}", os.O_RDONLY | os.O_NONBLOCK)
        finally:
            os.close(handle)
    raise OSError(errno.EINVAL, f"{path} is no memory")


def populate(mapping: mmap.mmap, start: int, length: int, *, writable: bool) -> None:
    """Put a range of a mapped memfd in place at once, which is faster than a fault for each page.

    Raises OSError before Linux 5.14, and if memory is short, where touching the page would kill the
    process.
    """
    mapping.madvise(_MADV_POPULATE_WRITE if writable else _MADV_POPULATE_READ, start, length)


def release_freed_memory() -> None:
    """Ask the allocator to give freed memory back to the system. Only glibc needs to be asked."""
    if trim := c_function("malloc_trim"):
        trim(0)


def _last_error() -> OSError:
    import ctypes

    return OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
