"""Reads the messages from the peer, and defines the threading model of scripts and workers.

A process that runs a job's script (a driver) or its tasks (a worker) has one socket to the peer. We
call that socket the channel. The results of all calls and the replies to all requests arrive on it.
The process's `Session` owns the channel and one `Reading`.

The problem. Any of the user's threads may make calls and wait for their results. A call submits a
task to the grid. The user's code also runs in unexpected places: in the callbacks of futures, and
during unpickling. Suppose that the thread that reads the channel also ran callbacks. A callback
that calls `grid.submit(f).result()` would then wait for a message that only its own thread could
read. Unpickling has the same problem, because it may fetch a stored object from the peer.

The approach. There are three roles for threads:

- The reader takes messages from the channel and stores each one with its request or stage. Results
  are stored as bytes. Only one thread at a time is the reader.
- The callback thread runs the callbacks of futures, one after the other (`callbacks.py`).
- Client threads pickle and send their own calls, sleep until the reader has stored the answer, and
  then unpickle it. The user's own threads are clients. The callback thread also acts as a client
  whenever a callback calls the grid.

The invariant. The reader never runs the user's code. Nor does it wait for a lock if the lock's
holder might wait for a reply. The reader therefore always makes progress, and no client can keep
another client from its answer. It needs a reply itself in one case: to store a result, it may have
to download one of the task's files. It then goes on reading, passes on only replies, and stores all
other messages afterwards, in their order.

An example. The main thread waits in `a.result()`, and `a` has a callback that calls `b.result()`.
The reader stores the result of `a`, queues the callback and goes on reading. The callback thread
then sleeps in `b.result()`, until the reader has stored the result of `b` too.

Which thread is the reader depends on the process:

- A driver has a dedicated reader thread. Python runs signal handlers only in the main thread, so a
  KeyboardInterrupt can never stop the reader in the middle of a message.
- A worker starts without a reader thread. Such a thread would have to pass every batch of tasks to
  the main thread. That would slow down all tasks for the sake of the few that make calls. Instead,
  the main thread reads while it waits, which we call pumping. While a task runs, a background
  thread pumps periodically. A permanent reader thread is started when one of the user's other
  threads waits for a message, or when a callback is added to a future.
- Some versions of Python refuse to start threads during shutdown. If a driver makes its first call
  that late, its waiting threads pump, as in a worker.
"""

from __future__ import annotations

import math
import threading
import time
from collections import deque
from collections.abc import Callable
from typing import Any, Protocol

from grid.api.call_types import Deadline
from grid.api.channel.task_slot import TaskSlot
from grid.api.errors import GridError
from grid.ipc import frames, wire
from grid.ipc.channel import Channel, ChannelClosed
from grid.platform import signals

PUMP_STEP_S = 0.05
"""The interval at which a pumping thread checks its wait condition. Another thread may have made
the condition true.
"""

Ready = Callable[[], object]


class Session(Protocol):
    """The part of a session that `Reading` needs."""

    error: GridError | None

    def start_thread(self, name: str, work: Callable[[], None]) -> threading.Thread | None:
        """Run `work` in a new thread. Return None if Python starts no more threads."""

    def lose(self, cause: BaseException) -> None:
        """Fail everything that waits for the channel."""


