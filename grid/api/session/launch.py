"""The embedded grid of a plain `python job.py`: this machine alone, as a process of its own.

It is `python -P -m grid.peer.embedded --fd N`, in its own process group, so that Ctrl-C
reaches only the script. Its stdin is one JSON object, what `origin` returns. On the socket `--fd`
it speaks the driver's protocol (`wire.py`): we send Ready, it sends Setup. It ends when the socket
is closed; what tasks write to stderr goes to its stderr, which is ours.
"""

from __future__ import annotations

import contextlib
import json
import os
import platform
import select
import socket
import subprocess
import sys
from typing import Any, NamedTuple

import grid
from grid.api.errors import GridError
from grid.api.settings import process
from grid.ipc import frames, wire
from grid.ipc.channel import Channel, ChannelClosed
from grid.platform import loader

START_S = 60.0
"""The embedded grid takes half a second to start; a machine that needs a minute has stopped."""
EXIT_HEADER = 2
"""The embedded grid's exit status when the script's header is wrong, as its stderr says."""
END_S = 5.0
"""How long the embedded grid may take to stop its workers once the socket is closed."""
OWN_PYTHON = "peergrid-python"
"""A file in the environment of `grid run`: it names the interpreter with grid's own packages."""


class Embedded(NamedTuple):
    """A running embedded grid and this process's end of the channel to it."""

    process: subprocess.Popen[bytes]
    channel: Channel
    setup: wire.Setup

    def stop(self) -> None:
        """Wait for it to end by itself, which it does once the channel is closed; else end it."""
        if _stop(self.process) < 0:  # a signal left it no time to remove its folder
            from grid.ipc.temporary import remove_abandoned

            remove_abandoned()


def start() -> Embedded:
    """Start a one-machine grid whose driver is this process. Raises GridError."""
    ours, theirs = socket.socketpair()
    command = [_own_python(), "-P", "-m", "grid.peer.embedded", "--fd", str(theirs.fileno())]
    environment = loader.restarting_environment()
    root = os.path.dirname(os.path.abspath(grid.__path__[0]))
    inherited = environment.get("PYTHONPATH")
    environment["PYTHONPATH"] = root + (os.pathsep + inherited if inherited else "")
    try:
        started = subprocess.Popen(
            command,
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            pass_fds=[theirs.fileno()],
            env=environment,
            process_group=0,
        )
    except OSError as error:
        ours.close()
        raise GridError(
            f"the embedded grid can't be started with {sys.executable!r}: {error.strerror}"
        ) from error
    finally:
        theirs.close()
    assert started.stdin is not None
    data = json.dumps(
        {
            **origin(),
            "inherited": process.PROCESS.inherit().hex(),
            "started_with": loader.started_with(),
        }
    )
    process.PROCESS.begin()
    with contextlib.suppress(OSError), started.stdin as pipe:
        pipe.write(data.encode())
    channel = Channel(ours, wire.to_child_decoder)
    setup = _first_message(channel)
    if not isinstance(setup, wire.Setup):
        channel.close()
        status = _stop(started)
        if isinstance(setup, wire.Broken):
            raise GridError(setup.reason)
        advice = "stderr says why" if status == EXIT_HEADER else "look with: grid doctor"
        raise GridError(f"the embedded grid did not start (exit status {status}): {advice}")
    return Embedded(started, channel, setup)


def _own_python() -> str:
    """The interpreter that has grid's own packages, whatever versions of them the script wants."""
    try:
        with open(os.path.join(sys.prefix, OWN_PYTHON), encoding="utf-8") as file:
            return file.read()
    except OSError:
        return sys.executable


def origin() -> dict[str, Any]:
    """Return where this process comes from, so that workers can import the same modules."""
    script = getattr(sys.modules.get("__main__"), "__file__", None) or ""
    return {
        "path": [os.path.abspath(entry) for entry in sys.path],
        "script": os.path.abspath(script) if script else "",
        "argv": sys.argv[1:],
        "cwd": os.getcwd(),
        "terminal": bool(sys.stdout and not sys.stdout.closed and sys.stdout.isatty()),
        "flags": ["-O"] * sys.flags.optimize
        + ["-b"] * sys.flags.bytes_warning
        + ["-B"] * sys.dont_write_bytecode,
    }


def greet(channel: Channel) -> wire.Setup | None:
    """Introduce this process as a driver; return the peer's Setup, or None if there is none."""
    message = _first_message(channel)
    return message if isinstance(message, wire.Setup) else None


def _first_message(channel: Channel) -> object:
    with contextlib.suppress(ChannelClosed):  # it may have said why before it ended
        channel.send(wire.Ready(os.getpid(), platform.python_version()))
    try:
        if not select.select([channel], [], [], START_S)[0]:
            return None
        message, _ = channel.receive()
    except (ChannelClosed, frames.FrameError):
        return None
    return message


def _stop(started: subprocess.Popen[bytes]) -> int:
    for give_up in (started.terminate, started.kill):
        try:
            return started.wait(END_S)
        except subprocess.TimeoutExpired:
            give_up()
    return started.wait()
