"""Starts the embedded grid, which runs the tasks of a plain `python job.py`.

The embedded grid is a private grid on this machine alone. It is a child process, started as `python
-P -m grid.peer.embedded --fd N` when the script makes its first call. It has its own process group,
so that Ctrl-C reaches only the script.

- On stdin, the child receives one JSON object that describes the script (see `origin`).
- On the socket `--fd`, it speaks the same protocol (`grid.ipc.wire`) as the peer of a shared grid.
  The script sends `Ready`, and the child answers with `Setup`.
- It shares the script's stderr, so text that tasks write to stderr appears there.
- It exits when the script closes the socket.

`grid.connect` also uses `origin` and `greet`, to introduce itself to a real peer.
"""

from __future__ import annotations

import contextlib
import json
import os
import platform
import socket
import subprocess
import sys
from typing import Any, NamedTuple

import grid
from grid.api.errors import GridError, tell
from grid.api.pickling.module_origin import script_path
from grid.api.settings import process
from grid.ipc import frames, terminal, wire
from grid.ipc.channel import Channel, ChannelClosed
from grid.platform import loader, processes, progress

EXIT_HEADER = 2
"""The embedded grid exits with this status if the script's inline metadata header is invalid. It
writes the reason to stderr first.
"""
END_S = 5.0
"""The time that the embedded grid gets to stop its workers after the socket is closed."""
OWN_PYTHON = "peergrid-python"
"""The name of a file that `grid run` puts into the script's virtual environment. It holds the path
of the interpreter in which the grid's own dependencies are installed.
"""


class Embedded(NamedTuple):
    """A running embedded grid and this process's end of the channel to it."""

    process: subprocess.Popen[bytes]
    channel: Channel
    setup: wire.Setup

    def stop(self) -> None:
        """Wait for the child to exit, and kill it if it takes too long.

        The caller must close the channel first, because that makes the child exit.
        """
        # A child that was killed by a signal could not remove its temporary folder.
        if _stop(self.process) < 0:
            from grid.ipc.temporary import remove_abandoned

            remove_abandoned()


def start() -> Embedded:
    """Start an embedded grid for this process's script. Raises GridError if it doesn't start."""
    our_socket, child_socket = socket.socketpair()
    # `-X peergrid` makes the child import our modules in preference to the user's.
    shell = shell_folder()
    python = os.path.join(shell, terminal.SCHEDULER) if shell else own_python()
    python = os.environ.get(terminal.SCHEDULER_VARIABLE, python)
    command = [python, "-P", "-X", "peergrid", "-m", "grid.peer.embedded"]
    command += ["--fd", str(child_socket.fileno())]
    # This is `os.environ`, with the original values of the variables that Python needs to start.
    environment = loader.restarting_environment()
    root = os.path.dirname(os.path.abspath(grid.__path__[0]))
    python_path = environment.get("PYTHONPATH")
    environment["PYTHONPATH"] = root + (os.pathsep + python_path if python_path else "")
    try:
        child = subprocess.Popen(
            command,
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            pass_fds=[child_socket.fileno()],
            env=environment,
            process_group=0,
        )
    except OSError as error:
        our_socket.close()
        raise GridError(
            "the process that runs this script's tasks can't be started with "
            f"{sys.executable!r}: {error.strerror}. To check the installation, run grid doctor"
        ) from error
    finally:
        child_socket.close()
    assert child.stdin is not None
    # "inherited" has the process-wide settings that a child doesn't get automatically, and
    # "started_with" has the environment with which this process was started.
    description = json.dumps(
        {
            **origin(),
            "inherited": process.PROCESS.inherit().hex(),
            "python": sys.executable,
            "prefix": sys.prefix,
            "started_with": loader.started_with(),
            "shell": shell,
            "variables": dict(os.environ) if shell else {},
            "from_shell": [*map(os.fsdecode, processes.initial_environment())] if shell else [],
            "inherited_elsewhere": process.PROCESS.inherit("environment").hex() if shell else "",
        }
    )
    # The present settings become the baseline against which later changes are detected.
    process.PROCESS.begin()
    if shell:
        process.PROCESS.report_secrets(os.path.join(shell, terminal.SECRETS))
    with contextlib.suppress(OSError), child.stdin as pipe:
        pipe.write(description.encode())
    channel = Channel(our_socket, wire.to_child_decoder)
    setup = _first_message(channel, child.pid)
    if not isinstance(setup, wire.Setup):
        channel.close()
        status = _stop(child)
        if isinstance(setup, wire.Broken):
            raise GridError(setup.reason)
        advice = "stderr says why" if status == EXIT_HEADER else "to find out why, run grid doctor"
        raise GridError(
            f"the embedded grid did not start (exit status {status}): {advice}. "
            "The embedded grid is the process that runs this script's tasks"
        )
    return Embedded(child, channel, setup)


def shell_folder() -> str:
    """Return the folder through which a shell job serves this process's calls, or "" elsewhere."""
    return os.environ.get(terminal.CALLS, "")


def own_python() -> str:
    """Return the interpreter for peergrid's own programs, such as the embedded grid.

    Under `grid run`, the script's environment may have other versions of our dependencies, so we
    use the interpreter that the file `OWN_PYTHON` names.
    """
    try:
        with open(os.path.join(sys.prefix, OWN_PYTHON), encoding="utf-8") as file:
            return file.read()
    except OSError:
        return sys.executable


def origin() -> dict[str, Any]:
    """Describe this process's script, import path and flags, so that workers can match them."""
    return {
        "path": [os.path.abspath(entry) for entry in sys.path],
        "script": script_path(),
        "argv": sys.argv[1:],
        "cwd": os.getcwd(),
        "terminal": bool(sys.stdout and not sys.stdout.closed and sys.stdout.isatty()),
        "flags": ["-O"] * sys.flags.optimize
        + ["-b"] * sys.flags.bytes_warning
        + ["-B"] * sys.dont_write_bytecode,
    }


def greet(channel: Channel) -> wire.Setup | None:
    """Send `Ready` to the peer. Return its `Setup`, or None if it doesn't answer with one."""
    message = _first_message(channel, 0)
    return message if isinstance(message, wire.Setup) else None


def _first_message(channel: Channel, starting_pid: int) -> object:
    """Send `Ready`, and return the other side's first message, or None if none comes.

    `starting_pid` is the other side's process if that is still starting, and otherwise 0.
    """
    # If the other side has already closed the socket, it may have sent the reason first. We
    # therefore ignore a failure to send, and still try to read.
    with contextlib.suppress(ChannelClosed):
        channel.send(wire.Ready(os.getpid(), platform.python_version()))
    try:
        # `waits` yields timeouts until that process counts as stuck. `ready` waits for each.
        if not any(map(channel.ready, progress.waits(starting_pid, tell, "the grid"))):
            return None
        message, _ = channel.receive()
    except (ChannelClosed, frames.FrameError):
        return None
    return message


def _stop(started: subprocess.Popen[bytes]) -> int:
    """Wait for the child to exit, escalating to SIGTERM and SIGKILL. Return its exit status."""
    for escalate in (started.terminate, started.kill):
        try:
            return started.wait(END_S)
        except subprocess.TimeoutExpired:
            escalate()
    return started.wait()
