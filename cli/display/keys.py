"""Lets the user close a view that keeps updating, by pressing q.

Keys are read only if the view is on a terminal, stdin is a terminal too, and the command is in that
terminal's foreground. Other input belongs to someone else: to a pager at the end of a pipe, or to
the shell. The kernel would also stop a background command that touched the terminal.
"""

from __future__ import annotations

import contextlib
import os
import select
import termios
import time
from collections.abc import Callable, Iterator
from typing import Any

from cli.interrupts import termination_raises

QUIT_KEYS = frozenset(b"qQ")
_STDIN, _STDOUT = 0, 1


@contextlib.contextmanager
def closed_by_q() -> Iterator[Callable[[float], None]]:
    """Yield a replacement for `time.sleep`, which raises KeyboardInterrupt when q is pressed.

    The terminal's modes are restored however the block ends, also by SIGTERM or SIGHUP.
    """
    if not os.isatty(_STDOUT):
        yield time.sleep
        return
    keyboard = _Keyboard()
    with termination_raises():
        try:
            keyboard.listen()
            yield keyboard.sleep
        finally:
            keyboard.restore()


class _Keyboard:
    """The terminal on stdin."""

    def __init__(self) -> None:
        self._usual_modes: list[Any] | None = None

    def listen(self) -> bool:
        """Make keys arrive at once and unseen. Return False if they aren't this command's."""
        if not _is_foreground():
            return False
        modes = termios.tcgetattr(_STDIN)
        self._usual_modes = self._usual_modes or termios.tcgetattr(_STDIN)
        # Item 3 holds the local flags, and item 6 the control characters.
        modes[3] &= ~(termios.ICANON | termios.ECHO)
        # A read must not block, because another process may have taken the key.
        modes[6][termios.VMIN] = modes[6][termios.VTIME] = 0
        termios.tcsetattr(_STDIN, termios.TCSANOW, modes)
        return True

    def sleep(self, duration_s: float) -> None:
        until_s = time.monotonic() + duration_s
        # After Ctrl-Z the shell sets its own modes, and may continue the command in the background.
        # Both are therefore checked anew before each wait and each read.
        while self.listen() and (left_s := until_s - time.monotonic()) > 0:
            is_readable = select.select([_STDIN], [], [], left_s)[0]
            if is_readable and self.listen() and not QUIT_KEYS.isdisjoint(os.read(_STDIN, 1024)):
                raise KeyboardInterrupt
        time.sleep(max(until_s - time.monotonic(), 0))

    def restore(self) -> None:
        if self._usual_modes is not None and _is_foreground():
            termios.tcsetattr(_STDIN, termios.TCSANOW, self._usual_modes)


def _is_foreground() -> bool:
    try:
        return os.tcgetpgrp(_STDIN) == os.getpgrp()
    # Job control applies only to a process's controlling terminal, so any other may be read.
    except OSError:
        return os.isatty(_STDIN)
