"""The objects through which the caller of a `grid.Pool` receives results.

They have the interfaces of their namesakes in `multiprocessing.pool`, and hold futures of the grid.
A thread must wait for those through the future or the session, because a task that waits has to
give up its slot.
"""

from __future__ import annotations

import itertools
import multiprocessing.pool
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import CancelledError, Future
from typing import Any, Self, TypeAlias

from grid.api.call_types import Deadline, deadline_after
from grid.api.channel.condition import Condition
from grid.api.errors import RemoteTraceback
from grid.api.session.current import current
from grid.api.stages.futures import OnDone

Callback: TypeAlias = Callable[[Any], object] | None


class as_in_a_pool:
    """A context that converts the cause of a task's error to multiprocessing's RemoteTraceback."""

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if error is not None and type(cause := error.__cause__) is RemoteTraceback:
            standard = multiprocessing.pool.RemoteTraceback(str(cause))  # type: ignore[attr-defined]
            # The exception's own `__setattr__` may forbid every assignment.
            BaseException.__setattr__(error, "__cause__", standard)


def _ends_by(future: Future[Any], deadline: Deadline) -> bool:
    """Wait for a call until the monotonic time `deadline`, and return whether it has ended."""
    try:
        future.exception(_left_s(deadline))
    except (TimeoutError, CancelledError):
        return future.done()
    return True


def _left_s(deadline: Deadline) -> float | None:
    return None if deadline is None else max(0.0, deadline - time.monotonic())


class AsyncResult:
    """The result of one call, or that of a map if `is_map` is true.

    Each of `starts` makes one call and returns its future. It takes the future's callback, which
    must be attached before the call can end, or it would run in the caller's thread.
    """

    _called_back: threading.Event | None = None
    """An event that is set once the callback has run. It is None if there is no callback to run."""

    def __init__(
        self,
        starts: Sequence[Callable[[OnDone | None], Future[Any]]],
        is_map: bool,
        callback: Callback = None,
        error_callback: Callback = None,
    ) -> None:
        self._is_map = is_map
        on_done = None
        if starts and (callback or error_callback):
            self._called_back = threading.Event()
            on_done = self._calling_back(len(starts), callback, error_callback)
        self._futures = [start(on_done) for start in starts]

    @property
    def _number_left(self) -> int:
        """The number of unfinished chunks. Scripts read this attribute to show their progress."""
        return sum(not future.done() for future in self._futures)

    def ready(self) -> bool:
        """Return whether all calls have ended, and the callback has run."""
        has_ended = all(future.done() for future in reversed(self._futures))
        return has_ended and (self._called_back is None or self._called_back.is_set())

    def successful(self) -> bool:
        """Return whether no call has failed. Raises `ValueError` if the result is not ready."""
        if not self.ready():
            raise ValueError(f"{self!r} not ready")
        return not any(each.cancelled() or each.exception() is not None for each in self._futures)

    def wait(self, timeout: float | None = None) -> None:
        """Wait until the result is ready, or for `timeout` seconds."""
        deadline = deadline_after(timeout)
        has_ended = all(_ends_by(future, deadline) for future in self._futures)
        if has_ended and self._called_back is not None:
            self._called_back.wait(_left_s(deadline))

    def get(self, timeout: float | None = None) -> Any:
        """Return the result, or raise the first call's exception.

        Raises `multiprocessing.TimeoutError` if the result is not ready after `timeout` seconds.
        """
        self.wait(timeout)
        if not self.ready():
            raise multiprocessing.TimeoutError
        return self._value(self._futures)

    def _value(self, futures: list[Future[Any]]) -> Any:
        with as_in_a_pool():
            values = [future.result() for future in futures]
        return list(itertools.chain.from_iterable(values)) if self._is_map else values[0]

    def _calling_back(self, count: int, callback: Callback, error_callback: Callback) -> OnDone:
        """Return the function that calls back when the last of `count` futures is done."""
        # The last future may be done before `_futures` is assigned, so they are collected here too.
        done_futures: list[Future[Any]] = []

        def on_done(future: Future[Any]) -> None:
            done_futures.append(future)
            if len(done_futures) < count:
                return
            try:
                if not any(each.cancelled() for each in done_futures):
                    call_back()
            finally:
                self._called_back.set()  # type: ignore[union-attr]

        def call_back() -> None:
            try:
                # The calls of a map are numbered in the order in which they were sent.
                value = self._value(sorted(done_futures, key=lambda each: getattr(each, "call", 0)))
            except Exception as error:
                if error_callback:
                    error_callback(error)
            else:
                if callback:
                    callback(value)

        return on_done


