"""Sends messages and requests about a job's replicated log to other peers.

A job's log is copied to several peers. Each copy is called a replica, and the replicas form a Raft
group. This module is the sending side of the protocol between them, and `replicas.py` is the
receiving side. Both run in the peer.

Besides Raft's own messages, which travel as `Mail`, there are four:

    Enlist      asks a peer to create an empty replica, so that it can join the group
    Dismissed   tells a replica that it is not a member
    Survey      asks a peer about its replica of a job, without changing anything
    Endorse     asks a voter to sign that it accepts a newly elected leader

Two things differ from plain Raft. A member (a `NodeId`) is a peer together with an *incarnation*, a
random number that tells a new replica from an earlier one on the same peer. And if a group loses
its majority, the survivors may start a new group from a copy of the log. Each such history is a
*branch* (see `grid.protocol.branches`). The original one has an empty name.

Every request has a timeout. A timeout, a refusal and a malformed reply all yield None, because
callers react to all three in the same way.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from typing import Final

import trio
from msgspec.structs import replace

from dht.core.callbacks import Clock, PeerPredicate
from dht.core.identity import BadSignature, Identity, PeerId, short_id
from dht.ticks import next_tick
from grid.protocol.branches import Endorsement, LeaderProof, check_endorsement, endorse
from grid.protocol.codec import CodecError
from grid.protocol.job import JobSpec, job_id
from grid.protocol.lineage import extend
from grid.protocol.messages import (
    Dismissed,
    Endorse,
    Endorsed,
    Enlist,
    Enlisted,
    Mail,
    Message,
    Survey,
    Surveyed,
    decode,
    encode,
)
from grid.replication import placement
from grid.replication.placement import MayRun
from grid.replication.raft.messages import NodeId
from grid.replication.replica import Replica
from grid.replication.stop_reason import StopReason
from grid.transport.errors import TransportError
from grid.transport.mesh import Mesh

ENLIST_S: Final = 1.0
"""The time that the chosen peers are given to join a new group. Slower ones can be added later."""
ENLIST_FIRST_S: Final = 3.0
"""The additional time that a new group waits if no candidate has joined within `ENLIST_S`."""
ENLIST_LATE_S: Final = 5.0
"""The time that a peer is given to answer a request to join a running group."""
HOLDERS_ASKED_MAX: Final = 64
"""The number of connected peers that are asked for the outcome of a job whose leader is gone."""
CONNECT_S: Final = 1.0
"""The interval between checks that all members of a group are connected."""
DISMISS_AGAIN_S: Final = 1.0
"""A removed member may keep sending. It is told of its removal at most once in this interval."""
ENDORSE_S: Final = 1.0
"""The time that a voter (a voting member of the group) is given to endorse a new leader. To endorse
a leader, the voter signs a statement that it accepts the leader.
"""
ENDORSE_AGAIN_S: Final = 0.1
"""If voters refuse to endorse a leader, they are asked again after this delay. They might simply
not have heard of the election yet.
"""
log = logging.getLogger(__name__)


class ReplicaClient:
    """The connection between this peer's replicas and other peers."""

    def __init__(
        self,
        identity: Identity,
        links: Mesh,
        clock: Clock,
        wall: Clock,
        has_left: PeerPredicate,
        runs: MayRun,
    ) -> None:
        """Create a client that sends over `links`.

        `clock` must keep running during a suspend, and `wall` returns the Unix time. `has_left`
        returns whether a peer has announced that it is leaving, and `runs` returns whether a peer
        may run a job.
        """
        self.started_s = wall()
        """The Unix time at which this peer started."""
        self.runs = runs
        self._me = identity.id
        self._identity = identity
        self._links = links
        self._clock = clock
        self._wall = wall
        self._has_left = has_left
        self._next_dismissal_s: dict[NodeId, float] = {}

    def mail(self, peer: PeerId, mail: Mail, urgent: bool) -> None:
        """Send a Raft message, without any guarantee of delivery."""
        self._links.post(peer, encode(mail), urgent)

    def dismiss(self, job: bytes, branch: bytes, node: NodeId) -> None:
        """Tell `node` that it is not a member of the group, at most once per `DISMISS_AGAIN_S`."""
        now_s = self._clock()
        if now_s < self._next_dismissal_s.get(node, now_s):
            return
        self._next_dismissal_s = {
            each: until_s for each, until_s in self._next_dismissal_s.items() if now_s < until_s
        }
        self._next_dismissal_s[node] = now_s + DISMISS_AGAIN_S
        self._links.post(PeerId(node.peer), encode(Dismissed(job, branch, node.incarnation)))

    def end_group(self, replica: Replica, reason: StopReason) -> None:
        """Dismiss the other members of the replica's group, and stop the replica."""
        for node in replica.raft.log.config.members:
            if node != replica.node:
                self.dismiss(replica.job, replica.branch.name, node)
        replica.stop(reason)

    async def keep_connected(self, replica: Replica) -> None:
        """Keep connections to a replica's members open, until cancelled.

        This is necessary because `mail` only uses connections that already exist. A connection
        to a silent member must also stay open for longer than the election timeout (`patience_s`),
        because a follower that loses its connection concludes that the leader has died.
        """
        while True:
            connected = {self._me, *self._links.connected()}
            for peer in replica.members:
                if peer not in connected:
                    self._links.keep(peer)  # Connect, and reconnect after breaks until `unkeep`.
                # The connection stays open for this long from now, even if the peer is silent.
                self._links.tolerate(peer, replica.patience_s(peer) + CONNECT_S)
            await next_tick(CONNECT_S)

    def release(self, peers: set[PeerId]) -> None:
        """Stop trying to reconnect to those of `peers` that are disconnected."""
        for peer in sorted(peers - {self._me, *self._links.connected()}):
            self._links.unkeep(peer)

    def ages(self) -> dict[PeerId, placement.Rank]:
        """Return the tenure and Unix start time of this peer and of each connected peer.

        A tenure says how likely a machine is to stay in the grid (see `placement.py`).
        """
        # This peer's own rank never decides anything, because it is already in each of its groups.
        ages = {self._me: (placement.Tenure.STEADY, self.started_s)}
        for peer in self._links.connected():
            # A `Hello` is the description of itself that a peer sends when it connects.
            hello = self._links.hello(peer)
            if hello is not None:
                ages[peer] = placement.rank(hello.info, self._wall())
        return ages

    def candidates(self, spec: JobSpec) -> dict[PeerId, placement.Rank]:
        """Return the ranks of the peers that may hold a replica of the job.

        Any replica can become the leader, so only peers that may run the job qualify.
        """
        return {peer: rank for peer, rank in self.ages().items() if self.runs(peer, spec)}

    def release_of(self, peer: PeerId) -> str:
        """Return the release of another peer, or "" if it is not connected."""
        hello = self._links.hello(peer)
        return hello.version if hello is not None else ""

    def incompatible(self) -> dict[PeerId, str]:
        """Return the members that are running an incompatible release, each with its version."""
        return self._links.incompatible()

    def is_connected(self, peer: PeerId) -> bool:
        """Return whether this peer has a connection to another one."""
        return self._links.hello(peer) is not None

    def has_left(self, peer: PeerId) -> bool:
        """Return whether `peer` has announced that it is leaving, and has disconnected."""
        return self._has_left(peer) and peer not in self._links.connected()

    async def request(self, peer: PeerId, message: Message, timeout_s: float) -> Message | None:
        """Send a request and return the reply, or None if there is no valid reply in time."""
        try:
            with trio.move_on_after(timeout_s):
                return decode(await self._links.request(peer, encode(message), timeout_s))
        except (TransportError, OSError, CodecError, trio.TooSlowError) as error:
            log.debug(
                "peer %s sent no valid reply to %s: %s",
                short_id(peer),
                type(message).__name__,
                error,
            )
        return None

    async def survey(self, peer: PeerId, survey: Survey, timeout_s: float) -> Surveyed | None:
        """Ask `peer` about its replica of a job. Return None if it does not answer."""
        answer = await self.request(peer, survey, timeout_s)
        return answer if isinstance(answer, Surveyed) else None

    async def survey_all(
        self, surveys: Mapping[NodeId, Survey], timeout_s: float
    ) -> dict[NodeId, Surveyed]:
        """Send each member its survey, all at once, and return the answers that arrive in time."""
        answers: dict[NodeId, Surveyed] = {}

        async def ask(node: NodeId) -> None:
            answer = await self.survey(PeerId(node.peer), surveys[node], timeout_s)
            if answer is not None:
                answers[node] = answer

        async with trio.open_nursery() as nursery:
            for node in surveys:
                nursery.start_soon(ask, node)
        return answers

    async def holders(self, replica: Replica, timeout_s: float) -> list[PeerId]:
        """Return the connected peers that have the outcome of a replica's job, or have removed it.

        A machine that leaves hands its ended jobs to others, so we don't ask only the members.
        """
        # `position` is the (branch, term, index) up to which the replica knows the job's history.
        # An answer's `final` is true if its sender knows that the job has ended.
        survey = Survey(replica.job, *replica.position)
        connected = list(self._links.connected())[:HOLDERS_ASKED_MAX]
        # These peers need not be members. The incarnation 0 is a dummy, which is never sent.
        answers = await self.survey_all({NodeId(peer, 0): survey for peer in connected}, timeout_s)
        return [PeerId(node.peer) for node, answer in answers.items() if answer.final]

    async def enlist(
        self, peer: PeerId, enlist: Enlist, timeout_s: float = ENLIST_LATE_S
    ) -> int | None:
        """Ask `peer` to create an empty replica. Return the replica's incarnation, or None.

        The incarnation is the random number that identifies the replica in its group. The message
        `enlist` must carry this peer's lineage. The lineage is a chain of signatures, and proves
        that this peer holds a replica. This method adds a signature for `peer` to the chain before
        sending it.
        """
        lineage = extend(enlist.lineage, job_id(enlist.spec.payload), peer, self._identity)
        answer = await self.request(peer, replace(enlist, lineage=lineage), timeout_s)
        return answer.incarnation if isinstance(answer, Enlisted) else None

    async def gather(self, candidates: Sequence[PeerId], enlist: Enlist) -> dict[PeerId, int]:
        """Enlist all `candidates` at once, and return the incarnations of those that joined in
        time.

        This waits up to `ENLIST_S` for all of them. If none has joined by then, it waits up to
        `ENLIST_FIRST_S` more for the first one.
        """
        members: dict[PeerId, int] = {}
        waiting = set(candidates)
        answered = trio.lowlevel.ParkingLot()

        async def ask(peer: PeerId) -> None:
            incarnation = await self.enlist(peer, enlist, ENLIST_S + ENLIST_FIRST_S)
            if incarnation is not None:
                members[peer] = incarnation
            waiting.discard(peer)
            answered.unpark_all()

        async with trio.open_nursery() as nursery:
            for peer in candidates:
                nursery.start_soon(ask, peer)
            with trio.move_on_after(ENLIST_S):
                while waiting:
                    await answered.park()
            with trio.move_on_after(ENLIST_FIRST_S):
                while waiting and not members:
                    await answered.park()
            nursery.cancel_scope.cancel()
        return members


