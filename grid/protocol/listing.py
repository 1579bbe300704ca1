"""Defines the format of long lists of a job's output files.

A job's outcome (the record of how it ended) is a single entry of its replicated log, with room for
about 10,000 file names. A longer list is cut into pages, and each page is stored as a blob.
`Outcome.files` then holds entries called placeholders instead of the files. There is one
placeholder for each page, and one for each blob that holds the files' contents.

Placeholders are ordinary `OutputFile` entries, so code that keeps or copies the blobs of an outcome
needs no special case. Their name is an absolute path, which no output file has. Stored outcomes
have that name, so it can't change.

A placeholder has `size` 0. If its blob is a page, its `start` is the number of files on that page.
Otherwise `start` is 0. Pages are read by the command that fetches the files, and by peers that look
for the files that they hold. If the placeholders for all contents don't fit, some are left out.
"""

from __future__ import annotations

import zlib
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Annotated, Final

import msgspec

from grid import msgpack
from grid.ipc.answers.following import File
from grid.protocol import limits
from grid.protocol.codec import SizedBlob

if TYPE_CHECKING:
    from grid.protocol.job import OutputFile

PLACEHOLDER: Final = "/[this job left too many files for this version of peergrid: upgrade it]"
PAGE_BYTES: Final = 4 << 20
"""The approximate size at which a page is full. Each character of a name counts as one byte."""
PAGE_BYTES_MAX: Final = 5 * PAGE_BYTES
"""The maximum number of bytes that are decompressed from a page. A character may take up to four
bytes, and a page may slightly exceed `PAGE_BYTES`, so the factor is five.
"""
ROW_BYTES: Final = 70
"""The largest size of one file's row in a page, not counting the file's name."""

TOO_MANY_REMOVED: Final = b"?"
"""The value of `Outcome.removed` if the names don't fit into the outcome."""

_Count = Annotated[int, msgspec.Meta(ge=0)]
_page: Final[msgpack.Decoder[list[tuple[str, SizedBlob, int, int, int, int]]]] = msgpack.Decoder(
    list[tuple[str, tuple[bytes, _Count], _Count, _Count, _Count, _Count]]
)
"""Decodes a page. Each row has the fields of an `OutputFile`, in order."""
_names: Final[msgpack.Decoder[list[str]]] = msgpack.Decoder(list[str])
_sizes: Final[msgpack.Decoder[dict[str, int]]] = msgpack.Decoder(dict[str, _Count])


def count(files: Sequence[OutputFile]) -> int:
    """Return the number of output files that these entries, including placeholders, represent."""
    listed = sum(max(0, file.start) if file.name == PLACEHOLDER else 1 for file in files)
    return min(listed, limits.OUTPUT_FILES_MAX)


def entry_of(file: OutputFile) -> File:
    """Return a file's description in the form that commands read."""
    return _entry(
        file.name, (file.blob.id, file.blob.size), file.mode, file.start, file.size, file.time_ns
    )


def pack_page(files: Sequence[OutputFile]) -> bytes:
    """Return the blob that lists these files."""
    return zlib.compress(msgpack.Encoder().encode(files))


def unpack_page(data: bytes) -> list[File]:
    """Return the files on a page, each as `entry_of` describes it. Raises ValueError."""
    try:
        return [
            _entry(*row)
            for row in _page.decode(zlib.decompressobj().decompress(data, PAGE_BYTES_MAX))
        ]
    except zlib.error as error:
        raise ValueError(f"a page of {len(data)} bytes can't be unpacked: {error}") from None


def pack_removed(names: Sequence[str]) -> bytes:
    """Return the value of `Outcome.removed`. The names are as in `OutputFile`."""
    return zlib.compress(msgpack.Encoder().encode(names)) if names else b""


def unpack_removed(data: bytes) -> list[str] | None:
    """Return the names that `pack_removed` got, or None if they are unknown."""
    try:
        return _names.decode(zlib.decompressobj().decompress(data, PAGE_BYTES_MAX)) if data else []
    except (zlib.error, ValueError):
        return None


def pack_bases(sizes: Mapping[str, int]) -> bytes:
    """Return the value of `Outcome.bases`. The names are as in `OutputFile`."""
    return zlib.compress(msgpack.Encoder().encode(sizes)) if sizes else b""


def unpack_bases(data: bytes) -> dict[str, int]:
    """Return the sizes that `pack_bases` got, or none if they are unknown."""
    try:
        return _sizes.decode(zlib.decompressobj().decompress(data, PAGE_BYTES_MAX))
    except (zlib.error, ValueError):
        return {}


def _entry(name: str, blob: SizedBlob, mode: int, start: int, size: int, time_ns: int) -> File:
    return File(
        name=name,
        size=size,
        mode=mode,
        time_ns=time_ns,
        blob=blob[0].hex(),
        start=start,
        whole=blob[1],
    )
