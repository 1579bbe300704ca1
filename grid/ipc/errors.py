"""Exceptions shared by the peer, the command line and users' programs.

`CodedError` is the base of three families of errors that are reported to users:

- `PackError`, below: a script can't be prepared for the grid.
- `grid.ipc.control_client.ControlError`: a request to the peer, or a command, failed.
- `grid.protocol.errors.PeerError`: something failed inside the peer while it worked on a job.

The exceptions that a job's script sees are separate. They are in `grid.api.errors`.
"""

from grid.ipc.attempts import Cause

FRESH_LINE = b"\0\x1e\x1f\0\x1f\x1e\0"
"""A job's script writes these bytes to its stderr before a notice of the grid. The leader replaces
them with a line break if the last line is unfinished, and otherwise with nothing. Only the reader
of the pipe can tell, because C code and subprocesses write to it too.
"""


class CodedError(Exception):
    """An error with a stable code for programs, and a message and a hint for people.

    `message` says in one line what is wrong. `hint` says what to do about it, and may be empty.
    Programs may rely on `code`, which the command line prints with `--json`. `cause` matters
    only if the error ends an attempt to run a program.
    """

    code: str

    def __init__(self, message: str, hint: str = "", *, cause: Cause = Cause.ERROR) -> None:
        super().__init__(message)
        self.message = message
        self.hint = hint
        self.cause = cause


class PackError(CodedError):
    """A script can't run as a job because its header, imports, packages or inputs are wrong."""

    code = "pack"
