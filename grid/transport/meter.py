"""Counts the traffic between peers, and estimates the throughput of file transfers.

The estimate comes from timing the transfers themselves, and so needs no test traffic. The transport
uses it, for example, to decide whether to compress data.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final

import trio

WINDOW_S: Final = 4.0
"""The accumulated bytes and time are halved whenever the time exceeds this value, so recent
transfers weigh more than old ones.
"""
METERED_BYTES_MIN: Final = 1 << 16
"""Smaller transfers are ignored, because their duration reflects latency and not bandwidth."""


@dataclass(slots=True)
class Traffic:
    """Running totals of the bytes in frames, without the overhead of framing and encryption."""

    sent_bytes: int = 0
    received_bytes: int = 0


class Meter:
    """The combined throughput of concurrent transfers. Time without any transfer is not counted."""

    def __init__(self) -> None:
        self._running_transfers = 0
        self._since_s = 0.0
        self._busy_s = 0.0
        self._bytes = 0.0

    async def measure(self, read: Callable[[], Awaitable[bytes]], length: int) -> bytes:
        """Await `read`, which requests `length` bytes, and return its result after timing it."""
        if length < METERED_BYTES_MIN:
            return await read()
        data = b""
        self.begin()
        try:
            data = await read()
        finally:
            self.end(len(data))
        return data

    def begin(self) -> None:
        """Record the start of a transfer."""
        self._count()
        self._running_transfers += 1

    def end(self, size: int) -> None:
        """Record the end of a transfer that moved `size` bytes."""
        self._count()
        self._running_transfers -= 1
        self._bytes += size
        if self._busy_s > WINDOW_S:
            self._busy_s /= 2
            self._bytes /= 2

    def _count(self) -> None:
        """Add the time since the last call to the busy time, if a transfer was running."""
        now_s = trio.current_time()
        if self._running_transfers:
            self._busy_s += now_s - self._since_s
        self._since_s = now_s

    @property
    def bytes_per_s(self) -> float | None:
        """The estimated throughput, or None if no bytes have been measured yet."""
        return self._bytes / max(self._busy_s, 1e-6) if self._bytes else None
