"""How fast blobs arrive or leave, by those that have. Nothing is sent to find out."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

import trio

WINDOW_S: Final = 4.0
"""Seconds of transfers that count in full; earlier ones count half as much for each further
window.
"""
METERED_BYTES_MIN: Final = 1 << 16
"""Shorter reads tell of a link's delay, not of how much it carries."""


class Meter:
    """Bytes per second of all transfers together, while there are any."""

    def __init__(self) -> None:
        self._under_way = 0
        self._since_s = 0.0
        self._busy_s = 0.0
        self._bytes = 0.0

    async def measure(self, read: Callable[[], Awaitable[bytes]], length: int) -> bytes:
        """Return what a read of `length` bytes brings, and count it."""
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
        """A transfer is under way."""
        self._count()
        self._under_way += 1

    def end(self, size: int) -> None:
        """It has brought so many bytes."""
        self._count()
        self._under_way -= 1
        self._bytes += size
        if self._busy_s > WINDOW_S:
            self._busy_s /= 2
            self._bytes /= 2

    def _count(self) -> None:
        now_s = trio.current_time()
        if self._under_way:
            self._busy_s += now_s - self._since_s
        self._since_s = now_s

    @property
    def bytes_per_s(self) -> float | None:
        """None while nothing has arrived."""
        return self._bytes / max(self._busy_s, 1e-6) if self._bytes else None
