"""Decides the types of columns that a file holds as text."""

from __future__ import annotations

import contextlib
from typing import Any

TRIED_ROWS = 16
"""A type is tried on this many values before the whole column is cast. A cast that fails on a whole
block is slow.
"""
MISSING = ("", "NA", "N/A", "n/a", "#N/A", "NULL", "null", "None", "\\N")
"""The markers that R, Excel, Python and databases write for a missing value."""
_NO_NUMBER = r"(?m)^[-+]?0[0-9xX]|^\+[0-9]{8,}$"
"""Matches values that only look like numbers, such as 007, 0x1F and phone numbers."""
_NO_FLOAT = _NO_NUMBER + r"|^[-+]?[0-9]{19,}$"


def guessed(name: str, only_times: bool = False) -> Any:
    """Return the field for a column of text whose type is to be decided for the whole table.

    With `only_times`, the column can become a date or a time, but not a number or a boolean.
    """
    import pyarrow as pa

    return pa.field(name, pa.string(), metadata={"guess": "times" if only_times else "all"})


def _trimmed(texts: Any) -> Any:
    """Strip whitespace from the values, and replace the markers in `MISSING` with null."""
    import pyarrow as pa
    import pyarrow.compute as pc

    trimmed = pc.ascii_trim_whitespace(texts)
    is_missing = pc.is_in(trimmed, pa.array(MISSING))
    return pc.if_else(is_missing, None, trimmed) if is_missing.true_count else trimmed


def cast(texts: Any, kind: Any) -> Any:
    return (
        texts
        if kind == texts.type or texts.null_count == len(texts)
        else _trimmed(texts).cast(kind)
    )


def inferred(texts: Any) -> Any:
    """Cast a column of strings to the first type that fits all its values, or leave it as text."""
    import pyarrow as pa
    import pyarrow.compute as pc

    if texts.null_count == len(texts):
        return pa.nulls(len(texts))
    bare = _trimmed(texts)
    # A column that has only markers from `MISSING` remains text, since "NA" may mean North America.
    if not len(first := bare.drop_null()[:TRIED_ROWS]):
        return texts
    times = [
        pa.date32(),
        *(pa.timestamp(unit, zone) for unit in ("us", "ns") for zone in (None, "UTC")),
    ]
    # Each type is paired with a pattern. Values that match the pattern must remain text, even if
    # they could be cast to the type.
    for kind, unless in {
        pa.int64(): _NO_NUMBER,
        pa.float64(): _NO_FLOAT,
        pa.bool_(): "[01]",
        **dict.fromkeys(times, ""),
    }.items():
        with contextlib.suppress(pa.ArrowInvalid):
            first.cast(kind)
            if (
                not unless
                or not pc.any(pc.match_substring_regex(_as_one_string(bare), unless)).as_py()
            ):
                return bare.cast(kind)
    return texts


def _as_one_string(texts: Any) -> Any:
    """Join the values with newlines, because searching one long string is many times faster."""
    import pyarrow as pa
    import pyarrow.compute as pc

    values = texts.drop_null()
    return pc.binary_join(pa.ListArray.from_arrays([0, len(values)], values), "\n")
