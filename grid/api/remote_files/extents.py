"""Reads the content of a `grid.File`, which may be stored on other machines.

The content is a sequence of extents. An extent is a byte range of a blob or of an input file. An
input file is a file that was submitted with the job. Scripts and tasks get the bytes from the peer
in one of two ways:

- `ExtentReader` reads them as a stream. A blob that is on this machine is read in place. For any
  other blob, the peer fetches only the requested ranges and doesn't keep them.
- `materialize` provides a real file, for code that needs a path. That file is read-only, and its
  path is returned only once it is complete.

A source can also be `External`, such as an object in S3. It then supplies the bytes itself.
"""

from __future__ import annotations

import abc
import contextlib
import errno
import hashlib
import io
import os
from collections.abc import Iterator, Sequence
from typing import IO, Any, NamedTuple, TypeAlias

from grid.api.errors import GridError
from grid.api.remote_files import fs_link
from grid.api.scratch import scratch
from grid.api.session.current import current
from grid.ipc import file_requests, wire
from grid.platform.signals import open_raw

AHEAD_BYTES_MIN = 64 << 10
"""The fewest bytes to fetch after a seek. It covers the footer of most Parquet files."""
AHEAD_BYTES_MAX = 16 << 20
"""The limit of read-ahead. During sequential reading, each fetch is twice as large as the previous
one, up to this limit.
"""
COPY_BYTES = 1 << 20
IN_CATALOGUE = ("",)
"""The value of `Extent.holders` for a file in `grid://`, the grid's shared filesystem.

The filesystem's catalogue (its table of files) knows which peers really hold the blob. The extent
doesn't list those peers, because they change over time. An extent may be part of a task's
arguments, and a restarted script reuses a task's earlier result only if the arguments are the same.
"""
Holders: TypeAlias = tuple[str, ...]
"""The hex ids of the peers that hold a blob."""


class External(abc.ABC):
    """A source outside the grid. Its content must not change, and it must be picklable."""

    tags: tuple[str, ...]
    """The tags that a peer needs in order to read the source."""

    @abc.abstractmethod
    def download(self, offset: int, length: int, out: IO[bytes]) -> None:
        """Write `length` bytes of the source, starting at `offset`, to the seekable file `out`."""


class Extent(NamedTuple):
    """A range of `length` bytes that starts at `offset` in a source of `size` bytes."""

    source: str | os.PathLike[str] | External
    """The hash of a blob in hex, the path of an input file that has no blob of its own, or a source
    outside the grid.
    """
    size: int
    offset: int
    length: int
    holders: Holders = ()
    """The hex ids of peers that held the blob, or `IN_CATALOGUE`. Peers are listed only if the job
    has no record of where the blob is.
    """


def cut(extents: Sequence[Extent], offset: int, length: int) -> Iterator[Extent]:
    """Yield the extents that cover `length` bytes from `offset` in the file made of `extents`.

    None of the yielded extents is empty.
    """
    for extent in extents:
        lo = max(offset, 0)
        hi = min(offset + length, extent.length)
        if lo < hi:
            yield extent._replace(offset=extent.offset + lo, length=hi - lo)
        offset -= extent.length


class ExtentReader(io.RawIOBase):
    """A seekable binary file made of extents. Reading raises GridError if no peer has the bytes."""

    mode = "rb"

    def __init__(self, extents: Sequence[Extent]) -> None:
        self._extents = extents
        self._size = sum(extent.length for extent in extents)
        self._position = 0
        """The current position, as `tell` returns it."""
        self._file: io.FileIO | None = None
        self._window = range(0)
        """The range of positions whose bytes are available in `_file`."""
        self._shift = 0
        """The number to add to a position to get its offset in `_file`."""

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        position = offset + (0, self._position, self._size)[whence]
        if position < 0:
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
        self._position = position
        return position

    def readinto(self, buffer: Any) -> int:
        view = memoryview(buffer).cast("B")
        if not view or self._position >= self._size:
            return 0
        file = self._positioned(len(view))
        return self._advance(file.readinto(view[: self._window.stop - self._position]) or 0)

    def readall(self) -> bytes:
        pieces = []
        while self._position < self._size:
            file = self._positioned(self._size - self._position)
            pieces.append(file.read(self._window.stop - self._position))
            self._advance(len(pieces[-1]))
        return b"".join(pieces)

    def close(self) -> None:
        if self._file is not None:
            self._file.close()
        super().close()

    def _advance(self, count: int) -> int:
        if not count:
            raise OSError(
                errno.EIO,
                "the file has become shorter since this grid.File was created: "
                "don't change a file while tasks read it",
            )
        self._position += count
        return count

    def _positioned(self, wanted_bytes: int) -> io.FileIO:
        """Return an open file at the current position, and fetch about `wanted` bytes if needed."""
        if self._file is None or self._position not in self._window:
            # Reading on from the window's end is sequential, so the window doubles. After a seek
            # elsewhere, it starts small again.
            ahead_bytes = (
                min(2 * len(self._window), AHEAD_BYTES_MAX)
                if self._position == self._window.stop
                else 0
            )
            self._move_window(max(wanted_bytes, ahead_bytes, AHEAD_BYTES_MIN))
        assert self._file is not None
        self._file.seek(self._position + self._shift)
        return self._file

    def _move_window(self, wanted_bytes: int) -> None:
        """Open the extent at the current position, fetching up to `wanted` bytes if necessary."""
        extent_start = 0
        for extent in self._extents:
            if self._position < extent_start + extent.length:
                break
            extent_start += extent.length
        (part,) = cut([extent], self._position - extent_start, wanted_bytes)
        file, has_whole_source = _open(part)
        if self._file is not None:
            self._file.close()
        self._file = file
        if has_whole_source:
            self._window, self._shift = (
                range(extent_start, extent_start + extent.length),
                extent.offset - extent_start,
            )
        else:
            self._window, self._shift = (
                range(self._position, self._position + part.length),
                -self._position,
            )


