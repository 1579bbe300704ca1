"""Keeps the Raft group of a job at full strength, and dissolves the group when the job has ended.

A job's log is replicated on several peers, which form its group. Each peer runs one
`GroupRepair` task for each replica that it holds, but only the leader's task changes the group.
That task makes one change at a time, using the steps in `membership.py`. A new member starts as a
learner, which receives the log but has no vote, and becomes a voter once it has caught up.

Replacing lost members:

- A member is lost when it has been silent for `SILENT_S`, or for `LOST_S` if it is also
  disconnected. The member's grace period (see `delays.py`) is added to both. The eligible peer with
  the longest uptime replaces a lost member. A peer that is still running but has lost its replica
  may rejoin the group.
- A lost voter may come back with its log intact. It is therefore kept if no peer can replace it.
  However, it is removed if a majority would then need fewer votes. For example, a group of four
  voters needs three votes, but a group of three needs only two.
- If a peer announces that it is leaving, it is removed from the group at once. Unlike a silent
  peer, it can't be continuing the job on the other side of a network partition. The group can
  therefore safely shrink. A revoked peer is removed at once too, because it will never return.
- After a partition, the group may be a branch that has continued without some of the old voters.
  When such a voter is reachable again, it is added even if the group is full. The branch counts as
  a minority until most of the old voters have joined it (see `minority.py`).

Meeting the job's requirements:

- If no voter can run the job, the leader adds a peer that can (`Replica.recruit`), even when the
  group is full. No voter is removed in exchange, because any voter might hold the only copy of a
  result. The group returns to its normal size over time, because surplus members are not replaced
  when they are lost.
- A job of an earlier release may have older members than this leader. Once the leader is about to
  run the job, it removes them (see `grid.peer.takeover.older_replicas`). Lost members are removed
  too, because their releases are unknown. Only then is the leader's release written to the log.

Confirming and ending:

- If a group loses its majority, the survivors may form a new group, called a branch. A branch holds
  back the job's output at first. The output is released when the leader confirms the branch. The
  leader does so once most of the old voters have joined, or after a waiting time that is set by the
  job's option `alone_after_s`. It doesn't wait if the job was cancelled or its submitter was
  revoked, because the branch then has nothing left to do but to record that.
- When the job's outcome is in the log, the leader waits up to `FAREWELL_S` for all members to store
  the outcome, and then dismisses the members. A dismissed member deletes its replica.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

import trio

from dht.core.callbacks import Clock
from dht.core.identity import PeerId
from dht.ticks import next_tick_s
from grid.protocol.branches import VOTERS_MAX
from grid.protocol.errors import NotLeadingError
from grid.protocol.messages import Enlist
from grid.replication import membership, minority
from grid.replication.absence import DetachedMember
from grid.replication.client import ReplicaClient
from grid.replication.placement import newcomers
from grid.replication.raft.limits import ELECTION_S
from grid.replication.raft.messages import Config, NodeId
from grid.replication.replica import Replica
from grid.replication.state.events import Confirmed, Needed
from grid.replication.stop_reason import StopReason

SILENT_S: Final = ELECTION_S + 5.0
"""The silence after which a connected member counts as lost. The connection to an unplugged machine
has ended by then, so this applies to a peer that runs but has lost its replica or its disk. It is
long so that the first stall of a busy machine does not cause a replacement.
"""
LOST_S: Final = ELECTION_S + 0.3
"""A disconnected member counts as lost after this much silence. Its process is probably dead.

This must be longer than the leader's lease. The lease is the time for which a leader may act
without hearing from a majority. If `LOST_S` were shorter, the cut-off leader of a group of two
would remove the other member and continue as a majority of one.
"""
UPKEEP_S: Final = 0.5
"""The interval between checks of the group."""
BACKOFF_S: Final = 10.0
"""The time before a peer that refused or failed to join is asked again."""
FAREWELL_S: Final = 10.0
"""The longest time that the leader waits for members to store the job's outcome before it dissolves
the group. A member that is unreachable for longer learns the outcome from the leader's
announcements, or by asking other peers.
"""
COMMIT_SPREAD_S: Final = 0.5
"""The time that all members get to learn that the last entry is committed. A leader tells them
within half of this time (see `COMMIT_NOTICE_S`).
"""
ORPHAN_S: Final = 60.0
"""A member that has the job's outcome but was never dismissed stops by itself after this time."""


