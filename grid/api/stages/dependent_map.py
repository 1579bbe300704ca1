"""Runs a `map` whose items are futures, as one submitted call for each item.

The tasks of an ordinary map are sent in order, so one unfinished future would hold up all later
items. Submitted calls wait independently (see `dependents.py`).
"""

from __future__ import annotations

import concurrent.futures
import contextlib
import time
from collections import deque
from collections.abc import Iterator
from concurrent.futures import Future
from typing import Any

from grid.api.call_types import Deadline, Iterables
from grid.api.stages.submit_stage import GridFuture


def has_futures(iterables: Iterables) -> bool:
    """Return True if an input of a map is a list or tuple that begins with a future."""
    for items in iterables:
        if (type(items) is list or type(items) is tuple) and items and isinstance(items[0], Future):
            return True
    return False


class DependentMap:
    """One call of `map`. It has the methods of `MapStage` that `grid.map` and `Executor` use."""

    def __init__(self, calls: list[Future[Any]], ordered: bool, return_exceptions: bool) -> None:
        self._calls = dict.fromkeys(calls)
        """The calls whose results have not been read."""
        self._ordered = ordered
        self._return_exceptions = return_exceptions

    def results(self, deadline: Deadline = None) -> Iterator[Any]:
        """Yield the results. If this ends early, the remaining calls are cancelled."""
        calls = _drain(deque(self._calls))
        try:
            for call in calls if self._ordered else concurrent.futures.as_completed(calls):
                error = call.exception(None if deadline is None else deadline - time.monotonic())
                del self._calls[call]
                yield error if error is not None and self._return_exceptions else call.result()
        finally:
            self.cancel("")

    def cancel(self, reason: str) -> None:
        """Cancel the unfinished calls."""
        for call in list(self._calls):
            call.cancel()

    def abort(self, error: Exception) -> None:
        """End the unfinished calls with `error`."""
        for call in list(self._calls):
            # With `GRID_IN_PROCESS`, a call has a plain future, which is done already.
            if isinstance(call, GridFuture):
                call.fail(error)

    def absorb(self) -> None:
        """Wait until all calls have ended."""
        for call in list(self._calls):
            with contextlib.suppress(concurrent.futures.CancelledError):
                call.exception()


def _drain(calls: deque[Future[Any]]) -> Iterator[Future[Any]]:
    while calls:
        yield calls.popleft()
