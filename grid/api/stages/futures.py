"""`OrderedFuture`, the base class of the futures that `grid.submit` returns.

To settle a future means to mark it as done and to wake the threads that wait for it. The thread
that reads results from the grid usually does that. This thread must never run the user's code (see
`grid.api.channel.reading`). These futures therefore differ from the standard ones in two ways:

- The result stays pickled until the first thread asks for it.
- Settling doesn't run the callbacks. `run_callbacks` is a separate step.

Each future also records its position in the order of completion. When a script is run again after a
failure, its futures complete in the same order, and `ordered_wait.py` relies on that.

A future may be an argument of a later call, as in `grid.submit(g, future)`. That is a *dependent
call*, and the future is its *dependency* (see `dependents.py`). The dependent call waits until its
dependencies are settled. It then gets their results, and inherits the files that they wrote. It may
be submitted long after the script has read a result, so a future keeps the pickled form too:

    state      settled   _outcome      _result, _exception   kept
    pending    -1        None          None                  not set
    settled    >= 0      the pickle    None                  the pickle
    read       >= 0      None          unpickled             the pickle
"""

from __future__ import annotations

import concurrent.futures
import itertools
import threading
from collections.abc import Callable
from concurrent.futures._base import CANCELLED_AND_NOTIFIED, FINISHED, LOGGER, PENDING, RUNNING
from typing import Any, TypeAlias

from grid.api import awaiting
from grid.api.call_types import Reduced
from grid.api.channel.condition import Condition
from grid.api.errors import TaskError
from grid.api.pickling import exceptions, placeholders
from grid.api.session import task_output
from grid.api.stages.outcomes import CANCELLED, Outcome

_completion_order = itertools.count()
OnDone: TypeAlias = Callable[[concurrent.futures.Future[Any]], None]
"""A callback that gets a future when it is done."""


def next_settled() -> int:
    """Return a number between the `settled` of the futures settled so far and all later ones."""
    return next(_completion_order)


