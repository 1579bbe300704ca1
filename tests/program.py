"""Starts `grid` commands quickly, by forking a template process that has already imported the code.

Imports cost a command 0.3 s of processor time and a peer 0.6 s, and the tests start more than a
thousand such processes. Each fork gets its own session, environment, working folder and exit
status. If a fork can't imitate a fresh start, it executes the command normally instead. That
happens if the command doesn't start with `PROGRAM`, or if its environment differs from the
template's. A fork carries out the prefix `ip netns exec NAME` itself.

The template has only one thread, so forking is safe. A command's output goes to files, so the
command never blocks on a full pipe.
"""

from __future__ import annotations

import atexit
import contextlib
import ctypes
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
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import NoReturn, TypeVar

from grid.platform import features
from grid.platform.memory import anonymous_file
from tests import PATIENCE_S, clocks

T = TypeVar("T")

MAIN = "import sys; from cli.main import main; sys.exit(main())"
STOP_CLOCKS = "import sys, tests.clocks; tests.clocks.stop('join' in sys.argv)"
PROGRAM = [sys.executable, "-P", "-c", f"{STOP_CLOCKS}; {MAIN}"]
"""The program `grid`, without the clocks that its environment names (see `tests.clocks`)."""
ROOT = Path(__file__).resolve().parents[1]
DROPPED_PREFIXES = ("GRID_", "PYTEST_", "PYTHON", "NO_COLOR", "FORCE_COLOR", "COV_")
"""Variables of the tests' own environment that a user's shell would not have."""
OWN = dict.fromkeys(("GRID_HOME", "GRID_SHARE", "GRID_SANDBOX", "TERM", "TMPDIR"), "")
"""The variables in which a fork may differ from the template. They are read on use, not on
import.
"""
REQUEST_BYTES_MAX = 1 << 17
"""The size limit for a command's arguments and environment, which is half a socket's buffer."""
IN_NAMESPACE = ["ip", "netns", "exec"]
POLL_S, POLL_S_MAX = 0.02, 0.3
POLL_SHARE = 0.1
"""The pause between two looks, as a share of the time waited so far. A look costs the peers that it
asks several milliseconds, so constant polling would slow down the very work that a test waits for.
For the same reason, a costly look is followed by a pause of twice its duration.
"""
NUMBER = struct.Struct("i")


def until(look: Callable[[], T | None], what: str, within_s: float = PATIENCE_S) -> T:
    """Call `look` until it returns a true value, and return that value. Fail after `within_s`."""
    began_s = time.monotonic()
    while True:
        looked_s = time.monotonic()
        found = look()
        if found:
            return found
        now_s = time.monotonic()
        waited_s, look_s = now_s - began_s, now_s - looked_s
        assert waited_s < within_s, f"{what}: not within {within_s:g} s (last: {found!r})"
        time.sleep(min(max(POLL_SHARE * waited_s, 2 * look_s, POLL_S), POLL_S_MAX))


class Program:
    """A command that is running or has ended."""

    def __init__(
        self,
        command: Sequence[str],
        environment: Mapping[str, str],
        folder: Path,
        stdin: str = "",
        log: Path | None = None,
        template: socket.socket | None = None,
    ) -> None:
        """Start the command. If `log` is given, the command's stderr is appended to that file.

        A `template` from `start_template` forks the command in place of the usual template.
        """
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
            template or _template(environment["PYTHONPATH"], environment[clocks.VARIABLE]),
            [json.dumps(request).encode()],
            [*self._files.values(), told],
        )
        os.close(told)
        self.pid = self._number()

    def _number(self) -> int:
        """Read the next number that is reported for the process: first its id, then its status."""
        number: int = NUMBER.unpack(os.read(self._told, NUMBER.size))[0]
        return number

    def wait(self, timeout_s: float | None = None) -> int:
        """Return the exit status, which is the negated signal number if a signal ended the process.

        Raises subprocess.TimeoutExpired if the process is still running after `timeout_s`.
        """
        if self.returncode is None:
            if not select.select([self._told], [], [], timeout_s)[0]:
                raise subprocess.TimeoutExpired(self.command, timeout_s or 0.0)
            self.returncode = self._number()
            os.close(self._told)
        return self.returncode

    def poll(self) -> int | None:
        """Return the exit status, or None if the process is still running."""
        try:
            return self.wait(0)
        except subprocess.TimeoutExpired:
            return None

    def send_signal(self, number: signal.Signals) -> None:
        """Send the process a signal, unless it is known to have ended."""
        if self.poll() is None:
            os.kill(self.pid, number)

    def kill(self) -> None:
        """SIGKILL."""
        self.send_signal(signal.SIGKILL)

    def terminate(self) -> None:
        """SIGTERM."""
        self.send_signal(signal.SIGTERM)

    def read(self, stream: str, line: bool = False) -> str:
        """Return the unread text of "stdout" or "stderr". With `line`, return one whole line or
        "".
        """
        file, at = self._files[stream], self._read[stream]
        data = os.pread(file, os.fstat(file).st_size - at, at)
        if line:
            data = data[: data.find(b"\n") + 1]
        self._read[stream] += len(data)
        return data.decode(errors="surrogateescape")

    def lines_until(self, stream: str, wanted: str) -> str:
        """Read lines of "stdout" or "stderr" until one contains `wanted`, and return that line."""

        def look() -> str:
            # Check this before reading, so that an ended process's output is read completely.
            ended = self.poll() is not None
            while line := self.read(stream, line=True):
                if wanted in line:
                    return line
            assert not ended, f"{stream} ended without {wanted!r}: {self.read('stderr')}"
            return ""

        return until(look, f"{wanted!r} in {stream}").rstrip("\n")

    def close(self) -> None:
        """Close the files that hold the command's input and output."""
        while self._files:
            os.close(self._files.popitem()[1])


