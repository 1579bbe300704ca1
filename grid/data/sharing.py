"""Large values that other libraries pass to tasks: stored once, however many tasks get them.

- Whether a value is stored depends on the value alone, and its name on its content: a script that
  runs again makes the same calls.
- Each task gets a copy of its own, as from a process pool. Arrays are copy-on-write maps.
"""

from __future__ import annotations

import contextlib
from collections import OrderedDict
from dataclasses import dataclass
from typing import Any

import cloudpickle

import grid

LARGE_BYTES = 64 << 10
"""Below this, sending a value with each call costs less than a blob."""
ITEMS_MAX = 64
"""A longer list, tuple or dict is data, not a collection of arguments: it is stored whole."""
DEPTH_MAX = 3
"""How deep in such collections large values are looked for."""
KNOWN_BYTES_MAX = 256 << 20
"""Of the values that are remembered, and so kept alive, to be recognised when they come again."""
KNOWN_MIN = 8
"""So many large values are remembered whatever their size: a call's features, labels and
weights.
"""
_SMALL = frozenset({int, float, bool, complex, type(None), slice, range})


@dataclass(frozen=True, slots=True)
class Stored:
    """Stands for a value that we stored. A user's own `grid.Ref` stays what it is."""

    ref: grid.Ref[Any]


@dataclass(frozen=True, slots=True)
class Parts:
    """Stands for a list, tuple or dict in which some items stand for others."""

    items: Any


def map_values(function: Any, items: Any) -> Any:
    """Return a list, tuple or dict like this one, with the function applied to its values."""
    if type(items) is dict:
        return {key: function(item) for key, item in items.items()}
    return type(items)(map(function, items))


def is_collection(value: Any) -> bool:
    """Whether this is a short list, tuple or dict."""
    return type(value) in (list, tuple, dict) and len(value) <= ITEMS_MAX


def is_placeholder(value: Any) -> bool:
    """Whether `load` returns something else for this."""
    return type(value) is Stored or type(value) is Parts


def load(value: Any) -> Any:
    """Return what a value stands for, or the value. Raises GridError if no copy is left."""
    if type(value) is Stored:
        return value.ref.get(copy=True)
    return map_values(load, value.items) if type(value) is Parts else value


class Sharing:
    """The values of one computation, which don't change while it lasts. For one thread at a
    time.
    """

    def __init__(self) -> None:
        self._small: dict[int, Any] = {}
        self._large: OrderedDict[int, tuple[Any, Stored]] = OrderedDict()
        self._bytes = 0

    def share(self, value: Any, depth: int = 0) -> Any:
        """Return what to send for a value: itself if it is small. Raises what `grid.put` does."""
        kind, key = type(value), id(value)
        if (
            kind in _SMALL
            or (kind is str and len(value) < LARGE_BYTES)
            or is_placeholder(value)
            or key in self._small
        ):
            return value
        if depth < DEPTH_MAX and is_collection(value):
            items = map_values(lambda item: self.share(item, depth + 1), value)
            return (
                Parts(items)
                if any(map(is_placeholder, items.values() if kind is dict else items))
                else value
            )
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
            self._bytes -= self._large.popitem(last=False)[1][1].ref.size
        return stored


class _Counter:
    """A file that ends the pickling as soon as it is known to be large."""

    size = 0

    def write(self, data: Any) -> None:
        self.size += memoryview(data).nbytes
        if self.size >= LARGE_BYTES:
            raise OverflowError


def _is_large(value: Any) -> bool:
    counter = _Counter()
    with contextlib.suppress(Exception):  # if it can't be pickled, the call says why
        cloudpickle.dump(value, counter, 5)
    return counter.size >= LARGE_BYTES
