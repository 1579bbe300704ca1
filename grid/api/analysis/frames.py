"""Decides which columns of a pandas frame `lost_updates.py` compares.

Tasks commonly add a scratch column to their copy of a frame. Such a column is lost only if the
script names it later, or uses the frame as a whole.
"""

from __future__ import annotations

import pickle
import sys
from collections.abc import Collection
from typing import TYPE_CHECKING, Any, Final

from grid.api.analysis.kinds import is_from_pandas

if TYPE_CHECKING:
    from grid.api.analysis.liveness import Later

NAME: Final = "named columns"
"""The key of the result of `named_columns` in the process state. Earlier releases ignore it."""


def is_scratch(value: Any, ways: set[str]) -> bool:
    """Return True for a frame whose columns the script assigns itself, and so may overwrite."""
    from grid.api.analysis import liveness

    return liveness.STORED in ways and is_from_pandas(type(value)) and value.ndim == 2


def named_columns(later: Later) -> list[str] | None:
    """Return the names of the new columns that the script could see, or None for all."""
    from grid.api.analysis import liveness

    whole = {liveness.VALUE, liveness.WHOLE, liveness.TEXT, liveness.METHOD}
    for value, ways in later.values:
        first = value[0] if isinstance(value, list | tuple) and value else value
        if is_from_pandas(type(first)) and (ways & whole or "columns" in later.names):
            return None
    named = {liveness.ATTRIBUTE, liveness.KEY}
    return sorted(name.removeprefix("[") for name, ways in later.names.items() if ways & named)


class Columns:
    """Selects the columns to compare. `named` is the result of `named_columns`."""

    def __init__(self, named: Collection[str] | None) -> None:
        self._named = named
        self._original: dict[int, set[Any]] = {}

    def data(self, frame: Any) -> list[tuple[Any, Any]]:
        """Return the name and the values of each such column. A series counts as one column."""
        if frame.ndim != 2:
            return [("", _values(frame))]
        original = self._original.setdefault(id(frame), set(frame.columns))
        return [
            (name, _values(column))
            for name, column in frame.items()
            if self._named is None or name in original or name in self._named
        ]


def _values(column: Any) -> Any:
    """Return a column's values. New objects won't do, because their addresses would differ."""
    if type(column.dtype).__module__.startswith("numpy"):
        return column.to_numpy()
    if getattr(column.dtype, "storage", "") == "pyarrow":
        chunks = column.array.__arrow_array__().chunks
        return [pickle.PickleBuffer(data) for chunk in chunks for data in chunk.buffers() if data]
    return sys.modules["pandas"].util.hash_array(column.array)
