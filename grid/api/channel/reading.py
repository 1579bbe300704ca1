"""Which thread reads a session's channel, and how threads wait for what comes over it.

Rules this file keeps:

- only the thread that holds `lock` reads: of two readers, each could take the frame that the other
  one waits for;
- a worker's main thread, which runs the tasks, reads while it waits. The first wait in another
  thread, or the first callback on a future, starts a reader thread for good;
- a driver always has a reader thread, which lends the channel to a script that waits for one result
  after the other: that spares each result a switch between threads. The reader takes over again
  when nobody has read for LEND_S, or when others wait, too;
- Ctrl-C's KeyboardInterrupt comes before or after a frame, never within. Where a script's other
  signal handlers might raise, its main thread leaves the channel to the reader.
"""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]  # signal's own functions are slow: they make enums
import contextlib
import signal
import threading
import time
from collections.abc import Callable
from types import FrameType
from typing import Any, Protocol

from grid.api import frames
from grid.api.channel.channel import Channel, ChannelClosed
from grid.api.channel.task_slot import TaskSlot
from grid.api.errors import GridError

PUMP_STEP_S = 0.05
"""How late a waiting thread may notice that another one took over reading."""
IDLE_STEP_S = 1.0
"""The same between tasks, when nothing waits."""
LEND_S = 0.005
"""How long frames may lie unread after the script's last wait."""
_set_handler = _signal.signal  # taken before `settings` watches it: our handler is no setting of the script
_MAY_RAISE = (signal.SIGALRM, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)
"""Signals whose handlers, where a script set any, may raise in the midst of a frame."""

Ready = Callable[[], object]


class CallLock:
    """A lock for code that makes calls, and so may wait for the peer while it holds the lock.

    The thread that reads the peer's answers may want the lock, too, for it runs the callbacks of
    futures, which make calls. That thread goes on reading until the lock is free. What it reads may
    run more callbacks, so code that holds the lock must expect to be called again from within.
    """

    def __init__(self) -> None:
        self._lock = threading.RLock()

    def __enter__(self) -> None:
        if self._lock.acquire(blocking=False):
            return
        if (reading := _latest) is None or not reading.read_on(lambda: self._lock.acquire(blocking=False)):
            self._lock.acquire()

    def __exit__(self, *_: object) -> None:
        self._lock.release()


class Session(Protocol):
    """What reading needs of its session."""

    error: GridError | None

    def lose(self, cause: BaseException) -> None:
        """The channel is lost."""


