"""A compact, sorted table of disjoint ranges of task numbers.

`records.py` uses these tables to store the arguments and results of a job's tasks. Each row covers
a range [lo, hi), and has seven integer columns and an optional payload of bytes.

When a row is split, both parts get its values unchanged. A row's values must therefore be valid for
every part of its range. Adjacent rows are never merged.

A job can have a million rows, so the rows are stored in blocks of integer arrays. One Python object
per row would take ten times as much memory. A row takes about 80 bytes, and a change takes O(log n
+ BLOCK_ROWS_MAX + rows affected) time.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from itertools import repeat
from typing import Final, NamedTuple, TypeAlias

from grid.ipc.ranges import Range

BLOCK_ROWS_MAX: Final = 512
"""The maximum number of rows in a block. It limits the memory that one insertion has to move."""
WIDTH: Final = 8
"""The number of integers per row in `_Block.rest`: the row's `hi` and its seven columns."""

Columns: TypeAlias = tuple[int, int, int, int, int, int, int]


class Row(NamedTuple):
    """A range [lo, hi) with its integer columns and its payload."""

    lo: int
    hi: int
    columns: Columns
    payload: bytes | None


class _Block(NamedTuple):
    """Consecutive rows: their `lo` values, their other integers, and their payloads.

    `rest` is flat. Row i has its `hi` at `rest[WIDTH * i]`, followed by its seven columns.
    """

    lows: array[int]
    rest: array[int]
    payloads: list[bytes | None]


