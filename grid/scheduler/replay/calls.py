"""Finds the recorded call that matches a call made by a restarted script.

If the machine that runs a script fails, another machine runs the script again. The script may then
submit its calls in a different order. `matching.py` uses this module to find their recorded results
anyway. Two calls are equal if they share a *key*, which is a hash of the call's pickled arguments.
A call can have two keys, for a reason that `items.py` explains.

The job's log stores arguments in *segments*, each of which holds consecutive calls. If a segment
has only one call, the segment's digest (its hash) is the key. Otherwise the keys must be computed
from the segment's bytes, which are either in the log or in a blob. This module does no I/O, so the
caller must read the blobs and pass their bytes to `Arguments.supply`.

For example, the first run sent f(1) and f(2) in one segment, and the second run sends f(2) alone.
`Arguments` splits the recorded segment (a `Piece`) into the keys of its two calls. A `Pool` indexes
the calls by key, and `Pool.take` finds the second one under the new segment's digest.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from grid.protocol.job import Stored
from grid.replication.state.records import Piece
from grid.scheduler.replay.items import Keys, NotItemsError, digest, split

KEYS_KEPT_MAX: Final = 1 << 16
"""The cache of keys is cleared when it covers more calls than this. A full cache takes a few MB."""


class Arguments:
    """Computes the keys of recorded calls from the arguments that are available."""

    def __init__(self) -> None:
        self._parts_by_blob: dict[bytes, list[tuple[int, bytes]]] = {}
        """The supplied parts of each blob, as (offset, bytes)."""
        self._keys_by_digest: dict[bytes, list[Keys] | None] = {}
        self._cached_call_count = 0
        """The number of calls whose keys are cached in `_keys_by_digest`."""

    def supply(self, stored: Stored, data: bytes) -> None:
        """Store `data`, the bytes of the part of a blob that `stored` describes.

        Call this before asking for any keys.
        """
        if len(data) == stored.size:
            self._parts_by_blob.setdefault(stored.blob, []).append((stored.offset, data))

    def keys(self, piece: Piece) -> list[Keys] | None:
        """Return the keys of each call in a recorded segment.

        Returns None if the segment's bytes are unavailable or can't be split into calls. Only
        segments from `grid.submit` can be split. Those from `map` have a different format.
        """
        if piece.count == 1:
            return [(piece.digest,)]
        if piece.digest not in self._keys_by_digest:
            data = self._bytes(piece)
            keys = None
            if data is not None and digest(data) == piece.digest:
                keys = _split_into(piece.count, data)
            if self._cached_call_count > KEYS_KEPT_MAX:
                self._keys_by_digest.clear()
                self._cached_call_count = 0
            self._keys_by_digest[piece.digest] = keys
            self._cached_call_count += len(keys or ())
        return self._keys_by_digest[piece.digest]

    def _bytes(self, piece: Piece) -> bytes | None:
        where = piece.arguments
        if not isinstance(where, Stored):
            return where
        for lo, data in self._parts_by_blob.get(where.blob, ()):
            if lo <= where.offset and where.offset + where.size <= lo + len(data):
                return data[where.offset - lo : where.offset - lo + where.size]
        return None


def keys_of(count: int, name: bytes, data: bytes | None) -> list[Keys] | None:
    """Return the keys of each call in a new segment, or None if they can't be computed.

    The segment has `count` calls, the digest `name` and the bytes `data`.
    """
    if count == 1:
        return [(name,)]
    return None if data is None else _split_into(count, data)


def _split_into(count: int, data: bytes) -> list[Keys] | None:
    try:
        keys = split(data)
    except NotItemsError:
        return None
    return keys if len(keys) == count else None


class Call(NamedTuple):
    """The position of a recorded call."""

    turn: int
    """The position of this call's result in the order in which the script received its results. It
    is -1 if no position was recorded.
    """
    stage: int
    task: int


class Pool:
    """An index of the recorded calls of one function, all made by the script or all by one task."""

    def __init__(self, calls: Iterable[tuple[Keys, Call]], stale_at: float = math.inf) -> None:
        self.stale_at = stale_at
        """An index has a limited size, and may leave calls out. `matching.py` then builds a new one
        once the replay has matched this many calls in all.
        """
        self._calls: dict[bytes, list[Call]] = {}
        """The calls by key. Each list has its lowest turn last, where `pop` takes it."""
        for keys, call in sorted(calls, key=lambda one: one[1], reverse=True):
            for key in keys:
                self._calls.setdefault(key, []).append(call)

    def take(self, keys: Keys, is_used: Callable[[Call], bool]) -> Call | None:
        """Remove and return an unused call that has one of these keys, or return None.

        Among the calls with the same key, the call with the lowest `turn` is chosen.
        """
        for key in keys:
            calls = self._calls.get(key)
            while calls:
                call = calls.pop()
                if not is_used(call):
                    return call
        return None
