"""Tells the peer which of a worker's tasks were slow or have failed, and with which arguments.

The job's trace and a failed task's error show the task's arguments, which only the worker can read.
To *describe* a task is to send a `wire.Slow` message with a short text of its arguments and its
time so far. That costs far more than a trivial task, so most tasks are never described.

Finding the slow tasks. The loop in `tasks.py` runs a bundle (a batch of tasks) in *groups*, and
reads the clock only between groups:

- A task of about a millisecond or more forms a group of its own, and is therefore timed exactly.
- A larger group consists of tasks that were expected to be trivial. While it runs, a background
  thread (the clock thread) works like a sampling profiler. It reads the index of the running task,
  and charges the time since its last sample to that task. That also works for a task that holds the
  GIL in C, because the waiting clock thread gets the GIL before the next task starts.

For example, tasks 100 to 163 form a group, and task 120 takes a second. The samples find 120
running, and describe it once it has run for `SLOW_NS`. When it has ended, it is described again
with its whole time. The other 63 tasks cause no message.

Surviving a crash. A task that crashes its worker, or is killed while it holds the GIL, can't be
described afterwards. A task in a group of its own is therefore *announced*, which means described
before it starts, in these cases:

- It is a retry or the worker's first task. That covers the reruns after a crash or lack of memory.
- It follows a slow task, and so is probably slow too.
- A rate limit allows it (see `ANNOUNCE_NS`).

The main thread calls `open` and `close` around a bundle, and `start` and `ended` around a group.
The clock thread calls `watch`. Either thread may hold the lock of the `Reporter` during a call.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Final

from grid.ipc import wire
from grid.platform.processes import own_cpu_us

SLOW_NS: Final = 20_000_000
SLOW_NS_MAX: Final = 500_000_000
"""A task is slow if it takes `SLOW_NS`. The trace keeps only the slowest tasks, so once it is full,
the peer raises that threshold by setting `wire.Run.slow_us`, at most to `SLOW_NS_MAX`.

