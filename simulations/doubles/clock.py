"""The simulation's clock, which stands still while any task can run, and then jumps to the next
deadline.

It behaves like `trio.testing.MockClock(autojump_threshold=0)`, but never reads the real clock. It
starts at 0. If no task can run and no deadline is left, the clock raises an error, because trio
would otherwise wait for I/O forever.
"""

from __future__ import annotations

import math

import trio
from trio._core._run import GLOBAL_RUN_CONTEXT

IDLE_MAX = 1_000
"""The number of consecutive polls for I/O without any deadline, after which the run counts as
stuck.
"""
FOR_EVER_S = 999_999.0
"""The sleep time reported to trio. It is huge because the clock jumps to deadlines instead."""


class WorldClock(trio.abc.Clock):
    """The clock of one simulation run."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self._idle = 0

    def start_clock(self) -> None:
        """See `trio.abc.Clock`."""
        GLOBAL_RUN_CONTEXT.runner.clock_autojump_threshold = 0

    def current_time(self) -> float:
        """See `trio.abc.Clock`."""
        return self.now_s

    def deadline_to_sleep_time(self, deadline: float) -> float:
        """See `trio.abc.Clock`."""
        return 0.0 if deadline <= self.now_s else FOR_EVER_S

    def _autojump(self) -> None:
        """Called by trio when nothing can run."""
        deadline = GLOBAL_RUN_CONTEXT.runner.deadlines.next_deadline()
        if deadline < math.inf:
            self.now_s, self._idle = max(self.now_s, deadline), 0
            return
        # trio is about to poll for I/O, which may still wake a task.
        self._idle += 1
        if self._idle > IDLE_MAX:
            raise AssertionError("the simulation is stuck: no task can run or has a deadline")
