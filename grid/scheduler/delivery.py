"""Decides when the results of a stage are sent to the *reader*, the process that waits for them.

The leader keeps one `Delivery` for each stage (see `producer.py`). An ordered stage delivers its
results in the order of its tasks, without gaps. An unordered stage delivers them as they arrive.
Each task is delivered once.

The reader may be slow, so there is flow control. The credit (`CREDIT_BYTES`) limits how many bytes
can be sent but not yet consumed. Delivery pauses at that limit. Results are sent in *items*, each
of which holds the outcome of consecutive tasks. The last item before the pause may exceed the
credit, so an item of any size can be delivered.

This module does no I/O, and never looks inside an item.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from typing import Generic, TypeVar

from grid.protocol import limits

T = TypeVar("T")


class Delivery(Generic[T]):
    """The results of one stage that have not been sent yet."""

    def __init__(self, ordered: bool, credit_bytes: int = limits.CREDIT_BYTES) -> None:
        self._ordered = ordered
        self._credit_bytes = credit_bytes
        self._waiting: dict[int, tuple[int, int, T]] = {}
        """The results of an ordered stage, as lo -> (hi, size, item)."""
        self._queue: deque[tuple[int, int, int, T]] = deque()
        """The results of an unordered stage, as (lo, hi, size, item)."""
        self.next = 0
        """The next task that an ordered stage will deliver."""
        self.sent = 0
        """The number of tasks whose outcomes have been sent."""
        self.underway_bytes = 0
        """The number of bytes that were sent and have not been consumed yet."""

    def add(self, lo: int, hi: int, size: int, item: T) -> None:
        """Add the outcome of tasks [lo, hi). Its `size` in bytes will count against the credit."""
        assert lo < hi, f"the range of tasks [{lo}, {hi}) is empty"
        if self._ordered:
            assert lo >= self.next, f"task {lo} was delivered already; the next is {self.next}"
            assert lo not in self._waiting, f"task {lo} was added twice"
            self._waiting[lo] = (hi, size, item)
        else:
            self._queue.append((lo, hi, size, item))

    def ready(self) -> Iterator[tuple[int, int, T]]:
        """Remove and yield each (lo, hi, item) that the order and the credit allow to be sent."""
        while self.underway_bytes < self._credit_bytes:
            if self._ordered:
                entry = self._waiting.pop(self.next, None)
                if entry is None:
                    return
                lo = self.next
                (hi, size, item) = entry
                self.next = hi
            elif self._queue:
                lo, hi, size, item = self._queue.popleft()
            else:
                return
            self.sent += hi - lo
            self.underway_bytes += size
            yield lo, hi, item

    def consumed(self, size: int) -> None:
        """Note that the reader has consumed `size` bytes, which frees that much credit."""
        self.underway_bytes = max(0, self.underway_bytes - size)

    def waiting(self) -> Iterator[T]:
        """Yield the unsent items, starting with the one that will be needed last."""
        if self._ordered:
            for lo in sorted(self._waiting, reverse=True):
                yield self._waiting[lo][2]
        else:
            for entry in reversed(self._queue):
                yield entry[3]
