"""Reading a session's channel, and the threading model of a script's or a task's process.

The model: one thread at a time reads the channel, and it only files what arrives. It runs none of
the user's code, and it never waits for the peer or for a lock whose holder might do so. Results
stay bytes until somebody asks for them, and the thread that asks unpickles them. The callbacks of
futures run one after the other in a second thread (`callbacks.py`). All other threads, that one
included, are ordinary clients: they pickle and send their own calls, and sleep until the reader has
filed the answer. Because the reader always makes progress and calls nothing that could call it
back, no client can keep another from its answer, and nothing is ever re-entered.

A driver has a thread of its own for reading. Signal handlers, and so KeyboardInterrupt, run only in
the main thread, where they could otherwise cut a frame in two.

A worker starts without that thread, because handing every bundle from one thread to another would
slow down all tasks for the sake of the few that make calls. Its main thread is the reader while it
waits, and its clock thread while a task runs. The first wait in another thread, or the first
callback, starts the reader thread for good. A driver whose first call is made while Python shuts
down, when some versions refuse to start threads, reads in the same way.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable
from typing import Any, Protocol

from grid.api.channel.task_slot import TaskSlot
from grid.api.errors import GridError
from grid.ipc import frames
from grid.ipc.channel import Channel, ChannelClosed

PUMP_STEP_S = 0.05
"""A waiting thread that reads notices within this time that another thread has ended its wait."""
IDLE_STEP_S = 1.0
"""A worker between tasks notices within this time that the reader thread has been started."""

Ready = Callable[[], object]


class Session(Protocol):
    """The part of a session that reading needs."""

    error: GridError | None

    def start_thread(self, name: str, work: Callable[[], None]) -> threading.Thread | None:
        """Run `work` in a new thread. Return None if Python starts no more threads."""

    def lose(self, cause: BaseException) -> None:
        """Fail everything that waits for the channel."""


class Reading:
    """The reading of one session's channel. `take` files each frame; `slot` is a worker's."""

    def __init__(
        self,
        session: Session,
        channel: Channel,
        take: Callable[[Any, Any], None],
        slot: TaskSlot | None = None,
    ) -> None:
        self.thread: threading.Thread | None = None
        self._session = session
        self._channel = channel
        self._take = take
        self._slot = slot
        self._main = threading.main_thread()
        self._starting = threading.Lock()
        self._lock = threading.Lock()
        """The reader holds this. Of two readers, each could take the frame that the other
        awaits.
        """
        self._reader = 0
        """The identifier of the thread that holds the lock, or 0."""

    def start(self) -> None:
        """Read the channel in a thread of its own from now on, if Python still starts threads."""
        with self._starting:
            if self.thread is None and self._session.error is None:
                self.thread = self._session.start_thread("grid-reader", self._read)

    def _read(self) -> None:
        with self._lock:  # A thread that pumps sees `self.thread` and leaves.
            self._reader = threading.get_ident()
            try:
                while self._take_one():
                    pass
            finally:
                self._reader = 0

    def _take_one(self) -> bool:
        """File one frame. Return False if that failed, which ends the session."""
        try:
            frame = self._channel.receive()
        except (ChannelClosed, frames.FrameError) as error:
            self._session.lose(error)
            return False
        try:
            self._take(*frame)
        except Exception as error:  # Somebody would wait for ever for what this frame has brought.
            self._session.lose(error)
            return False
        return True

    def wait(
        self,
        condition: threading.Condition,
        ready: Ready,
        timeout_s: float | None = None,
        for_peer: bool = False,
    ) -> bool:
        """Block until `ready()` is true or the time is up, and return whether it is true.

        Whoever makes it true must notify `condition`. A worker's main thread gives up its task's
        slot meanwhile, unless it waits `for_peer` itself: another task would only wait, too.

        Raises GridError in the reader, which can get here only through a finalizer or a signal
        handler that has interrupted it.
        """
        if ready():
            return True
        if self._reader == threading.get_ident():
            raise GridError(
                "a finalizer or a signal handler can't wait for the grid: make this call in ordinary code"
            )
        deadline = None if timeout_s is None else time.monotonic() + timeout_s
        frees_slot = False
        if self._slot is not None:
            if threading.current_thread() is self._main:
                frees_slot = not for_peer
            else:
                self.start()
        with (
            self._slot.free() if self._slot is not None and frees_slot else contextlib.nullcontext()
        ):
            if self.thread is None and self.pump(ready, deadline, PUMP_STEP_S):
                return True
            with condition:
                return bool(
                    condition.wait_for(
                        ready, None if deadline is None else deadline - time.monotonic()
                    )
                )

    def pump(
        self, until: Ready, deadline: float | None = None, step_s: float = IDLE_STEP_S
    ) -> bool:
        """Be the reader until `until()` is true, and return whether it is.

        Gives up at the deadline, when the session fails, or when there is a reader thread.
        """
        while not until():
            if self.thread is not None or self._session.error is not None:
                return bool(until())
            left_s = step_s if deadline is None else deadline - time.monotonic()
            if not self._read_one(until, min(step_s, max(0.0, left_s))) and left_s <= 0:
                return bool(until())
        return True

    def _read_one(self, until: Ready, wait_s: float) -> bool:
        """File a frame if this thread gets its turn and one arrives in time. Return whether it
        did.
        """
        if not self._lock.acquire(timeout=wait_s):
            return False
        try:
            self._reader = threading.get_ident()
            return not until() and self._channel.ready(wait_s) and self._take_one()
        finally:
            self._reader = 0
            self._lock.release()

    def poll(self, done: Ready) -> bool:
        """File what has arrived without waiting, and return whether `done()` is true then."""
        if self._slot is not None:
            self._slot.polled()
        if threading.current_thread() is not self._main:
            self.start()
        return self.pump(done, 0.0)
