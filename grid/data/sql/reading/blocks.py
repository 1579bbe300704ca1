"""Picks the reader for a chunk's format, and explains why a file can't be read."""

from __future__ import annotations

import codecs
import csv
import lzma
import re
import shlex
from collections.abc import Iterator
from typing import Any

import grid
from grid.data.sql import readers
from grid.data.sql.errors import SqlError
from grid.data.sql.readers import Chunk, opened
from grid.data.sql.reading import arrow_files, csv_files, json_files

READERS = {"json": json_files.blocks, "arrow": arrow_files.blocks}
"""The reader for each format. All other formats are read as CSV."""


def read(chunk: Chunk, schema: Any) -> Iterator[Any]:
    """Yield the rows of `chunk` as Arrow tables.

    CSV and JSON are parsed with the types of `schema`, or with inferred types if it is None. Raises
    SqlError if the file is unreadable, and CutInQuotes if the chunk has unbalanced quotes.
    """
    import pyarrow as pa

    rows = 0
    try:
        with opened(chunk.file) as data:
            read_blocks = READERS.get(chunk.kind, csv_files.blocks)
            for block in read_blocks(chunk, data, schema):
                for key, value in chunk.constants.items():
                    block = block.drop_columns([key] if key in block.schema.names else [])
                    block = block.append_column(key, pa.repeat(value, len(block)))
                yield block
                rows += len(block)
                if chunk.rows is not None and rows >= chunk.rows:
                    return
    except (
        ValueError,
        OSError,
        EOFError,
        lzma.LZMAError,
        csv.Error,
        pa.ArrowNotImplementedError,
    ) as error:
        raise SqlError(f"can't read {chunk.file.name}: {_reason(error, chunk.file)}") from None


def _reason(error: Exception, file: grid.File) -> str:
    """Explain why `file` could not be parsed, with advice for the common causes."""
    said = " ".join(str(error).split())
    if isinstance(error, UnicodeError) or "invalid UTF8" in said:
        with opened(file) as data:
            encoding = (
                "UTF-16"
                if data.read(2) in (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)
                else "WINDOWS-1252"
            )
        return (
            'it is not UTF-8. Save it as "CSV UTF-8", or try: '
            f"iconv -f {encoding} -t UTF-8 {shlex.quote(file.name)} > new.csv"
        )
    if found := re.search(r"Expected (\d+) columns, got (\d+): (.*)", said):
        return (
            f"its first line, the header, has {found[1]} fields, but this row has {found[2]}: "
            f"{found[3]}"
        )
    if "straddl" in said:
        return f"a quote is never closed, or a row is longer than {readers.BLOCK_BYTES >> 20} MB"
    if "new-line character" in said:
        return (
            r"its header has a stray quote, or its lines end in CR alone (convert those with: "
            r"tr '\r' '\n')"
        )
    return said
