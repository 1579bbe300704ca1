"""Reads CSV and TSV files."""

from __future__ import annotations

import csv
import io
import re
from collections.abc import Iterator
from typing import Any

import grid
from grid.data.sql import readers
from grid.data.sql.readers import Chunk, CutInQuotes, opened
from grid.data.sql.reading import columns
from grid.data.sql.reading.schemas import conformed

DELIMITERS = "\t;,|"
"""The candidates for a CSV delimiter. If two are equally frequent in the header, the one that comes
first in this string wins. The header `name;price, net` is therefore split at `;`.
"""
DELIMITER_LINE = re.compile(rb"(?:\xef\xbb\xbf)?sep=([\t -~])\r?\n")
"""Matches a line such as `sep=;`. Files exported for Excel declare their delimiter in this way."""


def is_record(line: bytes) -> bool:
    """Return whether the quotes in `line` are balanced."""
    return line.count(b'"') % 2 == 0


def blocks(chunk: Chunk, data: Any, schema: Any) -> Iterator[Any]:
    import pyarrow as pa
    import pyarrow.csv

    header = chunk.first_line if chunk.start else data.readline()
    if declared := DELIMITER_LINE.match(header):
        header = b""
    while (
        (not header.strip() or not is_record(header))
        and len(header) < readers.BLOCK_BYTES
        and (line := data.readline())
    ):
        header += line
    if not (text := header.decode("utf-8-sig").strip("\r\n")):
        return
    delimiter = (
        declared[1].decode() if declared else "\t" if chunk.kind == "tsv" else _delimiter(text)
    )
    names: list[str] = []
    for at, name in enumerate(map(str.strip, next(csv.reader([text], delimiter=delimiter)))):
        names.append(f"{name}_{at}" if name in names else name or f"column{at}")
    if chunk.first_line:
        rest = data.read()
        if not is_record(rest):
            raise CutInQuotes
        data = io.BufferedReader(io.BytesIO(rest))
    kept = [name for name in names if not chunk.columns or name.lower() in chunk.columns]
    kept = kept or names[:1]
    if not data.peek(1):
        yield pa.schema(dict.fromkeys(kept, pa.null())).empty_table()
        return
    # Always read the last column, because the check for an unclosed quote (after this loop) needs
    # the last value in the file.
    types, last = {names[-1]: pa.binary()} | dict.fromkeys(kept, pa.string()), None
    for batch in pyarrow.csv.open_csv(
        data,
        pyarrow.csv.ReadOptions(
            use_threads=False, block_size=readers.BLOCK_BYTES, column_names=names
        ),
        pyarrow.csv.ParseOptions(
            delimiter=delimiter, newlines_in_values=True, ignore_empty_lines=len(names) > 1
        ),
        pyarrow.csv.ConvertOptions(
            column_types=types, include_columns=[*types], null_values=[""], strings_can_be_null=True
        ),
    ):
        last = batch[names[-1]][-1].cast(pa.binary()).as_py() if len(batch) else last
        if schema is None:
            yield pa.table([columns.inferred(batch[name]) for name in kept], kept)
        else:
            yield conformed(
                pa.table(
                    {name: columns.cast(batch[name], schema.field(name).type) for name in kept}
                ),
                schema,
            )
    # After an unclosed quote, Arrow silently puts all remaining rows into that one value.
    if last and b"\n" in last and not _ends_with_quote(chunk.file):
        raise ValueError(
            f'a quote is never closed: "{last.splitlines()[0].decode(errors="replace")[:50]}'
        )


def _delimiter(header: str) -> str:
    bare = re.sub(r'"[^"]*"', "", header)
    return max((each for each in DELIMITERS if each in bare), key=bare.count, default=",")


def _ends_with_quote(file: grid.File) -> bool:
    end = b""
    with opened(file) as data:
        while block := data.read(readers.BLOCK_BYTES):
            end = block.rstrip() or end
    return end.endswith(b'"')
