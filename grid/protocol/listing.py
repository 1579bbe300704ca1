"""The format of long lists of output files.

A job's outcome is one entry of its log, which has room for about 10,000 names. A longer list is cut
into pages, and each page is stored as a blob. `Outcome.files` then holds stand-ins in place of the
files: one for each page, and one for each blob with the files' contents.

The stand-ins are ordinary `OutputFile` entries, not a new field, because of peers that predate this
format. Such a peer drops unknown fields when it stores an outcome, but it keeps every blob that
`Outcome.files` names. So it remains a full replica, from which newer machines can fetch everything.
Its own commands refuse the stand-ins' name, which is an absolute path. They print that name, which
tells the user to upgrade, and fail.

A stand-in has `size` 0. Its `start` is the number of files on the page, or 0 if its blob is no
page. Peers never read pages; only the command that fetches the files does. This module does no I/O.
"""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated, Any, Final

import msgspec

from grid import msgpack
from grid.protocol import limits

if TYPE_CHECKING:
    from grid.protocol.job import OutputFile

STAND_IN: Final = "/[this job left too many files for this version of peergrid: upgrade it]"
PAGE_BYTES: Final = 4 << 20
"""A page is closed when it has about this size, counting one byte for a character of a name."""
PAGE_BYTES_MAX: Final = 5 * PAGE_BYTES
"""No more is unpacked of a page. A character takes up to four bytes."""
ROW_BYTES: Final = 70
"""The size of a page's row at most, without the name."""

_Count = Annotated[int, msgspec.Meta(ge=0)]
_page: Final[msgpack.Decoder[list[tuple[str, tuple[bytes, int], int, int, int, int]]]] = (
    msgpack.Decoder(list[tuple[str, tuple[bytes, _Count], _Count, _Count, _Count, _Count]])
)


def count(files: Sequence[OutputFile]) -> int:
    """Return how many files an outcome with these entries has."""
    listed = sum(max(0, file.start) if file.name == STAND_IN else 1 for file in files)
    return min(listed, limits.OUTPUT_FILES_MAX)


def entry_of(file: OutputFile) -> dict[str, Any]:
    """Return a file as peers describe it to commands (`grid.protocol.answers.File`)."""
    return _entry(
        file.name, (file.blob.id, file.blob.size), file.mode, file.start, file.size, file.time_ns
    )


def pack_page(files: Sequence[OutputFile]) -> bytes:
    """Return the blob that lists these files."""
    return zlib.compress(msgpack.Encoder().encode(files))


def unpack_page(data: bytes) -> list[dict[str, Any]]:
    """Return the files on a page, each as `entry_of` describes it. Raises ValueError."""
    try:
        return [
            _entry(*row)
            for row in _page.decode(zlib.decompressobj().decompress(data, PAGE_BYTES_MAX))
        ]
    except zlib.error as error:
        raise ValueError(f"a page of {len(data)} bytes can't be unpacked: {error}") from None


def _entry(
    name: str, blob: tuple[bytes, int], mode: int, start: int, size: int, time_ns: int
) -> dict[str, Any]:
    return {
        "name": name,
        "size": size,
        "mode": mode,
        "time_ns": time_ns,
        "blob": blob[0].hex(),
        "start": start,
        "whole": blob[1],
    }
