"""A real-time clock that leaves out stalls, for peers that share one process and real sockets.

The product's timeouts last a few seconds, and a busy machine can stop a process for longer. A test
gets this clock from a fixture among its own arguments, where pytest-trio looks for it.
"""

from __future__ import annotations

import time

import trio

STEP_S_MAX = 0.02
"""The most that the clock advances between two readings. It is far below any timeout."""
WORK_SHARE = 0.02
"""The share of its working time that counts. Up to fifty peers take turns in the process, and each
would otherwise have to wait for the work of all others.
"""


class SteadyClock(trio.abc.Clock):
    """Follows real time while the process waits, and hardly moves while it works or stalls."""

    def __init__(self) -> None:
        self._now_s = 0.0
        self._read_s = time.perf_counter()
        self._is_waiting = False

    def start_clock(self) -> None:
        pass

    def current_time(self) -> float:
        before_s, self._read_s = self._read_s, time.perf_counter()
        share = 1.0 if self._is_waiting else WORK_SHARE
        self._now_s += share * min(self._read_s - before_s, STEP_S_MAX)
        self._is_waiting = False
        return self._now_s

    def deadline_to_sleep_time(self, deadline: float) -> float:
        # An idle process has to keep reading the clock, or its wait would count as a stall.
        sleep_s = min(deadline - self.current_time(), STEP_S_MAX)
        self._is_waiting = True
        return sleep_s
