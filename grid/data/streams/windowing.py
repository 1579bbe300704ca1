"""Assigns the events of a stream to time windows, and decides when a window is complete.

Tasks call `aggregate` on chunks of consecutive records, and the script merges their results in
`OpenWindows`. This module does no I/O and never reads the clock, since all times come from the
events.

- The user chooses three durations. `size` is the length of a window, and `slide` is the time
  between the starts of two consecutive windows. `lateness` is the time by which events may be out
  of order. Window number k covers [k * slide, k * slide + size), in seconds since 1970.
- Events have a defined order only within a partition, such as one file of a folder. An event at
  least `lateness` past a window's end closes that window for its partition. The partition's
  subsequent events are too late for that window. This rule doesn't depend on how the records are
  divided into batches and chunks.
- A window is complete when the watermark reaches its end, and it accepts no events after that. The
  watermark is the latest event time minus `lateness`. While some partitions have unread records,
  the latest event time is taken from whichever of those partitions is furthest behind.

For example, take a size of 60 and a lateness of 5. After an event at time 64, the window [0, 60)
still accepts an event at 58. An event at 65 completes that window.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable, Iterable
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any, NamedTuple, TypeAlias


@dataclass(frozen=True)
class Window:
    """The aggregated events of one key in one time window, as `grid.windows` yields them."""

    start: float
    """The start of the window in seconds since 1970. An event at this time is included."""
    end: float
    """The end of the window in seconds since 1970. An event at this time is not included."""
    key: Any
    """The key that `parse` returned for these events."""
    count: int
    """The number of events."""
    value: Any
    """The result of combining the events' values with `reduce`."""


class Rules(NamedTuple):
    """The arguments of `grid.windows` that determine how records are parsed and aggregated."""

    size_s: float
    slide_s: float
    lateness_s: float
    parse: Callable[[Any], Any]
    reduce: Callable[[Any, Any], Any]
    encoding: str | None

    def end_s(self, number: int) -> float:
        """Return the end time of the window with this number."""
        return number * self.slide_s + self.size_s


@dataclass(slots=True)
class Cell:
    """The aggregate of one key's events in one window."""

    count: int
    firsts: int
    """The number of this cell's events that belong to no earlier window.

    Windows may overlap, so an event may be too late for several. To count a late event only once,
    we count it as late only in its first window.
    """
    value: Any


Lag: TypeAlias = tuple[float, float]
"""The time by which the stream's clock had passed the end of a dropped event's window, and the time
of the event that had set the clock.
"""
NO_LAG: Lag = (-math.inf, -math.inf)
"""The lag if no event was dropped. It also applies to what releases without lags have saved."""


@dataclass
class Partial:
    """The result of aggregating one chunk of records.

    `cells` is indexed by window number and key, `latest_s` is the latest event time in the chunk,
    and `late` counts the events that were too late for a window.
    """

    cells: dict[tuple[int, Any], Cell] = field(default_factory=dict)
    latest_s: float = -math.inf
    late: int = 0
    worst_lag: Lag = NO_LAG


def aggregate(rules: Rules, records: list[bytes]) -> Partial:
    """Parse and aggregate consecutive records of one partition. This function runs as a task.

    Exceptions from the user's `parse` and `reduce` propagate.
    """
    result = Partial()
    cells = result.cells
    overlap = rules.size_s / rules.slide_s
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
            event_time, key, value = event
            event_s = seconds(event_time)
            # The event belongs to all windows numbered from `first_window` to `last_window`.
            last_window = math.floor(event_s / rules.slide_s)
            if overlap.is_integer():
                # However its time is rounded, each event is in the same number of windows.
                first_window = last_window - int(overlap) + 1
            else:
                # Subtract before dividing, to avoid rounding. For time 4, size 7 and slide 3,
                # (4 - 7) / 3 is exactly -1, but 4/3 - 7/3 is slightly less and would floor to -2.
                last_ended = math.floor((event_s - rules.size_s) / rules.slide_s)
                first_window = min(last_window, last_ended + 1)
        except Exception as error:
            error.add_note(f"the error occurred in this record of the stream: {record[:200]!r}")
            raise
        for number in range(first_window, last_window + 1):
            if rules.end_s(number) <= result.latest_s - rules.lateness_s:
                if number == first_window:
                    result.late += 1
                    lag = result.latest_s - rules.end_s(number), result.latest_s
                    result.worst_lag = max(result.worst_lag, lag)
            elif (cell := cells.get((number, key))) is None:
                cells[number, key] = Cell(1, int(number == first_window), value)
            else:
                cell.count += 1
                if number == first_window:
                    cell.firsts += 1
                cell.value = rules.reduce(cell.value, value)
        result.latest_s = max(result.latest_s, event_s)
    return result


