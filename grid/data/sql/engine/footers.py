"""Answers questions about a Parquet file from the statistics in its footer, without reading rows.

`catalog.py` uses the answers to estimate a query's size and to avoid two kinds of wrong result:
sums that overflow, and NaNs that go unnoticed. Each `footer` is a `pyarrow.parquet.FileMetaData`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Any


def memory_bytes(footer: Any) -> int:
    """Estimate the number of bytes that the file's rows take in memory."""
    encoded = sum(footer.row_group(group).total_byte_size for group in range(footer.num_row_groups))
    return int(max(encoded, 8 * footer.num_rows * footer.num_columns))


def sum_bounds(footer: Any, names: Collection[str]) -> dict[str, int]:
    """Return an upper bound on the absolute sum of each 64-bit integer column in `names`.

    The `names` must be in lower case.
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


def _statistics(footer: Any, column: int) -> Iterator[Any]:
    for group in range(footer.num_row_groups):
        statistics = footer.row_group(group).column(column).statistics
        if statistics is not None and statistics.has_min_max:
            yield statistics
