"""Events on their way into a replicated log: numbered, batched into entries, and followed until
they are committed.

Rules:
- order is kept;
- an event leaves at once if no other is on its way, else after BATCH_DELAY_S or with BATCH_BYTES;
- events that nobody waits for (`patient`) leave with others or after PATIENCE_S;
- a leadership that ends loses what was not committed, and those who wait for it are told that
  nobody knows its fate.

No I/O.
"""

from __future__ import annotations

import math
import struct
from collections import deque
from collections.abc import Sequence
from typing import Final

from grid.protocol import codec
from grid.replication.raft.limits import ENTRY_BYTES_MAX

BATCH_DELAY_S: Final = 0.02
"""How long events wait to be sent together while others are on their way: about as long as an fsync
and a round trip take."""
PATIENCE_S: Final = 0.1
"""How long results may wait for other events while nothing behind them is to be shown. If the
leader dies, so much of its own workers' time is lost. In return there are fewer batches, each of
which costs every replica a message, an fsync and an answer, at the expense of its tasks."""
BATCH_BYTES: Final = 256 << 10
"""Per entry. A larger event goes alone."""
BATCH_EVENTS: Final = 64
"""Per entry. A replica applies an entry's events without a pause, which holds up everything else in
its process for some tenths of a millisecond."""
PENDING_BYTES_MAX: Final = 8 << 20
"""Not committed. With more than this, callers of `room` wait."""


class Batch:
    """The events that one member proposes.

    Their numbers grow from 1 through all its leaderships.
    """

    def __init__(self) -> None:
        self.issued = 0
        self.committed = 0
        self.pending_bytes = 0
        # (after, up to): their fate is unknown; one for each leadership that ended early
        self._lost: list[tuple[int, int]] = []
        self._waiting: deque[tuple[int, bytes]] = deque()  # (sequence, encoded event)
        self._waiting_bytes = 0
        self._flying: deque[tuple[int, int, int]] = deque()  # (entry's index, last sequence, bytes)
        self._due_s = math.inf
        self._urgent = False  # somebody waits for what is in _waiting
        self._quick_until_s = -math.inf

    def add(self, events: Sequence[object], now_s: float, patient: bool = False) -> int:
        """Take events and return the number of the last one.

        Raises ValueError if one is too large; then none is taken.
        """
        encoded = list(map(codec.encode, events))
        if encoded and max(map(len, encoded)) + 5 > ENTRY_BYTES_MAX:
            raise ValueError(f"an event of more than {ENTRY_BYTES_MAX} bytes")
        for data in encoded:
            self.issued += 1
            self._waiting.append((self.issued, data))
            self._waiting_bytes += len(data)
            self.pending_bytes += len(data)
        if self._waiting and patient and now_s >= self._quick_until_s:
            self._due_s = min(self._due_s, now_s + PATIENCE_S)
        else:
            self.hurry(now_s)
        return self.issued

    def hurry(self, now_s: float) -> None:
        """Somebody waits for the events that have not left yet."""
        if self._waiting:
            self._urgent = True
            self._due_s = min(self._due_s, now_s + BATCH_DELAY_S)

    def be_quick(self, now_s: float, for_s: float) -> None:
        """For some time, treat every event as waited for."""
        self._quick_until_s = now_s + for_s
        self.hurry(now_s)

    def waits(self, sequence: int) -> bool:
        """Return whether `entries` has not yet returned that event."""
        return bool(self._waiting) and sequence >= self._waiting[0][0]

    def due_s(self) -> float:
        """Return when to call `entries` next."""
        if not self._waiting:
            return math.inf
        return (
            -math.inf
            if (self._urgent and not self._flying) or self._waiting_bytes >= BATCH_BYTES
            else self._due_s
        )

    def entries(self) -> list[tuple[bytes, int]]:
        """Return (payload, last sequence) of all waiting events, as entries.

        Propose them now, then call `proposed`.
        """
        entries: list[tuple[bytes, int]] = []
        part: list[bytes] = []
        size = 0
        for number, data in self._waiting:
            if part and (size + len(data) > BATCH_BYTES or len(part) >= BATCH_EVENTS):
                entries.append((_join(part), number - 1))
                part, size = [], 0
            part.append(data)
            size += len(data)
        if part:
            entries.append((_join(part), self._waiting[-1][0]))
        return entries

    def proposed(self, first_index: int, entries: Sequence[tuple[bytes, int]]) -> None:
        """The entries are in the log from this index on."""
        for index, (payload, last) in enumerate(entries, first_index):
            self._flying.append((index, last, len(payload)))
        self._forget_waiting()
        self.pending_bytes = sum(size for _, _, size in self._flying)

    def applied(self, index: int) -> None:
        """Entry `index` is committed and applied."""
        while self._flying and self._flying[0][0] <= index:
            _, self.committed, size = self._flying.popleft()
            self.pending_bytes -= size

    def lose(self) -> None:
        """The leadership ended."""
        if self.issued > self.committed:
            self._lost.append((self.committed, self.issued))
        self.committed = self.issued
        self._flying.clear()
        self._forget_waiting()
        self.pending_bytes = 0

    def _forget_waiting(self) -> None:
        self._waiting.clear()
        self._waiting_bytes = 0
        self._due_s = math.inf
        self._urgent = False

    def is_lost(self, sequence: int) -> bool:
        """Return whether nobody will ever know what became of that event."""
        return any(after < sequence <= last for after, last in self._lost)


def _join(encoded: list[bytes]) -> bytes:
    """Return an array of these values, as `events.encode` does (msgpack: fixarray, array 16)."""
    count = len(encoded)
    assert 0 < count < 1 << 16
    head = bytes([0x90 | count]) if count < 16 else b"\xdc" + struct.pack(">H", count)
    return head + b"".join(encoded)
