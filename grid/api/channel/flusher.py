"""The background thread that sends a script's buffered calls to the peer.

A stage buffers calls for a moment, so that many calls can share one message. If the script makes no
further call, nothing would send the buffered calls. The stage therefore registers with the
`Flusher` of its session (the process's connection to the peer). The flusher calls the stage's
`flush_if_due` method about `FLUSH_S` later.
"""

from __future__ import annotations

import contextlib
import queue
import threading
import time

from grid.api.channel.callbacks import StartThread
from grid.api.channel.open_stages import Stage
from grid.api.errors import GridError
from grid.platform import signals

FLUSH_S = 0.002
"""The time for which a call may stay buffered while no thread waits for its result."""


class Flusher:
    """The thread that flushes the stages of one session."""

    def __init__(self, start_thread: StartThread) -> None:
        self._start_thread = start_thread
        self._lock = threading.RLock()
        # Finalizers may call `soon`, so we use a SimpleQueue. Unlike an Event, it is reentrant.
        self._wake: queue.SimpleQueue[None] = queue.SimpleQueue()
        self._awake = False
        self._started = False
        self._stages: dict[Stage, None] = {}
        self._stopped = False

    def start(self) -> None:
        """Start the thread, unless that has been done already."""
        with self._lock:
            if not self._started:
                self._started = True
                self._start_thread("grid-flusher", self._run)

    def soon(self, stage: Stage) -> None:
        """Flush `stage` in about `FLUSH_S`. This is safe in a finalizer once the thread runs."""
        self._stages[stage] = None
        if not self._awake:
            self._awake = True
            self._wake.put(None)
            self.start()

    def stop(self) -> None:
        """Make the thread end, because the session is closed or has failed."""
        self._stopped = True
        self._wake.put(None)

    def _run(self) -> None:
        signals.refuse()
        while True:
            self._wake.get()
            if self._stopped:
                return
            time.sleep(FLUSH_S)
            self._awake = False
            for stage in list(self._stages):
                del self._stages[stage]
                with contextlib.suppress(GridError):
                    stage.flush_if_due()
