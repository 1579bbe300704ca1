"""What a peer asks and tells others about replicas.

Rules: every question has a time limit; no answer, a refusal and garbage are the same: None.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final, Protocol

import trio
from msgspec.structs import replace

from dht.core.identity import BadSignature, Identity, PeerId
from dht.network import Address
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
from grid.replication.raft.messages import NodeId
from grid.transport.errors import TransportError
from grid.transport.hello import Hello

if TYPE_CHECKING:
    from grid.replication.replica import Replica

ENLIST_S: Final = 1.0
"""For the candidates of a new group to answer. Later ones are taken in afterwards, as learners."""
ENLIST_FIRST_S: Final = 3.0
"""More time, for at least one of them."""
ENLIST_LATE_S: Final = 5.0
"""For a single peer that is to join a running group."""
CONNECT_S: Final = 1.0
"""Between two looks at whether all members are connected."""
DISMISS_AGAIN_S: Final = 1.0
"""Between two dismissals of a member that goes on sending."""
ENDORSE_S: Final = 1.0
"""For one voter's answer."""
ENDORSE_AGAIN_S: Final = 0.1
"""Before voters that refused are asked again: they may not have heard of the leader yet."""
log = logging.getLogger(__name__)


class Links(Protocol):
    """The part of `grid.transport.mesh.Mesh` that is used here."""

    def connected(self) -> list[PeerId]: ...

    def hello(self, peer: PeerId) -> Hello | None: ...

    def post(self, peer: PeerId, message: bytes) -> bool: ...

    async def request(self, peer: PeerId, message: bytes, timeout_s: float) -> bytes: ...

    def keep(self, peer: PeerId, addresses: Sequence[Address] = ()) -> None: ...

    def unkeep(self, peer: PeerId) -> None: ...