The peer does so only for short tasks that would run again after a crash. Such a retry is always
announced, so their first attempts need no announcements while `slow_us` is set.
"""
ANNOUNCE_NS: Final = 200_000_000
"""The average interval between announcements of fast tasks, which keeps their cost near 0.1 %. It
is `SLOW_NS` for tasks with a time limit, since those don't run again after they were killed.
"""
SAVED_NS_MAX: Final = 20 * ANNOUNCE_NS
"""Unused intervals add up to at most this time, so all tasks of a small map are announced."""
CPU_READ_NS: Final = 10_000_000
"""The shortest interval between readings of the CPU time, which take two system calls. A group that
starts in between assumes that the worker has been computing since the last reading.
"""
SAMPLE_NS: Final = SLOW_NS // 2
"""The interval between samples, and so the error in the time of a task within a larger group."""
_NO_TASK: Final = -1


class Stopwatch:
    """The timer of the tasks that one worker runs.

    It times one task at a time, `_timed_index`. In a group of one, that task is known from the
    start. In a larger group, it is `_NO_TASK` until a sample finds a task running. `_stop` ends the
    timing of a task, and makes its end the start time of the next one.
    """

    def __init__(self, cell: memoryview, send: Callable[[wire.Slow], None] | None = None) -> None:
        """`send` is None if the peer keeps no traces.

        `cell` is the progress cell, which the worker shares with the peer. `cell[0]` is the index
        of the running task, and `cell[1]` is its start time.
        """
        self._send = send
        self._cell = cell
        self._lock = threading.RLock()
        self._needs_samples = threading.Event()
        """Set while the clock thread must sample often, because larger groups are running."""
        self._run = wire.Run(-1, -1, -1, 0, 0, 0)
        """The peer's order to run the current bundle. The initial value is a placeholder."""
        self._describe: Callable[[int], str] | None = None
        self._unfinished = range(0)
        """The indexes of the running group's tasks that are not known to have ended."""
        self._timed_index = _NO_TASK
        """The task that is being timed."""
        self._sent_description: str | None = None
        """The description of that task, once it has been sent."""
        self._task_start_ns = self._task_start_cpu_us = 0
        """The time and the CPU time at which that task began."""
        self._cpu_read_at_ns = self._last_cpu_us = 0
        """The time of the last sample or other reading of the CPU time, and its result."""
        self._next_announcement_ns = 0
        """The time from which the rate limit allows another announcement."""
        self._slow_ns = SLOW_NS
        self._was_slow = True
        """True at first, and if the last timed task was slow, so that the next probably is too."""

    def open(self, run: wire.Run, describe: Callable[[int], str]) -> None:
        """Begin a bundle. `describe` returns the text of the arguments of one of its tasks."""
        # Tasks with a time limit (`timed`) may be killed, so they need their announcements most.
        # Reset the rate limit, which earlier stages may have used up.
        if run.timed and run.stage != self._run.stage:
            self._next_announcement_ns = 0
        self._run = run
        self._describe = describe
        self._slow_ns = min(max(SLOW_NS, 1000 * run.slow_us), SLOW_NS_MAX)

    def close(self) -> None:
        """End the bundle, and drop all references to its arguments."""
        with self._lock:
            self._describe = None

    def start(self, first: int, count: int) -> int:
        """Begin a group of tasks, and return the time on the monotonic clock."""
        with self._lock:
            now_ns, self._unfinished = time.monotonic_ns(), range(first, first + count)
            if count == 1:
                self._timed_index = first
                # `slow_us` is set once the trace is full, which ends the periodic announcements.
                is_due = now_ns >= self._next_announcement_ns and not self._run.slow_us
                if self._was_slow or self._run.attempt or is_due:
                    now_ns = self._announce(now_ns)
            elif not self._needs_samples.is_set():
                self._needs_samples.set()
            if now_ns - self._cpu_read_at_ns > CPU_READ_NS:
                self._cpu_read_at_ns, self._last_cpu_us = now_ns, own_cpu_us()
            # The CPU time is estimated from its last reading (see `CPU_READ_NS`).
            self._task_start_ns = now_ns
            self._task_start_cpu_us = self._last_cpu_us + (now_ns - self._cpu_read_at_ns) // 1000
            return now_ns

    def _announce(self, now_ns: int) -> int:
        """Describe the task that is about to start, and return the time afterwards."""
        # This is a token bucket. Each announcement moves the next due time on by one interval, and
        # that time may lag up to `SAVED_NS_MAX` behind the present, which allows a burst.
        if now_ns >= self._next_announcement_ns:
            interval_ns = SLOW_NS if self._run.timed else ANNOUNCE_NS
            self._next_announcement_ns = (
                max(self._next_announcement_ns, now_ns - SAVED_NS_MAX) + interval_ns
            )
        self._send_description(0)
        return time.monotonic_ns()

    def ended(self, end: int) -> int:
        """Take note that all tasks before `end` have ended, and return the time on the monotonic
        clock. Call this before reporting them.
        """
        with self._lock:
            now_ns = time.monotonic_ns()
            if _NO_TASK < self._timed_index < end:
                self._stop(now_ns)
            if end > self._unfinished.start:
                self._unfinished = range(end, self._unfinished.stop)
            return now_ns

    def failed(self, index: int, error: str = "") -> None:
        """Describe a task that has failed, however short it was. Call this before reporting it."""
        with self._lock:
            # First end the timing of any earlier task, so that the remaining time is this one's.
            self.ended(index)
            if self._describe is not None and self._timed_index in (_NO_TASK, index):
                self._timed_index = index
                self._stop(time.monotonic_ns(), error=error)
            self.ended(index + 1)

    def fails(self, error: str) -> None:
        """Describe the running task as failed, although it is about to return a result."""
        self.failed(self._cell[0], error)

    def watch(self, seconds: float) -> None:
        """Let the clock thread wait for at most about this long, and take samples meanwhile.

        A group of one task needs only one sample at the end, to see whether it has become slow.
        A larger group sets `_needs_samples`, which ends that wait. Calls then sample every
        `SAMPLE_NS`, until one of them ends while no larger group is running.
        """
        if not self._needs_samples.is_set():
            self._needs_samples.wait(seconds)
            self._sample()
            return
        for _ in range(round(seconds * 1e9 / SAMPLE_NS)):
            time.sleep(SAMPLE_NS / 1e9)
            self._sample()
        with self._lock:
            if len(self._unfinished) <= 1:
                self._needs_samples.clear()

    def _sample(self) -> None:
        """Note which task is running, and describe it once it has become slow."""
        with self._lock:
            index = self._cell[0]
            if index not in self._unfinished:
                return
            now_ns = time.monotonic_ns()
            if self._timed_index not in (_NO_TASK, index):
                # The task has changed at an unknown time since the last sample. If this sample is
                # late, the new task has held the GIL, so the delay belongs to it.
                self._stop(min(now_ns, self._cpu_read_at_ns + SAMPLE_NS // 2), self._last_cpu_us)
            if self._timed_index == _NO_TASK:
                # The peer reads the running task's age from the cell.
                self._timed_index, self._cell[1] = index, self._task_start_ns
            self._cpu_read_at_ns, self._last_cpu_us = now_ns, own_cpu_us()
            if self._sent_description is None and now_ns - self._task_start_ns >= self._slow_ns:
                self._send_description(now_ns - self._task_start_ns)

    def _stop(self, end_ns: int, cpu_us: int = 0, error: str | None = None) -> None:
        """End the task that is being timed. The time of the group's next task begins here.

        `error` is None unless the task has failed, and empty if the task's report will say why.
        """
        elapsed_ns = end_ns - self._task_start_ns
        is_slow = elapsed_ns >= self._slow_ns
        self._was_slow = is_slow and not self._run.slow_us
        if error is not None or is_slow:
            cpu_us = cpu_us or own_cpu_us()
            self._send_description(
                elapsed_ns,
                has_ended=True,
                cpu_us=max(0, cpu_us - self._task_start_cpu_us),
                error=error or "",
            )
        self._timed_index = _NO_TASK
        self._sent_description = None
        self._task_start_ns, self._task_start_cpu_us = end_ns, cpu_us or self._last_cpu_us

    def _send_description(
        self, elapsed_ns: int, has_ended: bool = False, cpu_us: int = 0, error: str = ""
    ) -> None:
        if self._send is None:
            return
        # The earliest description is kept, because the task may change its arguments.
        if self._sent_description is None:
            self._sent_description = self._describe(self._timed_index) if self._describe else ""
        bundle_and_task = self._run.bundle, self._timed_index
        self._send(
            wire.Slow(
                *bundle_and_task,
                self._sent_description,
                elapsed_ns // 1000,
                has_ended,
                cpu_us,
                error,
            )
        )
