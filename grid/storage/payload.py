"""Holds the pickled arguments and results of tasks while they pass through a peer.

A `Payload` is either `bytes` in the peer's memory or a slice of a file. Large data stays in files
in a per-job folder, called the spool, or in memory that a job's process shares with the peer.

- The peer treats a payload as opaque bytes, and never unpickles it.
- Several slices can share a file. The file is deleted when the last of them is released.
- A payload is read into memory only when it is about to be sent to another machine or to a process.
- Files are never mapped into memory. The process that wrote a file could truncate it, and reading
  the mapping would then kill the peer.
"""

from __future__ import annotations

import errno
import os
import shutil
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from io import FileIO
from pathlib import Path
from typing import TypeAlias

from blake3 import blake3

from grid.ipc.shared_memory import BLOCKS_MAX
from grid.platform import capacity, memory
from grid.protocol.limits import SHARED_BYTES_MAX
from grid.storage.exchange import Exchange, name_of

HASH_BYTES = 256 << 10
"""The number of bytes that are read at a time for hashing. They fit into the processor's cache."""
READ_BYTES_MAX = capacity.physical_bytes() // 2
"""The largest payload that is read into memory. The limit is half of the machine's memory."""
SPARSE_BYTES_MAX = 1 << 30
"""The size above which a sandboxed job's file is rejected if it is sparse (has holes).

A huge sparse file costs the job nothing, but reading it costs the peer memory and time. Files up to
this size are allowed to have holes, because some file systems store runs of zeros as holes.
"""


class SpoolFile:
    """A file with a reference count, `owners`.

    The file is deleted when the last reference is released. If `owned` is false, the file is only
    borrowed, and is never deleted here.
    """

    __slots__ = ("owned", "owners", "path")

    def __init__(self, path: str, owned: bool = True) -> None:
        self.path = path
        self.owned = owned
        self.owners = 0

    def release(self) -> None:
        """Release one reference to the file."""
        self.owners -= 1
        if self.owners <= 0 and self.owned:
            Path(self.path).unlink(missing_ok=True)

    def only_slice(self, offset: int, length: int) -> FileSlice:
        """Return a slice that holds the only reference to this file."""
        self.owners = 1
        return FileSlice(self, offset, length)


class SharedFile(SpoolFile):
    """A block of memory that one of the job's processes shares with the peer, and that is read like
    a file.

    The peer keeps its own descriptor of the block, because the process may exit first. `owners`
    counts the references in the peer, and `readers` the workers that are reading the block.
    When both are zero, `released` is called once. Its argument is true if every worker has unmapped
    the block. Only in that case may the process reuse the block.

    `Spool.share` creates instances, and `Spool.close` closes any that remain when the job ends.
    """

    __slots__ = ("_fd", "_released", "clean", "name", "readers", "size")

    def __init__(self, path: str, released: Callable[[bool], None], pid: int | None = None) -> None:
        self._fd = memory.open_shared(path, SHARED_BYTES_MAX, pid)
        super().__init__(memory.shared_path(self._fd), owned=False)
        self.name = self.path if pid is None else path
        """The path under which workers open the block. Outside a sandbox it equals `self.path`,
        which refers to the peer's descriptor. Workers in a sandbox cannot see the peer's
        descriptors, so they use the path that the sharing process gave.
        """
        self.size = os.fstat(self._fd).st_size
        self._released = released
        self.readers = 0
        self.clean = True
        """False once any worker has finished with the block without unmapping it."""

    def release(self) -> None:
        self.owners -= 1
        self._settle()

    def give_back(self, clean: bool) -> None:
        """Record that a worker has finished with the block. `clean` says that the worker has also
        unmapped it.
        """
        self.readers -= 1
        self.clean = self.clean and clean
        self._settle()

    def _settle(self) -> None:
        if self.owners <= 0 and not self.readers and self._fd >= 0:
            self.close()
            self._released(self.clean)

    def close(self) -> None:
        """Close the peer's descriptor of the block. Further calls do nothing."""
        if self._fd >= 0:
            os.close(self._fd)
            # The path is cleared too, because it contains the descriptor's number, which may be
            # reused for another file.
            self._fd = -1
            self.path = ""


@dataclass(frozen=True, slots=True)
class FileSlice:
    """A payload that consists of `length` bytes at `offset` in a file."""

    file: SpoolFile
    offset: int
    length: int

    @property
    def whole(self) -> bool:
        """True if the slice covers its whole file."""
        return self.offset == 0 and os.stat(self.file.path).st_size == self.length


Payload: TypeAlias = bytes | FileSlice


def whole_file(path: str, owned: bool = True) -> FileSlice:
    """Return a payload that covers the whole file at `path`. Raises FileNotFoundError."""
    return SpoolFile(path, owned).only_slice(0, os.stat(path).st_size)


def size_of(body: Payload) -> int:
    """Return a payload's size in bytes."""
    return body.length if isinstance(body, FileSlice) else len(body)


def memory_of(body: Payload) -> int:
    """Return the number of bytes of this process's memory that a payload occupies."""
    return 0 if isinstance(body, FileSlice) else len(body)


