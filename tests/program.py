"""The program `grid` in processes that start at once: forks of one that has imported it.

To import itself takes a command 0.3 s of a core and a peer 0.6 s, and the tests start more than a
thousand of them. A fork is a process like any other: its own session, environment, folder and end.
Where it can't stand for a start from nothing (other words before the command, another environment
than that of the first), the command is started from nothing.

Rules: the process that forks has one thread; what a command writes goes to files, so nobody waits
for a reader.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import gc
import importlib
import json
import os
import select
import signal
import socket
import struct
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import NoReturn, TypeVar

from cli.main import COMMANDS, main
from grid.platform import features
from grid.platform.memory import anonymous_file
from tests import PATIENCE_S

T = TypeVar("T")

PROGRAM = [sys.executable, "-P", "-c", "import sys; from cli.main import main; sys.exit(main())"]
ROOT = Path(__file__).resolve().parents[1]
DROPPED_PREFIXES = ("GRID_", "PYTEST_", "PYTHON", "NO_COLOR", "FORCE_COLOR", "COV_")
"""Variables of the tests' own environment that a user's shell would not have."""
OWN = dict.fromkeys(("GRID_HOME", "GRID_SHARE", "GRID_SANDBOX", "TERM", "TMPDIR"), "")
"""Variables that a fork may have otherwise than the process it comes from: they are read when they
are needed.
"""
REQUEST_BYTES_MAX = 1 << 17
"""Words and environment of a command; half of what a socket takes at once."""
POLL_S = 0.02
NUMBER = struct.Struct("i")


def until(look: Callable[[], T | None], what: str, within_s: float = PATIENCE_S) -> T:
    """Return the first true value of `look`, asked again and again. Fails in the end, saying what
    never came.
    """
    deadline = time.monotonic() + within_s
    while True:
        found = look()
        if found:
            return found
        assert time.monotonic() < deadline, f"{what}: not within {within_s:g} s (last: {found!r})"
        time.sleep(POLL_S)


class Program:
    """One command line, under way or ended."""

    def __init__(
        self,
        command: Sequence[str],
        environment: Mapping[str, str],
        folder: Path,
        stdin: str = "",
        log: Path | None = None,
    ) -> None:
        """Start it; its stderr is added to `log` if there is one."""
        self.command = command
        self.returncode: int | None = None
        self._files = {name: anonymous_file(name) for name in ("stdin", "stdout", "stderr")}
        if log is not None:
            os.close(self._files["stderr"])
            self._files["stderr"] = os.open(log, os.O_RDWR | os.O_APPEND | os.O_CREAT, 0o600)
        self._read = dict.fromkeys(self._files, 0)
        os.pwrite(self._files["stdin"], stdin.encode(errors="surrogateescape"), 0)
        self._told, told = os.pipe()
        request = {"command": command, "environment": environment, "folder": str(folder)}
        socket.send_fds(
            _template(environment["PYTHONPATH"]),
            [json.dumps(request).encode()],
            [*self._files.values(), told],
        )
        os.close(told)
        self.pid = self._number()

    def _number(self) -> int:
        """What is told of the process: its id, then its exit status."""
        number: int = NUMBER.unpack(os.read(self._told, NUMBER.size))[0]
        return number

    def wait(self, timeout_s: float | None = None) -> int:
        """Its exit status, minus the signal's number if one ended it.

        Raises:
            subprocess.TimeoutExpired: it goes on.
        """
        if self.returncode is None:
            if not select.select([self._told], [], [], timeout_s)[0]:
                raise subprocess.TimeoutExpired(self.command, timeout_s or 0.0)
            self.returncode = self._number()
            os.close(self._told)
        return self.returncode

    def poll(self) -> int | None:
        """Its exit status; None while it goes on."""
        try:
            return self.wait(0)
        except subprocess.TimeoutExpired:
            return None

    def send_signal(self, number: signal.Signals) -> None:
        """Send it a signal, unless it is known to have ended."""
        if self.poll() is None:
            os.kill(self.pid, number)

    def kill(self) -> None:
        """SIGKILL."""
        self.send_signal(signal.SIGKILL)

    def terminate(self) -> None:
        """SIGTERM."""
        self.send_signal(signal.SIGTERM)

    def read(self, stream: str, line: bool = False) -> str:
        """What it has written to "stdout" or "stderr" and was not read yet; with `line`, a whole
        line of it or nothing.
        """
        file, at = self._files[stream], self._read[stream]
        data = os.pread(file, os.fstat(file).st_size - at, at)
        if line:
            data = data[: data.find(b"\n") + 1]
        self._read[stream] += len(data)
        return data.decode(errors="surrogateescape")

    def lines_until(self, stream: str, wanted: str) -> str:
        """Read lines of "stdout" or "stderr" up to the first with `wanted` in it; returns that
        one.
        """

        def look() -> str:
            ended = self.poll() is not None  # asked first: all that it wrote can be read then
            while line := self.read(stream, line=True):
                if wanted in line:
                    return line
            assert not ended, f"{stream} ended without {wanted!r}: {self.read('stderr')}"
            return ""

        return until(look, f"{wanted!r} in {stream}").rstrip("\n")

    def close(self) -> None:
        """Forget what it wrote."""
        while self._files:
            os.close(self._files.popitem()[1])


@functools.cache
def _template(path: str) -> socket.socket:
    """Where to ask for a command: the process that forks, started at first need, ended when this
    one ends.

    There is one for each `PYTHONPATH`, which says what is imported.
    """
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with theirs:
        process = subprocess.Popen(
            [
                sys.executable,
                "-P",
                "-c",
                f"from tests.program import serve; serve({theirs.fileno()})",
            ],
            env=shell(path),
            pass_fds=[theirs.fileno()],
            start_new_session=True,
        )

    @atexit.register
    def end() -> None:
        ours.close()
        process.wait()

    return ours


def shell(path: str = str(ROOT), **more: str) -> dict[str, str]:
    """What a user's shell exports, of what this process has: nothing that only concerns the tests.
    And this PYTHONPATH.
    """
    kept = {
        name: value for name, value in os.environ.items() if not name.startswith(DROPPED_PREFIXES)
    }
    kept |= {name: os.environ.get(name, "") for name in ("GRID_SHARE", "GRID_SANDBOX")}
    return {**kept, **features.variables(), "PYTHONPATH": path, **more}


# ---- the process that forks ----


def serve(descriptor: int) -> None:
    """Run a command a request, each in a process of its own, until nobody can ask any more."""
    for module in [
        *(command.module for command in COMMANDS.values()),
        "grid.packing.pack",
        "grid.peer.peer",
    ]:
        importlib.import_module(module)
    gc.freeze()
    with socket.socket(fileno=descriptor) as asked:
        while True:
            data, descriptors, _, _ = socket.recv_fds(asked, REQUEST_BYTES_MAX, 4)
            with contextlib.suppress(ChildProcessError):
                while os.waitpid(-1, os.WNOHANG)[0]:
                    pass
            if not data:
                return
            if os.fork() == 0:
                asked.close()
                break
            for number in descriptors:
                os.close(number)
    *streams, told = descriptors
    pid = os.fork()
    if pid == 0:
        os.close(told)
        _run(streams, **json.loads(data))
    os.write(told, NUMBER.pack(pid))
    status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    os.write(told, NUMBER.pack(status))
    os._exit(0)


def _run(
    streams: Sequence[int], command: list[str], environment: dict[str, str], folder: str
) -> NoReturn:
    os.setsid()
    os.chdir(folder)
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
        os.close(stream)
    if environment | OWN != os.environ | OWN or command[: len(PROGRAM)] != PROGRAM:
        os.execvpe(command[0], command, environment)
    os.environ.clear()
    os.environ.update(environment)
    sys.argv = ["-c", *command[len(PROGRAM) :]]
    sys.exit(main())