class Reading:
    """The reading of one session's channel. `take` is given each frame; `slot` is a worker's."""

    def __init__(
        self, session: Session, channel: Channel, take: Callable[[Any, Any], None], slot: TaskSlot | None = None
    ) -> None:
        global _latest
        _latest = self
        self.lock = threading.RLock()
        self.thread: threading.Thread | None = None
        self._session = session
        self._channel = channel
        self._take = take
        self._main = threading.main_thread()
        self._starting = threading.Lock()
        self._slot = slot
        self._waiting: dict[int, Ready] = {}  # what the threads wait for that don't read
        self._lent = False
        self._parked = False  # the reader thread sleeps until the thread that reads has done so
        self._call = threading.Event()  # wakes it
        self._left_s = 0.0
        self._open = False  # the borrowing thread is between two frames: an interrupt may come
        self._interrupted = False

    # ---- the reader's thread ----

    def start(self) -> None:
        """Read the channel in a thread of its own from now on."""
        with self._starting:
            if self.thread is None and self._session.error is None:
                self.thread = threading.Thread(target=self._read, name="grid-reader", daemon=True)
                try:
                    self.thread.start()
                except RuntimeError:  # Python 3.12 starts none after the script's last line
                    self.thread = None

    def _read(self) -> None:
        with self.lock:  # a thread that pumps sees `self.thread` and leaves
            try:
                while True:
                    self._take(*self._channel.receive())
                    if len(self._waiting) == 1 and self._slot is None and self._is_enough():
                        self._stand_back()
            except (ChannelClosed, frames.FrameError) as error:
                self._session.lose(error)

    def _is_enough(self) -> bool:
        try:
            (ready,) = self._waiting.values()
        except (ValueError, RuntimeError):  # it is no longer alone, or gone
            return False
        return bool(ready())

    def _stand_back(self) -> None:
        """Lend the channel to the script; return with the lock, to read again."""
        self._call.clear()
        self._lent = True
        self.lock.release()
        try:
            while True:
                called = self._call.wait(None if self._parked else LEND_S)
                self._call.clear()
                self._parked = False
                if self._waiting and called:
                    self.lock.acquire()
                    return
                if self.lock.acquire(blocking=False):
                    if time.monotonic() - self._left_s >= LEND_S:
                        return
                    self.lock.release()
                    continue
                self._parked = True
                if self.lock.acquire(blocking=False):  # it was released before we were parked
                    self._parked = False
                    self.lock.release()
        finally:
            self._lent = False

    # ---- waiting ----

    def wait(self, condition: threading.Condition, ready: Ready, timeout_s: float | None = None, for_peer: bool = False) -> bool:
        """Block until `ready()`, checked under `condition`, at most `timeout_s` seconds; return
        whether it is.

        In a worker's main thread the task's slot is given up meanwhile, unless `for_peer`: another
        task would wait for the peer, too.
        """
        with condition:
            if ready():
                return True
        deadline = None if timeout_s is None else time.monotonic() + timeout_s
        if self.lock._is_owned():  # type: ignore[attr-defined]  # a future's callback waits, in the thread that reads
            return self._read_until(ready, deadline)
        if self._slot is not None:
            if threading.current_thread() is self._main:
                with contextlib.nullcontext() if for_peer else self._slot.free():
                    return self.pump(ready, deadline, PUMP_STEP_S) or self._wait(condition, ready, deadline)
            self.start()
        elif self.thread is None:
            return self.pump(ready, deadline)
        elif self._lent and self._borrow(ready, deadline):
            return True
        return self._wait(condition, ready, deadline)

    def _wait(self, condition: threading.Condition, ready: Ready, deadline: float | None) -> bool:
        key = threading.get_ident()
        self._waiting[key] = ready
        if self._lent:
            self._call.set()  # what this thread waits for must not lie there until the reader takes over by itself
        try:
            with condition:
                return bool(condition.wait_for(ready, None if deadline is None else deadline - time.monotonic()))
        finally:
            self._waiting.pop(key, None)

    def pump(self, until: Ready, deadline: float | None = None, step_s: float = IDLE_STEP_S) -> bool:
        """Read here until `until()`; return False at the deadline or if the reader took over."""
        if self.thread is not None:
            return bool(until())
        with self.lock:
            while not until():
                if self.thread is not None or self._session.error is not None:
                    return bool(until())
                left_s = step_s if deadline is None else deadline - time.monotonic()
                if not self._channel.ready(min(step_s, max(0.0, left_s))):
                    if left_s <= 0:
                        return bool(until())
                    continue
                if not self._take_one():
                    return bool(until())
            return True

    def _take_one(self) -> bool:
        """Take a frame; return False if the channel is lost."""
        try:
            self._take(*self._channel.receive())
        except (ChannelClosed, frames.FrameError) as error:
            self._session.lose(error)
            return False
        return True

    def poll(self, done: Ready) -> bool:
        """Read what has arrived; return whether a task's own call is done by now."""
        if self._slot is not None:
            self._slot.polled()
        if threading.current_thread() is not self._main:
            self.start()
        elif not self.lock._is_owned():  # type: ignore[attr-defined]
            self.pump(done, 0.0)
        return bool(done())

    # ---- a driver's threads that read for themselves ----

    def _borrow(self, ready: Ready, deadline: float | None) -> bool:
        """Read in place of the reader until `ready()`; return False if that can't be."""
        main = threading.current_thread() is self._main
        before = _signal.getsignal(signal.SIGINT) if main else None
        ignored = before == _signal.SIG_IGN  # as a shell has it for what runs in the background
        if main and (
            not (ignored or before is signal.default_int_handler) or any(map(callable, map(_signal.getsignal, _MAY_RAISE)))
        ):
            return False
        if not self.lock.acquire(blocking=False):
            return False
        try:
            if main and not ignored:
                _set_handler(signal.SIGINT, self._interrupt)
            found = self._read_until(ready, deadline)
        finally:
            self._open = False
            if main and not ignored:
                _set_handler(signal.SIGINT, before)
            self._left_s = time.monotonic()
            self.lock.release()
            if self._parked or self._waiting:
                self._call.set()
        if self._interrupted:
            self._interrupted = False
            raise KeyboardInterrupt
        return found

    def read_on(self, ready: Ready) -> bool:
        """If this thread is the one that reads, go on until `ready()`; return whether it is."""
        return self.lock._is_owned() and self._read_until(ready, None)  # type: ignore[attr-defined]

    def _read_until(self, ready: Ready, deadline: float | None) -> bool:
        while not ready():
            left_s = PUMP_STEP_S if deadline is None else min(PUMP_STEP_S, deadline - time.monotonic())
            if left_s < 0 or self._interrupted or self._session.error is not None:
                return bool(ready())
            self._open = True
            there = self._channel.ready(left_s)
            self._open = False
            if there:
                self._take_one()
        return True

    def _interrupt(self, number: int, frame: FrameType | None) -> None:
        if self._open:
            signal.default_int_handler(number, frame)
        self._interrupted = True


_latest: Reading | None = None
"""That of this process's session."""


def release() -> None:
    """The script has ended: let go of its session."""
    global _latest
    _latest = None
