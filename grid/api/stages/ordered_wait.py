"""Repeatable versions of `concurrent.futures.wait` and `as_completed` for a job's script.

If the machine that runs a script fails, another machine runs the script again and gives it the
recorded results. They arrive in the original order, but much sooner. The script must still make the
same calls as before, or the recorded results won't match.

The standard functions would break that. They return finished futures in the order of their memory
addresses, and `wait` returns as many futures as happen to be done. `install` therefore replaces
them in the script's process. Our `as_completed` yields futures strictly in the order of completion.
Our `wait` with `FIRST_COMPLETED` returns only the future that completed first.
"""

from __future__ import annotations

import concurrent.futures
import queue
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import _base as _standard
from typing import Any

from grid.api import patches
from grid.api.call_types import deadline_after
from grid.api.stages.futures import OrderedFuture
from grid.api.stages.submit_stage import GridFuture

# We need private helpers of this module, which the type stubs don't declare.
_base: Any = _standard

WINDOW_MAX = 1024
"""If `wait` is given more futures than this, it returns all that have finished. Returning them one
at a time would make the caller's loop take quadratic time.
"""

_standard_wait = concurrent.futures.wait
_standard_as_completed = concurrent.futures.as_completed


def install() -> None:
    """Replace the two standard functions in this process."""
    patches.replace("concurrent.futures.wait", lambda _: wait)
    patches.replace("concurrent.futures.as_completed", lambda _: as_completed)


def wait(
    fs: Iterable[Any],
    timeout: float | None = None,
    return_when: str = concurrent.futures.ALL_COMPLETED,
) -> Any:
    """Wait like `concurrent.futures.wait`, but return only one future for `FIRST_COMPLETED`.

    The standard behaviour applies if any future is not the grid's, or if there are more than
    `WINDOW_MAX`.
    """
    futures = set(fs)
    result = _standard_wait(futures, timeout, return_when)
    if (
        return_when == concurrent.futures.FIRST_COMPLETED
        and len(result.done) > 1
        and len(futures) <= WINDOW_MAX
        and all(isinstance(future, OrderedFuture) for future in futures)
    ):
        done: set[Any] = result.done
        first = min(done, key=OrderedFuture.rank)
        return type(result)({first}, futures - {first})
    return result


def as_completed(fs: Iterable[Any], timeout: float | None = None) -> Iterator[Any]:
    """Yield futures like `concurrent.futures.as_completed`, strictly in the order of completion.

    The standard function is used if any future is not the grid's. It is also used if a future has
    `waits_in_session` set. That flag means that there may be no other thread to read the future's
    result from the grid's connection, so the waiting thread must do it. Our version only sleeps on
    a plain queue and doesn't read the connection, so with such a future it might wait forever.
    """
    futures = set(fs)
    if not all(
        isinstance(future, GridFuture) and not future.waits_in_session for future in futures
    ):
        return _standard_as_completed(futures, timeout)
    done = _Waiter()
    # Holding the locks of all futures keeps them from completing during this loop.
    with _base._AcquireFutures(futures):
        for future in sorted(futures, key=OrderedFuture.rank):
            if future.done():
                done.put(future)
            else:
                future._waiters.append(done)
    return _taken(done, len(futures), timeout)


class _Waiter(queue.SimpleQueue[Any]):
    """A queue of finished futures, with the interface of a waiter in `concurrent.futures._base`."""

    add_result = add_exception = add_cancelled = queue.SimpleQueue.put


def _taken(done: queue.SimpleQueue[Any], total: int, timeout: float | None) -> Iterator[Any]:
    deadline = deadline_after(timeout)
    for unfinished in range(total, 0, -1):
        try:
            box = [
                done.get(
                    timeout=None if deadline is None else max(0.0, deadline - time.monotonic())
                )
            ]
        except queue.Empty:
            raise TimeoutError(f"{unfinished} (of {total}) futures unfinished") from None
        # Popping the future from a list leaves no reference to it in this suspended generator.
        yield box.pop()
