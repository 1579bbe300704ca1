"""Holds the results of a Dask graph's nodes in the script, and frees their disk space.

A large result is stored on the grid, and the script holds only a reference to it. Several keys can
share one reference, so references are counted. A stored result is discarded after its last key has
been deleted.

A large result arrives as a `Stored`, and a collection with large items as `Parts` (see
`grid.data.sharing`). Both contain `grid.Ref`s.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Any

import grid
from grid.data.dask.shuffle import Written
from grid.data.sharing import Parts, Stored, load

FREE_BYTES, FREE_BLOBS = 64 << 20, 64
"""Unused results are discarded in batches, once they reach either this size or this number.

Batching saves messages, because every discard is announced to all peers.
"""


class Results(dict[Any, Any]):
    """The dict from keys to results that Dask's scheduling loop uses as its cache.

    The loop sets each key once, and deletes it when all nodes that read it have finished. Setting a
    key raises the count of each `Ref` in its result, and deleting it lowers those counts. At zero,
    a `Ref` moves to `_unused_refs`, and is discarded with the next batch.
    """

    def __init__(self) -> None:
        # `_ref_counts` maps the `id` of each `Ref` to the number of keys that share the `Ref`. A
        # key that is an alias of another key shares that key's `Ref`. An unrelated result with
        # equal content has its own `Ref`, and is counted separately.
        self._ref_counts: Counter[int] = Counter()
        # `load` pins a `Ref` with a count that is never taken back. `_loaded` keeps the pinned
        # `Ref`s alive, so that no new `Ref` can get the same `id` and inherit the count.
        self._loaded: list[grid.Ref[Any]] = []
        self._unused_refs: list[grid.Ref[Any]] = []
        """The `Ref`s that no key has any more, and that wait to be discarded in a batch."""
        self._shuffle_outputs: dict[int, Written] = {}
        """The results of the nodes that write a shuffle's data, by their `id`. Each is a list of
        blobs rather than of `Ref`s, so they are not counted, and only `close` discards them.
        """

    def __setitem__(self, key: Any, value: Any) -> None:
        super().__setitem__(key, value)
        self._ref_counts.update(map(id, _refs(value)))
        if type(value) is Written:
            self._shuffle_outputs[id(value)] = value

    def __delitem__(self, key: Any) -> None:
        for ref in _refs(self.pop(key)):
            self._ref_counts[id(ref)] -= 1
            if not self._ref_counts[id(ref)]:
                del self._ref_counts[id(ref)]
                self._unused_refs.append(ref)
        if (
            sum(ref.size for ref in self._unused_refs) >= FREE_BYTES
            or len(self._unused_refs) >= FREE_BLOBS
        ):
            grid.discard(*self._unused_refs)
            self._unused_refs.clear()

    def load(self, value: Any) -> Any:
        """Load a result into the script, and keep its stored copy for the rest of the job.

        If the script is restarted after a failure, it will need the stored copy to load the result
        again.
        """
        self._loaded += _refs(value)
        self._ref_counts.update(map(id, _refs(value)))
        return load(value)

    def close(self) -> None:
        """Discard all stored results and shuffle data, except the results that the script
        loaded.
        """
        for key in list(self):
            del self[key]
        self._unused_refs += (
            grid.Ref(name, size)
            for written in self._shuffle_outputs.values()
            for _, name, size in written
        )
        grid.discard(*self._unused_refs)


def _refs(value: Any) -> Iterator[grid.Ref[Any]]:
    """Yield the references to stored values that a result contains."""
    if type(value) is Stored:
        yield value.ref
    elif type(value) is Parts:
        for item in value.items.values() if type(value.items) is dict else value.items:
            yield from _refs(item)
