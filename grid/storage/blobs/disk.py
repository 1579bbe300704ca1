"""Low-level file operations for the blob store and for other code that must survive disk faults.

Every operation that may fail goes through the `Disk` interface. `RealDisk` calls the operating
system. Tests substitute a fake disk that tears writes, fails or fills up.

The methods of `Disk` behave like the functions in `os`: they block, they raise OSError, and a write
may be short. The functions in this module block and raise OSError too. Pass slow calls to
`Disk.run`, which uses a thread on a real disk and runs them inline on a fake disk. Code that runs
in such a thread must not touch the store's in-memory state.
"""

from __future__ import annotations

import errno
import os
import shutil
import stat
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Protocol, TypeVar, TypeVarTuple, Unpack

import trio
from blake3 import blake3

from grid.ipc.frames import Buffer
from grid.platform import files
from grid.storage.blobs.blob import PARALLEL_HASH_BYTES_MIN, BlobId, chunk_span

T = TypeVar("T")
Ts = TypeVarTuple("Ts")

DISK_THREADS_MAX = 4
"""The limit on concurrent blocking disk calls. Four keep a disk busy and leave cores for tasks."""
FULL_ERRORS = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})
FILE_MODE = 0o444
"""The permissions of a stored blob. It is read-only because users' processes map it into memory."""
READ_BYTES = 1 << 20
WRITE_BYTES_MAX = 64 << 20
"""The limit on the bytes that are passed to one write call. Linux writes at most 2 GiB at once."""


BLOCK_BYTES = 4096
CREATE_FLAGS = os.O_WRONLY | os.O_CREAT | os.O_EXCL
"""The flags that open a new file for writing, and fail if its name is taken."""


