"""Futures that know in which order they were done, which is the same when a script runs again."""

from __future__ import annotations

import concurrent.futures
import itertools
import threading
from typing import TYPE_CHECKING, Any

from grid.api import prints

if TYPE_CHECKING:
    _RLock = threading.Condition
else:
    from _thread import RLock as _RLock

_settled = itertools.count()


class _LazyCondition(_RLock):
    """A condition that is only a lock until a thread waits on it, which few futures ever see.

    A `threading.Condition` is eight objects for the garbage collector, and is entered through
    Python code: that was a third of what a trivial call cost its script.
    """

    _real: threading.Condition | None = None
    wait_for = threading.Condition.wait_for

    def wait(self, timeout: float | None = None) -> bool:
        if self._real is None:
            self._real = threading.Condition(self)  # type: ignore[arg-type]
        return self._real.wait(timeout)

    def notify_all(self) -> None:
        if self._real is not None:
            self._real.notify_all()


class OrderedFuture(concurrent.futures.Future[Any]):
    """A future that knows when it was done. Its hash is alike in each run, for sets' order."""

    settled = -1
    """Its place among this process's futures that are done; -1: it is not."""
    call = -1
    """Its number among this process's calls."""

    def __init__(self) -> None:
        # As Future.__init__, but for the condition. A test compares the two.
        self._condition = _LazyCondition()
        self._state = "PENDING"
        self._result = None
        self._exception = None
        self._waiters = []
        self._done_callbacks: list[Any] = []

    def __eq__(self, other: object) -> bool:
        return self is other

    def __hash__(self) -> int:
        raise NotImplementedError

    def exception(self, timeout: float | None = None) -> BaseException | None:
        """As concurrent.futures.Future.exception. Writes what the call printed, once."""
        error = super().exception(timeout)
        prints.show((self.call, 0))
        return error

    def settle(self, value: Any, error: BaseException | None = None) -> None:
        """Give the result or the error, unless it was cancelled meanwhile."""
        if self.settled < 0:
            self.settled = next(_settled)
        try:
            if error is None:
                self.set_result(value)
            else:
                self.set_exception(error)
        except concurrent.futures.InvalidStateError:
            pass

    def withdraw(self) -> bool:
        """Become cancelled; return False if it is done or runs."""
        with self._condition:
            first = not self.cancelled()
            if not super().cancel():
                return False
            if first:
                self.settled = next(_settled)
                self.set_running_or_notify_cancel()
        return True
