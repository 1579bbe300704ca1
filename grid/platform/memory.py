"""Creates files that exist only in memory, and shares them between processes.

The grid's processes on one machine use such files to exchange data without writing it to disk. On
Linux they are memfds (see memfd_create(2)), which another process can open through /proc. On other
systems they are deleted temporary files, which can't be opened by path.
"""

from __future__ import annotations

import errno
import fcntl
import functools
import mmap
import os
import re
from typing import Final

from grid.platform.features import HAS_PROC, O_PATH, c_function

# Portable builds of Python lack these constants, so we define them. Linux uses the same values on
# every architecture.
_MFD_CLOEXEC, _MFD_ALLOW_SEALING = 0x1, 0x2
_F_ADD_SEALS, _F_SEAL_SHRINK, _F_SEAL_GROW = 1033, 0x2, 0x4
_MADV_POPULATE_WRITE: Final = 23


@functools.cache
def has_memfd() -> bool:
    """Return whether anonymous files are memfds, which can be sealed and opened through /proc."""
    create = c_function("memfd_create")
    if not HAS_PROC or create is None:
        return False
    if (fd := create(b"probe", _MFD_CLOEXEC)) < 0:
        # These errors are temporary shortages, and don't mean that memfds are unsupported.
        return _last_error().errno in (errno.EMFILE, errno.ENFILE, errno.ENOMEM)
    os.close(fd)
    return True


def anonymous_file(name: str, fixed_size: int = 0) -> int:
    """Return the descriptor of a new file that has no name in any folder. Raise OSError on failure.

    `name` only helps with debugging. A nonzero `fixed_size` sets the size of the file. A memfd is
    then sealed against resizing, because a process is killed if it reads a mapping whose file was
    shortened. The fallback is a temporary file, which can't be sealed.
    """
    if has_memfd():
        # Call the C library directly, because some builds of Python lack `os.memfd_create`.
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
    """Open a path that another process got from `shared_path`, and return a read-only descriptor.

    The path may come from a hostile job, and merely opening a device can have side effects. The
    file is therefore examined first. Raise OSError unless it is a memfd of at most `bytes_max`
    bytes.

    A sandboxed process sees a different process id for itself than we do. In that case pass `pid`,
    the id that we see, to replace the id in the path.
    """
    path_match = re.fullmatch(r"/proc/[0-9]+/fd/([0-9]+)", path)
    if path_match is not None and has_memfd():
        handle = os.open(path if pid is None else f"/proc/{pid}/fd/{path_match[1]}", O_PATH)
        try:
            if (
                os.readlink(f"/proc/self/fd/{handle}").startswith("/memfd:")
                and os.fstat(handle).st_size <= bytes_max
            ):
                return os.open(f"/proc/self/fd/{handle}", os.O_RDONLY | os.O_NONBLOCK)
        finally:
            os.close(handle)
    raise OSError(errno.EINVAL, f"{path} is not a memory file of at most {bytes_max} bytes")


def populate(mapping: mmap.mmap, start: int, end: int) -> None:
    """Allocate the pages [start, end) of a mapped memfd for writing, without holding the GIL.

    Raise OSError on Linux before 5.14, or if there isn't enough memory. Faulting the pages in by
    accessing them would be unsafe, because a lack of memory would kill the process instead of
    raising an error.
    """
    import ctypes

    start -= start % mmap.PAGESIZE
    address = ctypes.byref(ctypes.c_char.from_buffer(mapping, start))
    if c_function("madvise")(address, ctypes.c_size_t(end - start), _MADV_POPULATE_WRITE):
        raise _last_error()


@functools.cache
def keep_freed_memory(size: int) -> None:
    """Have the allocator keep about `size` bytes of freed memory, so that reusing them is quick.

    glibc keeps twice the size of the largest mapped block that was freed so far, and returns the
    rest to the system. Freeing a block that was never touched raises that limit at no cost.
    """
    bytes(size // 2)


def release_freed_memory() -> None:
    """Ask the allocator to give freed memory back to the system. Only glibc needs to be asked."""
    if trim := c_function("malloc_trim"):
        trim(0)


def _last_error() -> OSError:
    import ctypes

    return OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
