"""Isolates a peer's activities, so that an exception in one does not end the others.

A peer does many things concurrently: it leads jobs, runs tasks for other peers, and answers
messages and commands. In trio, an exception in one task cancels every other task of its nursery, so
a single bug would stop the whole peer. Each independent activity is therefore started through a
`Supervisor` or run inside `contained`. Both log the exception and let the others continue.

Within an activity, nurseries propagate exceptions as usual, so the activity ends as a whole.
Cancellation is never caught.
"""

from __future__ import annotations

import contextlib
import logging
import traceback
from collections.abc import Awaitable, Callable, Iterator
from typing import Final, Protocol, TypeAlias

import trio

AGAIN_S: Final = 1.0
"""The pause before `Supervisor.keep` restarts a function that has raised an exception."""
log = logging.getLogger(__name__)

AsyncFunction: TypeAlias = Callable[..., Awaitable[object]]


class Nursery(Protocol):
    """An object that can start tasks: a `trio.Nursery` or a `Supervisor`."""

    def start_soon(self, function: AsyncFunction, /, *arguments: object) -> None:
        """Run `function(*arguments)` in a task."""


@contextlib.contextmanager
def contained(what: str) -> Iterator[list[Exception]]:
    """Catch and log any exception from the `with` block. `what` names the activity in the log.

    The context manager yields a list, to which the exception is appended.
    """
    errors: list[Exception] = []
    try:
        yield errors
    except* Exception as faults:
        error = faults.exceptions[0] if len(faults.exceptions) == 1 else faults
        log.error(
            "%s failed, but the daemon's other activities continue. "
            "Unless the error names a problem of this machine, report it as a bug of peergrid",
            what,
            exc_info=error,
        )
        errors.append(error)


def log_fault(what: str, error: BaseException) -> None:
    """Log an unexpected `error` that occurred while this peer handled input from the network.

    `what` describes the input. The log entry is a single line. Debug logging adds the traceback.
    """
    cause = error
    while isinstance(cause, BaseExceptionGroup):
        cause = cause.exceptions[0]
    places = [
        f"{frame.f_globals.get('__name__')}:{line}"
        for frame, line in traceback.walk_tb(cause.__traceback__)
    ]
    logged_error = error if log.isEnabledFor(logging.DEBUG) else None
    log.error(
        "this peer failed on %s: %.200r at %s. It keeps running. Report this as a bug of peergrid",
        what,
        cause,
        ", ".join(places[-3:]),
        exc_info=logged_error,
        stacklevel=2,
    )


class Supervisor:
    """Starts tasks in a nursery so that an exception in one task ends only that task."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self._nursery = nursery

    @property
    def has_tasks(self) -> bool:
        """True while the nursery has a task. A nursery without tasks may have closed already."""
        return bool(self._nursery.child_tasks)

    def start_soon(self, function: AsyncFunction, /, *arguments: object) -> None:
        """Run `function(*arguments)` in a task."""
        self._nursery.start_soon(self._run, function, arguments)

    def keep(self, function: AsyncFunction, /, *arguments: object) -> None:
        """Run `function(*arguments)` in a task, and restart it whenever it raises an exception."""
        self._nursery.start_soon(self._repeat, function, arguments)

    async def _run(self, function: AsyncFunction, arguments: tuple[object, ...]) -> None:
        with contained(_name(function)):
            await function(*arguments)

    async def _repeat(self, function: AsyncFunction, arguments: tuple[object, ...]) -> None:
        while True:
            with contained(_name(function)) as faults:
                await function(*arguments)
            if not faults:
                return
            await trio.sleep(AGAIN_S)


def _name(function: object) -> str:
    return str(getattr(function, "__qualname__", None) or function)
