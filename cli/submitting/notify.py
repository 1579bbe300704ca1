"""The part of `grid submit` that hands the command of `--notify` to this machine's peer.

The peer runs the command (see `grid.peer.commands.notifications`), also on a local grid.
"""

from __future__ import annotations

import fcntl
import math
import os
import re
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

from cli.display.console import console
from cli.errors import UsageError
from cli.follow import OnAccepted
from grid.ipc.answers.following import Ending
from grid.ipc.control_client import Client, ControlError
from grid.peer.notification import FOLDER, WAITING, Notification, load, store
from grid.protocol.job import FINAL

SESSION_VARIABLES: Final = re.compile(
    r"PATH|HOME|USER|LOGNAME|SHELL|TZ|LANG|LANGUAGE|LC_\w+|LD_LIBRARY_PATH|XDG_\w+_(DIRS?|HOME)"
    r"|DISPLAY|WAYLAND_DISPLAY|XAUTHORITY|DBUS_SESSION_BUS_ADDRESS|SSH_AUTH_SOCK|WSL_INTEROP"
)
"""Matches the variables that locate the user's programs and desktop, which a service lacks. Any
other variable may be a secret, and is stored only if the command names it.
"""
RESULT_WAIT_S: Final = 2.0
"""`grid submit` waits this long for the command of a job that has ended, to report its failure."""
POLL_S: Final = 0.1


def check(command: str) -> None:
    """Raise UsageError if the command is empty, or if the shell can't parse it."""
    parsed = subprocess.run(["/bin/sh", "-n", "-c", "--", command], capture_output=True)
    if parsed.returncode or not command.strip():
        why = parsed.stderr.decode(errors="replace").strip() or "it is empty"
        raise UsageError(
            f"the command of --notify can't be run: {why}",
            """for example: --notify 'notify-send "$GRID_JOB_SUMMARY"'""",
        )


@contextmanager
def notifying(
    command: str | None, name: str, home: Path, *, is_local_grid: bool
) -> Iterator[OnAccepted]:
    """Yield a function that stores the command for the job whose id it is given.

    A file lock keeps the command from starting while the caller saves the job's files in the block.
    A local grid ends after the block, so its job is then cancelled and the command is awaited.
    """
    if command is None:
        yield lambda job: None
        return
    used_variables = re.findall(r"\$\{?(\w+)", command)
    env = {
        variable: value
        for variable, value in os.environ.items()
        if variable in used_variables or SESSION_VARIABLES.fullmatch(variable)
    }
    notification = Notification(name, WAITING, command=command, folder=os.getcwd(), env=env)

    def accepted(job: str) -> None:
        path = home / FOLDER / job
        try:
            store(path, notification)
        except OSError as error:
            console.warn(
                f"--notify won't run: {path}: {error.strerror}. The job itself is not affected. "
                f"To wait for its end: grid wait {job[:8]}"
            )
            return
        stack.callback(_report, home, job, is_local_grid)
        # On a network disk without locks, the command merely doesn't wait for the job's files.
        with suppress(OSError):
            fcntl.flock(stack.enter_context(path.open("r+")), fcntl.LOCK_EX)
        # A peer that has just stopped finds the file when it starts again.
        # The request needs a connection of its own, since the job's is in use.
        with suppress(ControlError), Client.open(home) as client:
            client.call("notify", job=job)

    with ExitStack() as stack:
        yield accepted


def _report(home: Path, job: str, is_local_grid: bool) -> None:
    """Wait for the command if its job has ended, and warn if the command has failed."""
    path = home / FOLDER / job
    deadline = time.monotonic() + (math.inf if is_local_grid else RESULT_WAIT_S)
    with suppress(ControlError, KeyboardInterrupt), Client.open(home) as client:
        if is_local_grid:
            client.call("cancel", job=job)
        while (
            (notification := load(path))
            and not notification.failure
            and time.monotonic() < deadline
        ):
            # This request also ends the loop if the peer dies.
            if (
                client.ask(Ending, "wait", job=job, timeout_s=POLL_S).state not in FINAL
                and not is_local_grid
            ):
                break
            console.busy("Running the command of --notify")
            time.sleep(POLL_S)
    if (notification := load(path)) and (notification.failure or is_local_grid):
        problem = notification.failure or "did not finish, because the local grid has ended"
        console.warn(f"the command of --notify {problem}. The job itself is not affected")