class Reading:
    """The reader of one session's channel, and the methods with which other threads wait for
    messages.

    `take` is called with each message and its body, and must store them without blocking. `slot` is
    given only in a worker. It represents the running task's CPU capacity. Other tasks may use that
    capacity while the task waits.
    """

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
        """The lock that the reader holds. Without it, two threads could read at once, and each
        could take the message that the other is waiting for.
        """
        self._reader = 0
        """The identifier of the thread that holds the lock, or 0."""
        self._backlog: deque[tuple[Any, Any]] = deque()
        """The message that is being stored, and those that were read while it waited for a reply.
        The peer's limit on unread results bounds their number.
        """

    def start(self) -> None:
        """Start the dedicated reader thread, unless it runs or Python refuses new threads."""
        with self._starting:
            if self.thread is None and self._session.error is None:
                self.thread = self._session.start_thread("grid-reader", self._read)

    def _read(self) -> None:
        # Block all signals in this thread, so that the kernel delivers none to it.
        signals.refuse()
        # A pumping thread releases this lock as soon as it sees that `self.thread` is set.
        with self._lock:
            self._reader = threading.get_ident()
            try:
                while self._take_one():
                    pass
            finally:
                self._reader = 0

    def _take_one(self) -> bool:
        """Read and store one message. If that fails, fail the session and return False."""
        try:
            self._backlog.append(self._channel.receive())
        except (ChannelClosed, frames.FrameError) as error:
            self._session.lose(error)
            return False
        try:
            while self._backlog:
                self._take(*self._backlog[0])
                self._backlog.popleft()
        # The message is lost, so a thread that waits for it would otherwise never wake up.
        except Exception as error:
            self._session.lose(error)
            return False
        finally:
            self._backlog.clear()
        return True

    def _await_reply(self, ready: Ready) -> bool:
        """Read until `ready()` is true, while this thread is storing a message."""
        while not ready():
            try:
                message, body = self._channel.receive()
            except (ChannelClosed, frames.FrameError) as error:
                self._session.lose(error)
                break
            if type(message) is wire.Reply:
                self._take(message, body)
            else:
                self._backlog.append((message, body))
        return bool(ready())

    def wait(
        self,
        condition: threading.Condition,
        ready: Ready,
        timeout_s: float | None = None,
        for_peer: bool = False,
    ) -> bool:
        """Block until `ready()` is true or `timeout_s` has passed, and return whether it is true.

        The code that makes `ready()` true must notify `condition`.

        While a worker's main thread waits, the peer may run another task in its slot. Pass
        `for_peer` to keep the slot when waiting for a reply from the peer itself, such as a
        download. Another task would probably just wait for the same download.

        Raises GridError if a finalizer or a signal handler has interrupted the reader, and waits
        for anything but a reply.
        """
        if ready():
            return True
        # The reader itself wants to wait. That is allowed only for a download while it stores a
        # message, which is when `_backlog` is not empty.
        if self._reader == threading.get_ident():
            if for_peer and self._backlog:
                return self._await_reply(ready)
            raise GridError(
                "a finalizer or a signal handler can't wait for the grid: "
                "make this call in ordinary code"
            )
        deadline = None if timeout_s is None else time.monotonic() + timeout_s
        # Only a worker has a slot. Its other threads rely on a dedicated reader. Its main thread
        # gives up the slot and calls this method again, with `for_peer` to skip that branch.
        if self._slot is not None and threading.current_thread() is not self._main:
            self.start()
        elif self._slot is not None and not for_peer:
            with self._slot.free():
                return self.wait(condition, ready, timeout_s, for_peer=True)
        # `pump` gives up if a reader thread starts meanwhile, and we then sleep on the condition.
        if self.thread is None and self.pump(ready, math.inf if deadline is None else deadline):
            return True
        with condition:
            remaining_s = None if deadline is None else deadline - time.monotonic()
            return bool(condition.wait_for(ready, remaining_s))

    def pump(self, until: Ready, deadline: Deadline = None) -> bool:
        """Read messages in the calling thread until `until()` is true, and return whether it is.

        This also returns at the monotonic time `deadline`, when the session fails, or when a
        dedicated reader thread has been started. With a deadline, it checks for these every
        `PUMP_STEP_S`. Without one, it checks only after each message, which saves a system call.
        """
        while not until():
            if self.thread is not None or self._session.error is not None:
                return bool(until())
            remaining_s = math.inf if deadline is None else deadline - time.monotonic()
            step_s = min(PUMP_STEP_S, max(0.0, remaining_s))
            if not self._read_one(until, step_s, deadline is None) and remaining_s <= 0:
                return bool(until())
        return True

    def _read_one(self, until: Ready, wait_s: float, may_block: bool) -> bool:
        """Try to become the reader and store one message. Return whether a message was stored."""
        if not self._lock.acquire(timeout=wait_s):
            return False
        try:
            self._reader = threading.get_ident()
            # The previous holder of the lock may have stored the message that we are waiting for.
            return not until() and (may_block or self._channel.ready(wait_s)) and self._take_one()
        finally:
            self._reader = 0
            self._lock.release()

    def poll(self, done: Ready) -> bool:
        """Store the messages that have arrived, and return whether `done()` is then true."""
        # A task that polls may in effect be waiting for its calls, so its slot may be freed.
        if self._slot is not None:
            self._slot.polled()
        if threading.current_thread() is not self._main:
            self.start()
        return self.pump(done, 0.0)
