"""Keeps track of whether a job's history runs with or without the majority of its machines.

After a network partition, each side may continue a job in a Raft group of its own. Each such
version of the job's log is a *history*, or branch (see `recovery.py`).

A machine that is cut off from the other replicas often lacks the rest of the network too. Its tasks
then fail for a reason that says nothing about the job, while the other side may be running it well.
A failure that was reached without the majority must therefore never end another history.

A history lacks the majority from the moment when it leaves a group of voters behind, until most of
that group has joined it. Confirming a branch after a wait doesn't change that. The leader keeps the
groups whose majority has not joined yet (the *unmet* groups) in a note of the log, so that later
leaders and branches inherit them. This has two consequences (see `ReplicatedRun._weigh_failure`):

- A job that fails while a group is unmet has a *minority failure*. Users who can reach that history
  see the failure, but it yields to a history that is still running (see
  `grid.protocol.branches.wins`).
- Tasks that have failed by the time that another machine joins are in doubt, because that machine
  may have given up a healthy history for this one. If the job is about to fail later on, they first
  run once more.

For example, C is cut off from A and B, and continues alone, so the group {A, B, C} is unmet. A task
on C fails because it can't reach a database. If that ends the job on C, A and B still go on. If
instead B joins C first, the group is met, and the task runs again before it can fail the job.

Earlier releases write no such note, so their histories count as having the majority. This module
does no I/O.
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
"""The key of the note with the history's own voters, as one group. It is kept beside `UNMET`."""
IN_DOUBT: Final = "in-doubt"
"""The key of a note that is not empty while failed tasks are in doubt."""


def _with_detached(group: tuple[bytes, ...], detached: bytes) -> tuple[bytes, ...]:
    """Return the group, with the detached machine added if it has only one member."""
    return (*group, detached) if len(group) == 1 else group


def unmet(replica: Replica, joined: Collection[bytes]) -> Groups:
    """Return the groups that the history has left behind, and whose majority is not in `joined`."""
    state = replica.job_state
    groups = _groups_in_note(state, UNMET) + (state.provisional.groups if state.provisional else ())
    # A group of two goes on without the machine on which the user has detached (see `absence.py`).
    # That machine may be cut off rather than closed, so it is still needed for a majority.
    if detached := state.notes.get(DETACHED):
        if not groups and len(replica.voters) == 1:
            groups = (replica.voters,)
        groups = tuple(_with_detached(group, detached) for group in groups)
    return distinct(group for group in groups if not is_met(group, joined, replica.revoked()))


def present(replica: Replica) -> Collection[bytes]:
    """Return the voters that the history had when its lack of a majority was last noted."""
    return next(iter(_groups_in_note(replica.job_state, PRESENT)), replica.voters)


def has_regained(replica: Replica, groups: Groups, before: Collection[bytes]) -> bool:
    """Return True if no group is unmet any more, or if the history has a voter beyond `before`."""
    return not groups or any(voter not in before for voter in replica.voters)


def changed_notes(replica: Replica, joined: Collection[bytes]) -> list[JobEvent]:
    """Return the events that bring the log's notes up to date. Usually there are none."""
    state = replica.job_state
    groups = unmet(replica, joined)
    notes = _missing_notes(replica, groups)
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
    """Return the events that reopen all failed tasks, and so settle the doubt about them."""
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
