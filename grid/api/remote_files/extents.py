"""Extents: the ranges of blobs that a `grid.File` is made of, and how a process reads them.

Rules: a blob that this machine has is read in place. Of any other, only what is read travels, and
the peer keeps none of it. A file appears under its path whole and read-only, or not at all.
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import io
import os
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from grid.api.errors import GridError
from grid.api.remote_files import fs_link
from grid.api.scratch import scratch
from grid.api.session.current import current
from grid.ipc import file_requests, wire

AHEAD_BYTES_MIN = 64 << 10
"""Fetched at least after a seek: most Parquet footers."""
AHEAD_BYTES_MAX = 16 << 20
"""While a file is read straight on, each fetch is twice as long as the last, up to this."""
COPY_BYTES = 1 << 20
IN_CATALOGUE = ("",)
"""The holders of a file of grid://. Its catalogue knows them; in a pickle they would change from
run to run.
"""


class Extent(NamedTuple):
    """`length` bytes from `offset` on, of a source of `size` bytes."""

    source: str | os.PathLike[str]
    """A blob's hex name, or an input file that has no blob of its own."""
    size: int
    offset: int
    length: int
    holders: tuple[str, ...] = ()
    """Hex ids of peers that had the blob, if the job's leader can't know them."""


def cut(extents: Sequence[Extent], offset: int, length: int) -> Iterator[Extent]:
    """Yield the extents of a range of the file that consists of `extents`; none of them is
    empty.
    """
    for extent in extents:
        lo, hi = max(offset, 0), min(offset + length, extent.length)
        if lo < hi:
            yield extent._replace(offset=extent.offset + lo, length=hi - lo)
        offset -= extent.length


class ExtentReader(io.RawIOBase):
    """Reads extents as one seekable file. Reads raise GridError if no peer has the bytes."""

    mode = "rb"

    def __init__(self, extents: Sequence[Extent]) -> None:
        self._extents = extents
        self._size = sum(extent.length for extent in extents)
        self._at = 0
        self._file: io.FileIO | None = None
        self._window = range(0)
        """The positions whose bytes `_file` has."""
        self._shift = 0
        """From a position to its offset in `_file`."""

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        at = offset + (0, self._at, self._size)[whence]
        if at < 0:
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
        self._at = at
        return at

    def readinto(self, buffer: Any) -> int:
        view = memoryview(buffer).cast("B")
        if not view or self._at >= self._size:
            return 0
        file = self._positioned(len(view))
        return self._advance(file.readinto(view[: self._window.stop - self._at]) or 0)

    def readall(self) -> bytes:
        pieces = []
        while self._at < self._size:
            file = self._positioned(self._size - self._at)
            pieces.append(file.read(self._window.stop - self._at))
            self._advance(len(pieces[-1]))
        return b"".join(pieces)

    def close(self) -> None:
        if self._file is not None:
            self._file.close()
        super().close()

    def _advance(self, count: int) -> int:
        if not count:
            raise OSError(
                errno.EIO, "the file is shorter than it was when this part of it was named"
            )
        self._at += count
        return count

    def _positioned(self, wanted: int) -> io.FileIO:
        """Return a file whose next byte is the one at the present position."""
        if self._file is None or self._at not in self._window:
            ahead = (
                min(2 * len(self._window), AHEAD_BYTES_MAX) if self._at == self._window.stop else 0
            )
            self._move_window(max(wanted, ahead, AHEAD_BYTES_MIN))
        assert self._file is not None
        self._file.seek(self._at + self._shift)
        return self._file

    def _move_window(self, wanted: int) -> None:
        start = 0
        for extent in self._extents:
            if self._at < start + extent.length:
                break
            start += extent.length
        (part,) = cut([extent], self._at - start, wanted)
        file, whole = _open(part)
        if self._file is not None:
            self._file.close()
        self._file = file
        if whole:
            self._window, self._shift = range(start, start + extent.length), extent.offset - start
        else:
            self._window, self._shift = range(self._at, self._at + part.length), -self._at


def is_at_hand(extent: Extent) -> bool:
    """Return whether the extent's whole source is on this machine, so that a path to it costs
    nothing.
    """
    file, whole = _open(extent._replace(length=1))
    file.close()
    return whole


def _open(extent: Extent) -> tuple[io.FileIO, bool]:
    """Return a file with the extent's bytes, and whether that is its whole source."""
    if extent.holders == IN_CATALOGUE:
        into = fs_link.staging_path()
    else:
        into = current().requests.spool_path() if isinstance(extent.source, str) else ""
    path = _fetch(extent, into)
    file = io.FileIO(path)
    if path == into:
        os.unlink(path)
    return file, path != into


def _fetch(extent: Extent, into: str = "") -> str:
    """Return the path of the extent's source, or `into` if the extent alone was written there."""
    source, size, offset, length, holders = extent
    if not isinstance(source, str):
        return os.fspath(source)
    if holders == IN_CATALOGUE:
        name = os.path.basename(into)
        path: str = fs_link.ask(file_requests.Read(source, size, offset, length, name))
        return into if os.path.basename(path) == name else path
    return (
        current()
        .requests.ask(
            lambda number: wire.Fetch(number, source, size, holders, offset, length, into)
        )
        .path
    )


def materialize(name: str, extents: Sequence[Extent]) -> str:
    """Return the absolute path of a file of this name and content. Raises GridError, OSError.

    Whole blobs get a path that all of the job's processes here share. A part is a scratch file.
    """
    whole = all(extent.length == extent.size for extent in extents)
    blobs = [extent.source for extent in extents if isinstance(extent.source, str)]
    if whole and extents and not blobs:
        return os.path.abspath(extents[0].source)
    if not whole:
        return _copy(extents, str(scratch(name)))
    if len(blobs) == 1 and current().setup.lent:  # only the peer can make a link there
        path = os.path.join(_fetch(extents[0]) + wire.NAMES_SUFFIX, name)
        with contextlib.suppress(GridError):
            if not os.path.exists(path):
                current().requests.ask(lambda number: wire.Fetch(number, blobs[0], 0, name=name))
            return path
    key = blobs[0] if len(blobs) == 1 else hashlib.sha256("".join(blobs).encode()).hexdigest()
    path = os.path.join(current().setup.spool, key + wire.NAMES_SUFFIX, name)
    os.makedirs(os.path.dirname(path), exist_ok=True)
    temporary = current().requests.spool_path()
    if len(blobs) == 1:
        source = _fetch(extents[0])  # each time: the peer notices if somebody has written to it
        if not (os.path.exists(path) and os.path.samefile(path, source)):
            _link(source, temporary)
            os.replace(temporary, path)
            if os.path.lexists(temporary):  # another process has just made the same link
                os.unlink(temporary)
    elif not os.path.exists(path):
        os.replace(_copy(extents, temporary), path)
    return path


def _link(source: str, path: str) -> None:
    try:
        os.link(source, path)  # programs that resolve a symbolic link would lose the suffix
    except OSError:
        os.symlink(source, path)


def _copy(extents: Sequence[Extent], path: str) -> str:
    into = current().requests.spool_path()
    if (
        len(extents) == 1
        and extents[0].holders != IN_CATALOGUE
        and _fetch(extents[0], into) == into
    ):
        os.replace(into, path)
    else:
        with ExtentReader(extents) as reader, open(path, "wb") as target:
            buffer = memoryview(bytearray(COPY_BYTES))
            while count := reader.readinto(buffer):
                target.write(buffer[:count])
    os.chmod(path, 0o444)
    return path
