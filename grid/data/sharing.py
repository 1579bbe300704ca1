"""Stores a large argument only once, even if many of Dask's or joblib's tasks receive it.

These libraries often pass the same array or model to many calls. In the script, `Sharing.share`
stores such a value on the grid with `grid.put` and returns a small proxy to send instead. In
the task, `load` turns the proxy back into the value.

- A script that is restarted after a failure can reuse the results of its earlier calls only if it
  makes exactly the same calls. The decision to store a value therefore depends only on the value,
  and the stored copy is named by its content.
- Each task gets its own copy of the value, as it would in a process pool. Arrays are memory-mapped
  copy-on-write.
"""

from __future__ import annotations

import contextlib
from collections import OrderedDict
from dataclasses import dataclass
from typing import Any

import grid
from grid.api import extension

LARGE_BYTES = 64 << 10
"""A value is stored on the grid if its pickle has at least this many bytes. Smaller values are
cheaper to send with each call.
"""
ITEMS_MAX = 64
"""The longest list, tuple or dict whose items are examined one by one.

A longer one is probably data rather than a group of arguments, so it is treated as one value.
"""
DEPTH_MAX = 3
"""The number of levels of nested lists, tuples and dicts that are searched for large values."""
KNOWN_BYTES_MAX = 256 << 20
"""The limit on the total size of the values that `Sharing` remembers. Remembering a value keeps it
in memory.

`Sharing` remembers both the values that it has stored and those that it found too small to store.
The limit applies to each of the two groups separately.
"""
KNOWN_MIN = 8
"""The number of large values that are remembered even if they exceed `KNOWN_BYTES_MAX`.

This leaves room for all arguments of a typical call, such as features, labels and weights.
"""
_SMALL = frozenset({int, float, bool, complex, type(None), slice, range})


@dataclass(frozen=True, slots=True)
class Stored:
    """A proxy for a value that we stored on the grid.

    The wrapper distinguishes our proxies from a user's own `grid.Ref`, which `load` leaves
    alone.
    """

    ref: grid.Ref[Any]


@dataclass(frozen=True, slots=True)
class Parts:
    """A proxy for a list, tuple or dict whose items may be proxies themselves."""

    items: Any


def map_values(function: Any, items: Any) -> Any:
    """Return a new list, tuple or dict in which `function` has been applied to each value."""
    if type(items) is dict:
        return {key: function(item) for key, item in items.items()}
    return type(items)(map(function, items))


def is_collection(value: Any) -> bool:
    """Return whether `value` is a plain list, tuple or dict with at most `ITEMS_MAX` items."""
    return type(value) in (list, tuple, dict) and len(value) <= ITEMS_MAX


def is_proxy(value: Any) -> bool:
    return type(value) is Stored or type(value) is Parts


def load(value: Any) -> Any:
    """Return the value behind a proxy. Any other value is returned unchanged.

    Raises GridError if no machine has a copy of a stored value any more.
    """
    if type(value) is Stored:
        return value.ref.get(copy=True)
    return map_values(load, value.items) if type(value) is Parts else value


class Sharing:
    """Replaces the large values of one computation with proxies.

    Values are remembered by identity, so that each is pickled and stored only once. They must
    therefore not be modified during the computation. This class is not thread-safe.
    """

    def __init__(self) -> None:
        # Both tables are keyed by `id`. Each holds on to its values, so that no id is reused.
        self._small: dict[int, Any] = {}
        self._large: OrderedDict[int, tuple[Any, Stored]] = OrderedDict()
        """The stored values with their proxies, the least recently used first."""
        self._bytes = 0
        """The total stored size of the values in `_large`."""

    def share(self, value: Any, depth: int = 0) -> Any:
        """Return a proxy if `value` is large or contains large values, or else `value` itself.

        Exceptions from `grid.put` propagate.
        """
        kind = type(value)
        key = id(value)
        if (
            kind in _SMALL
            or (kind is str and len(value) < LARGE_BYTES)
            or is_proxy(value)
            or key in self._small
        ):
            return value
        if depth < DEPTH_MAX and is_collection(value):
            items = map_values(lambda item: self.share(item, depth + 1), value)
            shared = items.values() if kind is dict else items
            return Parts(items) if any(map(is_proxy, shared)) else value
        if key in self._large:
            self._large.move_to_end(key)
            return self._large[key][1]
        if not _is_large(value):
            if len(self._small) * LARGE_BYTES > KNOWN_BYTES_MAX:
                self._small.clear()
            self._small[key] = value
            return value
        stored = Stored(grid.put(value))
        self._large[key] = value, stored
        self._bytes += stored.ref.size
        while self._bytes > KNOWN_BYTES_MAX and len(self._large) > KNOWN_MIN:
            _, (_, oldest) = self._large.popitem(last=False)
            self._bytes -= oldest.ref.size
        return stored


class _Counter:
    """A file object that counts bytes and aborts pickling once they reach `LARGE_BYTES`."""

    size = 0

    def write(self, data: Any) -> None:
        self.size += memoryview(data).nbytes
        if self.size >= LARGE_BYTES:
            raise OverflowError


def _is_large(value: Any) -> bool:
    counter = _Counter()
    # Ignore all errors. If the value can't be pickled, submitting the call will report why.
    with contextlib.suppress(Exception):
        extension.CloudPickler(counter).dump(value)
    return counter.size >= LARGE_BYTES
