"""Defines the exit statuses of the program `grid`, and maps errors and job outcomes to them.

Most commands exit with 1 if they fail, and with 3 if this machine's peer is not available.
`submit`, `wait` and `result` exit with the status of the job's script, which may well be 1 or 3. To
avoid confusion, these three commands exit with 125 if they fail themselves. Every command exits
with 2 for incorrect usage.
"""

from __future__ import annotations

from grid.ipc.answers.following import DETACHED as DETACHED
from grid.ipc.answers.following import GRID_FAILED as GRID_FAILED
from grid.ipc.answers.following import TIMED_OUT as TIMED_OUT
from grid.ipc.answers.following import status_of_outcome as status_of_outcome
from grid.ipc.control_client import ControlError
from grid.ipc.errors import CodedError, PackError

FAILED = 1
WRONG_USE = 2
NO_PEER = 3

JOB_COMMANDS = frozenset({"submit", "wait", "result", "shell"})


class Exit(Exception):
    """Ends the command with an exit status, and without a message."""

    def __init__(self, status: int = 0) -> None:
        self.status = status


class Failure(ControlError):
    """An error that specifies the command's exit status, instead of leaving it to `status_of`."""

    def __init__(self, code: str, message: str, hint: str = "", *, status: int) -> None:
        super().__init__(code, message, hint)
        self.status = status


class UsageError(Failure):
    """The command line is invalid."""

    def __init__(self, message: str, hint: str = "") -> None:
        super().__init__("usage", message, hint, status=WRONG_USE)


def status_of(error: CodedError, command: str) -> int:
    """Return the exit status for `error` in the command named `command`."""
    if isinstance(error, Failure):
        return error.status
    if isinstance(error, PackError) or error.code == "usage":
        return WRONG_USE
    if command in JOB_COMMANDS:
        return GRID_FAILED
    return NO_PEER if error.code in ("no-peer", "peer-lost", "twin", "not-a-member") else FAILED
