"""Keeps a job from waiting for a voter whose absence has a known, harmless reason.

A silent voter may be cut off rather than dead, and may be running the job on its own. A leader
without a majority therefore steps down, and the survivors continue in a new Raft group, a *branch*.
A branch holds the job's output back until it is *confirmed*, by most of the old voters joining it
or by a timeout (see `recovery.py`). In a group of two, the loss of either voter would thus delay
the job for minutes. Two kinds of voter are *excused*, which means that nobody waits for them:

- A voter whose disk refuses writes says so when it is asked about its log. It can't lead, vote or
  open a branch.
- The *detached machine*, on which the user has left the job to run in the background (as with `grid
  submit -d`), is expected to be switched off. The log names it in the note (a key and a value)
  `DETACHED`. A job with the option `strict` never has that note.

If the detached machine falls silent in a group of two, the leader makes it a learner before its own
lease ends. A configuration takes effect when it is appended, so the leader commits this change
alone, and the script goes on. The machine is promoted again when it returns. While it is on, it
remains a voter and has every committed event, so the job survives the loss of the leader too.

The excuse holds in one direction only. A detached machine that is cut off holds its own output back
as usual, so a short network split still shows the user only one history. This module does no I/O.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping
from typing import TYPE_CHECKING, Final

from grid.replication import membership

if TYPE_CHECKING:
    from grid.protocol.messages import Surveyed
    from grid.replication.raft.messages import NodeId
    from grid.replication.replica import Replica

DETACHED: Final = "detached"
"""The key of the note whose value is the id of the machine on which the user has detached."""
LEASE_LEFT_S: Final = 1.0
"""The detached machine loses its vote when only this much of the leader's lease is left. That is
enough for several of the leader's regular checks of its group.
"""
PRESENT_S: Final = 0.5
"""The detached machine gets its vote back only if it has answered within this time."""
MUTE_S: Final = 15.0
"""A detached machine that stays connected but silent for this long has lost its replica, and gets a
new one. The connection to a machine that was switched off ends much sooner.
"""


def awaited_voters(
    replica: Replica, missing: Collection[NodeId], answers: Mapping[NodeId, Surveyed]
) -> tuple[bytes, ...]:
    """Return the voters of which a majority must join a new branch to confirm it.

    The `missing` voters are left out if all of them are excused. One whose disk refuses writes is
    excused only if `replica` has all entries that it may have shown.
    """
    raft_log = replica.raft.log

    def is_excused(node: NodeId) -> bool:
        if (answer := answers.get(node)) is not None and answer.stuck:
            return (answer.last_term, answer.last_index) <= (
                raft_log.last_term,
                raft_log.last_index,
            )
        return node.peer == replica.latest_notes().get(DETACHED)

    excused = missing if all(map(is_excused, missing)) else ()
    return tuple(node.peer for node in raft_log.config.voters if node not in excused)


class DetachedMember:
    """Takes the detached machine's vote away while it is off, on the leader of a group of two."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._disconnected_s = -math.inf

    def is_away(
        self,
        now_s: float,
        connected: Callable[[], Collection[bytes]],
        newcomers: Callable[[], Collection[bytes]],
    ) -> bool:
        """Demote the machine if that is due. Return True if the group must get no other change.

        `newcomers` returns the peers that could take its place. If there are none, it is kept as a
        learner, because its copy of the log is the only other one.
        """
        replica = self._replica
        raft = self._replica.raft
        # `progress` lists the members other than the leader, so one entry means a group of two.
        if len(raft.progress) != 1:
            return False
        ((node, progress),) = raft.progress.items()
        if node.peer != replica.job_state.notes.get(DETACHED):
            return False
        config = raft.log.config
        if node in config.voters:
            if is_due := raft.quorum_until_s() - now_s < LEASE_LEFT_S:
                replica.change(membership.with_learner(membership.without(config, node), node))
            return is_due
        # The machine is a learner. If it answers again, the usual repair may promote it.
        if node.peer not in connected():
            self._disconnected_s = now_s
        if now_s - progress.contact_s < PRESENT_S:
            return False
        if newcomers() or now_s - max(progress.contact_s, self._disconnected_s) > MUTE_S:
            replica.change(membership.without(config, node))
        return True
