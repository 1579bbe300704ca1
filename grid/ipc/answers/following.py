"""The events and answers of the requests that submit a job, follow it, and fetch its results.

The command line sends a request, such as "wait", to this machine's peer. The peer may send any
number of named *events* before its one *answer*. An event has one of these structs, and may have a
*body* of raw bytes, such as a piece of the job's output. `Later` marks a key that is filled in
before a command prints it (`values.py`).
"""

from typing import Annotated

from msgspec import UNSET, Meta, Struct, UnsetType

from grid.ipc.answers.jobs import Stage
from grid.ipc.answers.values import Count, Hash, Hex, Later

# These are the exit statuses for a job that did not end with a status of its script.
TIMED_OUT, GRID_FAILED, DETACHED = 124, 125, 130


class PackageIndex(Struct):
    """The answer to "index", which identifies the peer's default package index."""

    fingerprint: str


class Accepted(Struct):
    """The events "submitted" and "accepted". Only "accepted" of a detached job has all keys."""

    job: str
    """The job's id."""
    copies: list[str] | UnsetType = UNSET
    """The names of the other machines that have the job."""
    notes: list[str] | UnsetType = UNSET
    can_close: bool | UnsetType = UNSET
    """True if this machine may be switched off."""
    failure: str | UnsetType = UNSET
    """The job's error if it has already failed, or ""."""
    state: str | UnsetType = UNSET
    """The job's state, as in `grid show`."""
    status: str | UnsetType = UNSET
    """The words that follow the job's name in a sentence, such as "is running on desk"."""
    warnings: list[str] | UnsetType = UNSET
    """Those of `notes` that are warnings."""


class Copying(Struct):
    """The event "copying", with the number of bytes that remain to be sent to other machines."""

    missing: int


class Listening(Struct):
    """The event "listening" of "forward": the port `local` now leads to the job's `port`."""

    local: int
    port: int


class Note(Struct):
    """The event "note", with a remark for the user. Many requests send it."""

    text: str


class Piece(Struct):
    """The events "stdout", "stderr" and "data", whose body is the part from `offset` on."""

    offset: int


class Printed(Struct):
    """A text of `size` bytes that a task wrote to the descriptor `fd`."""

    stage: int
    index: int
    fd: int
    peer: str
    size: int


class PrintedTexts(Struct):
    """The event "prints", whose body has the bytes of its texts, one after another."""

    texts: list[Printed]
    next: int = 0
    """The position from which a later request should ask for prints."""
    by: str = ""
    """The leader and epoch for which that position is valid."""


class Progress(Struct):
    """The event "progress", with the latest stages and the number of machines that ran tasks."""

    stages: list[Stage]
    peers: int = 0


class Waiting(Struct):
    """The event "waiting". An empty `text` means that the job has stopped waiting."""

    text: str
    code: str
    """The code of the first reason, as in `grid explain`."""
    for_s: float
    """The time for which the job has had no output and no progress."""


class Problem(Struct):
    """An error of a job or of a command."""

    code: str
    """The kind of error, for programs."""
    message: str
    """A description of the error, for people."""
    hint: str
    """A remedy to try, or `""`."""


class Ending(Struct):
    """The event "final", and the answer to "wait", which has a live state after a timeout."""

    state: str
    """`finished`, `failed` or `cancelled`."""
    exit_code: int | None
    """The script's exit status, or 124 after the job's timeout or a shell's idle limit. It is null
    if a user cancelled the job, and may be if the grid failed it. Check `state` and `error` too.
    """
    signal: Annotated[int, Meta(ge=0, le=127)] | None
    """The signal that ended the script."""
    error: Problem | None
    """The error with which the grid ended the job. Its `code` is `timeout`, `killed`, `limit`,
    `disk`, `verify`, `leader-stopped`, `dependency`, `revoked` or `failed`.
    """
    recovered: bool | Later = UNSET
    """True if the job continued on a branch, after most of its replicas were lost."""

    @property
    def is_idle(self) -> bool:
        """True for a shell that has ended because nobody used it."""
        return self.state == "cancelled" and self.exit_code == TIMED_OUT


def status_of_outcome(outcome: Ending) -> int:
    """Return the exit status for a job that has ended."""
    if outcome.is_idle or (outcome.error and outcome.error.code == "timeout"):
        return TIMED_OUT
    if outcome.state == "cancelled":
        return DETACHED
    if outcome.signal:
        return 128 + outcome.signal
    if outcome.exit_code is not None:
        return outcome.exit_code & 0xFF
    return 0 if outcome.state == "finished" and not outcome.error else GRID_FAILED


class Logs(Struct):
    """The answer to "logs". `outcome` is null while the job runs, and absent for a task's log."""

    outcome: Ending | UnsetType | None = UNSET


class File(Struct, kw_only=True):
    """An output file of a job. The answer to "output_files" is a list of these.

    Several output files may be packed into one blob, whose hash is `blob` and whose size is
    `whole`. This output file begins at byte `start` of that blob.
    """

    name: str
    size: Count
    mode: Count | UnsetType = UNSET
    time_ns: int | UnsetType = UNSET
    blob: Hash = ""
    start: Count = 0
    whole: Count = 0


class FolderPage(Struct):
    """An event of "snapshots". Its body is a page with a running job's files on one machine."""

    left_out: Count = 0
    """The number of files that could not be copied."""
    helpers: list[Hex] = []
    """In the leader's snapshot, the other machines that hold tasks."""


class Result(Ending):
    """The answer to "result"."""

    files: list[File] = []
