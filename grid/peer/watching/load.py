"""Measures how busy this machine's processors, memory and connections are.

Nothing is measured until somebody asks. A rate is the average since the previous measurement.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import trio

from grid.platform.resources import Counters
from grid.protocol.occupancy import Load
from grid.transport.meter import Traffic

INTERVAL_S: Final = 1.0
"""The shortest time between two measurements. Processor time is counted in steps of 10 ms."""


class LoadMeter:
    """The load of this machine."""

    def __init__(self, counters: Callable[[], Counters], traffic: Callable[[], Traffic]) -> None:
        self._counters, self._traffic = counters, traffic
        self._last = trio.current_time(), counters(), Traffic()
        self._load: Load | None = None

    def read(self) -> Load:
        """Return the current load."""
        then_s, old, old_traffic = self._last
        if self._load is None or trio.current_time() - then_s >= INTERVAL_S:
            self._last = now_s, new, traffic = (
                trio.current_time(),
                self._counters(),
                self._traffic(),
            )
            seconds, cpu_s = max(now_s - then_s, INTERVAL_S), new.cpu_s - old.cpu_s
            busy = 1 - (new.idle_s - old.idle_s) / cpu_s if cpu_s > 0 else 0.0
            self._load = Load(
                round(min(max(busy, 0.0), 1.0), 3),
                new.memory_used,
                new.memory_total,
                round((traffic.sent_bytes - old_traffic.sent_bytes) / seconds),
                round((traffic.received_bytes - old_traffic.received_bytes) / seconds),
            )
        return self._load
