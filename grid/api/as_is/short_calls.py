"""Keeps calls that are too short to gain from the grid in their pool's own processes.

**The problem.** Sending a call to another machine takes a few milliseconds. An optimizer that maps
a cheap function over a small population, thousands of times, would spend most of its time on that.

**The approach.** A function's calls begin on the grid. `Pace` asks the leader from time to time how
long the latest tasks have run. If they were short, further calls go through the pool's `LocalLane`,
which measures them in turn. Once they take longer, they return to the grid.

At the start of a job, only one worker has imported the script's packages. A call that went to any
other would hold its map up for seconds. The first calls are therefore sent one at a time for as
long as they return at once (`SlowStart`), so that short ones are recognised before other workers
start.

A program may pass to much longer calls at any moment, and thousands may be made before the first
has ended. The lane therefore holds only one call more than the pool has processes. If no place
becomes free at once, the calls are evidently long.

Local calls are not in the job's log, so a script that is restarted on another machine runs them
again. The leader counts only tasks that have really run, so recorded results, which arrive at once,
never make long calls look short. The log matches calls by their arguments, and so it doesn't
matter that the two runs keep different calls local.
"""

from __future__ import annotations

import functools
import threading
import time
from concurrent.futures import Future
from typing import Any, Final

from grid.api.as_is.leftovers import Leftovers
from grid.api.session.current import current
from grid.ipc import wire

FUNCTIONS_MAX: Final = 256
"""The number of functions whose pace is remembered."""
TRAVEL_S: Final = 0.002
SENDING_S: Final = 0.00025
"""A call is short if it takes less than `TRAVEL_S`, plus `SENDING_S` for each process of its pool.
The first is the delay that the grid adds to a call. The second is the script's own work for one, so
shorter calls could not keep more processes busy than the pool has.
"""
SAMPLE_CALLS: Final = 32
SAMPLE_S: Final = 0.05
"""A measurement covers at least this many calls, and at least this time."""
FIRST_CALL_S: Final = 0.1
ROUND_TRIP_S: Final = 0.008
"""The slow start ends once its calls have taken longer than `FIRST_CALL_S`, plus this for each."""
WAIT_S: Final = 0.05
"""The longest wait for a place in a `LocalLane`."""
EXCESS_MAX: Final = 16
"""Calls return to the grid once they have exceeded their limit by this many times that limit in
all. A single pause of the machine therefore doesn't send them back.
"""


class Pace:
    """The state of one function's calls, in all pools of the script."""

    def __init__(self) -> None:
        self.is_short = False
        self.mean_s = 0.0
        """The mean duration in the last measurement."""
        self._totals: tuple[int, int] | None = None
        """The job's number of finished tasks and their microseconds, when the measurement began."""
        self._asked_s = 0.0
        self._sent = 0

    def note_sent(self, processes: int) -> bool:
        """Count a call that goes to the grid, and measure if that is due. Raises GridError.

        Return True if that has shown the calls to be short.
        """
        self.is_short = False
        self._sent += 1
        is_due = self._sent >= SAMPLE_CALLS and time.monotonic() > self._asked_s + SAMPLE_S
        if not is_due or not current().setup.counts_work:
            return False
        self._sent, self._asked_s = 0, time.monotonic()
        tasks, busy_us = map(int, current().requests.ask(wire.CountWork).text.split())
        if self._totals is not None:
            new_tasks = tasks - self._totals[0]
            if new_tasks < SAMPLE_CALLS // 2:
                return False
            self.mean_s = (busy_us - self._totals[1]) / new_tasks / 1e6
            self.is_short = self.mean_s < limit_s(processes)
        self._totals = None if self.is_short else (tasks, busy_us)
        return self.is_short


class SlowStart:
    """Lets the script wait for each of its first calls, until one of them is late."""

    def __init__(self) -> None:
        self._calls_left = 4 * SAMPLE_CALLS
        """The first measurement takes two samples, and noise may spoil it."""
        self._allowance_s = FIRST_CALL_S

    def wait_for(self, future: Future[Any]) -> None:
        """Wait briefly for a call that has just been sent, unless the slow start is over."""
        if self._calls_left <= 0 or not current().setup.counts_work:
            return
        ended = threading.Event()
        future.add_done_callback(lambda _: ended.set())
        began_s = time.monotonic()
        self._calls_left = self._calls_left - 1 if ended.wait(self._allowance_s) else 0
        self._allowance_s += ROUND_TRIP_S - (time.monotonic() - began_s)


SLOW_START: Final = SlowStart()


@functools.lru_cache(FUNCTIONS_MAX)
def pace_of(name: str) -> Pace:
    """Return the pace of the function with this name. The cache keeps it between calls."""
    return Pace()


def limit_s(processes: int) -> float:
    """Return the duration below which the calls of a pool with this many processes are short."""
    return TRAVEL_S + SENDING_S * processes


class LocalLane:
    """The way of short calls into one pool's own processes, each of which has a copy of it.

    `context` is the pool's multiprocessing context. The script calls `admit`, and a process of the
    pool then calls `run`. They communicate through semaphores, because the pool's results go
    straight to the program.
    """

    def __init__(self, context: Any, processes: int) -> None:
        self.processes = processes
        self.leftovers = Leftovers()
        """Each of the pool's processes uses its own copy of this."""
        self._places = context.Semaphore(processes + 1)
        self._overruns = context.Semaphore(0)
        """A call adds one to this for each time that its duration contains the limit."""
        self._excess = 0

    def admit(self) -> bool:
        """Take a place for one call. Return False instead if the calls have become long."""
        while self._overruns.acquire(False):  # noqa: FBT003
            self._excess += 1
        if self._excess < EXCESS_MAX and self._places.acquire(timeout=WAIT_S):
            self._excess = max(0, self._excess - 1)
            return True
        self._excess = 0
        return False

    def run(self, call: Any) -> Any:
        """Make a call that has been admitted, which is (function, args, kwargs)."""
        function, args, kwargs = call
        began_s = time.monotonic()
        try:
            return function(*args, **kwargs)
        finally:
            overruns = int((time.monotonic() - began_s) / limit_s(self.processes))
            for _ in range(min(overruns, EXCESS_MAX)):
                self._overruns.release()
            self._places.release()
