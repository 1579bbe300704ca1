"""Rewrites the Parquet files whose columns DataFusion can't scan as the table's types.

DataFusion scans most files as they are, and casts their columns. But it reads a UUID as bytes,
drops the months of an interval, and reads `ID` as null if the table says `id`. Such files are
rewritten first, but only if the query uses the column.

Only the task that plans a query reads the footers, so only that task can tell which files these
are (`layout.py`). It raises `Needed`. The script then has the files rewritten in parallel, and
starts the query again. A query on ordinary files therefore pays nothing for this.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any, NamedTuple, TypeVar

import grid
from grid import GridError
from grid.data.sql import formats, progress
from grid.data.sql.arrow import pa, pq
from grid.data.sql.engine import local
from grid.data.sql.engine.footers import row_groups
from grid.data.sql.errors import SqlError, without_traceback
from grid.data.sql.parquet import nested, types
from grid.data.sql.table import Partitions, Table, Tables

T = TypeVar("T")

TASK_BYTES = 64 << 20
"""The part of a file that one task rewrites. It takes a few seconds."""
BATCH_ROWS = 16384
UNION = "Read the files as separate tables, cast the column, and combine them with UNION ALL"


class Order(NamedTuple):
    """The instructions for rewriting files of one table."""

    schema: Any
    """The schema of the whole table."""
    columns: list[str]
    """The columns that the query may read. The rewritten files have no others."""
    rows: int | None
    """The number of rows that suffice for the query, or None if it needs all."""
    differences: dict[str, str]
    """Maps each column whose types differ to a sentence that names two files and their types."""


class Needed(GridError):
    """Files must be rewritten before the query can run.

    The only argument maps the name of each table to its `Order` and the indexes of the files.
    """


def retried(attempt: Callable[[], T], tables: Tables) -> T:
    """Return `attempt()`. If it raises `Needed`, rewrite files, update `tables` and try again."""
    try:
        return attempt()
    except Needed as needed:
        orders = needed.args[0]
    with without_traceback():
        for name, (order, indexes) in orders.items():
            tables[name] = _rewritten(tables[name], order, indexes)
    return attempt()


def _rewritten(table: Table, order: Order, indexes: list[int]) -> Table:
    """Return `table` with the files at `indexes` replaced. A large file becomes several.

    Each task rewrites `TASK_BYTES` of one file. If the second of three files needs two tasks, the
    new table has four files, whose `origins` are [0, 1, 1, 2].
    """
    paths = list(map(table.path, range(len(table.files))))
    # Each task gets (the index of a file, the offset at which its byte range starts).
    pieces = [
        (index, start)
        for index in indexes
        for start in range(0, table.files[index].size, TASK_BYTES)
    ]
    # The tags select the machines that can read these files.
    results = grid.options(tags=local.tags_of(table.files)).map(
        progress.Named("convert", rewrite_file),
        [table.files[index] for index, _ in pieces],
        [paths[index] for index, _ in pieces],
        [(start, start + TASK_BYTES) for _, start in pieces],
        [order] * len(pieces),
    )
    # `files[i]` lists the files that take the place of file i. The result for offset 0 replaces the
    # original, and later results are appended.
    files = [[file] for file in table.files]
    counted = progress.counted(results, "converting columns", len(pieces))
    for (index, start), file in zip(pieces, counted, strict=True):
        # `part()` makes the file lazy, so that a task downloads only the bytes that it reads.
        files[index] = [*(files[index] if start else ()), file.part()]
    # This has the original's index for each new file, which inherits its path and partitions.
    origins = [index for index, each in enumerate(files) for _ in each]

    # `partitions` has the columns that are constant within a file, with one value for each file.
    # `spelled` has their original text in the folders' names.
    def repeated(columns: Partitions) -> Partitions:
        return {key: [values[index] for index in origins] for key, values in columns.items()}

    return replace(
        table,
        files=list(itertools.chain(*files)),
        schema=order.schema,
        partitions=repeated(table.partitions),
        spelled=repeated(table.spelled),
        paths=[paths[index] for index in origins],
    )


def rewrite_file(file: grid.File, path: str, span: tuple[int, int], order: Order) -> grid.File:
    """Store the row groups of `file` that start within the byte range `span`, with the table's
    names and types. This function runs as a task.

    Raises SqlError, which calls the file `path`, if it is damaged or a value would change.
    """
    with local.scratch() as folder:
        with file.open("rb") as data:
            stored_schema = types.stored_schema(pq.read_metadata(data))
        file_columns = stored_schema.names
        table_columns = order.schema.names
        # `names` maps the file's spelling of each wanted column to the table's, as in `ID` to `id`.
        matches = {name: types.match(name, file_columns, table_columns) for name in file_columns}
        names = {name: target for name, target in matches.items() if target in order.columns}
        schema = pa.schema((name, order.schema.field(name).type) for name in names.values())
        # `local.parquet` fetches the columns whose names occur in its last argument. Spark's INT96
        # timestamps are read as microseconds, because nanoseconds end in 2262.
        source = pq.ParquetFile(
            local.parquet(file, folder, span, " ".join(names)), coerce_int96_timestamp_unit="us"
        )
        # A row group belongs to the task whose span has its first page, so it is written once.
        first_chunks = (group.column(0) for group in row_groups(source.metadata))
        groups = [
            index
            for index, chunk in enumerate(first_chunks)
            if span[0] <= (chunk.dictionary_page_offset or chunk.data_page_offset) < span[1]
        ]

        def column(batch: Any, name: str, target: str) -> Any:
            try:
                return _conformed(
                    batch[name], stored_schema.field(name).type, schema.field(target).type
                )
            except (pa.ArrowInvalid, pa.ArrowNotImplementedError) as error:
                difference = order.differences.get(target, f"the column {target} has another type")
                raise SqlError(
                    f"{difference}, and {path} can't be converted: {error}. {UNION}"
                ) from None

        def batches() -> Iterator[Any]:
            rows = 0
            for batch in source.iter_batches(BATCH_ROWS, groups, list(names)) if groups else ():
                yield pa.record_batch(
                    [column(batch, *each) for each in names.items()], schema=output_schema
                )
                rows += len(batch)
                if order.rows is not None and rows >= order.rows:
                    return

        # This is the schema to write, which has text in place of intervals.
        output_schema = types.storable(schema).remove_metadata()
        try:
            formats.write_parquet(
                pa.RecordBatchReader.from_batches(output_schema, batches()), folder / file.name
            )
        except pa.ArrowInvalid as error:
            raise SqlError(
                f"{path} is damaged: {error}. Write the file again, or leave it out of the table"
            ) from None
        return grid.store(folder / file.name, move=True)


def _conformed(array: Any, stored: Any, target: Any) -> Any:
    """Convert `array`, whose stored type is `stored`, to `target`. Intervals become text."""
    kind = types.without_intervals(target)
    array = array.storage if isinstance(array, pa.ExtensionArray) else array
    if array.null_count == len(array):
        return pa.nulls(len(array), kind)
    # `shape` is "struct", "list" or "map", or "" for a type that is not nested.
    if nested.shape(stored) and nested.shape(stored) == nested.shape(target):
        # Convert a struct, list or map member by member. This maps each member's name in `target`
        # to (its array, its stored type). A member that the file lacks is filled with nulls.
        stored_members = dict(
            zip(
                types.names_in(stored, target),
                zip(
                    nested.parts(array), (each.type for each in nested.members(stored)), strict=True
                ),
                strict=True,
            )
        )
        members = nested.members(target)
        parts = []
        for member in members:
            part, part_type = stored_members.get(member.name) or (pa.nulls(len(array)), pa.null())
            parts.append(_conformed(part, part_type, member.type))
        array = nested.with_parts(array, parts, [each.name for each in members])
    elif types.is_interval(stored) and array.type != pa.string():
        array = types.interval_texts(array)
    elif array.type == pa.binary(16) and (stored == pa.uuid() or target == pa.string()):
        array = types.uuid_texts(array)
    return array.cast(kind)
