"""Answers questions about a Parquet file from the statistics in its footer, without reading rows.

`catalog.py` uses the answers to estimate a query's size and to avoid wrong results: sums that
overflow, NaNs that go unnoticed, and casts that lose digits. Each `footer` is a
`pyarrow.parquet.FileMetaData`. Statistics are kept for each *chunk*, which is the part of one
column in one row group.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Any

ENTRY_BYTES = 32
"""The memory that a hash table or a sort needs for each row, in addition to the row's values."""


def row_groups(footer: Any) -> Iterator[Any]:
    """Yield the metadata of each row group of the file."""
    return map(footer.row_group, range(footer.num_row_groups))


def memory_bytes(footer: Any, names: Collection[str]) -> int:
    """Estimate the memory that a join, a grouping or a sort of the file's rows takes.

    Only the columns in `names` (in lower case) are counted, or all columns if `names` is empty.
    """
    groups = list(row_groups(footer))
    sizes = (
        max(8 * footer.num_rows, sum(each.column(index).total_uncompressed_size for each in groups))
        for index in _indexes(footer, names)
    )
    return int(ENTRY_BYTES * footer.num_rows + sum(sizes))


def sum_bounds(footer: Any, names: Collection[str]) -> dict[str, int]:
    """Return an upper bound on the absolute sum of each 64-bit integer column in `names`.

    The `names` must be in lower case.
    """
    if not names:
        return {}
    return {
        column.path: sum(
            max(-each.min, each.max) * each.num_values for each in _statistics(footer, index)
        )
        for index, column in enumerate(footer.schema)
        if column.path.lower() in names
        and column.physical_type == "INT64"
        and column.logical_type.type in ("NONE", "INT")
    }


def has_constant_floats(footer: Any, names: Collection[str]) -> bool:
    """Return whether any floating-point column has only one value, according to the statistics.

    DataFusion doesn't read such a column, and repeats the single value instead. That loses any NaNs
    in the column, because statistics ignore NaN.

    Only the columns in `names` (in lower case) are checked, or all columns if `names` is empty.
    """
    return any(
        len({bound for each in _statistics(footer, index) for bound in (each.min, each.max)}) == 1
        for index, column in enumerate(footer.schema)
        if column.physical_type in ("FLOAT", "DOUBLE")
        and (not names or column.path.lower() in names)
    )


def has_partial_statistics(footer: Any, names: Collection[str]) -> bool:
    """Return whether a column has statistics in some row groups and lacks them in others.

    Arrow writes none for a group with a long text. DataFusion then takes the other groups' bounds
    for those of the whole file (apache/datafusion#25226). `names` is as for `has_constant_floats`.
    """
    groups = [each for each in row_groups(footer) if each.num_rows]
    if len(groups) < 2:
        return False
    return any(
        len({_known(group.column(index)) for group in groups} - {None}) > 1
        for index in _indexes(footer, names)
    )


def _known(chunk: Any) -> tuple[bool, bool] | None:
    """Return whether a chunk has bounds and a count of nulls, or None if it has only nulls."""
    stats = chunk.statistics
    if stats is None:
        return False, False
    return (
        None if stats.null_count == chunk.num_values else (stats.has_min_max, stats.has_null_count)
    )


def null_counts(footer: Any, name: str) -> set[int | None]:
    """Return the numbers of nulls in the chunks of the columns and fields with a lower-case name.

    None stands for a chunk without that statistic.
    """
    return {
        getattr(group.column(index).statistics, "null_count", None)
        for index, column in enumerate(footer.schema)
        if name in (column.path.lower(), *column.path.lower().split("."))
        for group in row_groups(footer)
    }


def has_values(footer: Any, name: str) -> bool:
    """Return False if the statistics show that the column `name` has only nulls, or no rows."""
    return any(
        chunk.statistics is None or chunk.statistics.null_count != chunk.num_values or is_nested
        for chunk, is_nested in _chunks(footer, name)
    )


def is_within(footer: Any, name: str, limit: int) -> bool:
    """Return whether the statistics prove that no raw integer in the column `name` has a magnitude
    above `limit`.
    """

    def fits(chunk: Any) -> bool:
        stats = chunk.statistics
        if stats is None or chunk.physical_type not in ("INT32", "INT64"):
            return False
        if not stats.has_min_max:
            return bool(stats.null_count == chunk.num_values)
        # The raw form of a huge unsigned integer is negative.
        low, high = (
            (stats.min, stats.max)
            if stats.logical_type.type == "INT"
            else (stats.min_raw, stats.max_raw)
        )
        return bool(max(-low, high) <= limit)

    return all(fits(chunk) for chunk, _ in _chunks(footer, name))


def _indexes(footer: Any, names: Collection[str]) -> Iterator[int]:
    """Yield the index of each leaf within the columns `names`, or of all if `names` is empty."""
    for index, column in enumerate(footer.schema):
        if not names or column.path.partition(".")[0].lower() in names:
            yield index


def _chunks(footer: Any, name: str) -> Iterator[tuple[Any, bool]]:
    """Yield the non-empty chunks of the column `name`, each with whether it is a nested member."""
    for index, column in enumerate(footer.schema):
        if column.path == name or column.path.startswith(f"{name}."):
            for group in row_groups(footer):
                if group.num_rows:
                    yield group.column(index), column.path != name


def _statistics(footer: Any, column: int) -> Iterator[Any]:
    for group in row_groups(footer):
        statistics = group.column(column).statistics
        if statistics is not None and statistics.has_min_max:
            yield statistics