class ReplicaClient:
    """Asks and tells other peers. started_s: since when this peer runs (unix time)."""

    def __init__(
        self,
        identity: Identity,
        links: Links,
        clock: Callable[[], float],
        wall: Callable[[], float],
        has_left: Callable[[PeerId], bool],
        runs: Callable[[PeerId, JobSpec], bool],
    ) -> None:
        """clock: counts suspend. wall: unix time. has_left: whether a peer that is gone has said
        goodbye. runs: whether a peer may run a job.
        """
        self.started_s = wall()
        self.runs = runs
        self._me = identity.id
        self._identity = identity
        self._links = links
        self._clock = clock
        self._wall = wall
        self._has_left = has_left
        self._dismissed_s: dict[NodeId, float] = {}

    def mail(self, peer: PeerId, mail: Mail) -> None:
        """Send a consensus message. It may get lost."""
        self._links.post(peer, encode(mail))

    def dismiss(self, job: bytes, branch: bytes, node: NodeId) -> None:
        """Tell a node that it is no member of a group, though not too often."""
        now_s = self._clock()
        if now_s < self._dismissed_s.get(node, now_s):
            return
        self._dismissed_s = {
            each: until_s for each, until_s in self._dismissed_s.items() if now_s < until_s
        }
        self._dismissed_s[node] = now_s + DISMISS_AGAIN_S
        self._links.post(PeerId(node.peer), encode(Dismissed(job, branch, node.incarnation)))

    async def keep_connected(self, replica: Replica) -> None:
        """Keep connections to a replica's members, until cancelled.

        Mail is sent only over connections that stand.
        """
        while True:
            connected = {self._me, *self._links.connected()}
            for peer in replica.members:
                if peer not in connected:
                    self._links.keep(peer)
            await trio.sleep(CONNECT_S)

    def release(self, peers: set[PeerId]) -> None:
        """Stop keeping connections to these peers."""
        for peer in sorted(peers - {self._me, *self._links.connected()}):
            self._links.unkeep(peer)

    def ages(self) -> dict[PeerId, float]:
        """Return since when this peer and the connected ones that may hold replicas run (unix
        time).
        """
        ages = {self._me: self.started_s}
        for peer in self._links.connected():
            hello = self._links.hello(peer)
            if hello is not None:
                ages[peer] = placement.started_s(hello.info, self._wall())
        return ages

    def candidates(self, spec: JobSpec) -> dict[PeerId, float]:
        """Return the `ages` of the peers that may run a job: any replica may come to lead it."""
        return {peer: started_s for peer, started_s in self.ages().items() if self.runs(peer, spec)}

    def features_of(self, peer: PeerId) -> tuple[str, ...] | None:
        """Return the features of another peer, or None if it is not connected."""
        hello = self._links.hello(peer)
        return hello.features if hello is not None else None

    def has_left(self, peer: PeerId) -> bool:
        """Return whether a peer has said goodbye and is not connected."""
        return self._has_left(peer) and peer not in self._links.connected()

    async def request(self, peer: PeerId, message: Message, timeout_s: float) -> Message | None:
        """Return the answer, or None."""
        try:
            with trio.move_on_after(timeout_s):
                return decode(await self._links.request(peer, encode(message), timeout_s))
        except (TransportError, OSError, CodecError, trio.TooSlowError) as error:
            log.debug("peer %s: %s: %s", peer.hex()[:8], type(message).__name__, error)
        return None

    async def survey(self, peer: PeerId, survey: Survey, timeout_s: float) -> Surveyed | None:
        """Return what a peer has of a job, or None."""
        answer = await self.request(peer, survey, timeout_s)
        return answer if isinstance(answer, Surveyed) else None

    async def enlist(
        self, peer: PeerId, enlist: Enlist, timeout_s: float = ENLIST_LATE_S
    ) -> int | None:
        """Return the incarnation under which a peer now holds a replica, or None. enlist: with this
        peer's lineage.
        """
        lineage = extend(enlist.lineage, job_id(enlist.spec.payload), peer, self._identity)
        answer = await self.request(peer, replace(enlist, lineage=lineage), timeout_s)
        return answer.incarnation if isinstance(answer, Enlisted) else None

    async def gather(self, candidates: Sequence[PeerId], enlist: Enlist) -> dict[PeerId, int]:
        """Return the incarnations of those who enlist within ENLIST_S, or of the first one after
        that.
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
    """Have a majority of its voters endorse a new leader, then let it take over, or renew its
    proof.

    Peers without a replica believe a leader by these endorsements. They need none for the first
    leader, whom the job itself names. Ends early with the leadership.
    """
    if term == 1 and not replica.branch.name:
        replica.take_over(term, LeaderProof())
        return
    voters = replica.voters
    found: dict[PeerId, Endorsement] = {}
    if identity.id in voters:
        found[identity.id] = endorse(replica.job, replica.branch.name, term, identity.id, identity)
    told = 0

    def tell() -> None:
        """Take over with a majority; renew the proof with more, because a peer may know only one
        voter.
        """
        nonlocal told
        if 2 * len(found) > len(voters) and len(found) > told and replica.voters == voters:
            told = len(found)
            replica.take_over(
                term,
                LeaderProof(tuple(sorted(voters)), tuple(found[peer] for peer in sorted(found))),
            )

    async def ask(peer: PeerId) -> None:
        answer = await client.request(
            peer, Endorse(replica.job, replica.branch.name, term), ENDORSE_S
        )
        if isinstance(answer, Endorsed) and _holds(
            replica, term, identity.id, peer, answer.endorsement
        ):
            found[peer] = answer.endorsement
            if not told:
                tell()

    tell()
    while replica.term == term and replica.voters == voters and replica.leads():
        async with trio.open_nursery() as nursery:
            for peer in voters:
                if peer not in found:
                    nursery.start_soon(ask, peer)
        tell()
        if told:
            return
        await trio.sleep(ENDORSE_AGAIN_S)


def _holds(
    replica: Replica, term: int, leader: PeerId, voter: PeerId, endorsement: Endorsement
) -> bool:
    """Return whether it is this voter's endorsement of this leader."""
    try:
        return (
            check_endorsement(endorsement, replica.job, replica.branch.name, term, leader) == voter
        )
    except BadSignature:
        return False
