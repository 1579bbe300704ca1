"""When the survivors of a lost majority open a branch of the job's history.

Rules: there is no branch if anybody hears a leader or knows an outcome, nor if a majority of the
configuration can be reached: then an election is due, nothing else. Otherwise the most advanced of
the members that can be reached opens it, and the others wait for it. No I/O.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from dataclasses import dataclass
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

# ---- the survey
# --------------------------------------------------------------------------------------------------------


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


def judge(
    me: NodeId,
    log_end: tuple[int, int],
    config: Config,
    answers: Mapping[NodeId, Surveyed],
    strict: bool,
) -> Verdict:
    """Return what follows from the other members' answers. log_end: this member's (last_term,
    last_index).
    """
    holders = {
        node: answer for node, answer in answers.items() if answer.incarnation == node.incarnation
    }
    ends = {node: (answer.last_term, answer.last_index) for node, answer in holders.items()} | {
        me: log_end
    }
    opener = min(ends, key=lambda node: (-ends[node][0], -ends[node][1], node.peer))
    missing = tuple(node for node in config.voters if node not in ends)
    if any(answer.final for answer in answers.values()):
        return Verdict(Step.FINAL, opener, missing)
    if (
        any(answer.led for answer in answers.values())
        or len(config.voters) - len(missing) >= config.quorum
    ):
        return Verdict(Step.WAIT, opener, missing)
    if strict:
        return Verdict(Step.STRICT, opener, missing)
    return Verdict(Step.OPEN if opener == me else Step.FOLLOW, opener, missing)
