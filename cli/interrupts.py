"""Context managers that control how a `grid` command reacts to SIGINT, SIGTERM and SIGHUP."""

from __future__ import annotations

import contextlib
import math
import signal
import time
from collections.abc import Iterator, Sequence
from typing import Any

from grid.ipc.control_client import INTERRUPTS

REPEAT_S = 5.0
"""For this long after an interrupt, further ones count as the same request. Later ones act again,
so that the user can still end a command whose cleanup hangs.
"""


@contextlib.contextmanager
def handled(handler: Any, numbers: Sequence[signal.Signals] = INTERRUPTS) -> Iterator[None]:
    """Install `handler` for the given signals during the block, then restore the old handlers."""
    old_handlers = {number: signal.signal(number, handler) for number in numbers}
    try:
        yield
    finally:
        for number, old_handler in old_handlers.items():
            signal.signal(number, old_handler)


@contextlib.contextmanager
def termination_raises() -> Iterator[None]:
    """Make SIGTERM and SIGHUP act like Ctrl-C during the block, so that cleanup code runs.

    People press Ctrl-C twice, and the program `timeout` sends its signal twice. The second signal
    would interrupt the cleanup, so all three signals are ignored for `REPEAT_S` after one of them.
    """
    next_s = -math.inf

    def leave(number: int, frame: object) -> None:
        nonlocal next_s
        if (now_s := time.monotonic()) >= next_s:
            next_s = now_s + REPEAT_S
            raise KeyboardInterrupt

    # A script's background commands must go on ignoring SIGINT, and those under nohup SIGHUP.
    with handled(leave, [each for each in INTERRUPTS if signal.getsignal(each) != signal.SIG_IGN]):
        yield


@contextlib.contextmanager
def interrupted_later() -> Iterator[None]:
    """Delay SIGINT, SIGTERM and SIGHUP until the end of the block."""
    pending_signals: list[int] = []
    try:
        with handled(lambda number, _frame: pending_signals.append(number)):
            yield
    finally:
        for number in pending_signals:
            signal.raise_signal(number)
