"""Names why an attempt to run a program has ended, and limits how often that may happen.

A program runs in one of two ways. A *script* runs on its job's leader, once in each term of Raft,
and so starts again only after its leader has resigned (`grid.scheduler.resigning`). A *command* is
a task, which the leader queues again. A script's own tasks follow the rules of commands.

Whoever sees an attempt end names its `Cause`, which travels beside the message for the user. The
tables `SCRIPT` and `COMMAND` have the causes that may occur only so often. After an interruption
that is in neither, such as the loss of a machine, the program always starts again.

For example, a command dies of SIGILL, and `may_repeat` allows it a trial on another machine. If it
dies in the same way there, the cause has occurred twice, which is its limit.
"""

from __future__ import annotations

from enum import StrEnum, auto
from typing import Final


class Cause(StrEnum):
    """The reason why an attempt has ended, or could not begin.

    Logs store the values of the first two groups, which therefore can't change. The first group
    follows a machine's name in the line of a restart. The second begins the keys of notices.
    """

    RESTED = "began to rest"
    LEFT = "left the grid"
    LOST = "was lost"
    DEPOSED = "lost the job's leadership"
    DEVICE_TAKEN_BACK = "took its GPU back"
    STOPPED = "stopped it"
    """The machine has stopped a command without resting or leaving, as for lack of memory."""
    SAW_FAILURE = "saw it fail"
    """A resumable program has failed soon after a restart, perhaps because of a torn save."""

    KILLED = "killed"
    """The script has had SIGKILL, or the process that ran a task has died."""
    DATA_LOST = "lost"
    DISCARDED_DATA_NEEDED = "discarded"

    ERROR = auto()
    """The program has failed by itself, or none of the other causes applies."""
    REFUSED = auto()
    """A worker can't load a task, or the task has returned a generator or a coroutine."""
    ILLEGAL_INSTRUCTION = auto()
    ABORTED = auto()
    """A worker has died of SIGABRT or SIGKILL, as processes do when memory runs out."""
    OVER_LIMIT = auto()
    """The job has exceeded a limit that the machine's owner has set."""
    NO_ROOM = auto()
    """The machine has no room to store a file."""
    SHARES_MISSING = auto()
    """The script has failed on a machine that lacks its submitter's shared folders."""
    FAILED_AT_START = auto()
    """A resumable program has failed with its newest snapshot, before it has saved any work."""
    FAILED_AT_WORK = auto()
    """A resumable program has failed soon after its start, but has saved work until then."""
    CALL_DATA_LOST = auto()
    """No machine has the data of a call to an actor."""
    SERVER_SILENT = auto()
    """The file server of a job with `--in-place` doesn't answer."""
    MARKER_REMOVED = auto()
    """The folder of a job with `--in-place` has lost the job's marker."""
    MACHINE_FAILED = auto()
    """The machine's workers or its disk have failed under the running script."""


COMMAND: Final = {
    # Each retry that the user has asked for raises this limit by one.
    Cause.ERROR: 1,
    # Many tasks share a worker, so its death may not be the fault of the one that was running.
    Cause.KILLED: 4,
    # This may be the machine's fault, and uses up no retry. At the limit, the failure counts as an
    # ordinary `ERROR` or `KILLED`.
    Cause.ILLEGAL_INSTRUCTION: 2,
    # At the limit, the command prefers the machines that never rest.
    Cause.RESTED: 2,
    # At these limits, older snapshots are tried (see `grid.api.commands.resumable.trial`).
    Cause.FAILED_AT_START: 2,
    Cause.FAILED_AT_WORK: 5,
}
"""The count of each cause at which a task fails, unless a comment says what happens instead."""

SCRIPT: Final = {
    # The usual reason is that the script needs too much memory.
    Cause.KILLED: 3,
    # The job goes back to the queue, which insists on the folders from then.
    Cause.SHARES_MISSING: 2,
    # At the limit, the script prefers the machines that never rest.
    Cause.RESTED: 2,
    # Only a script makes calls, whose results must be computed again by running it.
    Cause.DATA_LOST: 10,
    Cause.DISCARDED_DATA_NEEDED: 10,
    # The log can't count these losses, because the event that needs the data blocks it. Each
    # restart begins a new epoch (Raft term), so we count those instead.
    Cause.CALL_DATA_LOST: 100,
    # At the limit, this machine gives the job up. It has passed a trial start after each time, so
    # the job itself is probably the cause.
    Cause.MACHINE_FAILED: 3,
}
"""The same for a script. One that fails by itself is never repeated: `--retries` is for tasks."""


def may_repeat(limits: dict[Cause, int], cause: Cause, times: int, retries: int = 0) -> bool:
    """Return True if a program gets another attempt, by the table `SCRIPT` or `COMMAND`.

    `times` says how often the cause has occurred, including this time. `retries` is the number of
    further attempts that the user has allowed.
    """
    return times < limits[cause] + retries


_WORDS: Final = {
    "the function can't be loaded: ": Cause.REFUSED,
    "the arguments can't be loaded: ": Cause.REFUSED,
    "which can't leave its process: return a list instead": Cause.REFUSED,
    "died while it ran the task (signal 4)": Cause.ILLEGAL_INSTRUCTION,
    "died while it ran the task (signal 6)": Cause.ABORTED,
    "died while it ran the task (signal 9)": Cause.ABORTED,
}


def cause_in(text: str) -> Cause:
    """Return the cause of a failure that a log has stored.

    The log has only the text for the user. No other code reads a cause from a text.
    """
    return next((cause for words, cause in _WORDS.items() if words in text), Cause.ERROR)