async def collect_endorsements(
    identity: Identity, client: ReplicaClient, replica: Replica, term: int
) -> None:
    """Collect the voters' signatures for a new leader, and pass them to `replica.take_over`.

    Peers without a replica do not see the election, so they accept a leader only if a majority of
    the voters has signed for it. The job's first leader needs no signatures, because the job's
    description names it. This returns early if the leadership ends or the voters change.
    """
    # This is the job's first leader: the first term on the original branch.
    if term == 1 and not replica.branch.name:
        replica.take_over(term, LeaderProof())
        return
    voters = replica.voters
    endorsements: dict[PeerId, Endorsement] = {}
    if identity.id in voters:
        endorsements[identity.id] = endorse(
            replica.job, replica.branch.name, term, identity.id, identity
        )
    published = 0  # The number of endorsements in the latest proof.

    def publish() -> None:
        """Take over once a majority has signed, and update the proof when more have signed.

        Further signatures help peers outside the group. Such a peer accepts the proof only if a
        voter that it already knows has signed. That voter might not be among the first majority to
        sign.
        """
        nonlocal published
        if (
            2 * len(endorsements) > len(voters)
            and len(endorsements) > published
            and replica.voters == voters
        ):
            published = len(endorsements)
            replica.take_over(
                term,
                LeaderProof(
                    tuple(sorted(voters)),
                    tuple(endorsements[peer] for peer in sorted(endorsements)),
                ),
            )

    async def ask(peer: PeerId) -> None:
        request = Endorse(replica.job, replica.branch.name, term)
        # `grace_s` is the time that Raft adds to its election timeout for the delays it has seen.
        answer = await client.request(peer, request, ENDORSE_S + replica.raft.grace_s)
        if isinstance(answer, Endorsed) and _is_valid(
            replica, term, identity.id, peer, answer.endorsement
        ):
            endorsements[peer] = answer.endorsement
            # Take over as soon as a majority has signed. Later signatures are published together,
            # once all voters have answered or timed out.
            if not published:
                publish()

    publish()
    while replica.term == term and replica.voters == voters and replica.has_lease():
        async with trio.open_nursery() as nursery:
            for peer in voters:
                if peer not in endorsements:
                    nursery.start_soon(ask, peer)
        publish()
        if published:
            return
        await trio.sleep(ENDORSE_AGAIN_S)


def _is_valid(
    replica: Replica, term: int, leader: PeerId, voter: PeerId, endorsement: Endorsement
) -> bool:
    """Return whether `endorsement` is a valid signature by `voter` for this leader and term."""
    try:
        return (
            check_endorsement(endorsement, replica.job, replica.branch.name, term, leader) == voter
        )
    except BadSignature:
        return False
