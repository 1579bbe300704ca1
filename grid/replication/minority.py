"""Keeps a failure on the minority side of a network partition from failing the whole job.

**The problem.** After a partition, each side may continue a job in a Raft group of its own. Each
such version of the job's log is a *history*, or branch (see `recovery.py`). A machine that is cut
off from the other replicas often lacks the rest of the network too. Its tasks then fail for a
reason that says nothing about the job, while the other side may be running it well.

**The model.** A new history remembers the voters of the Raft group that it has left behind. That
set of voters is an *unmet group* until most of them have joined the new history. A history with an
unmet group is in the minority. It can have several, if it has split off more than once.

A new history is *provisional*, and holds its output back, until its group is met or a timeout
passes. The timeout doesn't make it a majority, so the unmet groups must be remembered for longer.
The leader writes them into a *note*, a key and a value in the log, which later leaders and
histories inherit.

**The rules.** `MinorityFailures.weigh` applies them when a job is about to fail.

- A job that fails while a group is unmet has a *minority failure*. Users who can reach that history
  see the failure, but it yields to a history that is still running (see
  `grid.protocol.branches.wins`).
- When another machine joins a minority, the tasks that have failed so far are *in doubt*, because
  that machine may have given up a healthy history for this one. They run once more before the job
  may fail.

**An example.** C is cut off from A and B, and continues alone. A task on C fails because it can't
reach a database. If that ends the job on C, A and B still go on. If instead B joins C first, the
task runs again before it can fail the job. The three notes then change like this:

                        UNMET       PRESENT   IN_DOUBT
    C continues alone   {A, B, C}   {C}       empty
    B joins C           empty       empty     yes
    the task reruns     empty       empty     empty

A stored history without such notes counts as having the majority. This module does no I/O: it reads
a replica's state, and returns the events that its caller should log.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from grid.protocol import codec
from grid.replication.absence import DETACHED
from grid.replication.state.events import JobEvent, Noted, Redo
from grid.replication.state.job_state import Groups, JobState, distinct, is_met

if TYPE_CHECKING:
    from grid.replication.replica import Replica

UNMET: Final = "unmet"
"""The key of the note with the groups of voters of which no majority has joined this history."""
PRESENT: Final = "present"
"""The key of the note with the history's own voters, which is kept while a group is unmet. A voter
that it doesn't list has joined since. It has the format of `UNMET`, with a single group.
"""
IN_DOUBT: Final = "in-doubt"
"""The key of a note that is not empty while failed tasks are in doubt."""


def _with_detached(group: tuple[bytes, ...], detached: bytes) -> tuple[bytes, ...]:
    """Return the group, with the detached machine added if it has only one member."""
    return (*group, detached) if len(group) == 1 else group


def unmet(replica: Replica, joined: Collection[bytes]) -> Groups:
    """Return the groups that the history has left behind, and whose majority is not in `joined`.

    Pass the current voters to ask whether the history is in the minority now. Pass `()` to get all
    groups that the log still lists, even if their members have just returned.
    """
    state = replica.job_state
    # A provisional history's groups may not have been copied into the note yet.
    groups = _groups_in_note(state, UNMET) + (state.provisional.groups if state.provisional else ())
    # The *detached* machine is the one on which the user typed `grid submit -d`. If it falls silent
    # in a group of two, the other voter demotes it and goes on without a new history (see
    # `absence.py`). But it may be cut off rather than switched off. A sole voter is therefore
    # treated as having left behind the group of itself and the detached machine.
    if detached := state.notes.get(DETACHED):
        if not groups and len(replica.voters) == 1:
            groups = (replica.voters,)
        groups = tuple(_with_detached(group, detached) for group in groups)
    return distinct(group for group in groups if not is_met(group, joined, replica.revoked()))


def present(replica: Replica) -> Collection[bytes]:
    """Return the voters in the note `PRESENT`, or the current voters if there is no such note."""
    return next(iter(_groups_in_note(replica.job_state, PRESENT)), replica.voters)


def has_regained(replica: Replica, groups: Groups, before: Collection[bytes]) -> bool:
    """Return True if machines have joined a history that was in the minority.

    `groups` are the groups that are unmet now, and `before` are the voters that it had earlier.
    Either no group is left, or there is a new voter.
    """
    return not groups or any(voter not in before for voter in replica.voters)


def changed_notes(replica: Replica, joined: Collection[bytes]) -> list[JobEvent]:
    """Return the events that bring the three notes up to date. Usually there are none.

    `joined` are the voters that have joined this history.
    """
    state = replica.job_state
    groups = unmet(replica, joined)
    notes = _missing_notes(replica, groups)
    # If machines have joined since the notes were written, the failures so far are in doubt.
    lacked_majority = bool(_groups_in_note(state, UNMET))
    if (
        lacked_majority
        and has_regained(replica, groups, present(replica))
        and any(state.failures())
    ):
        notes.append(Noted(IN_DOUBT, b"yes"))
    return notes


def may_repeat_failures(replica: Replica) -> bool:
    """Return True if `second_attempt` may yet be applied to the tasks that have failed so far."""
    return bool(unmet(replica, ()) or replica.job_state.notes.get(IN_DOUBT))


def second_attempt(replica: Replica) -> list[JobEvent]:
    """Return the events that reopen all failed tasks, update the notes, and clear `IN_DOUBT`."""
    events: list[JobEvent] = [
        Redo(index, lo, hi, with_failures=True)
        for index, stage in replica.job_state.stages.items()
        for lo, hi in stage.failed
    ]
    return [*events, *_missing_notes(replica, unmet(replica, replica.voters)), Noted(IN_DOUBT, b"")]


def _missing_notes(replica: Replica, groups: Groups) -> list[JobEvent]:
    """Return the notes that the log lacks for a history with these unmet groups."""
    wanted = {UNMET: groups, PRESENT: distinct([replica.voters]) if groups else ()}
    return [
        Noted(key, codec.encode(value))
        for key, value in wanted.items()
        if value != _groups_in_note(replica.job_state, key)
    ]


def _groups_in_note(state: JobState, key: str) -> Groups:
    if noted := state.notes.get(key):
        # A malformed note from an earlier leader must not keep this peer from leading the job.
        with suppress(codec.CodecError):
            return codec.decode(noted, Groups)
    return ()
