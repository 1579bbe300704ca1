"""The thread that runs the callbacks of a session's futures.

A session is this process's connection to the peer. The reader is the thread that receives results
from the peer (see `reading.py`). Callbacks are the user's code, so they may be slow, or submit
tasks and wait for the results. The reader therefore can't run them, and passes finished futures to
`Callbacks.complete` instead. To settle a future means to mark it as done and to wake the threads
that wait for it.

Scripts are written for the standard process pool. There, one thread settles a future and runs its
callbacks before it settles the next future. A script that has seen its last result may therefore
assume that the callbacks of all earlier results have run. To keep that order, the callback thread
settles a future if the future has callbacks, or if any callbacks are still queued. Otherwise the
reader settles the future at once, which saves a switch between threads.

In the standard pool, a callback that waits for another future blocks for ever. We allow such waits:
while a callback waits for another future, finished futures are settled at once and only their
callbacks are queued.

`Callbacks` also counts backlogs. An `Executor` with `max_workers` holds back some calls, and those
unsent calls are its backlog. A backlog ends when all its calls have been sent. The script must not
exit before then, or those calls would never run.
"""

from __future__ import annotations

import contextlib
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Protocol

from grid.api.channel.condition import Condition
from grid.platform import signals

StartThread = Callable[[str, Callable[[], None]], threading.Thread | None]


class Future(Protocol):
    """The part of a future that the callback thread needs."""

    _done_callbacks: list[Any]

    def settle(self, outcome: Any) -> None:
        """Mark the future as done, unless it is done already. This runs none of the user's code."""

    def run_callbacks(self) -> None:
        """Run each callback once, and log what it raises."""


class Callbacks:
    """The queue of futures whose callbacks have yet to run, in the order in which they finished.

    The queue needs no limit, because it has at most one entry for each of the script's futures.
    """

    def __init__(self, start_thread: StartThread) -> None:
        self.changed = Condition()
        """The condition that guards all attributes. It is notified when the callbacks of a future
        have run, and when a backlog has ended.
        """
        self.queued = 0
        """The number of futures that have ever been queued."""
        self.ended = 0
        """The number of queued futures whose callbacks have run."""
        self.backlogs_ended = 0
        """The number of backlogs that have ever ended. `_backlogs` counts the open ones."""
        self._backlogs = 0
        self._queue: deque[tuple[Future, Any]] = deque()
        """The futures whose callbacks have yet to run, each with its outcome."""
        self._unsettled: deque[tuple[Future, Any]] = deque()
        """The entries at the end of `_queue` whose futures are not settled yet."""
        self._arrived = threading.Condition(self.changed)  # type: ignore[arg-type]
        self._start_thread = start_thread
        self._thread: threading.Thread | None = None
        self._running_thread_id = 0
        """The identifier of the thread that runs callbacks at the moment, or 0."""
        self._stalled = False
        """True while a callback waits for another future (see `stalled`)."""
        self._stopped = False

    def start(self) -> None:
        """Start the thread if it doesn't run yet."""
        with self.changed:
            if self._thread is None and not self._stopped:
                self._thread = self._start_thread("grid-callbacks", self._serve)

    def stop(self) -> None:
        """Have the thread end once its queue is empty."""
        with self.changed:
            self._stopped = True
            self._arrived.notify()

    @property
    def is_current(self) -> bool:
        """True if the calling thread is inside a callback."""
        return self._running_thread_id == threading.get_ident()

    @property
    def idle(self) -> bool:
        """True if no callback is queued or running, and no executor has a backlog."""
        return self.ended == self.queued and not self._backlogs

    def complete(self, futures: Iterable[Future], outcome: object) -> None:
        """Settle the futures with `outcome`, and queue their callbacks.

        Where the order of callbacks requires it, the settling is left to the callback thread. This
        method never waits for a callback, so the reader may call it.
        """
        with self.changed:
            at_once = self._stalled or self._thread is None
            for future in futures:
                entry = future, outcome
                if at_once or (self.ended == self.queued and not future._done_callbacks):
                    future.settle(outcome)
                    # Check again, because another thread may just have added a callback.
                    if not future._done_callbacks:
                        continue
                else:
                    self._unsettled.append(entry)
                self._queue.append(entry)
                self.queued += 1
            if self._queue:
                self._arrived.notify()

    @contextlib.contextmanager
    def stalled(self) -> Iterator[None]:
        """Settle futures without delay during the `with` block.

        Use this while a callback waits for another future. The wait blocks the callback thread, so
        that thread could never settle the future.
        """
        with self.changed:
            self._stalled = True
            while self._unsettled:
                future, outcome = self._unsettled.popleft()
                future.settle(outcome)
        try:
            yield
        finally:
            self._stalled = False

    def begin_backlog(self) -> None:
        """Count an executor's backlog, so that the script waits for it before it exits."""
        with self.changed:
            self._backlogs += 1

    def end_backlog(self) -> None:
        """Undo one `begin_backlog`."""
        with self.changed:
            self._backlogs -= 1
            self.backlogs_ended += 1
            self.changed.notify_all()

    def run_without_thread(self) -> None:
        """If Python refused to start the callback thread, run the queued callbacks right here."""
        if self._queue and self._thread is None and not self._running_thread_id:
            while self._queue:
                self._run_next()

    def _serve(self) -> None:
        while True:
            with self.changed:
                while not self._queue:
                    if self._stopped:
                        self._thread = None
                        return
                    # Block signals while idle, so that the user's threads get them. They are not
                    # blocked during a callback, because programs that it starts would inherit that.
                    with signals.delayed():
                        self._arrived.wait()
            self._run_next()

    def _run_next(self) -> None:
        with self.changed:
            future, outcome = entry = self._queue.popleft()
            if self._unsettled and self._unsettled[0] is entry:
                self._unsettled.popleft()
                future.settle(outcome)
            self._running_thread_id = threading.get_ident()
        try:
            future.run_callbacks()
        finally:
            with self.changed:
                self._running_thread_id = 0
                self.ended += 1
                self.changed.notify_all()