def read(body: Payload) -> bytes:
    """Return a payload's content. Raises OSError if it is too large for memory or its file has
    shrunk.
    """
    if isinstance(body, bytes):
        return body
    if not 0 <= body.length <= READ_BYTES_MAX:
        raise OSError(
            errno.ENOMEM,
            "an argument or result is larger than half of this machine's memory: use grid.store",
        )
    with open(body.file.path, "rb") as file:
        file.seek(body.offset)
        data = file.read(body.length)
    if len(data) != body.length:
        raise OSError(f"{body.file.path} is shorter than it was when it was received")
    return data


def read_part(body: Payload, offset: int, length: int) -> bytes:
    """Return `length` bytes of a payload, or fewer at its end. Raises OSError."""
    if isinstance(body, bytes):
        return body[offset : offset + length]
    return read(FileSlice(body.file, body.offset + offset, min(length, body.length - offset)))


def release(body: Payload) -> None:
    """Release a payload's reference to its file, if it has one."""
    if isinstance(body, FileSlice):
        body.file.release()


def hash_of(body: Payload) -> bytes:
    """Return the 32-byte BLAKE3 hash of a payload."""
    if isinstance(body, bytes):
        return blake3(body).digest()
    with FileIO(body.file.path) as file:
        file.seek(body.offset)
        return hash_into(blake3(), file, body.length).digest()


def hash_into(hasher: blake3, file: FileIO, length: int) -> blake3:
    """Add the next `length` bytes of a file to `hasher`, and return the hasher. Raises OSError."""
    buffer = memoryview(bytearray(HASH_BYTES))
    while length > 0:
        if not (count := file.readinto(buffer[:length])):
            raise OSError(f"{file.name} is shorter than it was when it was received")
        hasher.update(buffer[:count])
        length -= count
    return hasher


class Spool:
    """The folder in which a peer keeps one job's payload files. It is created when the first file
    is written.

    The job's processes may read the files in `folder`. They write their own files to the folder
    `theirs`, from which `take` moves them (see `Exchange`). Without `theirs`, `folder` serves for
    both. `hostile` is true if the processes run in a sandbox, so that their files are not trusted.
    """

    def __init__(self, folder: Path, theirs: Path | None = None, *, hostile: bool = False) -> None:
        self.folder = folder
        self.exchange = Exchange(theirs or folder, folder, hostile=hostile)
        self._number = 0
        self._shared: dict[str, SharedFile] = {}

    def share(
        self, path: str, released: Callable[[str, bool], None], pid: int | None = None
    ) -> FileSlice:
        """Return a payload for a block of memory that one of the job's processes shares.

        When the block is not used any more, `released` is called with two arguments: `path`, and a
        flag that says whether the process may reuse the block. If the process is in a sandbox,
        `pid` is its process id as the peer sees it. Raises OSError.
        """
        if path in self._shared or len(self._shared) >= BLOCKS_MAX:
            raise OSError(
                errno.EMFILE,
                f"the script shares {path} twice, or more than {BLOCKS_MAX} blocks of memory",
            )

        def end(reusable: bool) -> None:
            del self._shared[path]
            released(path, reusable)

        file = self._shared[path] = SharedFile(path, end, pid)
        return file.only_slice(0, file.size)

    def close(self) -> None:
        """Close all shared blocks. Call this when the job has ended on this peer."""
        for file in self._shared.values():
            file.close()
        self._shared.clear()

    def take(self, path: str) -> FileSlice:
        """Move a file that a job's process has written from `theirs` to `folder`.

        Return the file as a payload. Raises OSError.
        """
        body = whole_file(str(self.exchange.take(path)))
        if self.exchange.hostile and body.length > SPARSE_BYTES_MAX:
            with FileIO(body.file.path) as file:
                if file.seek(0, os.SEEK_HOLE) < body.length:
                    release(body)
                    raise OSError(
                        errno.EFBIG,
                        "an argument or result of more than 1 GiB is a sparse file: use grid.store",
                    )
        return body

    def unlink(self, path: str) -> None:
        """Delete a spool file that a process has finished reading.

        We don't check that the process was given this file. The spool holds the files of only one
        job, so a process that names the wrong file can break only its own job.
        """
        with suppress(OSError):
            os.unlink(self.folder / name_of(path))

    def path(self, kind: str) -> str:
        """Return an unused path in the spool. Its file name starts with `kind`."""
        if not self._number:
            self.folder.mkdir(parents=True, exist_ok=True)
        self._number += 1
        return str(self.folder / f"{kind}-{self._number}")

    def write(self, kind: str, data: bytes) -> SpoolFile:
        """Write `data` to a new file, and return the file with a reference count of zero. Raises
        OSError.
        """
        path = self.path(kind)
        try:
            Path(path).write_bytes(data)
        except OSError:
            Path(path).unlink(missing_ok=True)
            raise
        return SpoolFile(path)

    def link(self, path: str) -> str:
        """Create a hard link to `path` in the spool, or a copy if linking fails. Return the new
        path.
        """
        name = self.path("link")
        try:
            os.link(path, name)
        except OSError:
            shutil.copyfile(path, name)
        return name

    def own(self, body: FileSlice) -> FileSlice:
        """Copy a slice into a file of its own, release the original slice, and return the copy.
        Raises OSError.
        """
        file = self.write("copy", read(body))
        release(body)
        return file.only_slice(0, body.length)

    def as_file(self, body: Payload) -> str:
        """Return the path of a file that contains exactly this payload. The file is written if
        there is none.
        """
        if isinstance(body, FileSlice) and body.whole:
            return body.file.path
        return self.write("copy", read(body)).path