class RangeTable:
    """A table of disjoint ranges, sorted by their start."""

    __slots__ = ("_blocks", "_starts", "count", "weight")

    def __init__(self) -> None:
        self._blocks: list[_Block] = []
        self._starts: list[int] = []
        """The `lo` of each block's first row."""
        self.count = 0
        """The number of tasks that the rows cover."""
        self.weight = 0
        """The total size of the payloads. A payload that two rows share is counted twice."""

    # ---- queries ----

    @property
    def rows(self) -> int:
        """The number of rows."""
        return sum(len(block.lows) for block in self._blocks)

    def is_free(self, lo: int, hi: int) -> bool:
        """Return whether no row overlaps [lo, hi)."""
        # In the most common case, the range lies after the last row.
        if not self._blocks or self._blocks[-1].rest[-WIDTH] <= lo:
            return True
        block_index = bisect_right(self._starts, lo) - 1
        if block_index >= 0:
            block = self._blocks[block_index]
            position = bisect_right(block.lows, lo) - 1
            if block.rest[WIDTH * position] > lo:
                return False
            if position + 1 < len(block.lows):
                return block.lows[position + 1] >= hi
        return block_index + 1 == len(self._starts) or self._starts[block_index + 1] >= hi

    def overlapping(self, lo: int, hi: int) -> list[Row]:
        """Return the rows that overlap [lo, hi), in order and without trimming them."""
        rows: list[Row] = []
        for block_index in range(
            max(0, bisect_right(self._starts, lo) - 1), bisect_left(self._starts, hi)
        ):
            block = self._blocks[block_index]
            first, last = _span(block, lo, hi)
            rows += _rows(block, first, last)
        return rows

    def between(self, lo: int, hi: int) -> list[Row]:
        """Return the rows that overlap [lo, hi), trimmed to that range."""
        return _trimmed(self.overlapping(lo, hi), lo, hi)

    def gaps(self, lo: int, hi: int) -> list[Range]:
        """Return the parts of [lo, hi) that no row covers."""
        missing = []
        for row in self.overlapping(lo, hi):
            if lo < row.lo:
                missing.append((lo, row.lo))
            lo = row.hi
        if lo < hi:
            missing.append((lo, hi))
        return missing

    def __iter__(self) -> Iterator[Row]:
        for block in self._blocks:
            yield from _rows(block, 0, len(block.lows))

    # ---- changes ----

    def put(self, lo: int, hi: int, columns: Columns, payload: bytes | None) -> None:
        """Add a row. It must not overlap another row, and its numbers must fit into 64 bits."""
        starts = self._starts
        self.count += hi - lo
        if payload is not None:
            self.weight += len(payload)
        block_index = max(0, bisect_right(starts, lo) - 1)
        # Rows mostly arrive in order. Splitting a full block for them would leave it half empty.
        if not starts or (
            len(lows := self._blocks[block_index].lows) >= BLOCK_ROWS_MAX
            and not lows[0] < lo < lows[-1]
        ):
            block_index = bisect_right(starts, lo)
            starts.insert(block_index, lo)
            self._blocks.insert(block_index, _Block(array("q"), array("q"), []))
        lows, rest, payloads = self._blocks[block_index]
        position = bisect_right(lows, lo)
        lows.insert(position, lo)
        rest[WIDTH * position : WIDTH * position] = array("q", (hi, *columns))
        payloads.insert(position, payload)
        starts[block_index] = lows[0]
        if len(lows) > BLOCK_ROWS_MAX:
            self._split(block_index)

    def cut(self, lo: int, hi: int) -> list[Row]:
        """Remove [lo, hi) from the table, and return the removed rows, trimmed to that range.

        If a row extends beyond the range, the part outside stays in the table.
        """
        rows = self.overlapping(lo, hi)
        if not rows:
            return rows
        # Delete the overlapping rows whole, from the last block to the first, so that deleting a
        # block shifts no index that is still to come. The parts outside are put back below.
        first_block = max(0, bisect_right(self._starts, lo) - 1)
        last_block = bisect_left(self._starts, hi) - 1
        for block_index in range(last_block, first_block - 1, -1):
            block = self._blocks[block_index]
            first, last = _span(block, lo, hi)
            if last - first == len(block.lows):
                del self._blocks[block_index], self._starts[block_index]
            elif first < last:
                del (
                    block.lows[first:last],
                    block.rest[WIDTH * first : WIDTH * last],
                    block.payloads[first:last],
                )
                self._starts[block_index] = block.lows[0]
        for row in rows:
            self.count -= row.hi - row.lo
            if row.payload is not None:
                self.weight -= len(row.payload)
        head = rows[0]
        tail = rows[-1]
        if head.lo < lo:
            self.put(head.lo, lo, head.columns, head.payload)
        if tail.hi > hi:
            self.put(hi, tail.hi, tail.columns, tail.payload)
        return _trimmed(rows, lo, hi)

    def copy_to(self, copied: RangeTable) -> None:
        """Copy all rows into the empty table `copied`."""
        copied._blocks = [
            _Block(block.lows[:], block.rest[:], block.payloads.copy()) for block in self._blocks
        ]
        copied._starts = self._starts.copy()
        copied.count, copied.weight = self.count, self.weight

    def _split(self, at: int) -> None:
        block = self._blocks[at]
        half = len(block.lows) // 2
        upper = _Block(block.lows[half:], block.rest[WIDTH * half :], block.payloads[half:])
        del block.lows[half:], block.rest[WIDTH * half :], block.payloads[half:]
        self._blocks.insert(at + 1, upper)
        self._starts.insert(at + 1, upper.lows[0])


def _span(block: _Block, lo: int, hi: int) -> Range:
    """Return the positions [first, last) of the rows in `block` that overlap [lo, hi)."""
    first = bisect_right(block.lows, lo) - 1
    if first < 0 or block.rest[WIDTH * first] <= lo:
        first += 1
    return first, max(first, bisect_left(block.lows, hi))


def _rows(block: _Block, first: int, last: int) -> Iterator[Row]:
    """Return the rows at the positions [first, last). No Python code runs for each of them."""
    numbers = iter(block.rest[WIDTH * first : WIDTH * last])
    # Each row takes its `hi` from `numbers`, and then its seven columns.
    columns = zip(*[numbers] * (WIDTH - 1), strict=False)
    fields = zip(block.lows[first:last], numbers, columns, block.payloads[first:last], strict=False)
    return map(tuple.__new__, repeat(Row), fields)


def _trimmed(rows: list[Row], lo: int, hi: int) -> list[Row]:
    """Trim the first and the last of `rows` to [lo, hi), which all of them overlap."""
    if rows and rows[0].lo < lo:
        rows[0] = rows[0]._replace(lo=lo)
    if rows and rows[-1].hi > hi:
        rows[-1] = rows[-1]._replace(hi=hi)
    return rows
