"""What the leader of a job's group does for it: it replaces lost members, and dissolves the group
in the end.

Rules:
- repair starts as soon as a replica is lost: a voter that was silent for SILENT_S (LOST_S without a
  connection). It is replaced by the oldest other peer, or by itself if only its replica is lost.
  Without a replacement it is removed only where that makes the majority smaller (four voters need
  three, three need two); else it may come back as it was;
- a voter whose peer said goodbye is removed at once, while the leader's lease lasts: it isn't cut
  off, so what is left of the group may go on as a whole one;
- a voter begins as an empty learner under a new incarnation, and votes once it has caught up. The
  core allows one change at a time (`grid.replication.raft.leader`);
- a full group takes in one more peer when the job needs it (`Replica.recruit`), because none of
  its voters can run the job. No voter is removed in exchange, since each may hold the only copy of
  a blob. The group returns to its size as lost members are not replaced;
- when the job comes to need a feature, each member that lacks it is replaced, or dropped if no
  peer takes its place within REPLACE_S. Only then is the need logged. A lost member may lack it,
  too, so it is dropped as well;
- a branch of survivors is confirmed, which means that its output is shown, once most of the old
  replicas have joined it, or when it has waited for them as long as the job's submitter wants;
- an outcome is final when it is in the log. Once all members have it, or after FAREWELL_S, the
  group is dissolved.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import trio

from dht.core.identity import PeerId
from grid.protocol.errors import NotLeadingError
from grid.protocol.messages import Enlist
from grid.replication import membership
from grid.replication.client import ReplicaClient
from grid.replication.placement import newcomers
from grid.replication.raft.limits import ELECTION_S
from grid.replication.raft.messages import Config, NodeId
from grid.replication.state.events import Confirmed, Needed
from grid.replication.survey import RECOVERY_S

if TYPE_CHECKING:
    from grid.replication.replica import Replica
    from grid.replication.state.job_state import Provisional

SILENT_S: Final = ELECTION_S + 1.0
"""More than an election timeout: a pause of a disk or an interpreter is over by then."""
LOST_S: Final = ELECTION_S + 0.3
"""The same for a peer without a connection that makes no new one: its process is dead. Longer than
a lease, or a leader that is cut off would drop the others and go on as if it were a majority."""
UPKEEP_S: Final = 0.25
"""Between two looks at the group."""
SHUN_S: Final = 10.0
"""A peer that would not or could not join is not asked again before."""
REPLACE_S: Final = 15.0
"""Members that lack a feature stay this long while peers are tried as their replacements. The
script waits meanwhile, and three peers that never answer use up this time."""
RETRY_S: Final = RECOVERY_S + 2.0
"""During the first RETRY_S seconds of a replacement, the leader asks peers again even if they have
just refused. Such a refusal is often temporary: a peer refuses a new leader until it has verified
that leader's announcement, or has heard nothing from the previous leader for RECOVERY_S."""
FAREWELL_S: Final = 10.0
"""For members to get the outcome. Those that were away for longer learn of it from announcements,
or ask."""
TOLD_S: Final = 0.5
"""For the last commit index to reach everybody: two heartbeats."""
ORPHAN_S: Final = 60.0
"""A member that has the outcome and was not dismissed ends by itself after this time."""


