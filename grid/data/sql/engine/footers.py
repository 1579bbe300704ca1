"""What the statistics in a Parquet file's footer say about a query's columns. No I/O."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Any


def memory_bytes(footer: Any) -> int:
    """Return about how large the file's rows are in memory."""
    encoded = sum(footer.row_group(group).total_byte_size for group in range(footer.num_row_groups))
    return int(max(encoded, 8 * footer.num_rows * footer.num_columns))


def sum_bounds(footer: Any, names: Collection[str]) -> dict[str, int]:
    """Return for each column of 64-bit integers among `names` (in lower case) how large its sum may
    be.
    """
    return {
        column.path: sum(
            max(-each.min, each.max) * each.num_values for each in _statistics(footer, index)
        )
        for index, column in enumerate(footer.schema if names else ())
        if column.path.lower() in names
        and column.physical_type == "INT64"
        and column.logical_type.type in ("NONE", "INT")
    }


def has_constant_floats(footer: Any, names: Collection[str]) -> bool:
    """Return whether a column of floats (among `names`, if any) seems to have one value. Statistics
    leave out NaN.
    """
    return any(
        len({bound for each in _statistics(footer, index) for bound in (each.min, each.max)}) == 1
        for index, column in enumerate(footer.schema)
        if column.physical_type in ("FLOAT", "DOUBLE")
        and (not names or column.path.lower() in names)
    )


def _statistics(footer: Any, column: int) -> Iterator[Any]:
    for group in range(footer.num_row_groups):
        statistics = footer.row_group(group).column(column).statistics
        if statistics is not None and statistics.has_min_max:
            yield statistics