@functools.cache
def _template(path: str, stopped: str) -> socket.socket:
    """Return a socket to the template process for the PYTHONPATH `path` and the stopped clocks.

    The template starts on first use, and ends when the test process exits.
    """
    return start_template(shell(path, **{clocks.VARIABLE: stopped}))


def start_template(environment: Mapping[str, str], prefix: Sequence[str] = ()) -> socket.socket:
    """Start a template process behind the command `prefix`, and return a socket to it.

    The template ends when the socket is closed or the test process exits.
    """
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with theirs:
        process = subprocess.Popen(
            [
                *prefix,
                sys.executable,
                "-P",
                "-c",
                f"from tests.program import serve; serve({theirs.fileno()})",
            ],
            env=environment,
            pass_fds=[theirs.fileno()],
            start_new_session=True,
        )

    @atexit.register
    def end() -> None:
        ours.close()
        process.wait()

    return ours


def shell(path: str = str(ROOT), **more: str) -> dict[str, str]:
    """Return this process's environment without the tests' own variables, with PYTHONPATH
    `path`.
    """
    kept = {
        name: value for name, value in os.environ.items() if not name.startswith(DROPPED_PREFIXES)
    }
    kept |= {name: os.environ.get(name, "") for name in ("GRID_SHARE", "GRID_SANDBOX")}
    kept |= clocks.variables(clocks.stopped)
    return {**kept, **features.variables(), "PYTHONPATH": path, **more}


# ---- the process that forks ----


def serve(descriptor: int) -> None:
    """Fork a process for each requested command, until the test process closes the socket."""
    clocks.stop(is_peer=True)
    from cli.commands import COMMANDS

    for module in [
        *(command.module for command in COMMANDS.values()),
        "cli.download",
        "cli.main",
        "cli.application",
        "cli.peer_process.foreground",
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
    if command[:3] == IN_NAMESPACE and command[4 : 4 + len(PROGRAM)] == PROGRAM:
        with open(f"/run/netns/{command[3]}") as namespace:
            if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), 0):
                raise OSError(ctypes.get_errno(), f"can't enter the namespace {command[3]}")
        command = command[4:]
    if environment | OWN != os.environ | OWN or command[: len(PROGRAM)] != PROGRAM:
        os.execvpe(command[0], command, environment)
    os.environ.clear()
    os.environ.update(environment)
    sys.argv = ["-c", *command[len(PROGRAM) :]]
    _exit(importlib.import_module("cli.main").main())


def _exit(status: int) -> NoReturn:
    """Exit as Python does, but without freeing the modules.

    Freeing them writes to nearly every page that the fork shares with the template. Copying those
    pages would take three times as long as a typical command.
    """
    threading._shutdown()  # type: ignore[attr-defined]
    atexit._run_exitfuncs()
    try:
        sys.stdout.flush()
        sys.stderr.flush()
    except (OSError, ValueError):
        sys.exit(status)  # Python decides what a broken stream does to the status.
    os._exit(status)