class GroupRepair:
    """The maintenance task of one replica. It changes the group only while the replica leads."""

    def __init__(self, replica: Replica, clock: Clock, client: ReplicaClient) -> None:
        self._replica = replica
        self._clock = clock
        self._client = client
        self._detached = DetachedMember(replica)
        self._backoff_until_s: dict[PeerId, float] = {}
        self._being_removed: NodeId | None = None
        """A reachable member that is being removed. It is dismissed once that is committed."""
        self._ended_s: float | None = None
        """The time at which this task first saw the job's outcome."""
        self._replicated_s: float | None = None
        """The time since which all members have stored the whole log, including the outcome."""
        self._running_s = 0.0
        """The time for which this replica has run, not counting the machine's suspensions."""

    async def run(self) -> None:
        """Check the group regularly, until cancelled."""
        last_s = self._clock()
        replica = self._replica
        while True:
            # Other code wakes the tasks in the parking lot `upkeep` to get a check at once.
            with trio.move_on_at(next_tick_s(UPKEEP_S)):
                await replica.upkeep.park()
            # The lookup keeps the job's entry from being evicted from the table.
            replica.needs.of(replica.spec)
            now_s = self._clock()
            self._running_s += min(now_s - last_s, 2 * UPKEEP_S)
            last_s = now_s
            if replica.has_lease():
                self._confirm_branch()
            if replica.job_state.outcome is not None:
                self._dissolve()
            elif replica.has_lease() and membership.is_settled(replica.raft):
                await self._change_members(now_s)
            elif not replica.has_lease():
                self._being_removed = None

    async def _change_members(self, now_s: float) -> None:
        """Make the next change of members that is due. The previous change must be committed, which
        `membership.is_settled` tests.

        A user who detaches from a job may then close the laptop. Repairs pause while that machine
        is away (see `absence.py`). `is_away` also demotes or removes it when that is due.
        """
        is_away = self._detached.is_away(now_s, self._client.ages, self._ranked_candidates)
        if self._replica.removes_older_members and self._replica.is_of_earlier_release:
            # The script can't wait for the detached machine, which may stay off for days.
            await self._raise_release()
        elif not is_away:
            await self._repair_members()

    def _confirm_branch(self) -> None:
        """Note which old voters are missing, and confirm a provisional branch if that is due.

        It is due if most of the old voters have joined, if the branch has waited long enough, or if
        the job is only going to be cancelled.
        """
        replica = self._replica
        joined = self._joined_voters()
        # The notes are entries in the log, through which later leaders learn who is missing.
        events = minority.changed_notes(replica, joined)
        # This is None unless the log is an unconfirmed branch. Its `met` tests whether most of the
        # old voters have joined, not counting revoked ones.
        provisional = replica.job_state.provisional
        if provisional is not None and (
            provisional.met(joined, replica.revoked())
            or replica.is_ending
            or self._running_s >= replica.spec.options.alone_after_s
        ):
            events.append(Confirmed())
        if events:
            with suppress(NotLeadingError):
                replica.propose(events)

    def _joined_voters(self) -> list[bytes]:
        """Return the voters that have stored the current list of voters.

        A voter refuses rival branches only once it has stored that list (see
        `Replica.standing_branch`), so until then it doesn't count as having joined this one.
        """
        raft = self._replica.raft
        return [
            node.peer
            for node in raft.log.config.voters
            if node == self._replica.node or raft.progress[node].match >= raft.log.config_index
        ]

    async def _raise_release(self) -> None:
        """Remove one member that may be older than this peer, or else log this peer's release.

        Lost members are removed first. If a reachable member were removed first, the smaller group
        might need a lost member's vote for a majority, and no further change could be committed.
        For the same reason, nothing is changed while a member is disconnected but does not count as
        lost yet.
        """
        replica = self._replica
        config = replica.raft.log.config
        if not membership.is_settled(replica.raft):
            return
        if self._being_removed is not None and self._being_removed not in config.members:
            # Tell the removed member that it was removed. Otherwise it would open a branch of its
            # own if this leader died in the next few seconds.
            self._client.dismiss(replica.job, replica.branch.name, self._being_removed)
        self._being_removed = None
        others = [node for node in config.members if node != replica.node]
        # A disconnected member's release is "", so it counts as older.
        releases = {node: self._client.release_of(PeerId(node.peer)) for node in others}
        too_old = [node for node in others if replica.needs.is_older(releases[node])]
        if not too_old:
            with suppress(NotLeadingError):
                await replica.committed(replica.propose([Needed((replica.needs.own_name,))]))
        elif lost := [node for node in others if self._is_lost(node)]:
            replica.change(membership.without(config, lost[0]))
        elif all(releases.values()):
            self._being_removed = too_old[0]
            replica.change(membership.without(config, too_old[0]))

    # ---- members ----

    async def _repair_members(self) -> None:
        """Remove a lost member, promote a learner or add a learner, if one of these is due."""
        replica = self._replica
        config = replica.raft.log.config
        lost = [node for node in config.members if node != replica.node and self._is_lost(node)]
        to_remove = self._to_remove(config, lost)
        if new_config := membership.next_config(
            replica.raft, self._voters_wanted, to_remove, self._required_voter()
        ):
            replica.change(new_config)
        elif membership.has_vacancy(config, self._voters_wanted) or self._can_add_required_voter():
            await self._add_learner()

    def _required_voter(self) -> PeerId | None:
        """Return the peer that should become a voter even if the group is full.

        That is a peer that can run the job, if no voter can. Otherwise it is a voter from before a
        partition, without which this branch might remain a minority forever.
        """
        replica = self._replica
        # `unmet` returns the groups of voters from before a partition of which no majority has
        # joined. `replica.recruit` is the peer that can run the job, and is None unless one is
        # needed.
        missing = {peer for group in minority.unmet(replica, replica.voters) for peer in group}
        if replica.recruit is not None or not missing or len(replica.voters) >= VOTERS_MAX:
            return replica.recruit
        learners = replica.members[len(replica.voters) :]
        return next((peer for peer in (*learners, *self._candidates()) if peer in missing), None)

    @property
    def _voters_wanted(self) -> int:
        """The number of voters that the job's options ask for."""
        return max(1, self._replica.spec.options.replicas)

    def _has_left(self, node: NodeId) -> bool:
        return self._client.has_left(PeerId(node.peer)) or node.peer in self._replica.revoked()

    def _is_lost(self, node: NodeId) -> bool:
        if self._has_left(node):
            return True
        progress = self._replica.raft.progress.get(node)
        # `promised_s` is the time of the member's last answer, plus `ELECTION_S`, plus its grace
        # period. `silent_s` is therefore the silence in excess of the grace period.
        silent_s = self._clock() - progress.promised_s + ELECTION_S if progress is not None else 0.0
        # The keys of `ages()` are the connected peers.
        return silent_s > (SILENT_S if PeerId(node.peer) in self._client.ages() else LOST_S)

    def _to_remove(self, config: Config, lost: list[NodeId]) -> NodeId | None:
        """Return the member of `lost` that should be removed next, if any.

        A learner is always removed. A voter is removed in any of these cases:

        - Its peer has left the grid, or was revoked.
        - Its peer is connected, although its replica is silent.
        - Another peer can replace it.
        - Without the lost members, a majority would need fewer votes.
        """
        connected = self._client.ages()
        for node in lost:
            if node in config.learners or PeerId(node.peer) in connected or self._has_left(node):
                return node
        lowers_quorum = (len(config.voters) - len(lost)) // 2 + 1 < config.quorum
        return lost[0] if lost and (lowers_quorum or self._ranked_candidates()) else None

    def _ranked_candidates(self) -> list[PeerId]:
        """Return the peers that could join, best first. `_required_voter` precedes all others."""
        required = self._required_voter()
        return sorted(self._candidates(), key=lambda peer: peer != required)

    def _candidates(self) -> list[PeerId]:
        """Return the eligible peers outside the group, except those that were asked recently."""
        now_s = self._clock()
        backed_off = [peer for peer, until_s in self._backoff_until_s.items() if now_s < until_s]
        return newcomers(
            self._client.candidates(self._replica.spec), self._replica.members, backed_off
        )

    def _can_add_required_voter(self) -> bool:
        """Return whether `_required_voter` can be asked to join now. Learners join one by one."""
        required = self._required_voter()
        learners = self._replica.raft.log.config.learners
        return not learners and required is not None and required in self._ranked_candidates()

    async def _add_learner(self) -> None:
        """Ask the best peer outside the group to join as a learner."""
        replica = self._replica
        candidates = self._ranked_candidates()
        if not candidates:
            return
        peer = candidates[0]
        info = replica.info
        self._backoff_until_s[peer] = self._clock() + BACKOFF_S
        enlist = Enlist(info.signed, info.branch, info.blobs, replica.key, info.lineage)
        # The peer creates an empty replica, and returns the random number that identifies it. None
        # means that the request was refused or has failed.
        incarnation = await self._client.enlist(peer, enlist)
        if not replica.needs.admits(self._client.release_of(peer), replica.spec):
            # The job's release was raised while the request was under way, so the peer is not
            # added. Its new replica stays empty, and an empty replica stops by itself.
            return
        may_change = replica.has_lease() and membership.is_settled(replica.raft)
        if incarnation is not None and may_change and peer not in replica.members:
            learner = NodeId(peer, incarnation)
            replica.change(membership.with_learner(replica.raft.log.config, learner))
            del self._backoff_until_s[peer]

    # ---- the end ----

    def _dissolve(self) -> None:
        """Take the next step in dissolving the group, after the job's outcome was applied here."""
        now_s = self._clock()
        replica = self._replica
        self._ended_s = self._ended_s if self._ended_s is not None else now_s
        if not replica.has_lease():
            if now_s - self._ended_s > ORPHAN_S:
                replica.stop(StopReason.OVER)
            return
        raft = replica.raft
        if any(progress.match < replica.applied_index for progress in raft.progress.values()):
            self._replicated_s = None
        elif self._replicated_s is None:
            self._replicated_s = now_s
        # `raft.progress` has the other members. A leader without any has nobody to wait for.
        spread_s = COMMIT_SPREAD_S if raft.progress else 0
        all_know = self._replicated_s is not None and now_s - self._replicated_s >= spread_s
        if all_know or now_s - self._ended_s > FAREWELL_S:
            self._client.end_group(replica, StopReason.OVER)