def seconds(time: float | datetime) -> float:
    """Return `time` in seconds since 1970. A naive datetime is UTC, so that all machines agree."""
    if isinstance(time, datetime):
        return (time if time.tzinfo else time.replace(tzinfo=UTC)).timestamp()
    return float(time)


@dataclass
class OpenWindows:
    """The incomplete windows of a stream, which are those that end after the watermark."""

    watermark_s: float = -math.inf
    late: int = 0
    """The number of events so far that were too late for at least one window."""
    _cells: dict[int, dict[Any, Cell]] = field(default_factory=dict)
    """The cells, by window number and then by key."""
    _latest_s: float = -math.inf
    _partitions_s: dict[Hashable, float] = field(default_factory=dict)
    """The latest event time of each partition that is being read."""
    worst_lag: Lag = NO_LAG

    def add(self, rules: Rules, partition: Hashable, partial: Partial) -> None:
        """Merge the aggregate of the next chunk of `partition` into the windows."""
        # The task knew only its own chunk. If earlier chunks had already closed a window, all of
        # this chunk's events in that window are late.
        previous_latest_s = self._partitions_s.get(partition, -math.inf)
        closed_until_s = max(self.watermark_s, previous_latest_s - rules.lateness_s)
        clock_s = closed_until_s + rules.lateness_s
        self.late += partial.late
        self.worst_lag = max(self.worst_lag, partial.worst_lag)
        for (number, key), new_cell in partial.cells.items():
            if rules.end_s(number) <= closed_until_s:
                self.late += new_cell.firsts
                self.worst_lag = max(self.worst_lag, (clock_s - rules.end_s(number), clock_s))
            elif (
                cell := self._cells.setdefault(number, {}).setdefault(key, new_cell)
            ) is not new_cell:
                cell.count += new_cell.count
                cell.value = rules.reduce(cell.value, new_cell.value)
        self._partitions_s[partition] = max(previous_latest_s, partial.latest_s)
        self._latest_s = max(self._latest_s, partial.latest_s)

    def close(self, rules: Rules, behind: Iterable[Hashable], ended: bool) -> list[Window]:
        """Advance the watermark, then remove and return the complete windows, by time and key.

        `behind` lists the partitions that have unread records. If `ended` is true, the source has
        ended and every window is complete.
        """
        self._partitions_s = {
            partition: self._partitions_s.get(partition, -math.inf) for partition in behind
        }
        reached_s = min(self._partitions_s.values(), default=self._latest_s)
        watermark_s = math.inf if ended else reached_s - rules.lateness_s
        self.watermark_s = max(self.watermark_s, watermark_s)
        closed: list[Window] = []
        for number in sorted(
            number for number in self._cells if rules.end_s(number) <= self.watermark_s
        ):
            cells = self._cells.pop(number)
            start = number * rules.slide_s
            end = rules.end_s(number)
            closed += [
                Window(start, end, key, cells[key].count, cells[key].value)
                for key in _in_order(list(cells))
            ]
        return closed


def _in_order(keys: list[Any]) -> list[Any]:
    try:
        return sorted(keys)
    except TypeError:
        # Keys that can't be compared stay in their order of arrival.
        return keys
