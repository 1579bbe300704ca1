"""`as_completed` and `wait` of concurrent.futures for a driver, in the order of completion.

The standard ones return futures that are done already in the order of their addresses, and as many
as happen to be done. A script that runs again gets the recorded results in the same order, but
sooner, and must do the same with them. So this `as_completed` begins with the futures that were
done first, and `wait` with FIRST_COMPLETED returns one future only.
"""

from __future__ import annotations

import concurrent.futures
import queue
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import _base as _standard
from typing import Any

from grid.api import patches
from grid.api.stages.futures import OrderedFuture
from grid.api.stages.submit_stage import GridFuture

_base: Any = _standard  # what as_completed is made of has no public name

WINDOW_MAX = 1024
"""With more futures, `wait` returns all that are done: one by one, it would take quadratic time."""

_standard_wait = concurrent.futures.wait
_standard_as_completed = concurrent.futures.as_completed


def install() -> None:
    """Put them in place of the standard ones."""
    patches.replace("concurrent.futures.wait", lambda _: wait)
    patches.replace("concurrent.futures.as_completed", lambda _: as_completed)


def _settled(future: Any) -> int:
    number: int = future.settled
    return number


def wait(
    fs: Iterable[Any],
    timeout: float | None = None,
    return_when: str = concurrent.futures.ALL_COMPLETED,
) -> Any:
    """As concurrent.futures.wait; FIRST_COMPLETED returns only the future that was done first."""
    futures = set(fs)
    result = _standard_wait(futures, timeout, return_when)
    if (
        return_when == concurrent.futures.FIRST_COMPLETED
        and len(result.done) > 1
        and len(futures) <= WINDOW_MAX
        and all(isinstance(future, OrderedFuture) for future in futures)
    ):
        first = min(result.done, key=_settled)
        return type(result)({first}, futures - {first})
    return result


def as_completed(fs: Iterable[Any], timeout: float | None = None) -> Iterator[Any]:
    """As concurrent.futures.as_completed; the grid's futures come in the order of completion."""
    futures = set(fs)
    if not all(
        isinstance(future, GridFuture) and not future.waits_in_session for future in futures
    ):
        return _standard_as_completed(futures, timeout)
    done = _Waiter()
    with _base._AcquireFutures(futures):  # none of them ends meanwhile
        for future in sorted(futures, key=_settled):
            if future.done():
                done.put(future)
            else:
                future._waiters.append(done)
    return _taken(done, len(futures), timeout)


class _Waiter(queue.SimpleQueue[Any]):
    """A queue that futures put themselves into when they are done (see
    concurrent.futures._base).
    """

    add_result = add_exception = add_cancelled = queue.SimpleQueue.put


def _taken(done: queue.SimpleQueue[Any], total: int, timeout: float | None) -> Iterator[Any]:
    deadline = None if timeout is None else time.monotonic() + timeout
    for left in range(total, 0, -1):
        try:
            found = [
                done.get(
                    timeout=None if deadline is None else max(0.0, deadline - time.monotonic())
                )
            ]
        except queue.Empty:
            raise TimeoutError(f"{left} (of {total}) futures unfinished") from None
        yield found.pop()  # nothing here keeps it alive
