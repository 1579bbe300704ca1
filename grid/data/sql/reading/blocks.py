"""Picks the reader for a chunk's format, and explains why a file can't be read.

A chunk is the part of a file that is read in one go. A `Note` is a reader's remark about the file.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

from grid.data.sql.arrow import pa
from grid.data.sql.errors import SqlError
from grid.data.sql.readers import Chunk, Note, opened
from grid.data.sql.reading import arrow_files, csv_files, excel_files, foreign_rows, json_files

READERS = {"json": json_files.blocks, "xlsx": excel_files.blocks, "arrow": arrow_files.blocks}
"""The reader for each format. All other formats are read as CSV."""


def read(chunk: Chunk, schema: Any) -> Iterator[Any]:
    """Yield the rows of `chunk` as Arrow tables, and its `Note`s.

    Raises SqlError if the file is unreadable, and CutInQuotes if the chunk ends within quotes.
    """
    rows = 0
    ends = None
    with explaining(chunk), opened(chunk.file) as data:
        read_blocks = READERS.get(chunk.kind, csv_files.blocks)
        for block in read_blocks(chunk, data, schema):
            if isinstance(block, Note):
                yield block
                continue
            # `ends` keeps the first and last rows, to warn of totals and headers among them. People
            # add those to CSV and Excel files, whereas programs write the other formats.
            if chunk.kind not in ("json", "arrow") and len(block):
                ends = foreign_rows.ends(ends, block)
            for key, value in chunk.constants.items():
                # A file outside the partition's folders may store the column itself.
                if value is None and key in block.schema.names:
                    continue
                block = block.drop_columns([key] if key in block.schema.names else [])
                block = block.append_column(key, pa.repeat(value, len(block)))
            yield block
            rows += len(block)
            if chunk.rows is not None and rows >= chunk.rows:
                break
    yield from foreign_rows.notes(chunk, ends, rows) if ends else ()


@contextlib.contextmanager
def explaining(chunk: Chunk) -> Iterator[None]:
    """Turn the errors of reading `chunk` into a SqlError that names its file."""
    try:
        yield
    except (ValueError, OSError, pa.ArrowNotImplementedError) as error:
        reason = " ".join(str(error).split())
        # Arrow has no type or code for an encoding error.
        if isinstance(error, UnicodeError) or "invalid UTF8" in reason:
            reason = (
                "it is not UTF-8. Convert it with iconv, "
                "as in: iconv -f windows-1252 -t utf-8 FILE > NEW_FILE"
            )
        raise SqlError(f"can't read {chunk.file.name}: {reason}") from None
