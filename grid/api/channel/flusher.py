"""The thread that sends what stages hold back for a moment, so that it travels together."""

from __future__ import annotations

import contextlib
import queue
import threading
import time

from grid.api.channel.callbacks import StartThread
from grid.api.channel.open_stages import Stage
from grid.api.errors import GridError

FLUSH_S = 0.002
"""How long a call may be held back while nobody waits for its result."""


class Flusher:
    """Flushes the stages of one session."""

    def __init__(self, start_thread: StartThread) -> None:
        self._start_thread = start_thread
        self._lock = threading.RLock()
        self._wake: queue.SimpleQueue[None] = queue.SimpleQueue()  # safe in finalisers
        self._awake = False
        self._started = False
        self._stages: dict[Stage, None] = {}
        self._stopped = False

    def start(self) -> None:
        """Have the thread run."""
        if not self._started:
            with self._lock:
                if not self._started:
                    self._started = True
                    self._start_thread("grid-flusher", self._run)

    def soon(self, stage: Stage) -> None:
        """Flush this stage within FLUSH_S or so. Safe in a finaliser once the thread runs."""
        self._stages[stage] = None
        if not self._awake:
            self._awake = True
            self._wake.put(None)
            self.start()

    def stop(self) -> None:
        """End the thread: the grid is gone."""
        self._stopped = True
        self._wake.put(None)

    def _run(self) -> None:
        while True:
            self._wake.get()
            if self._stopped:
                return
            time.sleep(FLUSH_S)
            self._awake = False
            for stage in list(self._stages):
                del self._stages[stage]
                with contextlib.suppress(GridError):
                    stage.flush()