class OrderedFuture(awaiting.AwaitableFuture):
    """A future that records its position in the order of completion.

    Subclasses must define a hash that is the same in every run of the script, so that a set of
    futures is iterated in the same order each time.
    """

    settled = -1
    """The future's position in this process's order of completion, or -1 if it is not done."""
    settled_with = -1
    """If the call has failed because a dependency did, the position in the order of completion at
    which that became certain. Otherwise -1. See `rank`.
    """
    call = -1
    """The number of the future's call among all `map` and `submit` calls of this process."""
    index = -1
    """The index of the future's task in its stage."""
    on_settled: Callable[[Any], None] | None = None
    """An internal hook that is called when the future is settled. It must not block, because the
    thread that reads all results may call it.
    """
    _outcome: Outcome | None = None
    """The pickled result or error, from the time the future is settled until it is unpickled."""
    kept: Outcome
    """The outcome of a settled future, as dependent calls get it (see `dependents.py`)."""
    has_files = False
    """True if the task has changed files, and `layers` doesn't include them yet."""
    layers: tuple[Any, ...] = ()
    """The files that a dependent call inherits from this one (see `inherited_files.py`)."""
    inputs: list[Any] | None = None
    """References to the blobs that a dependent call needs, which keep them until it has ended."""
    _dependents: list[Any] | None = None
    """The calls that have this future as an argument, and are waiting for it."""
    _trail: task_output.Trail | None = None
    """The dependencies whose printed text is shown before this call's own."""

    def __init__(self) -> None:
        # This repeats `Future.__init__` with a cheaper condition. A test checks that both
        # constructors stay in step.
        self._condition: Condition = Condition()
        self._state = PENDING
        self._result = None
        self._exception = None
        self._waiters = []
        self._done_callbacks: list[Any] = []

    def __repr__(self) -> str:
        self.load()
        return super().__repr__()

    def __reduce__(self) -> Reduced:
        return placeholders.reduce_future(self)

    def was_read(self) -> bool:
        """Return whether the caller has asked this future for its outcome, and has got it."""
        return self.settled >= 0 and self._outcome is None

    def rank(self) -> tuple[int, int]:
        """Return a settled future's place in the order of completion, which is the same in reruns.

        Suppose that `a` fails, and `b = submit(g, a)` fails with it. Whether `b` was submitted
        before or after that failure depends on timing, and so does `b.settled`. We therefore rank
        `a` as `(a.settled, -1)`, and `b` directly after it, as `(a.settled, b.call)`.
        """
        return (self.settled, -1) if self.settled_with < 0 else (self.settled_with, self.call)

    def notify_later(self, dependent: Any) -> bool:
        """Register a dependent call, which `settle` will check to see whether it can start.

        Return False, and register nothing, if this future is settled already.
        """
        with self._condition:
            if self.settled >= 0:
                return False
            if self._dependents is None:
                self._dependents = []
            self._dependents.append(dependent)
            return True

    def follow(self, dependencies: list[OrderedFuture]) -> None:
        """Have the printed text of these settled futures shown before this future's own.

        What a task prints is held back until its result is read. A script may read only the last
        future of a chain, and must then see the text of the whole chain.
        """
        # Held text is keyed by (call, index in the call), and a submitted call has only index 0.
        trail = [
            ((dependency.call, 0), dependency._trail)
            for dependency in dependencies
            if dependency._trail or task_output.holds((dependency.call, 0))
        ]
        if trail:
            self._trail = task_output.Trail(trail)

    def is_settled(self) -> bool:
        """Return whether the future is done, without checking for newly arrived results."""
        return self.settled >= 0

    def settle(self, outcome: Outcome) -> None:
        """Mark a pending future as done with `outcome`, and wake its waiters."""
        with self._condition:
            if self._state not in (PENDING, RUNNING):
                return
            if outcome is CANCELLED:
                self._state = CANCELLED_AND_NOTIFIED
            else:
                self._outcome = outcome
                self._state = FINISHED
            # An outcome that gives up its values as they are read has a lasting pickle in `kept`.
            self.kept = outcome.kept or outcome
            self.settled = next(_completion_order)
            if self.inputs:
                self.inputs = None
            for waiter in self._waiters:
                if outcome is CANCELLED:
                    waiter.add_cancelled(self)
                elif outcome.failed:
                    waiter.add_exception(self)
                else:
                    waiter.add_result(self)
            if self._condition.sleepers:
                self._condition.notify_all()
        hook = self.on_settled
        self.on_settled = None
        if hook is not None:
            hook(self)
        if self._dependents is not None:
            dependents = self._dependents
            self._dependents = None
            # The owner is the `Dependents` object, which sends or fails the calls that are decided.
            dependents[0].owner.advance(dependents)

    def run_callbacks(self) -> None:
        """Run each callback of a finished future once, and log the exceptions that they raise."""
        with self._condition:
            callbacks = self._done_callbacks
            self._done_callbacks = []
        for callback in callbacks:
            try:
                callback(self)
            except BaseException as error:
                # Only the main thread lets KeyboardInterrupt and SystemExit through.
                if (
                    not isinstance(error, Exception)
                    and threading.current_thread() is threading.main_thread()
                ):
                    raise
                LOGGER.exception("exception calling callback for %r", self)

    def load(self) -> BaseException | None:
        """Unpickle the outcome if necessary. Return the call's exception, or None."""
        outcome = self._outcome
        if outcome is not None:
            with outcome.lock:
                if self._outcome is not None:
                    self._result, self._exception = outcome.load(self.index)
                    self._outcome = None
                    # An outcome may hold the values of several tasks. It need not keep ours any
                    # more.
                    outcome.release(self.index)
        return self._exception

    def result(self, timeout: float | None = None) -> Any:
        """Wait for the call and return its result, like `concurrent.futures.Future.result`."""
        error = self.exception(timeout)
        if error is None:
            return self._result
        try:
            # `adopt` chains the error to the exception being handled, as a local call would.
            exceptions.throw(exceptions.adopt(error))
        finally:
            # The error's traceback refers to this frame. Delete these variables, because they would
            # otherwise form a reference cycle.
            del self, error

    def exception(self, timeout: float | None = None) -> BaseException | None:
        """Wait for the call and return its exception, like `concurrent.futures.Future.exception`.

        The first use of this method also shows the text that the task printed.
        """
        if self._state != FINISHED:
            super().exception(timeout)
        if self._condition._is_owned():  # type: ignore[attr-defined]
            # This thread already holds the future's lock, so the caller is
            # `concurrent.futures.wait`, which holds the locks of all its futures. Unpickling could
            # deadlock: it may wait for the thread that reads results, and that thread may need
            # those locks. `wait` only checks whether there is an error, so a dummy is enough.
            outcome = self._outcome
            return (
                TaskError("the task failed")
                if outcome is not None and outcome.failed
                else self._exception
            )
        error = self.load()
        if self._trail:
            task_output.show_trail(self._trail)
        task_output.show((self.call, 0))
        return error
