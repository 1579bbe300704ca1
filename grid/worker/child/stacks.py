"""Makes a worker or a driver dump the stack traces of its threads when the peer asks for that.

The stacks go to the process's *stack file*, which it shares with the peer. The file has a fixed
size, so writing never blocks. The format is that of `faulthandler`, and `processes/stacks.py` reads
it. There are three ways to ask:

- After a `wire.DumpStack`, the thread that reads the channel calls `dump`. The user's threads don't
  notice that, so the peer always tries it first.
- `DUMP_SIGNAL` works even while C code holds the GIL. It is only the second choice, because any
  signal ends `signal.pause()` and some sleeps in C. Also, `faulthandler` reads the frames without a
  lock, which is safe only while no thread runs Python code.
- `FATAL_SIGNAL` ends the process right after the dump. A task that is woken by the signal therefore
  can't go on to return a result.

A worker of a batch job leaves the answer to its command (see `program/`).

Nothing here costs time until the peer asks. If the user's code installs its own handler for one
of the signals, that handler stays, and the peer gets no answer to that signal.
"""

from __future__ import annotations

import contextlib
import faulthandler
import os
import signal
import sys
import threading
from itertools import islice
from traceback import walk_stack
from typing import Final

from grid.ipc.masking import masked
from grid.platform.host import FATAL_SIGNAL

DUMP_SIGNAL: Final = signal.SIGURG
"""Hardly any program uses this signal, and a process without a handler ignores it."""
FRAMES_MAX: Final = 100
"""The number of most recent frames that are written for each thread, as in `faulthandler`."""
END: Final = "End of the dump\n"

descriptor = -1
"""The descriptor of this process's stack file."""


def install(stack_file: int) -> None:
    """Make this process answer both signals, and `dump` write to the descriptor `stack_file`."""
    global descriptor
    descriptor = stack_file
    faulthandler.register(DUMP_SIGNAL, stack_file)
    faulthandler.register(FATAL_SIGNAL, stack_file, chain=True)


def dump() -> None:
    """Write the stacks of all threads, beginning with the main thread. This never raises."""
    # Memory may be short, or the user's code may have closed the file. The task must go on anyway.
    with contextlib.suppress(Exception):
        frames = sys._current_frames()
        main = threading.main_thread().ident
        # Start at the caller. A frame that refers to itself would keep the user's frames alive.
        frames[threading.get_ident()] = sys._getframe(1)
        names = {each.ident: each.name for each in threading.enumerate()} | {main: "MainThread"}
        lines = []
        for ident in sorted(frames, key=lambda ident: ident != main):
            lines.append(f"Thread {ident:#x} [{names.get(ident, '')}] (most recent call first):")
            calls = walk_stack(frames[ident])
            lines += [
                f'  File "{frame.f_code.co_filename}", line {line} in {frame.f_code.co_name}'
                for frame, line in islice(calls, FRAMES_MAX)
            ]
            lines += ["  ..." for _ in islice(calls, 1)]
        os.write(descriptor, masked("\n".join([*lines, END])).encode("ascii", "backslashreplace"))
