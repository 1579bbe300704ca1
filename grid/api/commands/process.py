"""Runs a command's process in a worker, and captures its stdout and stderr.

- The streams are pipes. A file would be emptied by a script that writes `> /dev/stderr`.
- The command stays in the worker's process group, so it is killed whenever the worker is.
- No process that the command has started outlives it. Such a process could otherwise write into the
  folder of the worker's next task.
"""

from __future__ import annotations

import contextlib
import errno
import math
import os
import signal
import subprocess
import time
from collections.abc import Sequence
from typing import IO, Any, Final, NamedTuple

from grid.api.folders import changes
from grid.api.scratch import scratch
from grid.api.session.current import current
from grid.ipc import wire
from grid.platform import processes
from grid.platform.pipes import READ_BYTES, Pipes

MEMORY_BYTES_MAX: Final = 1 << 20
"""A stream is kept in memory up to this size, and in a scratch file beyond it. Only the part in
memory is shown while the command runs.
"""
LIVE_AFTER_S: Final = 0.5
"""A command that has run for this long sends live copies of its output. The output of a shorter one
arrives soon enough with its result.
"""
LOOK_S: Final = 0.1
"""The interval at which a silent command is checked for its end and its time limit."""
LINGER_S: Final = 2.0
"""The time that other processes get to close the streams after the command has exited. For example,
the `tee` in `exec > >(tee log)` ends slightly later than its script.
"""
NOT_FOUND: Final = 127
NOT_RUNNABLE: Final = 126
TIMED_OUT: Final = 124
"""These exit statuses have the same meanings as in a shell and in timeout(1)."""


class Ended(NamedTuple):
    """The outcome of a command. `out` and `err` are bytes or other buffers."""

    status: int
    why: str = ""
    """The reason for `status`, if the command did not exit with that status by itself."""
    out: Any = b""
    err: Any = b""


class _Capture:
    """The bytes that a command has written to its stdout (`fd` 1) or its stderr (`fd` 2)."""

    def __init__(self, fd: int, stack: contextlib.ExitStack, log: IO[bytes] | None) -> None:
        self._fd = fd
        self._log = log
        self._stack = stack
        self._head = bytearray()
        self._file: IO[bytes] | None = None
        self._shown = 0

    def add(self, data: bytes) -> None:
        if self._log is not None:
            self._log.write(data)
            self._log.flush()
        if self._file is None and len(self._head) + len(data) > MEMORY_BYTES_MAX:
            self._file = self._stack.enter_context(scratch("output").open("wb"))
            self._file.write(self._head)
        if self._file is None:
            self._head += data
        else:
            self._file.write(data)

    def show(self) -> None:
        """Send a live copy of the new bytes to the users who watch the job, if they are text."""
        if self._shown < len(self._head) and b"\0" not in self._head:
            session = current()
            message = wire.Print(*session.task[:2], self._fd)
            for start in range(self._shown, len(self._head), READ_BYTES):
                session.channel.send(message, bytes(self._head[start : start + READ_BYTES]))
        self._shown = len(self._head)

    def take(self) -> Any:
        if self._file is None:
            return bytes(self._head)
        self._file.flush()
        return changes.read(self._file.name)


def execute(
    argv: list[str],
    stdin: str,
    timeout_s: float,
    logs: Sequence[IO[bytes] | None] = (None, None),
    **options: Any,
) -> Ended:
    """Run a command to its end, with the file at the path `stdin` as its input.

    The command is killed after `timeout_s`, unless that is 0. The two `logs` get copies of its
    stdout and its stderr while it runs, and may be the same file. `options` are for `Popen`. Raises
    OSError if its output can't be stored.
    """
    processes.adopt_orphans()
    # Scripts often stop their children with `kill 0`, which signals the worker too. A handler is
    # used because the command would inherit SIG_IGN.
    signal.signal(signal.SIGTERM, lambda *_: None)
    with contextlib.ExitStack() as stack:
        source = stack.enter_context(open(stdin, "rb", buffering=0))
        pipes = Pipes(stack, is_ordered=logs[0] is logs[1] is not None)
        try:
            with pipes.writers[0] as stdout, pipes.writers[1] as stderr:
                process = subprocess.Popen(
                    argv, stdin=source, stdout=stdout, stderr=stderr, **options
                )
        except OSError as error:
            status = NOT_FOUND if error.errno == errno.ENOENT else NOT_RUNNABLE
            return Ended(status, f"{argv[0]} can't be started: {error.strerror}")
        stack.callback(_kill_all, process)
        out, err = _Capture(1, stack, logs[0]), _Capture(2, stack, logs[1])
        _read(process, pipes, [out, err], timeout_s)
        status, why = process.returncode, ""
        if status is None:
            status, why = TIMED_OUT, f"stopped at its time limit of {timeout_s:g} s"
        elif status < 0:
            status, why = 128 - status, f"killed by signal {-status} ({signal.strsignal(-status)})"
        return Ended(status, why, out.take(), err.take())


def _read(
    process: subprocess.Popen[bytes], pipes: Pipes, captures: list[_Capture], timeout_s: float
) -> None:
    """Read from the pipes until the command has ended or its time is up."""
    began_s = time.monotonic()
    due_s = began_s + (timeout_s or math.inf)
    while (now_s := time.monotonic()) < due_s:
        if now_s - began_s > LIVE_AFTER_S:
            for capture in captures:
                capture.show()
        if not pipes.open:
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(LOOK_S if timeout_s or now_s - began_s <= LIVE_AFTER_S else None)
                return
            continue
        for stream, data in pipes.read(LOOK_S):
            captures[stream].add(data)
        if process.poll() is not None:
            due_s = min(due_s, time.monotonic() + LINGER_S)


def _kill_all(process: subprocess.Popen[bytes]) -> None:
    """Kill the command, and all processes that it has left behind."""
    process.kill()
    process.wait()
    # This process adopts the children of each process that it kills, so repeat until none is left.
    while processes.may_have_children() and (orphans := processes.children(os.getpid())):
        for pid in orphans:
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
