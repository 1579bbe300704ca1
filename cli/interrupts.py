"""Context managers that control how a `grid` command reacts to SIGINT, SIGTERM and SIGHUP."""

from __future__ import annotations

import contextlib
import signal
from collections.abc import Iterator, Sequence
from typing import Any

INTERRUPTS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


class Terminated(KeyboardInterrupt):
    """The process received SIGTERM or SIGHUP. Commands handle this in the same way as Ctrl-C."""


@contextlib.contextmanager
def handled(handler: Any, numbers: Sequence[signal.Signals] = INTERRUPTS) -> Iterator[None]:
    """Install `handler` for the given signals during the block, then restore the old handlers."""
    old = {number: signal.signal(number, handler) for number in numbers}
    try:
        yield
    finally:
        for number, before in old.items():
            signal.signal(number, before)


@contextlib.contextmanager
def termination_raises() -> Iterator[None]:
    """Make SIGTERM and SIGHUP raise Terminated during the block, so that cleanup code runs.

    Only the first signal does so. The program `timeout` sends its signal twice, and the second one
    would interrupt the cleanup.
    """
    is_leaving = False

    def leave(number: int, frame: object) -> None:
        nonlocal is_leaving
        if not is_leaving:
            is_leaving = True
            raise Terminated

    with handled(leave, INTERRUPTS[1:]):
        yield


@contextlib.contextmanager
def interrupted_later() -> Iterator[None]:
    """Delay SIGINT, SIGTERM and SIGHUP until the end of the block."""
    came: list[int] = []
    try:
        with handled(lambda number, _frame: came.append(number)):
            yield
    finally:
        for number in came:
            signal.raise_signal(number)
