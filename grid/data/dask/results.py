"""The results of one graph's nodes. A stored one frees its disk space when no key stands for it any
more.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Any

import grid
from grid.data.dask.shuffle import Written
from grid.data.sharing import Parts, Stored, load

FREE_BYTES, FREE_BLOBS = 64 << 20, 64
"""So much is discarded at once, since all peers are told."""


class Results(dict[Any, Any]):
    """Dask's loop sets each key once, and deletes it when all nodes that read it are done."""

    def __init__(self) -> None:
        # by a Ref's identity: an alias has the same, an equal result another
        self._keys: Counter[int] = Counter()
        self._loaded: list[grid.Ref[Any]] = []
        self._free: list[grid.Ref[Any]] = []
        self._shuffled: dict[int, Written] = {}

    def __setitem__(self, key: Any, value: Any) -> None:
        super().__setitem__(key, value)
        self._keys.update(map(id, _refs(value)))
        if type(value) is Written:
            self._shuffled[id(value)] = value

    def __delitem__(self, key: Any) -> None:
        for ref in _refs(self.pop(key)):
            self._keys[id(ref)] -= 1
            if not self._keys[id(ref)]:
                del self._keys[id(ref)]
                self._free.append(ref)
        if sum(ref.size for ref in self._free) >= FREE_BYTES or len(self._free) >= FREE_BLOBS:
            grid.discard(*self._free)
            self._free.clear()

    def load(self, value: Any) -> Any:
        """Return a result for the script. It is never freed: a script that runs again loads it
        again.
        """
        self._loaded += _refs(value)
        self._keys.update(map(id, _refs(value)))
        return load(value)

    def close(self) -> None:
        """Free the rest, once the script has loaded what it asked for."""
        for key in list(self):
            del self[key]
        self._free += (
            grid.Ref(name, size) for written in self._shuffled.values() for _, name, size in written
        )
        grid.discard(*self._free)


def _refs(value: Any) -> Iterator[grid.Ref[Any]]:
    if type(value) is Stored:
        yield value.ref
    elif type(value) is Parts:
        for item in value.items.values() if type(value.items) is dict else value.items:
            yield from _refs(item)
