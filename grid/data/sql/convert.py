"""Tasks turn CSV, JSON and Arrow files into Parquet before a query is planned.

So types follow from all rows, not from a sample; files are matched by their columns' names; and the
planner knows sizes. Each task infers the types of its share, and those that chose narrower ones
than the table needs run again. Large files are cut at line ends, unless one of these may be within
quotes.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import grid
from grid.data.sql import formats, progress, readers, text
from grid.data.sql.engine import local
from grid.data.sql.errors import SqlError
from grid.data.sql.readers import Chunk, CutInQuotes
from grid.data.sql.table import Table, check_spelling

TASK_BYTES = 32 << 20
"""About half a second of parsing. It doesn't depend on the grid, so a replay cuts the same way."""
FILE_BYTES_MIN = 128 << 10
"""Opening a file costs as much as parsing this."""
COMPRESSION_RATIO = 4


class Converted(NamedTuple):
    """What a task made of its share. There is no file if later rows needed wider types than the
    first.
    """

    schema: Any
    file: grid.File | None


def to_table(
    name: str, kind: str, files: Sequence[grid.File], partitions: dict[str, list[Any]], query: str
) -> Table:
    """Return the table of these files, for this query. Raises SqlError."""
    whole = [
        Chunk(file, kind, {key: values[at] for key, values in partitions.items()})
        for at, file in enumerate(files)
    ]
    # a small table keeps all columns, for errors to suggest
    if sum(map(_cost, whole)) > TASK_BYTES:
        columns, rows = text.columns(query), text.rows(query)
        whole = [chunk._replace(columns=columns, rows=rows) for chunk in whole]
    try:
        return _converted(name, [chunk for each in whole for chunk in _cut(each)])
    except CutInQuotes:
        return _converted(name, whole)


def _converted(name: str, chunks: list[Chunk]) -> Table:
    shares, read = list(_shares(chunks)), progress.Named("read", read_files)
    results = list(progress.counted(grid.map(read, shares), "reading files", len(shares)))
    schema = _widest([result.schema for result in results], chunks[0].kind)
    if not len(schema):
        raise SqlError(f"{name} is empty: it doesn't even have columns")
    again = [
        at for at, result in enumerate(results) if result.file is None or result.schema != schema
    ]
    for at, result in zip(
        again, grid.map(read, [shares[at] for at in again], [schema] * len(again)), strict=True
    ):
        if result.file is None:
            raise SqlError(
                f"the columns of {shares[at][0].file.name} don't fit those of the other files of "
                f"{name}"
            )
        results[at] = result
    return Table([result.file for result in results if result.file is not None])


def _widest(schemas: list[Any], kind: str) -> Any:
    if kind != "json":  # whose keys may differ from row to row
        check_spelling(schemas)
    return readers.widest(schemas)


def _cut(chunk: Chunk) -> Iterator[Chunk]:
    file = chunk.file
    if (
        file.size <= TASK_BYTES
        or chunk.kind == "arrow"
        or formats.codec_of(file)
        or chunk.rows is not None
    ):
        yield chunk
        return
    with file.open("rb") as data:
        first = data.readline(readers.BLOCK_BYTES)
        is_header = (
            first.endswith(b"\n") and first.strip() and not readers.DELIMITER_LINE.match(first)
        )
        if not is_header or not readers.is_record(first, chunk.kind):
            yield chunk
            return
        start = 0
        while start < file.size:
            data.seek(min(start + TASK_BYTES, file.size))
            data.readline()
            yield chunk._replace(
                file=file.part(start, data.tell() - start), first_line=first, start=start
            )
            start = data.tell()


def _cost(chunk: Chunk) -> int:
    return max(
        FILE_BYTES_MIN, chunk.file.size * (COMPRESSION_RATIO if formats.codec_of(chunk.file) else 1)
    )


def _shares(chunks: list[Chunk]) -> Iterator[list[Chunk]]:
    share, size = [], 0
    for chunk in chunks:
        share.append(chunk)
        size += _cost(chunk)
        if size >= TASK_BYTES:
            yield share
            share, size = [], 0
    if share:
        yield share


def read_files(chunks: list[Chunk], schema: Any = None) -> Converted:
    """Store the chunks' rows as one Parquet file: with this schema, else with that of the first
    rows.
    """
    with local.scratch() as folder:
        import pyarrow as pa

        blocks = (block for chunk in chunks for block in readers.read(chunk, schema))
        head = list(itertools.islice(blocks, 1))
        written = needed = (
            readers.widest([block.schema for block in head]) if schema is None else schema
        )
        is_whole = True

        def batches() -> Iterator[Any]:
            nonlocal needed, is_whole
            for block in itertools.chain(head, blocks):
                if block.schema != needed:
                    needed = _widest([needed, block.schema], chunks[0].kind)
                is_whole = (
                    is_whole
                    and needed == written
                    and (schema is not None or block.schema == written)
                )
                if is_whole:
                    yield from readers.conformed(block, written).to_batches()

        try:
            formats.write_parquet(
                pa.RecordBatchReader.from_batches(written, batches()), folder / "rows.parquet"
            )
        except (pa.ArrowInvalid, pa.ArrowNotImplementedError) as error:
            raise SqlError(f"can't read {chunks[0].file.name}: {error}") from None
        return Converted(
            needed, grid.store(folder / "rows.parquet", move=True) if is_whole else None
        )
