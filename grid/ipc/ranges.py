"""Stores sets of integers, such as task numbers, as sorted lists of half-open ranges.

A million finished tasks usually form only a few ranges, so sets of tasks are stored and sent in
this form. The range [lo, hi) includes lo but not hi.

In a `RangeSet`, no two ranges touch or overlap: [0, 3) and [3, 5) are always stored as [0, 5). An
operation on one range takes O(log n + k) comparisons, where n is the number of stored ranges and k
is the number affected. Inserting or removing a range also shifts the rest of the list.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple, TypeAlias

Range: TypeAlias = tuple[int, int]
"""A pair (lo, hi) that stands for the integers i with lo <= i < hi."""
StageRange: TypeAlias = tuple[int, int, int]
"""The tasks [lo, hi) of a stage, as the plain tuple (stage, lo, hi). A `TaskRange` is one too."""

COMPACT_RANGES_MAX = 1 << 20
"""The maximum number of ranges in an encoded set. Only a faulty or hostile peer would send more."""
INDEX_MAX = 1 << 62
"""The upper limit for the integers in a decoded set, which ensures that they fit into 64 bits."""


class TaskRange(NamedTuple):
    """The tasks numbered [lo, hi) in one stage."""

    stage: int
    lo: int
    hi: int

    @property
    def size(self) -> int:
        """The number of tasks in the range."""
        return self.hi - self.lo

    def without(self, stage: int, lo: int, hi: int) -> list[TaskRange]:
        """Return the parts of this range that remain without the tasks [lo, hi) of `stage`."""
        if self.stage != stage or hi <= self.lo or self.hi <= lo:
            return [self]
        parts = [TaskRange(stage, self.lo, lo), TaskRange(stage, hi, self.hi)]
        return [part for part in parts if part.lo < part.hi]


def joined(works: list[TaskRange]) -> list[TaskRange]:
    """Return the ranges in their given order, with consecutive ranges merged where they touch."""
    merged_ranges: list[TaskRange] = []
    for work in works:
        if (
            merged_ranges
            and merged_ranges[-1].stage == work.stage
            and merged_ranges[-1].hi == work.lo
        ):
            merged_ranges[-1] = TaskRange(work.stage, merged_ranges[-1].lo, work.hi)
        else:
            merged_ranges.append(work)
    return merged_ranges


def size_of(ranges: Iterable[Range]) -> int:
    """Return the number of integers in `ranges`, which must not overlap."""
    size = 0
    for lo, hi in ranges:
        size += hi - lo
    return size


class RangeSet:
    """A mutable set of integers, stored as ranges. A range with lo > hi raises ValueError."""

    __slots__ = ("_highs", "_lows", "count")

    def __init__(self, ranges: Iterable[Range] = ()) -> None:
        self._lows: list[int] = []
        self._highs: list[int] = []
        self.count = 0
        """The number of integers in the set."""
        for lo, hi in ranges:
            self.add(lo, hi)

    # ---- changes ----

    def add(self, lo: int, hi: int) -> list[Range]:
        """Add [lo, hi), and return the parts of it that were not in the set before, in order."""
        highs = self._highs
        # Tasks mostly arrive in order, so appending at the end has a fast path.
        if lo < hi and (not highs or lo >= highs[-1]):
            if highs and lo == highs[-1]:
                highs[-1] = hi
            else:
                self._lows.append(lo)
                highs.append(hi)
            self.count += hi - lo
            return [(lo, hi)]
        added = self.gaps(lo, hi)
        if not added:
            return added
        # Merge all ranges that touch [lo, hi), including those that only end at lo or start at hi.
        first = bisect_left(self._highs, lo)
        last = bisect_right(self._lows, hi)
        if first < last:
            lo = min(lo, self._lows[first])
            hi = max(hi, self._highs[last - 1])
        self._lows[first:last] = [lo]
        self._highs[first:last] = [hi]
        self.count += size_of(added)
        return added

    def remove(self, lo: int, hi: int) -> list[Range]:
        """Remove [lo, hi), and return the parts of it that were in the set, in order."""
        removed = self.intersect(lo, hi)
        if not removed:
            return removed
        first, last = self._overlapping(lo, hi)
        lows = []
        highs = []
        if self._lows[first] < lo:
            lows.append(self._lows[first])
            highs.append(lo)
        if hi < self._highs[last - 1]:
            lows.append(hi)
            highs.append(self._highs[last - 1])
        self._lows[first:last] = lows
        self._highs[first:last] = highs
        self.count -= size_of(removed)
        return removed

    def take_first(self, count: int) -> Range:
        """Remove up to `count` integers from the start of the first range, and return them."""
        lo = self._lows[0]
        end = self._highs[0]
        hi = min(end, lo + count)
        if hi == end:
            del self._lows[0], self._highs[0]
        else:
            self._lows[0] = hi
        self.count -= hi - lo
        return lo, hi

    def update(self, other: Iterable[Range]) -> None:
        """Add every range of `other`."""
        for lo, hi in other:
            self.add(lo, hi)

    def clear(self) -> None:
        self._lows.clear()
        self._highs.clear()
        self.count = 0

    # ---- queries ----

    def contains(self, index: int) -> bool:
        at = bisect_right(self._lows, index) - 1
        return at >= 0 and index < self._highs[at]

    __contains__ = contains

    def covers(self, lo: int, hi: int) -> bool:
        """Return whether all of [lo, hi) is in the set. This is true for an empty range."""
        if lo >= hi:
            return _checked(lo, hi)
        at = bisect_right(self._lows, lo) - 1
        return at >= 0 and hi <= self._highs[at]

    def touches(self, lo: int, hi: int) -> bool:
        """Return whether any integer in [lo, hi) is in the set."""
        first, last = self._overlapping(lo, hi)
        return first < last

    def gaps(self, lo: int, hi: int) -> list[Range]:
        """Return the parts of [lo, hi) that are not in the set, in order."""
        missing = []
        start = lo
        for low, high in self.intersect(lo, hi):
            if start < low:
                missing.append((start, low))
            start = high
        if start < hi:
            missing.append((start, hi))
        return missing

    def intersect(self, lo: int, hi: int) -> list[Range]:
        """Return the parts of [lo, hi) that are in the set, in order."""
        first, last = self._overlapping(lo, hi)
        if first >= last:
            return []
        return [(max(lo, self._lows[i]), min(hi, self._highs[i])) for i in range(first, last)]

    @property
    def ranges(self) -> int:
        """The number of ranges in the set, which determines its size in memory and in messages."""
        return len(self._lows)

    def __iter__(self) -> Iterator[Range]:
        """Iterate over the ranges in order. The set must not change during the iteration."""
        return zip(self._lows, self._highs, strict=True)

    def __reversed__(self) -> Iterator[Range]:
        """Iterate over the ranges from last to first. The set must not change meanwhile."""
        return zip(reversed(self._lows), reversed(self._highs), strict=True)

    def indexes(self) -> Iterator[int]:
        """Yield every integer in the set, in order."""
        for lo, hi in self:
            yield from range(lo, hi)

    def __bool__(self) -> bool:
        return bool(self._lows)

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, RangeSet):
            return NotImplemented
        return self._lows == other._lows and self._highs == other._highs

    def __repr__(self) -> str:
        return f"RangeSet({list(self)!r})"

    def copy(self) -> RangeSet:
        copied = RangeSet()
        copied._lows = self._lows.copy()
        copied._highs = self._highs.copy()
        copied.count = self.count
        return copied

    # ---- encoding ----

    def to_compact(self) -> tuple[int, ...]:
        """Encode the set as (first lo, length, gap, length, ...).

        Lengths and gaps are smaller numbers than the ranges' bounds, so msgpack stores them in
        fewer bytes.
        """
        deltas: list[int] = []
        end = 0
        for lo, hi in self:
            deltas += (lo - end, hi - lo)
            end = hi
        return tuple(deltas)

    @classmethod
    def from_compact(cls, deltas: Sequence[int]) -> RangeSet:
        """Decode the result of `to_compact`, which may come from an untrusted peer.

        Raises ValueError unless `deltas` is the exact encoding of a set of non-negative integers
        below `INDEX_MAX`. Each set therefore has only one accepted encoding.
        """
        if len(deltas) % 2 or len(deltas) > 2 * COMPACT_RANGES_MAX:
            raise ValueError(
                f"a compact range set needs an even count of at most {2 * COMPACT_RANGES_MAX} "
                f"numbers, but this one has {len(deltas)}"
            )
        range_set = cls()
        end = 0
        for position in range(0, len(deltas), 2):
            # Ranges must not touch, so only the first gap may be 0.
            gap = deltas[position]
            length = deltas[position + 1]
            if gap < (1 if position else 0) or length < 1 or gap > INDEX_MAX or length > INDEX_MAX:
                raise ValueError(
                    f"ranges are not in order: gap {gap} and length {length} at {position}"
                )
            lo = end + gap
            end = lo + length
            if end > INDEX_MAX:
                raise ValueError(f"index out of bounds: {end} is above {INDEX_MAX}")
            range_set._lows.append(lo)
            range_set._highs.append(end)
            range_set.count += length
        return range_set

    def _overlapping(self, lo: int, hi: int) -> Range:
        """Return the list positions [first, last) of the stored ranges that overlap [lo, hi)."""
        if lo >= hi:
            _checked(lo, hi)
            return 0, 0
        return bisect_right(self._highs, lo), bisect_left(self._lows, hi)


def _checked(lo: int, hi: int) -> bool:
    """Raise ValueError for a reversed range, and otherwise return True."""
    if lo > hi:
        raise ValueError(f"reversed range [{lo}, {hi})")
    return True


StageTasks: TypeAlias = dict[int, RangeSet]
"""Some tasks of each stage, by the number of the stage."""
