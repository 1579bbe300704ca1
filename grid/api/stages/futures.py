"""Futures that know in which order they were done, which is the same when a script runs again.

They differ from the standard ones in two more ways, both so that the thread that settles them runs
none of the user's code: the outcome is unpickled by the first thread that asks for it, and the
callbacks are a step of their own.
"""

from __future__ import annotations

import concurrent.futures
import itertools
import threading
from collections.abc import Callable
from concurrent.futures._base import CANCELLED_AND_NOTIFIED, FINISHED, LOGGER, PENDING, RUNNING
from typing import TYPE_CHECKING, Any

from grid.api.errors import TaskError
from grid.api.session import task_output
from grid.api.stages.outcomes import CANCELLED, Outcome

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
    index = -1
    """The index of its task in its stage."""
    on_settled: Callable[[Any], None] | None = None
    """A hook for the grid's own bookkeeping. The reader may call it, so it must not wait."""
    _outcome: Outcome | None = None
    """The outcome, from the moment when the future is settled until somebody asks for it."""

    def __init__(self) -> None:
        # As Future.__init__, but for the condition. A test compares the two.
        self._condition = _LazyCondition()
        self._state = PENDING
        self._result = None
        self._exception = None
        self._waiters = []
        self._done_callbacks: list[Any] = []

    def __eq__(self, other: object) -> bool:
        return self is other

    def __hash__(self) -> int:
        raise NotImplementedError

    def __repr__(self) -> str:
        self.load()
        return super().__repr__()

    def is_settled(self) -> bool:
        """Return True if the future is done, without looking at the channel."""
        return self.settled >= 0

    def settle(self, outcome: Outcome) -> None:
        """Become done and wake whoever waits, unless that has happened already."""
        with self._condition:
            if self._state not in (PENDING, RUNNING):
                return
            if outcome is CANCELLED:
                self._state = CANCELLED_AND_NOTIFIED
            else:
                self._outcome, self._state = outcome, FINISHED
            self.settled = next(_settled)
            for waiter in self._waiters:
                if outcome is CANCELLED:
                    waiter.add_cancelled(self)
                elif outcome.failed:
                    waiter.add_exception(self)
                else:
                    waiter.add_result(self)
            self._condition.notify_all()
        hook, self.on_settled = self.on_settled, None
        if hook is not None:
            hook(self)

    def run_callbacks(self) -> None:
        """Run the callbacks of a future that is done, each once, and log what they raise."""
        with self._condition:
            callbacks, self._done_callbacks = self._done_callbacks, []
        for callback in callbacks:
            try:
                callback(self)
            except BaseException as error:
                if (
                    not isinstance(error, Exception)
                    and threading.current_thread() is threading.main_thread()
                ):
                    raise
                LOGGER.exception("exception calling callback for %r", self)

    def load(self) -> BaseException | None:
        """Unpickle the outcome if there is one and nobody has done so yet. Return the error."""
        outcome = self._outcome
        if outcome is not None:
            with outcome.lock:
                if self._outcome is not None:
                    self._result, self._exception = outcome.load(self.index)
                    self._outcome = None
                    outcome.release(self.index)
        return self._exception

    def result(self, timeout: float | None = None) -> Any:
        """As concurrent.futures.Future.result."""
        self.exception(timeout)
        return super().result()

    def exception(self, timeout: float | None = None) -> BaseException | None:
        """As concurrent.futures.Future.exception. Writes what the call printed, once."""
        if self._state != FINISHED:
            super().exception(timeout)
        if self._condition._is_owned():  # type: ignore[attr-defined]
            # `concurrent.futures.wait` asks only whether there is an error. It holds the locks of
            # all its futures meanwhile, and the reader may need those, so nothing may wait here.
            outcome = self._outcome
            return (
                TaskError("the task failed")
                if outcome is not None and outcome.failed
                else self._exception
            )
        error = self.load()
        task_output.show((self.call, 0))
        return error