class IMapIterator:
    """Sends the items of an iterable in chunks of `size`, and yields their results.

    `start` makes the call for one chunk. At most `ahead` calls are unfinished at a time. The input
    is read in a thread of its own, because it may wait for the results of earlier items.
    """

    def __init__(
        self,
        start: Callable[[list[Any], OnDone], Future[Any]],
        iterable: Iterable[Any],
        size: int,
        is_ordered: bool,
        ahead: int,
    ) -> None:
        self._start = start
        self._size = size
        self._is_ordered = is_ordered
        self._ahead = ahead
        self._items = itertools.chain(iterable)
        self._session = current()
        # A script's session starts its reader and callback threads by itself. Inside a task, they
        # start only on demand.
        if self._session.worker:
            self._session.start_threads()
        self._changed = Condition()
        """The condition that guards the attributes below."""
        self._futures: deque[Future[Any]] = deque()
        """The unread futures. An unordered iterator adds each one only when it is done."""
        self._values: deque[Any] = deque()
        """The unread results of the chunk that was taken from `_futures` last."""
        self._unfinished = 0
        self._has_input = True

    # ---- the input ----

    def feed(self) -> None:
        """Send chunks until the input has ended, or `stop` is called."""
        while self._has_input:
            if self._unfinished >= self._ahead:
                with self._changed:
                    self._changed.wait_for(self._has_room)
            self.feed_one()

    def _has_room(self) -> bool:
        # Waiting until half of the calls have ended lets the next ones be sent in batches.
        return self._unfinished <= self._ahead // 2 or not self._has_input

    def feed_one(self) -> None:
        """Send the next chunk. An error of the input takes that chunk's place, and is the last."""
        try:
            if chunk := list(itertools.islice(self._items, self._size if self._has_input else 0)):
                future = self._start(chunk, self._on_done)
                with self._changed:
                    self._unfinished += 1
                    if self._is_ordered:
                        self._futures.append(future)
                        self._changed.notify_all()
                return
        except Exception as error:
            failed: Future[Any] = Future()
            failed.set_exception(error)
            self._futures.append(failed)
        self.stop()

    def _on_done(self, future: Future[Any]) -> None:
        with self._changed:
            self._unfinished -= 1
            if not self._is_ordered:
                self._futures.append(future)
            if self._changed.sleepers:
                self._changed.notify_all()

    def stop(self) -> None:
        """Read no more of the input."""
        with self._changed:
            self._has_input = False
            self._changed.notify_all()

    def wait_for_input(self) -> None:
        """Wait until all chunks have been sent."""
        self._wait(lambda: not self._has_input, None)

    # ---- the results ----

    def __iter__(self) -> Self:
        return self

    def next(self, timeout: float | None = None) -> Any:
        """Return the next result. Raises `multiprocessing.TimeoutError` after `timeout` seconds."""
        if not self._values:
            deadline = deadline_after(timeout)
            if not self._futures and not self._wait(self._has_next, timeout):
                raise multiprocessing.TimeoutError
            if not self._futures:
                raise StopIteration
            if not _ends_by(self._futures[0], deadline):
                raise multiprocessing.TimeoutError
            with as_in_a_pool():
                value = self._futures.popleft().result()
            # A call returns a list of results, except that chunks of size 1 give the bare result.
            self._values += value if self._size > 1 else [value]
        return self._values.popleft()

    __next__ = next

    def _has_next(self) -> bool:
        """Return True if `next` can go on, because a future is queued or none will come."""
        return bool(self._futures) or not (self._has_input or self._unfinished > 0)

    def _wait(self, is_ready: Callable[[], bool], timeout: float | None) -> bool:
        # `in_process` is set if tasks run in this very process (`GRID_IN_PROCESS`).
        if self._session.in_process is None:
            return self._session.wait(self._changed, is_ready, timeout)
        with self._changed:
            return self._changed.wait_for(is_ready, timeout)
