"""Times single tasks, and describes the slow and the failed ones to the daemon in `wire.Slow`.

The loop in `tasks.py` reads the clock only between groups of tasks. Any task of about a millisecond
or more forms a group of its own, and is therefore timed exactly. A larger group consists of tasks
that were expected to be trivial. While it runs, the clock thread samples the progress cell, and
charges the time since its last sample to the task that it finds there. That also works for a task
that holds the GIL in C, because the waiting clock thread gets the GIL before the next task starts.

A task that crashes its worker, or is killed while it holds the GIL, can't be described afterwards.
A task in a group of its own is therefore announced before it starts, as often as that is cheap.
A retried task and a worker's first task are always announced, which covers the reruns that follow a
crash or a lack of memory.

Both threads call this class. The lock of the `Reporter` may be held when they do.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Final, NamedTuple

from grid.ipc import wire
from grid.platform.processes import own_cpu_us

SLOW_NS: Final = 20_000_000
"""A task is slow if it takes this long. It is also the average interval between announcements,
which keeps their cost under one percent.
"""
BURST_MAX: Final = 50
"""The most tasks that are announced in quick succession."""
SAMPLE_NS: Final = SLOW_NS // 2
"""The interval between samples, and so the error in the time of a task within a larger group."""
_NONE: Final = -1


class _Time(NamedTuple):
    ns: int
    cpu_us: int


class Stopwatch:
    """The timer of the tasks that one worker runs."""

    def __init__(self, cell: memoryview, send: Callable[[wire.Slow], None] | None = None) -> None:
        """`cell` is the progress cell. `send` is None if the daemon keeps no traces."""
        self._send = send
        self._cell = cell
        self._lock = threading.RLock()
        self._needs_samples = threading.Event()
        self._run = wire.Run(-1, -1, -1, 0, 0, 0)
        self._describe: Callable[[int], str] | None = None
        self._group = range(0)
        """The tasks of the running group whose time has not been settled."""
        self._task = _NONE
        """The task that is being timed."""
        self._arguments: str | None = None
        """The description of that task, once it has been sent."""
        self._since = self._sampled = _now()
        self._announce_at_ns = 0

    def open(self, run: wire.Run, describe: Callable[[int], str]) -> None:
        """Begin a bundle. `describe` returns the text of the arguments of one of its tasks."""
        self._run, self._describe = run, describe

    def close(self) -> None:
        """End the bundle, and drop all references to its arguments."""
        with self._lock:
            self._describe = None

    def start(self, first: int, count: int) -> int:
        """Begin a group of tasks, and return the time on the monotonic clock."""
        with self._lock:
            self._group = range(first, first + count)
            if count == 1:
                self._task = first
                self._announce()
            elif not self._needs_samples.is_set():
                self._needs_samples.set()
            self._since = _now()
            return self._since.ns

    def _announce(self) -> None:
        now_ns = time.monotonic_ns()
        if now_ns >= self._announce_at_ns:
            self._announce_at_ns = max(self._announce_at_ns, now_ns - BURST_MAX * SLOW_NS) + SLOW_NS
        elif not self._run.attempt:
            return
        self._tell(0)

    def ended(self, end: int) -> None:
        """Take note that all tasks before `end` have ended. Call this before reporting them."""
        with self._lock:
            if _NONE < self._task < end:
                self._stop(_now())
            self._group = range(max(end, self._group.start), self._group.stop)

    def failed(self, index: int) -> None:
        """Describe a task that has failed, however short it was. Call this before reporting it."""
        with self._lock:
            self.ended(index)
            if self._describe is not None and self._task in (_NONE, index):
                self._task = index
                self._stop(_now(), has_failed=True)
            self.ended(index + 1)

    def watch(self, seconds: float) -> None:
        """Let the clock thread wait for at most about this long, and take samples meanwhile."""
        if not self._needs_samples.is_set():
            self._needs_samples.wait(seconds)
            self._sample()
            return
        for _ in range(round(seconds * 1e9 / SAMPLE_NS)):
            time.sleep(SAMPLE_NS / 1e9)
            self._sample()
        with self._lock:
            if len(self._group) <= 1:
                self._needs_samples.clear()

    def _sample(self) -> None:
        with self._lock:
            index = self._cell[0]
            if index not in self._group:
                return
            now = _now()
            if self._task not in (_NONE, index):
                # The task has changed at an unknown time since the last sample. If this sample is
                # late, the new task has held the GIL, so the delay belongs to it.
                self._stop(
                    _Time(min(now.ns, self._sampled.ns + SAMPLE_NS // 2), self._sampled.cpu_us)
                )
            if self._task == _NONE:
                # The daemon reads the running task's age from the cell.
                self._task, self._cell[1] = index, self._since.ns
            self._sampled = now
            if self._arguments is None and now.ns - self._since.ns >= SLOW_NS:
                self._tell(now.ns - self._since.ns)

    def _stop(self, end: _Time, has_failed: bool = False) -> None:
        """End the task that is being timed. The time of the group's next task begins here."""
        elapsed_ns = end.ns - self._since.ns
        if has_failed or elapsed_ns >= SLOW_NS:
            self._tell(elapsed_ns, True, end.cpu_us - self._since.cpu_us)
        self._task, self._arguments, self._since = _NONE, None, end

    def _tell(self, elapsed_ns: int, has_ended: bool = False, cpu_us: int = 0) -> None:
        if self._send is None:
            return
        # The earliest description is kept, because the task may change its arguments.
        if self._arguments is None:
            self._arguments = self._describe(self._task) if self._describe else ""
        place = self._run.bundle, self._task
        self._send(wire.Slow(*place, self._arguments, elapsed_ns // 1000, has_ended, cpu_us))


def _now() -> _Time:
    return _Time(time.monotonic_ns(), own_cpu_us())
