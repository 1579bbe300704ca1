"""A real-time clock that leaves out stalls, for peers that share one process and real sockets.

The product's timeouts last a few seconds, and a busy machine can stop a process for longer. A test
gets this clock from a fixture among its own arguments, where pytest-trio looks for it.
"""

from __future__ import annotations

import time

import trio

STEP_S_MAX = 0.02
"""The most that the clock advances between two readings. It is far below any timeout."""


class SteadyClock(trio.abc.Clock):
    """Follows real time while the process runs, and stands still while the process does."""

    def __init__(self) -> None:
        self._now_s = 0.0
        self._read_s = time.perf_counter()

    def start_clock(self) -> None:
        pass

    def current_time(self) -> float:
        before_s, self._read_s = self._read_s, time.perf_counter()
        self._now_s += min(self._read_s - before_s, STEP_S_MAX)
        return self._now_s

    def deadline_to_sleep_time(self, deadline: float) -> float:
        # An idle process has to keep reading the clock, or its wait would count as a stall.
        return min(deadline - self.current_time(), STEP_S_MAX)
