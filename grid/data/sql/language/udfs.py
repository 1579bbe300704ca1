"""Implements in Python the functions that can't be expressed in DataFusion's SQL.

A serialized plan refers to such a function by its name, so every session calls `register`. The
functions hold Python's global lock and are much slower than DataFusion's own. Use them only where
there is no other way to get the right answer.

JSON is represented as text. Stage tasks import this module, so it must not import sqlglot.
"""

from __future__ import annotations

import collections
import functools
import json
import re
from collections.abc import Callable
from typing import Any

from grid.data.sql.errors import SqlError, shortened

SHOWN_CHARS = 60
"""The number of characters of a malformed document that an error quotes."""
PATHS_KEPT_MAX = 256
"""The number of parsed JSON paths that a process remembers."""
_STEP = re.compile(r"""\.([^.\["*]+)|\."([^"]*)"|\['([^']*)'\]|\[(?:#(?=-))?(-?\d+)\]""")
"""One step of a path. The four groups match the forms `.key`, `."key"`, `['key']` and `[0]`."""
_MISSING = object()


@functools.lru_cache(PATHS_KEPT_MAX)
def steps(path: str) -> tuple[str | int, ...]:
    """Return the keys and list indexes in a JSON path, such as `$.a[0]`, `/a/0` or a single key.

    Raises SqlError if the path is malformed or has a wildcard.
    """
    if path.startswith("/"):
        return tuple(
            _PointerKey(each.replace("~1", "/").replace("~0", "~")) for each in path.split("/")[1:]
        )
    if not path.startswith("$"):
        return (path,)
    found = list(_STEP.finditer(path))
    if "$" + "".join(each[0] for each in found) != path:
        raise SqlError(
            f"the JSON path {path} is not supported. Write one like $.a.b[0], without wildcards"
        )
    return tuple(int(each[4]) if each[4] else each[each.lastindex or 0] for each in found)


class _PointerKey(str):
    """A step of a JSON pointer, which is an index if it is applied to a list."""


def index_of(step: str | int) -> int | None:
    """Return the list index that a step of a path stands for, or None if it can only be a key."""
    is_index = isinstance(step, int) or (isinstance(step, _PointerKey) and step.isdecimal())
    return int(step) if is_index else None


def _parsed(text: str) -> Any:
    try:
        return json.loads(text)
    except (ValueError, RecursionError):
        shown = shortened(text, SHOWN_CHARS)
        raise SqlError(
            f"the text {shown!r} is not JSON. Write try_cast(x AS JSON) to make such values null"
        ) from None


def _found(text: str, path: str) -> Any:
    """Return the value at `path` in the document `text`, or `_MISSING`."""
    value = _parsed(text)
    for step in steps(path):
        if isinstance(value, dict):
            value = value.get(step, _MISSING)
        elif isinstance(value, list) and (index := index_of(step)) is not None:
            value = value[index] if -len(value) <= index < len(value) else _MISSING
        else:
            return _MISSING
    return value


_written = json.JSONEncoder(ensure_ascii=False, separators=(",", ":")).encode


def _extract(text: str, path: str) -> str | None:
    return None if (value := _found(text, path)) is _MISSING else _written(value)


def _extract_string(text: str, path: str) -> str | None:
    if (value := _found(text, path)) is _MISSING or value is None:
        return None
    return value if isinstance(value, str) else _written(value)


def _array_length(text: str) -> int:
    return len(value) if isinstance(value := _parsed(text), list) else 0


def _checked(text: str) -> str:
    _parsed(text)
    return text


def is_json(text: str) -> bool:
    """Return whether `text` is a well-formed JSON document."""
    try:
        _parsed(text)
    except SqlError:
        return False
    return True


def _mode_position(values: list[str]) -> int | None:
    """Return the position, from 1, at which the most frequent value first occurs."""
    counts = collections.Counter(values)
    return values.index(max(counts, key=counts.__getitem__)) + 1 if values else None


def register(session: Any) -> None:
    """Add the functions to a `SessionContext`."""
    for each in _functions():
        session.register_udf(each)


@functools.cache
def _functions() -> list[Any]:
    # DataFusion pickles `on_batch` into the plan, together with `pa`. That must be the real module,
    # because the lazy proxy from `arrow.py` can't be unpickled.
    import pyarrow as pa
    from datafusion import udf

    def by_row(name: str, function: Callable[..., Any], inputs: list[Any], output: Any) -> Any:
        def on_batch(*columns: Any) -> Any:
            rows = zip(*(column.to_pylist() for column in columns), strict=True)
            results: list[Any] = []
            for row in rows:
                if None in row:
                    results.append(None)
                else:
                    results.append(function(*row))
            return pa.array(results, output)

        return udf(on_batch, inputs, output, "immutable", name)

    def is_between(value: Any, low: Any, high: Any) -> Any:
        from pyarrow import compute

        return compute.and_kleene(compute.less_equal(low, value), compute.less_equal(value, high))

    text = pa.string()
    return [
        udf(is_between, [pa.float64()] * 3, pa.bool_(), "immutable", "is_between"),
        by_row("json", _checked, [text], text),
        by_row("json_array_length", _array_length, [text], pa.int64()),
        by_row("json_extract", _extract, [text, text], text),
        by_row("json_extract_string", _extract_string, [text, text], text),
        by_row("json_valid", is_json, [text], pa.bool_()),
        by_row("mode_position", _mode_position, [pa.list_(text)], pa.int64()),
    ]
