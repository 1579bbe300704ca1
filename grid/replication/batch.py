"""Packs the events that a leader proposes into log entries, and tracks them until they commit.

A job's log is replicated with Raft on several peers, called members. Each entry of the log costs
every member a message and an fsync, so several events share one entry. The leader adds events to a
`Batch`, and `raft_loop.py` takes them out as entries when they are due. Events keep their order.
This module does no I/O.

- An ordinary event is due at once if no earlier entry is waiting to be committed. Otherwise it is
  due after `BATCH_DELAY_S`.
- A patient event is one that no caller is waiting for. It is sent with the next ordinary event, or
  after `PATIENCE_S`. A steady stream of such events is sent only once in `PAUSE_S`.
- All queued events are due at once when they reach `BATCH_BYTES`.

When the leadership ends, all uncommitted events are marked as lost. The next leader may or may not
commit them.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections import deque
from collections.abc import Sequence
from itertools import accumulate
from typing import Final

import msgspec

from grid.protocol import codec
from grid.replication.raft.limits import ENTRY_BYTES_MAX

BATCH_DELAY_S: Final = 0.02
"""The time for which new events are held back while an earlier entry is uncommitted. It is about as
long as an fsync plus a network round trip.
"""
PATIENCE_S: Final = 0.1
"""The delay of a patient event, such as a task's result, after a quiet time.

The delay has a cost: if the leader dies, the queued results from its own workers are lost. The
benefit is that there are fewer entries. The other members therefore spend less time on messages and
fsyncs, and more on their tasks.
"""
PAUSE_S: Final = 0.5
"""After a proposal, patient events stay queued for this long, unless a caller starts to wait for
them. Each proposal wakes several threads on every member, and so delays the calls of a busy job.
"""
BATCH_BYTES: Final = 256 << 10
"""The maximum total size of the events that share one entry. An event that exceeds this size gets
an entry of its own.
"""
BATCH_EVENTS: Final = 64
"""The maximum number of events in one entry. The catalogue of `grid://` derives the versions of
files from this number, so all releases must agree on it.
"""
EVENT_BYTES_MAX: Final = ENTRY_BYTES_MAX - 5
"""The size of the largest event. The header of the array around it takes up to 5 bytes."""
PENDING_BYTES_MAX: Final = 8 << 20
"""`Replica.room` makes its callers wait while the uncommitted events take more bytes than this."""


class Batch:
    """The queue of events that one member has proposed.

    Each event gets a sequence number. The numbers start at 1 and are not reset when the member
    becomes leader again.
    """

    def __init__(self) -> None:
        self.issued = 0
        """The sequence number of the newest event."""
        self.committed = 0
        """All events up to this sequence number are either committed or lost (see `is_lost`)."""
        self.pending_bytes = 0
        self._lost: list[tuple[int, int]] = []
        """The ranges (after, last] of sequence numbers that were uncommitted when a leadership
        ended.
        """
        self._waiting: list[bytes] = []
        """The encoded events that are not in the log yet. The last one has the number `issued`."""
        self._waiting_bytes = 0
        self._in_flight: deque[tuple[int, int, int]] = deque()
        """The log index, the last sequence number and the size of each uncommitted entry."""
        self._due_s = math.inf
        self._urgent = False
        """True if a caller is waiting for one of the queued events."""
        self._quick_until_s = self._added_s = self._paused_until_s = -math.inf
        """The end of `be_quick`, the time of the last `add`, and the end of `PAUSE_S`."""

    def add(self, events: Sequence[object], now_s: float, patient: bool = False) -> int:
        """Queue `events`, and return the sequence number of the last one.

        If any event is too large, this raises ValueError and queues none of them.
        """
        encoded = list(map(codec.encode, events))
        size = sum(map(len, encoded))
        if size > EVENT_BYTES_MAX and max(map(len, encoded)) > EVENT_BYTES_MAX:
            raise ValueError(f"an event does not fit into a log entry of {ENTRY_BYTES_MAX} bytes")
        self.issued += len(encoded)
        self._waiting += encoded
        self._waiting_bytes += size
        self.pending_bytes += size
        self._added_s = now_s
        if self._waiting and patient and now_s >= self._quick_until_s:
            self._due_s = min(self._due_s, now_s + PATIENCE_S)
        else:
            self.hurry(now_s)
        return self.issued

    def hurry(self, now_s: float, patient: bool = False) -> None:
        """Treat all queued events as ordinary ones, because a caller has started to wait for them.

        A `patient` caller only ends the pause, and lets the events wait for `PATIENCE_S`.
        """
        self._paused_until_s = -math.inf
        if self._waiting and not patient:
            self._urgent = True
            self._due_s = min(self._due_s, now_s + BATCH_DELAY_S)

    def be_quick(self, now_s: float, for_s: float) -> None:
        """Treat patient events as ordinary ones for the next `for_s` seconds."""
        self._quick_until_s = now_s + for_s
        self.hurry(now_s)

    def waits(self, sequence: int) -> bool:
        """Return whether the event with this sequence number is still queued."""
        return bool(self._waiting) and sequence > self.issued - len(self._waiting)

    def due_s(self) -> float:
        """Return the time at which the queued events should be proposed, or inf if there are
        none. -inf means at once.
        """
        if not self._waiting:
            return math.inf
        return (
            -math.inf
            if (self._urgent and not self._in_flight) or self._waiting_bytes >= BATCH_BYTES
            else max(self._due_s, self._paused_until_s)
        )

    def entries(self) -> list[tuple[bytes, int]]:
        """Pack all queued events into entries, and return each one's payload and last sequence
        number.

        The events stay queued until the caller has appended the entries to the log and called
        `proposed`.
        """
        entries: list[tuple[bytes, int]] = []
        waiting = self._waiting
        packed_count = 0
        while next_events := waiting[packed_count : packed_count + BATCH_EVENTS]:
            # Take as many events as fit into `BATCH_BYTES`, but at least one.
            count = max(1, bisect_right(list(accumulate(map(len, next_events))), BATCH_BYTES))
            packed_count += count
            payload = codec.encode(list(map(msgspec.Raw, next_events[:count])))
            entries.append((payload, self.issued - len(waiting) + packed_count))
        return entries

    def proposed(self, first_index: int, entries: Sequence[tuple[bytes, int]]) -> None:
        """Record that `entries` were appended to the log, starting at `first_index`."""
        for index, (payload, last) in enumerate(entries, first_index):
            self._in_flight.append((index, last, len(payload)))
        self._forget_waiting()
        self._paused_until_s = self._added_s + PAUSE_S
        self.pending_bytes = sum(size for _, _, size in self._in_flight)

    def applied(self, index: int) -> None:
        """Record that the log is committed and applied up to entry `index`."""
        while self._in_flight and self._in_flight[0][0] <= index:
            _, self.committed, size = self._in_flight.popleft()
            self.pending_bytes -= size

    def lose(self) -> None:
        """Mark all uncommitted events as lost, because the leadership has ended."""
        if self.issued > self.committed:
            self._lost.append((self.committed, self.issued))
        self.committed = self.issued
        self._in_flight.clear()
        self._forget_waiting()
        self.pending_bytes = 0

    def _forget_waiting(self) -> None:
        self._waiting.clear()
        self._waiting_bytes = 0
        self._due_s = math.inf
        self._urgent = False

    def is_lost(self, sequence: int) -> bool:
        """Return whether the event was still uncommitted when its leadership ended."""
        return any(after < sequence <= last for after, last in self._lost)
