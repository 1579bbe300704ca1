"""A sorted table that finds the segment holding a given task's arguments.

A segment holds the pickled arguments of consecutive tasks. Arguments are pickled, transferred and
released one segment at a time. Tasks are scheduled without regard to segments, so a range of tasks
may begin or end in the middle of a segment. This module does no I/O.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right

import msgspec


class Segment(msgspec.Struct, frozen=True):
    """Describes the arguments of the tasks [first, first + count), which take `size` bytes."""

    first: int
    count: int
    size: int
    refs: tuple[bytes, ...] = ()
    """The hashes of the blobs that these tasks will read."""

    @property
    def end(self) -> int:
        """The index just after the segment's last task."""
        return self.first + self.count


class SegmentTable:
    """The segments of one stage, sorted by their first task.

    Segments never overlap. There may be gaps, because a peer may hold only some of the tasks.
    """

    __slots__ = ("_firsts", "_removed", "_segments")

    def __init__(self) -> None:
        self._firsts: list[int] = []
        self._segments: list[Segment] = []
        # Tasks finish roughly in order, so most segments are removed from the front. Deleting the
        # first item of a list is slow, so such segments stay in the lists until `_compact` runs.
        # `_removed` counts them.
        self._removed = 0

    def __len__(self) -> int:
        return len(self._segments) - self._removed

    def fits(self, segment: Segment) -> bool:
        """Return True if the segment is already in the table, or overlaps no segment in it."""
        same = self.at(segment.first)
        if same is not None:
            return (same.first, same.count) == (segment.first, segment.count)
        return not self.overlapping(segment.first, segment.end)

    def add(self, segment: Segment) -> None:
        """Add a segment, unless it is already in the table. It must not overlap another segment."""
        if self._removed == len(self._segments):
            self._compact()
        if not self._firsts or segment.first > self._firsts[-1]:
            assert not self._segments or self._segments[-1].end <= segment.first, (
                f"{segment} overlaps {self._segments[-1]}"
            )
            self._firsts.append(segment.first)
            self._segments.append(segment)
            return
        pos = bisect_left(self._firsts, segment.first, self._removed)
        if pos < len(self._firsts) and self._firsts[pos] == segment.first:
            assert self._segments[pos].count == segment.count, (
                f"{segment} and {self._segments[pos]} start at the same task but differ in length"
            )
            return
        assert self.fits(segment), f"{segment} overlaps another segment"
        self._firsts.insert(pos, segment.first)
        self._segments.insert(pos, segment)

    def remove(self, first: int) -> None:
        """Remove the segment that begins at task `first`, if there is one."""
        pos = bisect_left(self._firsts, first, self._removed)
        if pos == len(self._firsts) or self._firsts[pos] != first:
            return
        if pos > self._removed:
            del self._firsts[pos], self._segments[pos]
            return
        self._removed += 1
        if self._removed > 32 and 2 * self._removed > len(self._firsts):
            self._compact()

    def _compact(self) -> None:
        del self._firsts[: self._removed], self._segments[: self._removed]
        self._removed = 0

    def at(self, index: int) -> Segment | None:
        """Return the segment that contains task `index`, or None."""
        position = bisect_right(self._firsts, index, self._removed) - 1
        if position < self._removed or self._segments[position].end <= index:
            return None
        return self._segments[position]

    def overlapping(self, lo: int, hi: int) -> list[Segment]:
        """Return the segments that contain any of the tasks [lo, hi), in order."""
        start = max(self._removed, bisect_right(self._firsts, lo, self._removed) - 1)
        end = bisect_left(self._firsts, hi, self._removed)
        if start < end and self._segments[start].end <= lo:
            start += 1
        return self._segments[start:end]
