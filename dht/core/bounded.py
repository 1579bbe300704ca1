"""A table of limited size, which forgets its oldest entry to make room for a new one."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import Any, TypeVar

K = TypeVar("K")
V = TypeVar("V")


class BoundedTable(OrderedDict[K, V]):
    """An ordered dictionary with at most `size_max` entries.

    An entry's age counts from its insertion. Reading it, or assigning to its key again, leaves its
    age alone. `renew` and `move_to_end` make it the newest.

    `on_evict` receives the key and the value of each entry that was removed to make room.
    """

    def __init__(self, size_max: int, on_evict: Callable[[K, V], object] | None = None) -> None:
        self.size_max = size_max
        self._on_evict = on_evict

    def __setitem__(self, key: K, value: V) -> None:
        OrderedDict.__setitem__(self, key, value)
        if len(self) > self.size_max:
            oldest = self.popitem(last=False)
            if self._on_evict is not None:
                self._on_evict(*oldest)

    def renew(self, key: K, value: V) -> V:
        """Store `value` as the newest entry, whether or not `key` is present, and return it."""
        self.pop(key, None)
        self[key] = value
        return value

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self.size_max, self._on_evict), None, None, iter(self.items())

    def copy(self) -> BoundedTable[K, V]:
        table = BoundedTable(self.size_max, self._on_evict)
        table.update(self)
        return table
