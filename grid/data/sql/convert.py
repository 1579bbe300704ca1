"""Converts CSV, JSON and Arrow files to Parquet, in parallel tasks, before a query is planned.

Converting first has three advantages: column types are inferred from all rows rather than a sample,
the columns of different files are matched by name, and the planner knows the table's size.

The files are divided into shares of about `TASK_BYTES`, and each task converts one share. The task
infers the column types from its share. The script then combines these types into one schema. Any
task that used a different schema runs again. For example, if a column has integers in one share and
floats in another, the first share is converted again with floats.

A large text file is cut at line ends. If a cut may have fallen inside a quoted value, the
conversion starts again with whole files.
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
from grid.data.sql.reading import blocks, csv_files, json_files, schemas
from grid.data.sql.table import Table, check_spelling

TASK_BYTES = 32 << 20
"""The amount of input for one task. Parsing this much takes about half a second.

If the script's machine fails, another machine runs the script again and reuses the results of
identical tasks. A different amount would give different tasks. The amount therefore doesn't depend
on the number of machines, which may have changed by then.
"""
FILE_BYTES_MIN = 128 << 10
"""The minimum size that is assumed for a file when work is divided among tasks. Opening a file
takes as long as parsing this many bytes.
"""
COMPRESSION_RATIO = 4
"""The factor by which a compressed file is assumed to expand."""


class Converted(NamedTuple):
    """The result of converting one share: the schema that its rows need, and the Parquet file.

    `file` is None if later rows didn't fit the schema with which the task began to write.
    """

    schema: Any
    file: grid.File | None


def to_table(
    name: str,
    kind: str,
    files: Sequence[grid.File],
    partitions: dict[str, list[Any]],
    query: str,
    options: dict[str, Any] | None = None,
) -> Table:
    """Convert `files`, whose format is `kind`, and return them as the table `name`.

    `partitions` has the columns that come from folder names, with a value for each file. A large
    table may omit columns and rows that `query` doesn't need. `options` are those of a call such as
    `read_csv(...)`. Raises SqlError if the files can't be read or don't fit together.
    """
    whole = [
        Chunk(
            file,
            kind,
            {key: values[at] for key, values in partitions.items()},
            options=options or {},
        )
        for at, file in enumerate(files)
    ]
    # Only a large table is reduced to what the query needs. A small table keeps all its columns, so
    # that the error for a misspelt column can suggest the right name.
    if sum(map(_cost, whole)) > TASK_BYTES:
        columns, rows = text.columns(query), text.rows(query)
        whole = [chunk._replace(columns=columns, rows=rows) for chunk in whole]
    try:
        return _converted(name, [chunk for each in whole for chunk in _cut(each)])
    except CutInQuotes:
        return _converted(name, whole)


def _converted(name: str, chunks: list[Chunk]) -> Table:
    """Convert the chunks in tasks, and repeat each task that didn't use the table's final
    schema.
    """
    shares, read = list(_shares(chunks)), progress.Named("read", read_files)
    results = list(progress.counted(grid.map(read, shares), "reading files", len(shares)))
    schema = _widest([result.schema for result in results], chunks[0].kind)
    if not len(schema):
        raise SqlError(f"{name} is empty: it has no columns")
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


def _widest(found: list[Any], kind: str) -> Any:
    # Column names that differ only in case are normally an error. JSON is exempt, because its rows
    # need not all have the same keys.
    if kind != "json":
        check_spelling(found)
    return schemas.widest(found)


def _cut(chunk: Chunk) -> Iterator[Chunk]:
    """Split a large text file into chunks at line ends. Yield it whole if it can't be split."""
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
            first.endswith(b"\n") and first.strip() and not csv_files.DELIMITER_LINE.match(first)
        )
        is_record = json_files.is_record if chunk.kind == "json" else csv_files.is_record
        if not is_header or not is_record(first):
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
    """Estimate the work of parsing `chunk`, as a number of uncompressed bytes."""
    return max(
        FILE_BYTES_MIN, chunk.file.size * (COMPRESSION_RATIO if formats.codec_of(chunk.file) else 1)
    )


def _shares(chunks: list[Chunk]) -> Iterator[list[Chunk]]:
    """Group consecutive chunks into one list for each task."""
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
    """Store the rows of `chunks` as one Parquet file. This function runs as a task.

    The file has the given `schema`, or by default the schema of the first block of rows. If a later
    block doesn't fit, the task stops writing but keeps reading. It then returns no file, only a
    schema that fits all rows.
    """
    with local.scratch() as folder:
        import pyarrow as pa

        read = (block for chunk in chunks for block in blocks.read(chunk, schema))
        head = list(itertools.islice(read, 1))
        written = needed = (
            schemas.widest([block.schema for block in head]) if schema is None else schema
        )
        is_whole = True

        def batches() -> Iterator[Any]:
            nonlocal needed, is_whole
            for block in itertools.chain(head, read):
                if block.schema != needed:
                    needed = _widest([needed, block.schema], chunks[0].kind)
                is_whole = (
                    is_whole
                    and needed == written
                    and (schema is not None or block.schema == written)
                )
                if is_whole:
                    yield from schemas.conformed(block, written).to_batches()

        try:
            formats.write_parquet(
                pa.RecordBatchReader.from_batches(written, batches()), folder / "rows.parquet"
            )
        except (pa.ArrowInvalid, pa.ArrowNotImplementedError) as error:
            raise SqlError(f"can't read {chunks[0].file.name}: {error}") from None
        return Converted(
            needed, grid.store(folder / "rows.parquet", move=True) if is_whole else None
        )
