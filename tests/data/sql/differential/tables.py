"""Makes small random tables that have the values on which query engines go wrong."""

from __future__ import annotations

import math
from datetime import date
from decimal import Decimal
from random import Random
from typing import Any

import pyarrow as pa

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
}
"""The kind of each column. `{}` stands for the table's name, and `id` is unique. A "wide" column
has the extreme values of its integer type.
"""
SIGNED = (pa.int8(), pa.int16(), pa.int32(), pa.int64())
UNSIGNED = (pa.uint8(), pa.uint16(), pa.uint32(), pa.uint64())
TEXTS = ("", "a", "A", "ab", "a b", "b", "B%", "a_", " a", "é", "10", "9")
DATES = tuple(
    map(date.fromisoformat, ("1969-12-31", "2023-12-31", "2024-01-01", "2024-01-31", "2024-02-29"))
)


def columns(table: str) -> dict[str, str]:
    """Return the kinds of a table's columns, by their names in lower case."""
    return {name.format(table): kind for name, kind in KINDS.items()}


def any_case(random: Random, name: str) -> str:
    return random.choice((name, name, name.upper(), name.title()))


def table(random: Random, name: str) -> pa.Table:
    rows = random.choice((0, 1, 3, 6, 6, 12, 12, 12, 20, 20, 40, 40))
    arrays = {}
    for column, kind in columns(name).items():
        arrow_type, values = _domain(random, kind)
        if column == "id":
            cells = random.sample(range(rows), rows)
        else:
            # Statistics reveal a constant or an empty column, and the optimizer relies on them.
            values = random.sample(values, min(len(values), random.choice((1, 3, 5, 9, 9, 9))))
            nulls = random.choice((0, 0, 0, 0, 0.2, 0.2, 0.2, 0.2, 0.5, 1))
            cells = [
                None if random.random() < nulls else random.choice(values) for _ in range(rows)
            ]
            if random.random() < 0.2:
                cells.sort(key=repr)
        arrays[any_case(random, column)] = pa.array(cells, arrow_type)
    return pa.table(arrays)


def _domain(random: Random, kind: str) -> tuple[Any, list[Any]]:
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
        return chosen, list(map(Decimal, ("0", "0.07", "1", "1.1", "-2.5", "2.5", "999.99")))
    return {
        "text": (pa.string(), list(TEXTS)),
        "date": (pa.date32(), list(DATES)),
        "bool": (pa.bool_(), [True, False]),
    }[kind]
