"""Where faults stop.

A peer does many things side by side: it leads jobs, helps with others, answers messages and
commands. Whatever goes wrong with one of them ends there and is told in the log; the others go on.
So the places are few: whoever starts such a thing starts it through `Overseer`, or runs it in
`contained`; inside of it nurseries pass faults on as usual, until the whole of it has ended.
Cancellation is no fault and passes.
"""

from __future__ import annotations

import contextlib
import logging
import traceback
from collections.abc import Awaitable, Callable, Iterator
from typing import Final, Protocol

import trio

AGAIN_S: Final = 1.0
"""Before something that is to last as long as the peer begins anew after a fault."""
log = logging.getLogger(__name__)


class Nursery(Protocol):
    """What those who start tasks need: a `trio.Nursery`, or an `Overseer` in its place."""

    def start_soon(self, function: Callable[..., Awaitable[object]], /, *arguments: object) -> None:
        """Run `function(*arguments)` in a task."""


@contextlib.contextmanager
def contained(what: str) -> Iterator[list[Exception]]:
    """Run the block. A fault in it is logged as that of `what` and added to the list given."""
    found: list[Exception] = []
    try:
        yield found
    except* Exception as faults:
        error = faults.exceptions[0] if len(faults.exceptions) == 1 else faults
        log.error("%s failed, all else goes on", what, exc_info=error)
        found.append(error)


def log_fault(what: str, error: BaseException) -> None:
    """Log in one line that this peer failed on something that it was sent; when debugging, with the
    traceback.
    """
    cause = error
    while isinstance(cause, BaseExceptionGroup):
        cause = cause.exceptions[0]
    places = [
        f"{frame.f_globals.get('__name__')}:{line}"
        for frame, line in traceback.walk_tb(cause.__traceback__)
    ]
    told = error if log.isEnabledFor(logging.DEBUG) else None
    log.error(
        "this peer failed on %s: %.200r at %s",
        what,
        cause,
        ", ".join(places[-3:]),
        exc_info=told,
        stacklevel=2,
    )


class Overseer:
    """Starts tasks in a nursery so that a fault in one ends only that one."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self._nursery = nursery

    def start_soon(self, function: Callable[..., Awaitable[object]], /, *arguments: object) -> None:
        """Run `function(*arguments)` in a task."""
        self._nursery.start_soon(self._run, function, arguments)

    def keep(self, function: Callable[..., Awaitable[object]], /, *arguments: object) -> None:
        """Run `function(*arguments)` in a task, and again after a fault, until the nursery ends."""
        self._nursery.start_soon(self._repeat, function, arguments)

    async def _run(
        self, function: Callable[..., Awaitable[object]], arguments: tuple[object, ...]
    ) -> None:
        with contained(_name(function)):
            await function(*arguments)

    async def _repeat(
        self, function: Callable[..., Awaitable[object]], arguments: tuple[object, ...]
    ) -> None:
        while True:
            with contained(_name(function)) as faults:
                await function(*arguments)
            if not faults:
                return
            await trio.sleep(AGAIN_S)


def _name(function: object) -> str:
    return str(getattr(function, "__qualname__", None) or function)
