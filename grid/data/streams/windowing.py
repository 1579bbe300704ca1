"""Sorting events into windows by their own time, and deciding when a window is complete.

Rules:
- window number k is [k * slide, k * slide + size), in seconds since 1970;
- an event misses a window if one before it in its partition was `lateness` past the window's end.
  That doesn't depend on where batches and chunks are cut;
- windows close by the latest time seen, but wait for partitions that have unread records.
No I/O, no clock.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable, Iterable
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any, NamedTuple


@dataclass(frozen=True)
class Window:
    """The `count` events of one `key` with times in [start, end), in seconds since 1970, and what
    their values reduce to."""

    start: float
    end: float
    key: Any
    count: int
    value: Any


class Rules(NamedTuple):
    """What `grid.windows` was asked for."""

    size_s: float
    slide_s: float
    lateness_s: float
    parse: Callable[[Any], Any]
    reduce: Callable[[Any, Any], Any]
    encoding: str | None

    def end_s(self, number: int) -> float:
        """Return where a window ends."""
        return number * self.slide_s + self.size_s


@dataclass(slots=True)
class Cell:
    """Events of one key in one window. firsts: how many of them are in no earlier window."""

    count: int
    firsts: int
    value: Any


@dataclass
class Partial:
    """The windows of a chunk of records, by number and key."""

    cells: dict[tuple[int, Any], Cell] = field(default_factory=dict)
    latest_s: float = -math.inf
    late: int = 0


def aggregate(rules: Rules, records: list[bytes]) -> Partial:
    """Return the windows of consecutive records. Raises what `parse` and `reduce` raise."""
    found = Partial()
    cells, overlap = found.cells, rules.size_s / rules.slide_s
    for record in records:
        try:
            event = rules.parse(
                record.decode(rules.encoding, "replace") if rules.encoding else record
            )
            if event is None:
                continue
            if not isinstance(event, tuple | list) or len(event) != 3:
                raise TypeError(
                    "a stream's parse function must return (time, key, value) or None, "
                    f"not {event!r:.80}"
                )
            at_s, key, value = seconds(event[0]), event[1], event[2]
            slides = at_s / rules.slide_s
            last = math.floor(slides)
            first = min(last, math.floor(slides - overlap) + 1)
        except Exception as error:
            error.add_note(f"in this record of the stream: {record[:200]!r}")
            raise
        for number in range(first, last + 1):
            if rules.end_s(number) <= found.latest_s - rules.lateness_s:
                found.late += number == first
            elif (cell := cells.get((number, key))) is None:
                cells[number, key] = Cell(1, int(number == first), value)
            else:
                cell.count += 1
                cell.firsts += number == first
                cell.value = rules.reduce(cell.value, value)
        found.latest_s = max(found.latest_s, at_s)
    return found


def seconds(time: float | datetime) -> float:
    """Return seconds since 1970. A time without a zone is UTC, so that all machines agree."""
    if isinstance(time, datetime):
        return (time if time.tzinfo else time.replace(tzinfo=UTC)).timestamp()
    return float(time)


@dataclass
class OpenWindows:
    """The windows that end after the watermark. late: how many events have missed a window."""

    watermark_s: float = -math.inf
    late: int = 0
    _cells: dict[int, dict[Any, Cell]] = field(default_factory=dict)
    _latest_s: float = -math.inf
    _partitions_s: dict[Hashable, float] = field(default_factory=dict)

    def add(self, rules: Rules, partition: Hashable, partial: Partial) -> None:
        """Take in a partition's next chunk."""
        before_s = self._partitions_s.get(partition, -math.inf)
        closed_s = max(self.watermark_s, before_s - rules.lateness_s)
        self.late += partial.late
        for (number, key), new in partial.cells.items():
            if rules.end_s(number) <= closed_s:
                self.late += new.firsts
            elif (cell := self._cells.setdefault(number, {}).setdefault(key, new)) is not new:
                cell.count += new.count
                cell.value = rules.reduce(cell.value, new.value)
        self._partitions_s[partition] = max(before_s, partial.latest_s)
        self._latest_s = max(self._latest_s, partial.latest_s)

    def close(self, rules: Rules, behind: Iterable[Hashable], ended: bool) -> list[Window]:
        """Return the windows that are complete now, by time and key; all if the source has
        ended.
        """
        self._partitions_s = {
            partition: self._partitions_s.get(partition, -math.inf) for partition in behind
        }
        reached_s = math.inf if ended else min(self._partitions_s.values(), default=self._latest_s)
        self.watermark_s = max(self.watermark_s, reached_s - rules.lateness_s)
        closed: list[Window] = []
        for number in sorted(
            number for number in self._cells if rules.end_s(number) <= self.watermark_s
        ):
            cells, start, end = self._cells.pop(number), number * rules.slide_s, rules.end_s(number)
            closed += [
                Window(start, end, key, cells[key].count, cells[key].value)
                for key in _in_order(list(cells))
            ]
        return closed


def _in_order(keys: list[Any]) -> list[Any]:
    try:
        return sorted(keys)
    except TypeError:
        return keys  # as they first came