def allocated(size: int) -> int:
    """Return `size` rounded up to whole disk blocks. Quotas count this number, because it is the
    space that a file takes on a typical file system.
    """
    return -(-size // BLOCK_BYTES) * BLOCK_BYTES


class Disk(Protocol):
    """The file operations into which a test can inject faults.

    Other operations, such as listing a folder, `stat` and `mkdir`, use `os` directly.
    """

    def open(self, path: Path, flags: int, mode: int = FILE_MODE) -> int: ...

    def close(self, fd: int) -> None: ...

    def pread(self, fd: int, length: int, offset: int) -> bytes: ...

    def pwrite(self, fd: int, data: Buffer, offset: int) -> int: ...

    def fsync(self, fd: int) -> None: ...

    def replace(self, source: Path, target: Path) -> None: ...

    def unlink(self, path: Path) -> None: ...

    def available_bytes(self, folder: Path) -> int: ...

    async def run(self, fn: Callable[[Unpack[Ts]], T], *args: *Ts) -> T: ...


class RealDisk:
    """The operating system's disk."""

    def __init__(self) -> None:
        self._limiter = trio.CapacityLimiter(DISK_THREADS_MAX)

    def open(self, path: Path, flags: int, mode: int = FILE_MODE) -> int:
        return os.open(path, flags | os.O_CLOEXEC | os.O_NOFOLLOW, mode)

    def close(self, fd: int) -> None:
        os.close(fd)

    def pread(self, fd: int, length: int, offset: int) -> bytes:
        return os.pread(fd, length, offset)

    def pwrite(self, fd: int, data: Buffer, offset: int) -> int:
        return os.pwrite(fd, data, offset)

    def fsync(self, fd: int) -> None:
        files.sync(fd)

    def replace(self, source: Path, target: Path) -> None:
        os.replace(source, target)

    def unlink(self, path: Path) -> None:
        os.unlink(path)

    def available_bytes(self, folder: Path) -> int:
        return shutil.disk_usage(folder).free

    async def run(self, fn: Callable[[Unpack[Ts]], T], *args: *Ts) -> T:
        return await trio.to_thread.run_sync(fn, *args, limiter=self._limiter)


def is_full(error: OSError) -> bool:
    return error.errno in FULL_ERRORS


@contextmanager
def opened(disk: Disk, path: Path, flags: int = os.O_RDONLY) -> Iterator[int]:
    """Open a file, yield its descriptor, and close it when the block ends."""
    fd = disk.open(path, flags)
    try:
        yield fd
    finally:
        disk.close(fd)


def read_pieces(disk: Disk, fd: int) -> Iterator[bytes]:
    """Yield the whole content of an open file, in pieces of at most `READ_BYTES`."""
    offset = 0
    while data := disk.pread(fd, READ_BYTES, offset):
        yield data
        offset += len(data)


def write_all(disk: Disk, fd: int, data: Buffer, offset: int) -> int:
    """Write all of `data` at `offset`; return the offset after it."""
    with memoryview(data) as view, view.cast("B") as flat:
        done = 0
        while done < len(flat):
            with flat[done : done + WRITE_BYTES_MAX] as part:
                done += disk.pwrite(fd, part, offset + done)
    return offset + done


def write_file(
    disk: Disk, path: Path, buffers: tuple[Buffer, ...], *, sync: bool, mode: int = FILE_MODE
) -> None:
    """Create a new file that contains the concatenation of `buffers`.

    If `sync` is true, the content is flushed to the disk. If writing fails, the file is removed.
    """
    fd = disk.open(path, CREATE_FLAGS, mode)
    try:
        try:
            offset = 0
            for buffer in buffers:
                offset = write_all(disk, fd, buffer, offset)
            if sync:
                disk.fsync(fd)
        finally:
            disk.close(fd)
    except BaseException:
        unlink_quietly(disk, path)
        raise


def replace_file(disk: Disk, path: Path, data: bytes, mode: int = FILE_MODE) -> None:
    """Create or replace a file atomically, and make the change survive a power cut."""
    # The temporary name is always the same. If a process is killed here, the next call therefore
    # removes the file that was left behind.
    temporary = path.with_name(f"{path.name}.new")
    unlink_quietly(disk, temporary)
    write_file(disk, temporary, (data,), sync=True, mode=mode)
    disk.replace(temporary, path)
    sync_folder(disk, path.parent)


def hash_file(disk: Disk, path: Path) -> BlobId:
    """Return the BLAKE3 hash of a file.

    The file is read rather than mapped into memory. With a mapping, a bad sector or a shrinking
    file would crash the process.
    """
    hasher = blake3()
    with opened(disk, path) as fd:
        for data in read_pieces(disk, fd):
            hasher.update(data)
    return BlobId(hasher.digest())


def hash_mapped(path: Path, size: int) -> BlobId:
    """Return the BLAKE3 hash of a file by mapping it into memory.

    This is twice as fast as `hash_file`, but it is safe only if no other process can shrink the
    file.
    """
    hasher = blake3(max_threads=blake3.AUTO if size >= PARALLEL_HASH_BYTES_MIN else 1)
    return BlobId(hasher.update_mmap(path).digest())


def read_range(disk: Disk, path: Path, offset: int, length: int) -> bytes:
    """Return exactly `length` bytes from `offset`. Raises OSError if the file is too short.

    The file is opened in non-blocking mode, so the call cannot hang if `path` is a named pipe.
    """
    with opened(disk, path, os.O_RDONLY | os.O_NONBLOCK) as fd:
        return _read_exactly(disk, fd, offset, length)


def hash_chunks(disk: Disk, path: Path, size: int, first: int, last: int) -> bytes:
    """Return the concatenated 32-byte hashes of the chunks [first, last) of a file.

    Raises OSError if the file ends before those chunks do.
    """
    hashes = bytearray()
    with opened(disk, path) as fd:
        for index in range(first, last):
            offset, length = chunk_span(size, index)
            hashes += blake3(_read_exactly(disk, fd, offset, length)).digest()
    return bytes(hashes)


def take_file(
    disk: Disk, path: Path, temp: Path, size: int, known: BlobId | None, *, move: bool, sync: bool
) -> BlobId:
    """Move the file at `path` to `temp`, make it read-only, and return its hash.

    If `move` is true, the file is renamed. Otherwise it is copied and the original is deleted. If
    `sync` is true, the content is flushed to the disk. A renamed file is not read if its hash is
    already `known`.

    Raises ValueError if the file is not a regular file of `size` bytes, and OSError if the disk
    fails. After an error, the file is at `path` again.
    """
    try:
        if move:
            disk.replace(path, temp)
            # Check that this is a regular file, because `chmod` would follow a symbolic link. The
            # check comes after the rename, when no other process can swap the file.
            _check_regular(temp, size)
            os.chmod(temp, FILE_MODE)
            blob = known or hash_mapped(temp, size)
        else:
            blob = _copy_hashed(disk, path, temp, size)
        _check_regular(temp, size)
        if sync:
            sync_file(disk, temp)
        if not move:
            disk.unlink(path)
    except BaseException:
        if move:
            with suppress(OSError):
                disk.replace(temp, path)
        unlink_quietly(disk, temp)
        raise
    return blob


def copy_file(disk: Disk, path: Path, temp: Path, size: int) -> BlobId:
    """Copy the file at `path` to `temp`, flush the copy to the disk, and return its hash.

    Raises ValueError and OSError as `take_file` does.
    """
    try:
        blob = _copy_hashed(disk, path, temp, size)
        _check_regular(temp, size)
        sync_file(disk, temp)
    except BaseException:
        unlink_quietly(disk, temp)
        raise
    return blob


def _check_regular(path: Path, size: int) -> None:
    status = os.lstat(path)
    if not stat.S_ISREG(status.st_mode) or status.st_size != size:
        raise ValueError(
            "the file changed while it was being stored: try again when nothing writes to it"
        )


def _copy_hashed(disk: Disk, path: Path, temp: Path, size: int) -> BlobId:
    hasher = blake3()
    with (
        opened(disk, path, os.O_RDONLY | os.O_NONBLOCK) as source,
        opened(disk, temp, CREATE_FLAGS) as target,
    ):
        offset = 0
        while offset < size and (
            data := disk.pread(source, min(READ_BYTES, size - offset), offset)
        ):
            hasher.update(data)
            offset = write_all(disk, target, data, offset)
    return BlobId(hasher.digest())


def _read_exactly(disk: Disk, fd: int, offset: int, length: int) -> bytes:
    data = disk.pread(fd, length, offset)
    while len(data) < length:
        more = disk.pread(fd, length - len(data), offset + len(data))
        if not more:
            raise OSError(errno.EIO, "the file is shorter than expected")
        data += more
    return data


def sync_file(disk: Disk, path: Path) -> None:
    """Make a file's content survive a power cut."""
    with opened(disk, path) as fd:
        disk.fsync(fd)


def sync_folder(disk: Disk, folder: Path) -> None:
    """Make the creations, renames and deletions in a folder survive a power cut."""
    with opened(disk, folder, os.O_RDONLY | os.O_DIRECTORY) as fd:
        disk.fsync(fd)


def unlink_quietly(disk: Disk, path: Path) -> None:
    """Delete a file and ignore errors. A leftover file must be harmless, or be removed later."""
    with suppress(OSError):
        disk.unlink(path)
