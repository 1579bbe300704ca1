"""When the survivors of a lost majority open a branch of the job's history.

Rules: there is no branch if anybody hears a leader or knows an outcome, nor if a majority of the
configuration can be reached: then an election is due, nothing else. Otherwise the most advanced of
the members that can be reached opens it, and the others wait for it. No I/O.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from grid.protocol.messages import Surveyed
from grid.replication.raft.messages import Config, NodeId

RECOVERY_S: Final = 6.0
"""Without a leader before a survey: two elections fail in that time only if there is no
majority."""
NEWS_SLACK: Final = 3
"""Announcements of the parent that may be on their way when a branch is opened. Only one that is
newer by more than this proves that the parent still has a majority. A parent that lives proves it
within a few announcements."""


class Step(enum.Enum):
    """What a survey leads to."""

    WAIT = "wait"  # somebody hears a leader, or there is a majority
    FINAL = "final"  # the job is over
    OPEN = "open"  # this member opens a branch
    FOLLOW = "follow"  # another member should
    STRICT = "strict"  # a branch is due, but the job forbids it


@dataclass(frozen=True, slots=True)
class Verdict:
    """opener: the most advanced survivor. missing: voters that did not answer or have lost their
    replica.
    """

    step: Step
    opener: NodeId
    missing: tuple[NodeId, ...] = ()


def decide(
    me: NodeId,
    voters: Sequence[NodeId],
    log_ends: Mapping[NodeId, tuple[int, int]],
    has_leader: bool,
    break_tie: Callable[[Iterable[NodeId]], NodeId],
) -> Verdict:
    """Return whether `me` should wait, open a branch, or follow another survivor.

    `log_ends` maps each survivor to the term and index of its last log entry, and must not be
    empty. `has_leader` is true if any survivor hears a leader. `break_tie` picks the opener among
    survivors with equal logs, and must be the same function on every member of the group.
    """
    newest = max(log_ends.values())
    opener = break_tie(node for node, end in log_ends.items() if end == newest)
    missing = tuple(node for node in voters if node not in log_ends)
    if has_leader or 2 * len(missing) < len(voters):
        return Verdict(Step.WAIT, opener, missing)
    return Verdict(Step.OPEN if opener == me else Step.FOLLOW, opener, missing)


def judge(
    me: NodeId,
    log_end: tuple[int, int],
    config: Config,
    answers: Mapping[NodeId, Surveyed],
    strict: bool,
) -> Verdict:
    """Apply `decide` to a job's group, given the `answers` of the other members.

    `log_end` is the term and index of this member's last entry. A job needs no branch if a member
    knows its outcome, and gets none if it is `strict`.
    """
    # A peer that answers under another incarnation has lost the replica that was a member.
    log_ends = {
        node: (answer.last_term, answer.last_index)
        for node, answer in answers.items()
        if answer.incarnation == node.incarnation
    }
    has_leader = any(answer.led for answer in answers.values())
    verdict = decide(me, config.voters, log_ends | {me: log_end}, has_leader, break_tie=min)
    if any(answer.final for answer in answers.values()):
        return replace(verdict, step=Step.FINAL)
    if strict and verdict.step is not Step.WAIT:
        return replace(verdict, step=Step.STRICT)
    return verdict
