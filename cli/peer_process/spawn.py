"""Starts a peer as a background process, and waits until it is ready.

`grid join --detach` and the temporary grids of `local.py` use this module. The new process prints
one line of JSON to stdout, which is either a "ready" event or an error.
"""

from __future__ import annotations

import json
import os
import selectors
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import IO

import msgspec

from cli.display.console import console
from cli.records import Failed
from grid.ipc.answers.status import Ready
from grid.ipc.control_client import ControlError
from grid.peer.home import Home
from grid.platform import progress

LINE_BYTES_MAX = 64 << 10
"""The most bytes that are read for the first line. A "ready" event is usually below 3 KiB."""
LOG_BYTES_MAX = 8 << 20
"""A log above this size is rotated when a detached peer starts. One old log is kept."""

PeerProcess = subprocess.Popen[bytes]
_ROOT = str(Path(__file__).resolve().parents[2])
_MAIN = f"import sys; sys.path.append({_ROOT!r}); from cli.main import main; sys.exit(main())"
GRID_PROGRAM = sys.executable, "-P", "-X", "peergrid", "-c", _MAIN
"""The command line that starts `grid` in a child process.

The child must import this `cli` package, and not a user's module of the same name. We therefore
pass -P, which keeps the working folder off sys.path, and -X peergrid, which puts PYTHONPATH last
(see `_peergrid_hooks`). The child then appends this package's parent folder.
"""


def detach(home: Home, arguments: Sequence[str], invite: str | None) -> Ready:
    """Start a peer that outlives this command, and return its "ready" event."""
    # If a peer is already running, taking the home's lock fails here with a clear message.
    with home.lock():
        pass
    with suppress(OSError):
        if home.log.stat().st_size > LOG_BYTES_MAX:
            home.log.replace(home.log.with_suffix(".log.1"))
    with home.log.open("ab") as log:
        home.log.chmod(0o600)
        process = start_peer(["--home", str(home.path), *arguments], log, invite)
    assert process.stdin is not None
    with suppress(BrokenPipeError):
        process.stdin.close()
    try:
        return wait_ready(process, home.log)
    except BaseException:
        with suppress(OSError):
            process.kill()
        process.wait()
        raise


def start_peer(arguments: Sequence[str], log: IO[bytes], invite: str | None) -> PeerProcess:
    """Start `grid join --json` with these arguments, in a new session.

    The process's stdin and stdout are pipes, and its stderr goes to `log`. An `invite` is a secret,
    so it is written to stdin, and the arguments must then end with "-".
    """
    process = subprocess.Popen(
        [*GRID_PROGRAM, "join", "--json", *arguments],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=log,
        start_new_session=True,
    )
    if invite:
        assert process.stdin is not None
        with suppress(BrokenPipeError):
            process.stdin.write(f"{invite}\n".encode())
            process.stdin.flush()
    return process


def wait_ready(process: PeerProcess, log: Path) -> Ready:
    """Wait for the peer's "ready" event and return it.

    Raises ControlError with the error that the peer printed. If the peer exits silently or times
    out, the error quotes the last line of `log`.
    """
    line = _read_line(process)
    # Unlike msgspec, `json` accepts the lone surrogates that a path in a message may contain.
    with suppress(ValueError, msgspec.ValidationError):
        event = json.loads(line)
        if error := msgspec.convert(event, Failed).error:
            raise ControlError(error.code, error.message, error.hint)
        return msgspec.convert(event, Ready)
    status = process.poll()
    symptom = progress.STUCK if status is None else f"exited during startup (status {status})"
    raise ControlError(
        "peer-failed",
        f"the peer {symptom}: {_last_line(log)}",
        "try it in the foreground: grid join",
    )


def _read_line(process: PeerProcess) -> bytes:
    assert process.stdout is not None
    waits = progress.waits(process.pid, console.note, "the peer")
    line = b""
    with selectors.DefaultSelector() as selector:
        selector.register(process.stdout, selectors.EVENT_READ)
        while b"\n" not in line and len(line) < LINE_BYTES_MAX:
            # `waits` yields timeouts, and ends when the process counts as stuck.
            if not any(map(selector.select, waits)):
                return b""
            data = os.read(process.stdout.fileno(), LINE_BYTES_MAX)
            if not data:
                process.wait(timeout=progress.STILL_S)
                return line
            line += data
    return line.partition(b"\n")[0]


def _last_line(log: Path) -> str:
    try:
        lines = log.read_text("utf-8", "replace").strip().splitlines()
    except OSError:
        return "its log can't be read"
    return lines[-1] if lines else "its log is empty"