def is_at_hand(extent: Extent) -> bool:
    """Return whether the extent's whole source is on this machine already."""
    if isinstance(extent.source, External):
        return False
    file, has_whole_source = _open(extent._replace(length=1))
    file.close()
    return has_whole_source


def _open(extent: Extent) -> tuple[io.FileIO, bool]:
    """Open a file with the extent's bytes. Return it, and whether it holds the whole source."""
    # `into` is an unused path for a temporary file with only the extent's bytes. It lies in the
    # spool, the folder through which a job's processes exchange files with the peer. `staging_path`
    # gives such a path even outside a job. An input file is opened in place and needs none.
    if extent.holders == IN_CATALOGUE:
        into = fs_link.staging_path()
    else:
        into = "" if isinstance(extent.source, os.PathLike) else current().requests.spool_path()
    path = _fetch(extent, into)
    file = open_raw(path)
    if path == into:
        os.unlink(path)
    return file, path != into


def _fetch(extent: Extent, into: str = "") -> str:
    """Fetch an extent, and return the path of a file that contains it.

    `into` is an unused path. If the source is not on this machine, only the extent's bytes are
    written there, and `into` is returned. Any other result is a file with the whole source. If
    `into` is "", the whole source is fetched, which must then not be `External`.
    """
    source, size, offset, length, holders = extent
    if isinstance(source, External):
        with open(into, "wb") as out:
            try:
                source.download(offset, length, out)
            except BaseException:
                os.unlink(into)
                raise
        return into
    if not isinstance(source, str):
        return os.fspath(source)
    if holders == IN_CATALOGUE:
        # The request has only the file's name, so that is how we recognize `into` in the answer.
        name = os.path.basename(into)
        path: str = fs_link.ask(file_requests.Read(source, size, offset, length, name))
        return into if os.path.basename(path) == name else path
    # `ask` numbers the request, sends it to the peer and waits for the reply.
    return (
        current()
        .requests.ask(
            lambda number: wire.Fetch(number, source, size, holders, offset, length, into)
        )
        .path
    )


def materialize(name: str, extents: Sequence[Extent]) -> str:
    """Return the absolute path of a file that contains `extents`. The file is called `name`.

    A file made of whole blobs is shared by all of the job's processes on this machine. Any other
    file is copied to a scratch path. Raises GridError or OSError if the file can't be provided.
    """
    has_whole_sources = all(
        extent.length == extent.size and not isinstance(extent.source, External)
        for extent in extents
    )
    blobs = [extent.source for extent in extents if isinstance(extent.source, str)]
    # A whole input file already has a path of its own.
    if has_whole_sources and extents and not blobs:
        return os.path.abspath(_fetch(extents[0]))
    if not has_whole_sources:
        return _copy(extents, str(scratch(name)))
    is_one_blob = len(blobs) == 1
    # A blob's file is named after its hash. Links with other names go into a folder whose name is
    # that hash plus `NAMES_SUFFIX`. `loans_folder` is set only in a sandbox, and is the read-only
    # folder in which we see blobs. There we ask the peer for the link, by a `Fetch` with a `name`.
    if is_one_blob and current().setup.loans_folder:
        path = os.path.join(_fetch(extents[0]) + wire.NAMES_SUFFIX, name)
        with contextlib.suppress(GridError):
            if not os.path.exists(path):
                current().requests.ask(lambda number: wire.Fetch(number, blobs[0], 0, name=name))
            return path
    # Otherwise we make the file ourselves, in a folder that is named after the content so that
    # other processes find it. One blob is linked, and several are concatenated. The final rename
    # keeps those processes from seeing an incomplete file.
    content_hash = blobs[0] if is_one_blob else hashlib.sha256("".join(blobs).encode()).hexdigest()
    path = os.path.join(current().setup.spool, content_hash + wire.NAMES_SUFFIX, name)
    os.makedirs(os.path.dirname(path), exist_ok=True)
    temporary = current().requests.spool_path()
    if is_one_blob:
        # Fetch the blob even if `path` already exists. The request lets the peer detect whether a
        # task has modified the blob's file.
        blob_path = _fetch(extents[0])
        if not (os.path.exists(path) and os.path.samefile(path, blob_path)):
            _link(blob_path, temporary)
            os.replace(temporary, path)
            # If another process has just made the same hard link, `os.replace` does nothing and
            # leaves the temporary name behind.
            if os.path.lexists(temporary):
                os.unlink(temporary)
    elif not os.path.exists(path):
        os.replace(_copy(extents, temporary), path)
    return path


def _link(source: str, path: str) -> None:
    try:
        # Prefer a hard link. A program that resolves a symbolic link would see the blob's hash
        # instead of the file's name and extension.
        os.link(source, path)
    except OSError:
        os.symlink(source, path)


def _copy(extents: Sequence[Extent], path: str) -> str:
    """Write the extents to a read-only file at `path`, and return that path."""
    temporary = current().requests.spool_path()
    # If fetching yields a file with exactly the wanted bytes, rename it instead of copying.
    if (
        len(extents) == 1
        and extents[0].holders != IN_CATALOGUE
        and _fetch(extents[0], temporary) == temporary
    ):
        os.replace(temporary, path)
    else:
        with ExtentReader(extents) as reader, open(path, "wb") as out:
            buffer = memoryview(bytearray(COPY_BYTES))
            while count := reader.readinto(buffer):
                out.write(buffer[:count])
    os.chmod(path, 0o444)
    return path
