"""Interrupts the calling process at one of its calls that write a file, the record or a socket.

The interruptions are real: a signal, or a limit of the kernel on the size of files. This module
knows nothing of the product and uses only the standard library, so it can cut any release.
"""

from __future__ import annotations

import os
import resource
import signal
import sys

KILL, HANGUP, FULL_DISK, TORN = WAYS = "kill", "hangup", "full disk", "kill within a write"
PAGE_BYTES = 4096
CALLS = {
    *("replace", "link", "utime", "Connection.executemany", "socket.sendall", "socket.recv"),
    *("BufferedWriter.write", "BufferedWriter.flush", "_IOBase.writelines", "BufferedRandom.write"),
}


def arm(way: str, position: int) -> None:
    """Let `position` beginnings and ends of such calls pass, and interrupt at the next."""
    passed = 0

    def count(_frame: object, event: str, function: object) -> None:
        nonlocal passed
        if event in ("c_call", "c_return") and getattr(function, "__qualname__", "") in CALLS:
            passed += 1
            if passed > position:
                sys.setprofile(None)
                _interrupt(way)

    signal.signal(signal.SIGHUP, signal.SIG_DFL)
    sys.setprofile(count)


def _interrupt(way: str) -> None:
    if way == FULL_DISK:
        resource.setrlimit(resource.RLIMIT_FSIZE, (0, 0))
    elif way == TORN:
        # A write ends at the border of the first page, and the attempt to go on is fatal.
        signal.signal(signal.SIGXFSZ, signal.SIG_DFL)
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        resource.setrlimit(resource.RLIMIT_FSIZE, (PAGE_BYTES, PAGE_BYTES))
    else:
        os.kill(os.getpid(), signal.SIGKILL if way == KILL else signal.SIGHUP)
