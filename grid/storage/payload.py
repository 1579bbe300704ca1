"""Opaque bytes of arguments and results as a peer holds them: in memory, or as a slice of a file in
a spool folder.

Rules: nothing here is ever unpickled; a file that several slices share goes when the last of them
is released; a body is read whole only when it is about to leave this machine or to enter a frame;
no file is mapped: the process that wrote it could shorten it, which would kill the peer.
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
"""One read, which stays in the processor's cache."""
READ_BYTES_MAX = capacity.physical_bytes() // 2
SPARSE_BYTES_MAX = 1 << 30
"""Holes cost a job nothing, but the peer memory and time. Some file systems make them of zeros."""


class SpoolFile:
    """A file with owners, unlinked when the last one releases it unless it is someone else's."""

    __slots__ = ("owned", "owners", "path")

    def __init__(self, path: str, owned: bool = True) -> None:
        self.path = path
        self.owned = owned
        self.owners = 0

    def release(self) -> None:
        """One owner less."""
        self.owners -= 1
        if self.owners <= 0 and self.owned:
            Path(self.path).unlink(missing_ok=True)


class SharedFile(SpoolFile):
    """Memory of a child, which it writes anew once we are through with it. We keep a descriptor:
    the child may end before.

    `released` is called once, when there is neither an owner nor a worker that it is lent to: with
    whether none of those still maps it. Made by a spool, which closes it at the job's end.
    """

    __slots__ = ("_fd", "_released", "clean", "lent", "name", "size")

    def __init__(self, path: str, released: Callable[[bool], None], pid: int | None = None) -> None:
        self._fd = memory.open_shared(path, SHARED_BYTES_MAX, pid)
        super().__init__(memory.shared_path(self._fd), owned=False)
        self.name = self.path if pid is None else path
        """For workers, which can't see the peer from a sandbox."""
        self.size = os.fstat(self._fd).st_size
        self._released = released
        self.lent = 0
        self.clean = True

    def release(self) -> None:
        self.owners -= 1
        self._settle()

    def give_back(self, clean: bool) -> None:
        """A worker that had it is through. clean: it maps it no longer."""
        self.lent -= 1
        self.clean = self.clean and clean
        self._settle()

    def _settle(self) -> None:
        if self.owners <= 0 and not self.lent and self._fd >= 0:
            self.close()
            self._released(self.clean)

    def close(self) -> None:
        """Nobody reads it any more. Idempotent."""
        if self._fd >= 0:
            os.close(self._fd)
            self._fd, self.path = -1, ""  # the number may be another file's next


@dataclass(frozen=True, slots=True)
class FileSlice:
    """`length` bytes at `offset` of a file."""

    file: SpoolFile
    offset: int
    length: int

    @property
    def whole(self) -> bool:
        """The slice is all of its file."""
        return self.offset == 0 and os.stat(self.file.path).st_size == self.length


Payload: TypeAlias = bytes | FileSlice


def whole_file(path: str, owned: bool = True) -> FileSlice:
    """A body that is all of a file. Raises FileNotFoundError."""
    file = SpoolFile(path, owned)
    file.owners = 1
    return FileSlice(file, 0, os.stat(path).st_size)


def size_of(body: Payload) -> int:
    """In bytes."""
    return body.length if isinstance(body, FileSlice) else len(body)


def memory_of(body: Payload) -> int:
    """Bytes that the body takes in this process."""
    return 0 if isinstance(body, FileSlice) else len(body)


def read(body: Payload) -> bytes:
    """The bytes."""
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
        raise OSError(f"{body.file.path} is shorter than it was")
    return data


def release(body: Payload) -> None:
    """The holder is done with it."""
    if isinstance(body, FileSlice):
        body.file.release()


def hash_of(body: Payload) -> bytes:
    """BLAKE3, 32 bytes."""
    if isinstance(body, bytes):
        return blake3(body).digest()
    with FileIO(body.file.path) as file:
        file.seek(body.offset)
        return hash_into(blake3(), file, body.length).digest()


def hash_into(hasher: blake3, file: FileIO, length: int) -> blake3:
    """Add a file's next bytes to a hash. Raises OSError."""
    buffer = memoryview(bytearray(HASH_BYTES))
    while length > 0:
        if not (count := file.readinto(buffer[:length])):
            raise OSError(f"{file.name} is shorter than it was")
        hasher.update(buffer[:count])
        length -= count
    return hasher


class Spool:
    """Numbered files in one folder, which is made for the first of them if it isn't there.

    A job's processes may read them. They write to `theirs`: see `Exchange`.
    """

    def __init__(self, folder: Path, theirs: Path | None = None, *, hostile: bool = False) -> None:
        self.folder = folder
        self.exchange = Exchange(theirs or folder, folder, hostile=hostile)
        self._number = 0
        self._shared: dict[str, SharedFile] = {}

    def share(
        self, path: str, released: Callable[[str, bool], None], pid: int | None = None
    ) -> FileSlice:
        """Return a child's shared memory as a payload; `released` is called at its end.

        pid: our number for the child, if it is in a sandbox. Raises OSError.
        """
        if path in self._shared or len(self._shared) >= BLOCKS_MAX:
            raise OSError(errno.EMFILE, "the script shares too many blocks of memory")

        def end(reusable: bool) -> None:
            del self._shared[path]
            released(path, reusable)

        file = self._shared[path] = SharedFile(path, end, pid)
        file.owners = 1
        return FileSlice(file, 0, file.size)

    def close(self) -> None:
        """The job is over here: let go of what was shared."""
        for file in self._shared.values():
            file.close()
        self._shared.clear()

    def take(self, path: str) -> FileSlice:
        """Return the file that a process has named as a body. Raises OSError."""
        body = whole_file(str(self.exchange.take(path)))
        if self.exchange.hostile and body.length > SPARSE_BYTES_MAX:
            with FileIO(body.file.path) as file:
                if file.seek(0, os.SEEK_HOLE) < body.length:
                    release(body)
                    raise OSError(
                        errno.EFBIG,
                        "an argument or result of more than 1 GiB has holes: use grid.store",
                    )
        return body

    def unlink(self, path: str) -> None:
        """A process is through with a file that it was given. If it names another, its own job
        fails.
        """
        with suppress(OSError):
            os.unlink(self.folder / name_of(path))

    def path(self, kind: str) -> str:
        """A name that was not given before."""
        if not self._number:
            self.folder.mkdir(parents=True, exist_ok=True)
        self._number += 1
        return str(self.folder / f"{kind}-{self._number}")

    def write(self, kind: str, data: bytes) -> SpoolFile:
        """Return a new file with this content, owned by nobody yet. Raises OSError."""
        path = self.path(kind)
        try:
            Path(path).write_bytes(data)
        except OSError:
            Path(path).unlink(missing_ok=True)
            raise
        return SpoolFile(path)

    def link(self, path: str) -> str:
        """Another name, in this folder, for a file elsewhere (a copy where links can't be made)."""
        name = self.path("link")
        try:
            os.link(path, name)
        except OSError:
            shutil.copyfile(path, name)
        return name

    def own(self, body: FileSlice) -> FileSlice:
        """The same bytes in a file of their own; the slice is released. Raises OSError."""
        file = self.write("copy", read(body))
        file.owners = 1
        release(body)
        return FileSlice(file, 0, body.length)

    def as_file(self, body: Payload) -> str:
        """Return the path of a file with just this payload, written if need be."""
        if isinstance(body, FileSlice) and body.whole:
            return body.file.path
        return self.write("copy", read(body)).path
