"""Fails a job that reads its stdin, although `grid submit` has left the user's pipe unread.

An empty stdin would give such a job a wrong result. A read through `sys.stdin` therefore raises an
error at once. Other reads, as by a child process or by C code, can't be intercepted. They get one
NUL byte from a pipe, and the job fails at its end if that byte is gone.
"""

from __future__ import annotations

import atexit
import contextlib
import fcntl
import io
import os
import sys
import termios
from typing import Final, NoReturn

from grid.api.folders import outside_writes
from grid.ipc import wire

FAILURE: Final = (
    "the job reads its stdin, which was not sent: add --stdin -, or </dev/null for no input"
)


class _Unread(io.FileIO):
    def readinto(self, *_: object) -> NoReturn:
        outside_writes.current.fail(FAILURE)

    read = readall = readinto


def guard(setup: wire.Setup) -> None:
    """Replace this process's stdin, if the job was submitted with a pipe that was left unread."""
    if setup.stdin_path != wire.UNREAD_STDIN:
        return
    reader, writer = os.pipe()
    os.write(writer, b"\0")
    os.close(writer)
    os.dup2(reader, 0)
    stream = io.TextIOWrapper(io.BufferedReader(_Unread(0, closefd=False)), "utf-8")
    vars(sys).update(stdin=stream, __stdin__=stream)
    atexit.register(_check, reader)


def _check(reader: int) -> None:
    # The program may have closed all descriptors. Its forks come here too, so nothing is consumed.
    with contextlib.suppress(OSError):
        if not any(fcntl.ioctl(reader, termios.FIONREAD, bytes(4))):
            outside_writes.current.fail_later(FAILURE)
