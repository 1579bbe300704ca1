"""Keeps a job from waiting for a Raft voter whose absence has a known, harmless reason.

Each job has a Raft group. A silent voter may be cut off rather than dead, and may be running the
job on its own. A leader without a majority therefore steps down, and the survivors continue in a
new group, a *branch*. The user must not see the output of two histories, so a branch holds its
output back until it is *confirmed*: most of the old voters have joined it, or a timeout has passed
(see `recovery.py`). In a group of two, the loss of either voter would thus delay the job for
minutes. Two kinds of voter are *excused*, which means that nobody waits for them:

- A voter whose disk refuses writes. It says so when asked about its log (`Surveyed.stuck`), and it
  can't lead, vote or open a branch.
- The *detached machine*, on which the user has left the job to run in the background, as with
  `grid submit -d`. It is expected to be switched off. The log has its id among its *notes*, a table
  of keys and values, under `DETACHED`. A job with the option `strict` never has that note.

`awaited_voters` applies the excuses to a new branch. `DetachedMember` avoids the branch altogether
in the usual case, in which a laptop has detached and a server leads a group of the two:

1. While the laptop is on, it is a voter, so the job also survives the loss of the server.
2. The laptop is closed. The server would step down at the end of its *lease*, the time for which
   the last answers of a majority keep it leader. Just before that, it makes the laptop a learner.
3. A Raft configuration takes effect when it is appended. The server is thus the only voter, commits
   the change alone, and the script goes on.
4. The laptop returns, and is promoted again.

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

    These are the old group's voters. The `missing` ones are left out if all of them are excused.
    `answers` has what the voters have said about their logs, and `replica` is this peer's.
    """
    raft_log = replica.raft.log

    def is_excused(node: NodeId) -> bool:
        if (answer := answers.get(node)) is not None and answer.stuck:
            # The user may have seen output up to the entry that the answer names. The branch
            # starts from this peer's log, which must therefore reach at least as far.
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
        """The last time at which the machine was a learner without a connection."""

    def is_away(
        self,
        now_s: float,
        connected: Callable[[], Collection[bytes]],
        newcomers: Callable[[], Collection[bytes]],
    ) -> bool:
        """Demote or remove the detached machine if that is due, and return whether it is away.

        The leader calls this before its usual repair of the group (see `repair.py`), and skips that
        repair if the result is True. `connected` returns the connected peers, and `newcomers` those
        that could take the machine's place.
        """
        replica = self._replica
        raft = replica.raft
        # `progress` lists the members other than the leader, so one entry means a group of two.
        if len(raft.progress) != 1:
            return False
        ((node, progress),) = raft.progress.items()
        if node.peer != replica.job_state.notes.get(DETACHED):
            return False
        config = raft.log.config
        # The machine is a voter. It counts as away once its silence has nearly ended the lease.
        if node in config.voters:
            if is_due := raft.quorum_until_s() - now_s < LEASE_LEFT_S:
                replica.change(membership.with_learner(membership.without(config, node), node))
            return is_due
        # The machine is a learner. If it answers again, the usual repair may promote it.
        if node.peer not in connected():
            self._disconnected_s = now_s
        if now_s - progress.contact_s < PRESENT_S:
            return False
        # It is still silent. Remove it if another peer can replace it, or if it has been connected
        # for `MUTE_S` without answering. Otherwise keep it: it has the only other copy of the log.
        if newcomers() or now_s - max(progress.contact_s, self._disconnected_s) > MUTE_S:
            replica.change(membership.without(config, node))
        return True
