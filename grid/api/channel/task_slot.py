"""A worker's slot while its task waits for calls of its own: the peer gives the slot to another
task meanwhile.

A task may wait through the grid's functions, which say so, or in ways of its own: polling, an
event, asyncio, threads. The worker's clock notices these (`look`): calls are under way, and the
task hardly uses the processor, asks whether they are done, or none of them has ended for a while.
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
"""A task whose own calls are under way waits for them if it uses less of a processor than this."""
SPIN_S = 0.5
"""So does a busy one if none of its calls ends for so long: it may poll a variable."""


class TaskSlot:
    """Says to the peer whether the running task waits. The main thread and the clock use it."""

    def __init__(self, send: Callable[[wire.Message], None], stages: OpenStages) -> None:
        self._send = send
        self._stages = stages
        self._lock = threading.Lock()
        self._waits = 0  # of the main thread, one within the other
        self._idle = False  # the task waits in a way of its own
        self._told = False  # the peer knows that the slot is free
        self._polled = False
        self._looked = (0.0, 0.0)  # clock and processor time at the last look at this task
        self._moved = (0, 0.0)  # calls that had ended, and when that was first seen

    @contextlib.contextmanager
    def free(self) -> Iterator[None]:
        """The task waits meanwhile. Raises GridError when the peer is gone."""
        self._waits += 1
        self._tell()
        try:
            yield
        finally:
            self._waits -= 1
            self._tell()

    def polled(self) -> None:
        """The task asks whether a call of its own is done."""
        self._polled = True

    def look(self) -> None:
        """Free the slot if all the task does is wait for its own calls; else take it back."""
        now_s, busy_s = time.monotonic(), time.process_time()
        (before_s, used_s), self._looked = self._looked, (now_s, busy_s)
        if not before_s:
            return
        polled, self._polled = self._polled, False
        if self._stages.ended != self._moved[0] or not self._stages.busy():
            self._moved = self._stages.ended, now_s
        idle = (
            polled
            or busy_s - used_s < IDLE_SHARE * (now_s - before_s)
            or now_s - self._moved[1] > SPIN_S
        )
        with self._lock:
            self._idle = idle and self._stages.busy()
        self._tell()

    def resume(self) -> None:
        """The task has ended, and its calls with it."""
        with self._lock:
            self._idle = False
        self._looked = 0.0, 0.0
        self._tell()

    def _tell(self) -> None:
        with self._lock:
            free = self._waits > 0 or self._idle
            if free != self._told:
                self._told = free
                with contextlib.nullcontext() if free else contextlib.suppress(GridError):
                    self._send(wire.Waiting(free))
