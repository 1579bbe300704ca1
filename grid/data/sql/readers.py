"""Defines `Chunk`, the piece of a file that a task reads. The readers are in `reading/`.

Stored pickles name `Chunk` in this module, so it can't move.
"""

from __future__ import annotations

import contextlib
import importlib
import io
import lzma
import sys
from collections.abc import Iterator
from typing import Any, NamedTuple

import grid
from grid.data.sql import formats
from grid.data.sql.arrow import pa

BLOCK_BYTES = 2 << 20
"""The number of bytes that are parsed at once."""
_ZSTD = "compression.zstd" if sys.version_info >= (3, 14) else "backports.zstd"


class CutInQuotes(Exception):
    """A CSV file may have been split into chunks in the middle of a quoted value."""


class Chunk(NamedTuple):
    """A whole file, or a run of complete lines from a file, with instructions for reading it."""

    file: grid.File
    kind: str
    """The file's format: "csv", "tsv", "json", "xlsx" or "arrow"."""
    constants: dict[str, Any]
    """The extra columns that come from folder names such as `year=2024`, with their values."""
    first_line: bytes = b""
    """The first line of the whole file if this chunk is only a part of it, and otherwise empty."""
    start: int = 0
    """The offset of this chunk in the whole file."""
    columns: tuple[str, ...] = ()
    """The lower-case names of the columns that the query may need. Empty means all columns."""
    rows: int | None = None
    """Reading may stop after this many rows. None means that all rows are read."""
    options: dict[str, Any] = {}
    """The options of a call such as `read_csv(...)`."""
    layout: Any = None
    """The `Layout` of the whole CSV file, if this chunk is only a part of it."""
    model: Any = None
    """The `Layout` of the table's first CSV file, whose names serve files that have no header."""


class Note(NamedTuple):
    """A warning that a reader yields among its blocks. One of each kind is printed for a table."""

    kind: str
    file: str
    text: str
    """A sentence without its subject, which is the file. A note of the kind "layout" is no warning,
    but has the options that describe the file.
    """


@contextlib.contextmanager
def opened(file: grid.File) -> Iterator[Any]:
    """Open `file` for binary reading, and decompress it if its suffix says so."""
    codec = formats.codec_of(file)
    with file.open("rb") as raw:
        if codec is None:
            yield raw
        else:
            with inflated(raw, codec) as data:
                yield data


@contextlib.contextmanager
def inflated(data: Any, codec: str) -> Iterator[Any]:
    """Yield a buffered file with the decompressed bytes of `data`. Raises OSError for damage."""
    zstd: Any = None
    if codec == "zstd":
        # Arrow refuses a window of more than 128 MiB, as from `zstd --long=30`.
        with contextlib.suppress(ImportError):
            zstd = importlib.import_module(_ZSTD)
    damage = EOFError, zstd.ZstdError if zstd else lzma.LZMAError
    try:
        if zstd:
            limit = zstd.DecompressionParameter.window_log_max
            with zstd.open(data, options={limit: limit.bounds()[1]}) as text:
                yield text
        elif codec == "xz":
            with lzma.open(data) as text:
                yield text
        else:
            yield io.BufferedReader(pa.input_stream(data, codec))
    except damage as error:
        raise OSError(str(error)) from None