class GroupRepair:
    """Looks after one replica's group.

    It runs on every member, and acts while that member leads.
    """

    def __init__(
        self,
        replica: Replica,
        clock: Callable[[], float],
        client: ReplicaClient,
        revoked: Callable[[], Iterable[bytes]],
    ) -> None:
        self._revoked = revoked
        self._replica = replica
        self._clock = clock
        self._client = client
        self._shunned: dict[PeerId, float] = {}
        self._replacing_since_s: float | None = None
        self._dropped: NodeId | None = None
        """A living member whose removal was asked for. It is dismissed once that is final."""
        self._ended_s: float | None = None
        self._complete_s: float | None = None
        self._alone_s = 0.0
        """How long the branch has waited for others while this machine was awake."""

    async def run(self) -> None:
        """Run until cancelled."""
        last_s = self._clock()
        while True:
            with trio.move_on_after(UPKEEP_S):
                await self._replica.upkeep.park()
            needs = self._replica.needs.of(self._replica.spec)  # Asking keeps them in the table.
            now_s = self._clock()
            self._alone_s += min(now_s - last_s, 2 * UPKEEP_S)
            last_s = now_s
            if self._replica.job_state.provisional is not None:
                self._confirm(self._replica.job_state.provisional)
            if self._replica.job_state.outcome is not None:
                self._dissolve()
            elif self._replica.leads() and membership.is_settled(self._replica.raft):
                if not (needs and await self._meet(needs)):
                    await self._mend()
            elif not self._replica.leads():
                self._replacing_since_s = self._dropped = None

    def _confirm(self, provisional: Provisional) -> None:
        replica = self._replica
        if replica.leads() and (
            provisional.met(replica.voters, self._revoked())
            or self._alone_s >= replica.spec.options.alone_after_s
        ):
            with suppress(NotLeadingError):
                replica.propose([Confirmed()])

    # ---- needs ----

    async def _meet(self, needs: tuple[str, ...]) -> bool:
        """Take one step towards a group that has all needed features, and a log that says so.

        Returns False if there is nothing to do, so that the ordinary repair has its turn.
        """
        replica = self._replica
        config = replica.raft.log.config
        if self._dropped is not None and self._dropped not in config.members:
            # Left alone, it would open a branch of its own if this leader died in the next seconds.
            self._client.dismiss(replica.job, replica.branch.name, self._dropped)
        self._dropped = None
        if replica.needs.missing(replica.spec, replica.needs.own):
            return False  # This leader only keeps the log until it has found a successor.
        if unfit := [
            node for node in config.members if node != replica.node and self._may_lack(node, needs)
        ]:
            await self._replace(config, unfit)
            return True
        self._replacing_since_s = None
        if all(name in replica.job_state.needs for name in needs):
            return False
        with suppress(NotLeadingError):
            await replica.committed(replica.propose([Needed(needs)]))
        return True

    def _may_lack(self, node: NodeId, needs: tuple[str, ...]) -> bool:
        """Return True unless a member is known to have these features."""
        offered = self._client.features_of(PeerId(node.peer))
        if offered is None:  # It was found to have these when it was enlisted or they were logged.
            offered = (*self._replica.spec.needs, *self._replica.job_state.needs)
        return any(name not in offered for name in needs)

    async def _replace(self, config: Config, unfit: list[NodeId]) -> None:
        """Make one change that rids the group of these members.

        Lost members go first. If a living one went first, the majority of the smaller group might
        depend on a lost one, and no further change could be committed. For the same reason nothing
        is changed while a member is disconnected but does not count as lost yet.
        """
        replica, now_s = self._replica, self._clock()
        if self._replacing_since_s is None:
            self._replacing_since_s = now_s
        others = [node for node in config.members if node != replica.node]
        is_oversized = len(config.voters) > self._size
        is_late = now_s - self._replacing_since_s > REPLACE_S
        if now_s - self._replacing_since_s < RETRY_S and not self._newcomers():
            self._shunned.clear()
        if lost := [node for node in others if self._is_lost(node)]:
            replica.change(membership.without(config, lost[0]))
        elif any(self._client.features_of(PeerId(node.peer)) is None for node in others):
            return
        elif learners := [node for node in unfit if node in config.learners]:
            self._drop(config, learners[0])
        elif is_late or is_oversized or not (config.learners or self._newcomers()):
            self._drop(config, unfit[0])
        elif not config.learners:
            await self._grow()
        elif ready := [node for node in config.learners if replica.raft.caught_up(node)]:
            replica.change(membership.promoted(config, ready[0]))

    def _drop(self, config: Config, node: NodeId) -> None:
        self._dropped = node
        self._replica.change(membership.without(config, node))

    # ---- members
    # -----------------------------------------------------------------------------------------------------

    async def _mend(self) -> None:
        """Make the one change that is due, if any."""
        replica = self._replica
        config = replica.raft.log.config
        silent = [node for node in config.members if node != replica.node and self._is_lost(node)]
        lost = self._to_remove(config, silent)
        if changed := membership.next_config(replica.raft, self._size, lost, replica.recruit):
            replica.change(changed)
        elif membership.has_vacancy(config, self._size) or self._can_recruit():
            await self._grow()

    @property
    def _size(self) -> int:
        return max(1, self._replica.spec.options.replicas)

    def _is_lost(self, node: NodeId) -> bool:
        if self._client.has_left(PeerId(node.peer)):
            return True
        progress = self._replica.raft.progress.get(node)
        silent_s = self._clock() - progress.contact_s if progress is not None else 0.0
        return silent_s > (SILENT_S if PeerId(node.peer) in self._client.ages() else LOST_S)

    def _to_remove(self, config: Config, silent: list[NodeId]) -> NodeId | None:
        """Return the member to remove, if any.

        That is a learner, or a voter whose peer has left, or is there but has lost its replica. Any
        other one only if a peer can take its place, or if the majority becomes smaller without the
        silent ones.
        """
        connected = self._client.ages()
        for node in silent:
            if (
                node in config.learners
                or PeerId(node.peer) in connected
                or self._client.has_left(PeerId(node.peer))
            ):
                return node
        smaller = (len(config.voters) - len(silent)) // 2 + 1 < config.quorum
        return silent[0] if silent and (smaller or self._newcomers()) else None

    def _newcomers(self) -> list[PeerId]:
        now_s = self._clock()
        shunned = [peer for peer, until_s in self._shunned.items() if now_s < until_s]
        found = newcomers(
            self._client.candidates(self._replica.spec), self._replica.members, shunned
        )
        return sorted(found, key=lambda peer: peer != self._replica.recruit)

    def _can_recruit(self) -> bool:
        recruit, learners = self._replica.recruit, self._replica.raft.log.config.learners
        return not learners and recruit is not None and recruit in self._newcomers()

    async def _grow(self) -> None:
        """Ask the best peer that is no member to become a learner."""
        replica, candidates = self._replica, self._newcomers()
        if not candidates:
            return
        peer, info = candidates[0], replica.info
        self._shunned[peer] = self._clock() + SHUN_S
        enlist = Enlist(info.signed, info.branch, info.blobs, replica.key, info.lineage)
        incarnation = await self._client.enlist(peer, enlist)
        if replica.needs.missing(replica.spec, self._client.features_of(peer) or ()):
            # The job has come to need a feature that the peer lacks. The peer's replica is still
            # empty, so it will stop by itself.
            return
        may_change = replica.leads() and membership.is_settled(replica.raft)
        if incarnation is not None and may_change and peer not in replica.members:
            learner = NodeId(peer, incarnation)
            replica.change(membership.with_learner(replica.raft.log.config, learner))
            del self._shunned[peer]

    # ---- the end
    # -----------------------------------------------------------------------------------------------------

    def _dissolve(self) -> None:
        """End the group: the outcome is applied here."""
        now_s, replica = self._clock(), self._replica
        self._ended_s = self._ended_s if self._ended_s is not None else now_s
        if not replica.leads():
            if now_s - self._ended_s > ORPHAN_S:
                replica.stop("over")
            return
        raft = replica.raft
        if any(progress.match < replica.applied_index for progress in raft.progress.values()):
            self._complete_s = None
        elif self._complete_s is None:
            self._complete_s = now_s
        done = self._complete_s is not None and now_s - self._complete_s >= (
            TOLD_S if raft.progress else 0
        )
        if done or now_s - self._ended_s > FAREWELL_S:
            for node in raft.log.config.members:
                if node != raft.node:
                    self._client.dismiss(replica.job, replica.branch.name, node)
            replica.stop("over")
