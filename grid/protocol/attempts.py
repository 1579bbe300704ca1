"""Decides what follows when an attempt to run a program has ended. It does no I/O.

A program runs in one of two ways. A *script* runs on its job's leader, once in each term of Raft,
and so starts again only after its leader has resigned (`grid.scheduler.resigning`). A *command* is
a task, which the leader queues again. A script's own tasks follow the rules of commands.

Whoever sees an attempt end names its `Cause`, and calls `decide` with the table for that way. The
tables are those of the manual's page "Stopping and restarting programs". `grid cancel` and
`--timeout` are in neither, because they end the whole job, and leave nothing to decide. Nor is
a shell, which only its user starts again: any decision but `FAIL` ends its job.

For example, a command dies of SIGILL, and another machine fits it. The decision is `MOVE`. If it
dies in the same way there, the cause has occurred twice, which is more than its rule allows.
"""

from __future__ import annotations

import math
from enum import Enum, StrEnum, auto
from typing import Final, NamedTuple

from grid.protocol.limits import RETRIES_LOST_MAX

RESTS_MAX: Final = 2
"""A program that rests have stopped this often prefers the machines that never rest."""
KILLS_MAX: Final = 3
"""A job fails when its script has been killed this often, usually for needing too much memory."""
LOSSES_MAX: Final = 10
"""At this many losses of stored data, the script isn't restarted to compute it again."""
EPOCHS_MAX: Final = 100
"""From this epoch (Raft term) on, the loss of an actor's data fails the job.

The log can't count these losses, because the event that needs the data blocks it. Each restart
begins a new epoch, so we count those instead.
"""
INTERRUPTIONS_MAX: Final = 3
"""A machine gives a job up after its workers or its disk have failed this often under the running
script. It has passed a trial start after each time, so the job itself is probably the cause.
"""


class Cause(StrEnum):
    """The reason why an attempt has ended.

    Logs store some of these values, which therefore can't change. The first group follows a
    machine's name in the line of a restart. The second begins the keys of the log's notices.
    """

    RESTED = "began to rest"
    LEFT = "left the grid"
    LOST = "was lost"
    DEPOSED = "lost the job's leadership"
    DEVICE_TAKEN_BACK = "took its GPU back"
    STOPPED = "stopped it"
    """The machine has stopped a command without resting or leaving, as for lack of memory."""

    KILLED = "killed"
    """The script has had SIGKILL, or the process that ran a task has died."""
    DATA_LOST = "lost"
    DISCARDED_DATA_NEEDED = "discarded"

    ERROR = auto()
    """The program has failed by itself, or has exceeded `--task-timeout`."""
    ILLEGAL_INSTRUCTION = auto()
    SHARES_MISSING = auto()
    """The program has failed on a machine that lacks its submitter's shared folders."""
    CALL_DATA_LOST = auto()
    """No machine has the data of a call to an actor."""
    FAILED_IN_MINORITY = auto()
    """The job has failed while it was cut off from most of its replicas, and they are back."""
    RESULTS_DROPPED = auto()
    """The files of a job with `--in-place` may no longer match the results in its log."""
    REFUSED = auto()
    """The machine's policy has come to forbid the job."""
    INHERITANCE_FAILED = auto()
    """The machine can't store the list of the files that the job gets through `--after`."""
    SETUP_FAILED = auto()
    FOLDER_AWAY = auto()
    """The folder of a job with `--in-place` is unavailable."""
    WORKERS_FAILED = auto()
    DISK_FAILED = auto()
    MACHINE_RECOVERED = auto()
    """The machine can run the job again, after an attempt in the same term has failed there."""


class Decision(Enum):
    """The step that follows an attempt."""

    RETRY = auto()
    """Start again at once. A script stays on its machine if it can."""
    MOVE = auto()
    """Start again on a machine that is less likely to meet the same cause, if there is one."""
    QUEUE = auto()
    """Go back to the queue, and start on whichever machine has room."""
    WAIT = auto()
    """Wait until this machine or another one shows that it can start the job."""
    FAIL = auto()
    """Let the failure stand."""


