"""Finds cells of a column that differ in the file but become one number, such as 250.1 and 250.10.

Nothing in a single cell shows that: `2.50` and `1e-05` are usual in clean files. So each task
gathers the distinct cells of its columns of numbers, and compares them. It returns a sample, which
the script compares with those of the other tasks.
"""

from __future__ import annotations

from typing import Any

from grid.data.sql.arrow import pa, pc
from grid.data.sql.reading import columns, notations
from grid.data.sql.reading.columns import CELLS_MAX, Reading, Rules

SAMPLE_CELLS_MAX = 2_000
"""The number of a column's distinct cells that a task returns, which take about 20 kB."""


def gathered(known: Any, values: Any) -> Any:
    """Return the distinct texts among `values` and `known`, which is an earlier result or None."""
    if known is not None and len(known) >= CELLS_MAX:
        return known
    return pc.unique(pa.chunked_array([*[known] * (known is not None), *values.chunks]))


def sample(cells: Any, reading: Reading, rules: Rules) -> tuple[str, ...]:
    """Return some of the distinct `cells`, beginning with the pair that `find` reports."""
    return (*find(cells, reading, rules), *cells[:SAMPLE_CELLS_MAX].drop_null().to_pylist())


def find(cells: Any, reading: Reading, rules: Rules) -> tuple[str, ...]:
    """Return two of the texts `cells` that `reading` makes the same number, or else nothing.

    An integer that a float rounds is returned with the integer that it becomes.
    """
    texts = pc.unique(columns.trimmed(cells, rules)).drop_null()
    if not len(texts) or reading.kind not in (pa.int64(), pa.float64()):
        return ()
    values = notations.parsed(texts, [reading.notation], reading.kind).get(reading.notation)
    if values is not None and len(pc.unique(values)) < len(texts):
        first: dict[str, str] = {}
        for text, value in zip(texts.to_pylist(), map(repr, values.to_pylist()), strict=True):
            if first.setdefault(value, text) != text and value != "nan":
                return first[value], text
    long = texts.filter(pc.match_substring_regex(texts, r"^[-+]?\d{16,19}$")).to_pylist()
    rounded = (each for each in long if reading.kind == pa.float64() and float(each) != int(each))
    return next(((each, f"{float(each):.0f}") for each in rounded), ())
