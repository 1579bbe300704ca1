"""Makes small random tables that have the values on which query engines go wrong."""

from __future__ import annotations

import math
from datetime import date, datetime
from decimal import Decimal
from pathlib import Path
from random import Random
from typing import Any
from zoneinfo import ZoneInfo

import pyarrow as pa
import pyarrow.parquet as pq

NAMES = ("a", "b", "c")
KINDS = {
    "id": "int",
    "k": "int",
    "s": "text",
    "{}_v": "int",
    "{}_w": "wide",
    "{}_f": "float",
    "{}_m": "decimal",
    "{}_t": "text",
    "{}_d": "date",
    "{}_p": "bool",
    "{}_z": "time",
    "{}_c": "text",
}
"""The kind of each column. `{}` stands for the table's name, and `id` is unique. A "wide" column
has the extreme values of its integer type. The last column has codes, by which a table may be
partitioned.
"""
SIGNED = (pa.int8(), pa.int16(), pa.int32(), pa.int64())
UNSIGNED = (pa.uint8(), pa.uint16(), pa.uint32(), pa.uint64())
TEXTS = ("", "a", "A", "ab", "a b", "b", "B%", "a_", " a", "é", "10", "9", "06", "\\a", "a\\")
CODES = ("01", "06", "10", "9")
LONG_TEXTS = ("z" * 5000, " " * 5000)
"""Arrow writes no statistics for a row group that has one of these."""
ZONES = ("UTC", "America/New_York", "Asia/Kolkata", "Pacific/Auckland")
TIMES = (
    "2023-12-31 00:00:00",
    "2023-12-31 23:30:00",
    "2024-01-01 00:00:00",
    "2024-01-01 03:00:00",
    "2024-01-30 22:00:00",
    "2024-01-31 02:00:00",
    "2024-02-28 21:00:00",
    "2024-02-29 00:00:00",
    "2024-07-01 12:00:00",
)
"""Local times, most of which fall on another day in UTC."""
DATES = tuple(
    map(date.fromisoformat, ("1969-12-31", "2023-12-31", "2024-01-01", "2024-01-31", "2024-02-29"))
)


def columns(table: str) -> dict[str, str]:
    """Return the kinds of a table's columns, by their names in lower case."""
    return {name.format(table): kind for name, kind in KINDS.items()}


def any_case(random: Random, name: str) -> str:
    return random.choice((name, name, name.upper(), name.title()))


def table(random: Random, name: str, zone: str) -> pa.Table:
    rows = random.choice((0, 1, 3, 6, 6, 12, 12, 12, 20, 20, 40, 40))
    arrays = {}
    for column, kind in columns(name).items():
        arrow_type, values = _domain(random, "code" if column.endswith("_c") else kind, zone)
        if column == "id":
            cells = random.sample(range(rows), rows)
        else:
            # Statistics reveal a constant or an empty column, and the optimizer relies on them.
            values = random.sample(values, min(len(values), random.choice((1, 3, 5, 9, 9, 9))))
            nulls = random.choice((0, 0, 0, 0, 0.2, 0.2, 0.2, 0.2, 0.5, 1))
            cells = [
                None if random.random() < nulls else random.choice(values) for _ in range(rows)
            ]
            if column.endswith(("s", "_t")) and cells and random.random() < 0.3:
                cells[random.randrange(rows)] = random.choice(LONG_TEXTS)
            if random.random() < 0.2:
                cells.sort(key=repr)
        arrays[any_case(random, column)] = pa.array(cells, arrow_type)
    return pa.table(arrays)


def write(random: Random, rows: pa.Table, folder: Path) -> None:
    """Write a table as one file, as several, or as partitions by its last column."""
    layout, key = random.choice(("one", "one", "several", "partitions")), rows.column_names[-1]
    codes = rows[key].to_pylist()
    parts = {"0.parquet": rows}
    if layout == "several":
        cut = random.randint(0, len(rows))
        parts = {"0.parquet": rows[:cut], "1.parquet": rows[cut:]}
    elif layout == "partitions" and codes:
        parts = {
            f"{key}={code or '__HIVE_DEFAULT_PARTITION__'}/0.parquet": rows.filter(
                [each == code for each in codes]
            )
            for code in dict.fromkeys(codes)
        }
    for name, part in parts.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        options = {
            "row_group_size": random.choice((2, 5, 100)),
            "write_statistics": random.random() < 0.9,
            "write_page_index": random.random() < 0.3,
        }
        pq.write_table(part, folder / name, **options)


def _domain(random: Random, kind: str, zone: str) -> tuple[Any, list[Any]]:
    """Return an Arrow type for a column of this kind, and the values that the column may have."""
    if kind == "int":
        chosen = random.choice((*SIGNED, *SIGNED, *SIGNED, *UNSIGNED))
        return chosen, list(range(-2 if chosen in SIGNED else 0, 6))
    if kind == "wide":
        chosen = random.choice(SIGNED + UNSIGNED)
        low = -(1 << chosen.bit_width - 1) if chosen in SIGNED else 0
        high = low + (1 << chosen.bit_width) - 1
        return chosen, [low, low + 1, 0, 1, 2, high // 2, high - 1, high]
    if kind == "float":
        values = [math.nan, -0.0, 0.0, 0.5, 1.0, -1.5, 2.0, 3.25, math.inf]
        return random.choice((pa.float32(), pa.float64(), pa.float64())), values
    if kind == "decimal":
        chosen = pa.decimal128(*random.choice(((5, 2), (12, 2), (20, 4))))
        return chosen, list(
            map(Decimal, ("0", "0.07", "1", "1.1", "-2.5", "2.5", "69.99", "999.99"))
        )
    if kind == "time":
        local = (datetime.fromisoformat(each).replace(tzinfo=ZoneInfo(zone)) for each in TIMES)
        return pa.timestamp(random.choice(("ms", "us", "ns")), zone), list(local)
    return {
        "code": (pa.string(), list(CODES)),
        "text": (pa.string(), list(TEXTS)),
        "date": (pa.date32(), list(DATES)),
        "bool": (pa.bool_(), [True, False]),
    }[kind]
