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
STALE_S: Final = 240.0
"""No average over a longer time is reported. A view of 1,000 machines asks each more often."""


class LoadMeter:
    """The load of this machine."""

    def __init__(self, counters: Callable[[], Counters], traffic: Callable[[], Traffic]) -> None:
        self._counters = counters
        self._traffic = traffic
        self._last = trio.current_time(), counters(), Traffic()
        """The time, the counters and the traffic of the previous measurement."""
        self._load: Load | None = None
        self._due_s = trio.current_time()

    def read(self) -> Load | None:
        """Return the current load.

        If nobody has asked for over `STALE_S`, return None until the next measurement is due.
        """
        now_s = trio.current_time()
        if now_s < self._due_s:
            return self._load
        then_s, old_counters, old_traffic = self._last
        counters = self._counters()
        traffic = self._traffic()
        self._last, self._due_s = (now_s, counters, traffic), now_s + INTERVAL_S
        seconds = max(now_s - then_s, INTERVAL_S)
        cpu_s = counters.cpu_s - old_counters.cpu_s
        busy_share = _share(cpu_s - (counters.idle_s - old_counters.idle_s), cpu_s)
        grid_share = min(busy_share, _share(counters.own_s - old_counters.own_s, cpu_s))
        received_bytes = traffic.received_bytes - old_traffic.received_bytes
        load = Load(
            cpu=busy_share,
            memory_used=counters.memory_used,
            memory_total=counters.memory_total,
            sent_bytes_per_s=round((traffic.sent_bytes - old_traffic.sent_bytes) / seconds),
            received_bytes_per_s=round(received_bytes / seconds),
            grid_cpu=grid_share if counters.own_s else None,
            disk_free=counters.disk_free,
        )
        self._load = load if seconds <= STALE_S else None
        return self._load


def _share(part: float, whole: float) -> float:
    return round(min(max(part / whole, 0.0), 1.0), 3) if whole > 0 else 0.0