RETRY, MOVE, QUEUE, WAIT, FAIL = Decision


class Rule(NamedTuple):
    """Gives `decision` before a cause has occurred `times_max` times, and `at_limit` from then."""

    decision: Decision
    times_max: float = math.inf
    at_limit: Decision = FAIL


INTERRUPTIONS: Final = {
    Cause.RESTED: Rule(QUEUE, RESTS_MAX, at_limit=MOVE),
    Cause.LEFT: Rule(QUEUE),
    Cause.LOST: Rule(QUEUE),
    Cause.DEVICE_TAKEN_BACK: Rule(QUEUE),
    Cause.STOPPED: Rule(QUEUE),
}
"""The rules that both ways share. An interruption is never the program's fault."""

COMMAND: Final = INTERRUPTIONS | {
    # Each retry that the user has asked for raises this limit by one.
    Cause.ERROR: Rule(RETRY, 1),
    # Many tasks share a worker, so its death may not be the fault of the one that was running.
    Cause.KILLED: Rule(RETRY, RETRIES_LOST_MAX + 1),
    # These two may be the machine's fault, and use up no retry. With `FAIL`, the failure counts as
    # an ordinary `ERROR` or `KILLED`.
    Cause.ILLEGAL_INSTRUCTION: Rule(MOVE, 2),
    Cause.SHARES_MISSING: Rule(MOVE),
}

SCRIPT: Final = INTERRUPTIONS | {
    # `--retries` is for a script's tasks. SIGILL is an ordinary error here.
    Cause.ERROR: Rule(FAIL),
    Cause.KILLED: Rule(MOVE, KILLS_MAX),
    # Only the queue can move a script to a given machine, and it insists on the folders from then.
    Cause.SHARES_MISSING: Rule(QUEUE, 2),
    # Only a script makes calls, whose results must be computed again by running it.
    Cause.DATA_LOST: Rule(MOVE, LOSSES_MAX),
    Cause.DISCARDED_DATA_NEEDED: Rule(MOVE, LOSSES_MAX),
    Cause.CALL_DATA_LOST: Rule(MOVE, EPOCHS_MAX),
    Cause.FAILED_IN_MINORITY: Rule(MOVE),
    Cause.RESULTS_DROPPED: Rule(RETRY),
    Cause.DEPOSED: Rule(MOVE),
    # A machine that can't run commands gets none. But Raft elects any replica as the leader, so a
    # script can find itself on such a machine (see `grid.peer.takeover.machine_wait`).
    Cause.REFUSED: Rule(MOVE),
    Cause.INHERITANCE_FAILED: Rule(MOVE),
    Cause.SETUP_FAILED: Rule(WAIT),
    Cause.FOLDER_AWAY: Rule(WAIT),
    Cause.WORKERS_FAILED: Rule(WAIT, INTERRUPTIONS_MAX, at_limit=MOVE),
    Cause.DISK_FAILED: Rule(WAIT, INTERRUPTIONS_MAX, at_limit=MOVE),
    Cause.MACHINE_RECOVERED: Rule(RETRY),
}


def decide(
    rules: dict[Cause, Rule],
    cause: Cause,
    times: int = 1,
    *,
    retries: int = 0,
    has_better_machine: bool = True,
) -> Decision:
    """Return the step that follows an attempt, by the table `SCRIPT` or `COMMAND`.

    The job's history is given as the number of `times` that the cause has occurred, including this
    one. `retries` is the number of further attempts that the user has allowed for it. A caller
    passes `has_better_machine=False` if it knows that the cause awaits the program everywhere.
    """
    rule = rules[cause]
    is_within_limit = has_better_machine and times < rule.times_max + retries
    return rule.decision if is_within_limit else rule.at_limit
