"""Frees a worker's slot while its task waits for nested calls, which the task itself has made.

A peer runs as many tasks at a time as it has slots. A task may call `grid.map` or `grid.submit` and
wait for the results. If all running tasks did that and kept their slots, the nested calls could
never start. The worker therefore reports that its task is waiting, and the peer gives the slot to
another task until the wait ends.

The grid's own blocking functions, such as `Future.result`, report their waits exactly, through
`TaskSlot.free`. But a task may also wait by polling, or on an event, a thread or asyncio. To detect
that, a background thread of the worker calls `TaskSlot.look` periodically. It assumes that the task
is waiting if nested calls are in progress and any of these is true:

- The process uses little CPU time.
- The task has asked whether a future is done.
- None of the nested calls has ended for `SPIN_S`.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Iterator

from grid.api.channel.open_stages import OpenStages
from grid.api.errors import GridError
from grid.ipc import wire

IDLE_SHARE = 0.25
"""A task with unfinished calls counts as waiting if it uses less than this share of one CPU."""
SPIN_S = 0.5
"""Even a busy task counts as waiting if none of its calls has ended for this long, because it may
be polling a variable in a loop.
"""


class TaskSlot:
    """Reports to the peer whether the worker's running task is waiting.

    The worker's main thread and its periodic background thread both use this object.
    """

    def __init__(self, send: Callable[[wire.Message], None], stages: OpenStages) -> None:
        self._send = send
        self._stages = stages
        self._lock = threading.Lock()
        # The number of nested `free` blocks that the main thread is in.
        self._waits = 0
        # True if `look` has concluded that the task is waiting.
        self._idle = False
        # True if the last report to the peer said that the slot is free.
        self._reported_free = False
        # True if the latest outermost `free` block has asked to keep the task's memory reserved.
        self._keeps_memory = False
        # True if the task has asked whether a future is done, since the last call of `look`.
        self._polled = False
        # The monotonic time and the CPU time at the last call of `look` during this task.
        self._last_sample = (0.0, 0.0)
        # The last value of `OpenStages.ended`, which counts the messages with results or failures,
        # and the time at which that value was first seen.
        self._last_progress = (0, 0.0)

    @contextlib.contextmanager
    def free(self, keeps_memory: bool = False) -> Iterator[None]:
        """Free the slot for the duration of the block. Raises GridError if the peer is gone.

        With `keeps_memory`, the memory that the task has asked for stays reserved, as for an actor.
        """
        if not self._waits:
            self._keeps_memory = keeps_memory
        self._waits += 1
        self._report()
        try:
            yield
        finally:
            self._waits -= 1
            self._report()

    def polled(self) -> None:
        """Note that the task has asked whether one of its calls is done."""
        self._polled = True

    def look(self) -> None:
        """Free the slot if the task seems to be waiting for its calls, or else reclaim the slot."""
        now_s = time.monotonic()
        cpu_s = time.process_time()
        (previous_time_s, previous_cpu_s), self._last_sample = self._last_sample, (now_s, cpu_s)
        if not previous_time_s:
            return
        polled = self._polled
        self._polled = False
        if self._stages.ended != self._last_progress[0] or not self._stages.busy():
            self._last_progress = self._stages.ended, now_s
        seems_waiting = (
            polled
            or cpu_s - previous_cpu_s < IDLE_SHARE * (now_s - previous_time_s)
            or now_s - self._last_progress[1] > SPIN_S
        )
        with self._lock:
            self._idle = seems_waiting and self._stages.busy()
        self._report()

    def resume(self) -> None:
        """Reclaim the slot and reset the measurements. Call this after the task and its calls."""
        with self._lock:
            self._idle = False
        self._last_sample = 0.0, 0.0
        self._report()

    def _report(self) -> None:
        """Tell the peer whether the slot is free, if that has changed."""
        with self._lock:
            free = self._waits > 0 or self._idle
            if free != self._reported_free:
                self._reported_free = free
                # If the peer is gone, a wait must not begin. The end of a wait need not fail.
                with contextlib.nullcontext() if free else contextlib.suppress(GridError):
                    self._send(wire.Waiting(free, self._keeps_memory))
