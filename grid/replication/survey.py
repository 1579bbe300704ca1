"""Decides what the survivors of a Raft group do when they cannot reach a majority.

The problem: Raft stops when half or more of a group's voters are gone. That is common on a grid of
a few laptops, and users expect their job to continue on the machines that remain. The survivors
therefore open a branch, which is a new Raft group that starts from a copy of the old group's log.
However, they cannot tell dead machines from a network partition, so the old group may still be
running elsewhere. Branches should thus be rare, and should start from the best log available.

The approach: a member starts a survey when it has not heard from a leader for a while. It asks the
others where their logs end and whether they hear a leader. The member then decides from the
answers:

1. If any survivor hears a leader, the member waits, because the group is alive.
2. If the survivors include a majority of the voters, the member waits for them to elect a leader.
3. If a missing voter is running an incompatible release, the member waits for its upgrade. That
   voter is not dead, and may be continuing the job with other machines of its release.
4. Otherwise the survivor with the most up-to-date log opens the branch, and the others wait to be
   added to it. Logs are compared as in a Raft election: by last term, then by last index.

The invariant: survivors that get the same answers choose the same member to open the branch (the
opener), and the opener's log holds every committed entry that any survivor has.

For example, a group has the voters A to E, and A, B and C are switched off. D's log ends at entry
40 and E's at entry 42 of the same term. Both count two of five voters, and both choose E. E opens a
branch from its 42 entries, and D joins it.

This module does no I/O. `recovery.py` runs the survey for jobs, and `grid.filesystem.group` runs it
for the catalogue of file names.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from grid.protocol.messages import Surveyed
from grid.replication.raft.messages import Config, NodeId

RECOVERY_S: Final = 6.0
"""The time without a leader after which a job's replica starts a survey. It allows for two failed
elections, so a group that still has a majority will normally have a leader by then.
"""
ANNOUNCEMENT_SLACK: Final = 3
"""The number of announcements from the old leader that may still be in transit when a branch is
opened.

A leader regularly sends numbered announcements to the whole grid. The next few to arrive may have
been sent before the leader died, so they do not prove that it is alive. Only an announcement with a
higher number than those few proves that the old group is alive.
"""


class Step(enum.Enum):
    """The action that a member takes after a survey."""

    WAIT = "wait"  # The group has a leader, or can elect one.
    FINAL = "final"  # The job has already ended.
    OPEN = "open"  # This member opens a branch.
    FOLLOW = "follow"  # Another survivor should open the branch.
    STRICT = "strict"  # The majority is gone, but the job's options forbid branches.
    UPGRADE = "upgrade"  # A missing voter is running, but its release can't talk to this one.


@dataclass(frozen=True, slots=True)
class Verdict:
    """The result of a survey."""

    step: Step
    opener: NodeId
    """The survivor with the most up-to-date log."""
    missing: tuple[NodeId, ...] = ()
    """The voters that did not answer or that have lost their log."""


def decide(
    me: NodeId,
    voters: Sequence[NodeId],
    log_ends: Mapping[NodeId, tuple[int, int]],
    has_leader: bool,
    break_tie: Callable[[Iterable[NodeId]], NodeId],
    incompatible: Collection[bytes] = (),
) -> Verdict:
    """Return whether `me` should wait, open a branch, or follow another survivor.

    `log_ends` maps each survivor to the term and index of its last log entry, and must not be
    empty. `has_leader` is true if any survivor hears a leader. `break_tie` picks the opener among
    survivors with equal logs, and must be the same function on every member of the group.
    `incompatible` has the peers that are known to be running an incompatible release.
    """
    newest = max(log_ends.values())
    opener = break_tie(node for node, end in log_ends.items() if end == newest)
    missing = tuple(node for node in voters if node not in log_ends)
    if has_leader or 2 * len(missing) < len(voters):
        return Verdict(Step.WAIT, opener, missing)
    if any(node.peer in incompatible for node in missing):
        return Verdict(Step.UPGRADE, opener, missing)
    return Verdict(Step.OPEN if opener == me else Step.FOLLOW, opener, missing)


def judge(
    me: NodeId,
    log_end: tuple[int, int],
    config: Config,
    answers: Mapping[NodeId, Surveyed],
    strict: bool,
    revoked: Collection[bytes] = (),
    incompatible: Collection[bytes] = (),
) -> Verdict:
    """Apply `decide` to a job's group, given the `answers` of the other members.

    `log_end` is the term and index of this member's last entry. No branch is opened if any member
    reports that the job has ended. The submitter can also forbid branches with the `strict` option.

    A strict job still gets a branch if all missing voters are on `revoked` peers, and are only half
    of the group. They will never return, and they can't have committed anything on their own.
    """
    # An incarnation is a random number that identifies one stored copy of the log. A peer that
    # answers with a different incarnation has lost its copy, so it doesn't count as a survivor.
    log_ends = {
        node: (answer.last_term, answer.last_index)
        for node, answer in answers.items()
        if answer.incarnation == node.incarnation
    }
    has_leader = any(answer.led for answer in answers.values())
    verdict = decide(me, config.voters, log_ends | {me: log_end}, has_leader, min, incompatible)
    if any(answer.final for answer in answers.values()):
        return replace(verdict, step=Step.FINAL)
    only_revoked = all(node.peer in revoked for node in verdict.missing)
    is_sole_history = only_revoked and 2 * len(verdict.missing) <= len(config.voters)
    if strict and verdict.step in (Step.OPEN, Step.FOLLOW) and not is_sole_history:
        return replace(verdict, step=Step.STRICT)
    return verdict
