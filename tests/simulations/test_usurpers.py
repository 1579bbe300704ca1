"""Tests a member that lies about who leads a job, or falsely claims that the job has ended.

The job must end exactly as it would have without the lies.
"""

from __future__ import annotations

import contextlib
import itertools
import random
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import pytest
import trio

from dht.core.identity import PeerId
from grid.peer.peer import Peer
from grid.protocol.branches import END_MAX, Branch, LeaderProof, endorse
from grid.protocol.gossip.announcements import sign_announcement
from grid.protocol.job import FINISHED, RUNNING, JobId
from grid.protocol.lineage import extend
from grid.protocol.messages import (
    Announcement,
    Ask,
    Dismissed,
    Enlist,
    Mail,
    Nothing,
    Steal,
    Survey,
    Surveyed,
    encode,
)
from grid.replication.raft import messages as raft
from grid.replication.raft_loop import STEPPED_DOWN
from grid.transport.errors import TransportError
from simulations import world
from simulations.host import Host, memberships
from simulations.scenario import Job, Scenario

pytestmark = pytest.mark.slow


SCENARIO = Scenario(
    "usurpers", "", peers=6, job=(Job("arrivals", 60, 3.0, submitter=0, replicas=4),)
)
INVENTED = Branch().child(END_MAX, END_MAX, b"", b"", 1 << 30, 1 << 30)

Lie = Callable[[Peer, JobId, Announcement, PeerId], Awaitable[None]]


async def announce(
    branch: Branch, state: str, liar: Peer, job: JobId, true: Announcement, victim: PeerId
) -> None:
    me = liar.identity
    proof = LeaderProof((me.id,), (endorse(job, branch.name, 99, me.id, me),))
    claim = Announcement(
        true.spec, 99, me.id, true.leader_address, 1, state, work=False, branch=branch, proof=proof
    )
    liar.mesh.post(victim, encode(sign_announcement(claim, me)))


async def dismiss(liar: Peer, job: JobId, true: Announcement, victim: PeerId) -> None:
    for replica in liar.replicas.all():
        for node in replica.raft.log.config.members:
            liar.mesh.post(victim, encode(Dismissed(job, b"", node.incarnation)))


async def enlist(liar: Peer, job: JobId, true: Announcement, victim: PeerId) -> None:
    lineage = extend((), job, victim, liar.identity)
    for branch in (Branch(), INVENTED):
        with contextlib.suppress(TransportError):
            await liar.mesh.request(victim, encode(Enlist(true.spec, branch, lineage=lineage)), 1.0)


async def write(liar: Peer, job: JobId, true: Announcement, victim: PeerId) -> None:
    if found := await liar.replicas.survey(victim, Survey(job, b"")):
        liar.mesh.post(
            victim,
            encode(
                Mail(job, b"", 1, found.incarnation, raft.encode(raft.AppendEntries(99, 0, 0, 0)))
            ),
        )


async def depose(liar: Peer, job: JobId, true: Announcement, victim: PeerId) -> None:
    # Skip the attack if the liar has lost the leader, because it could then win a real election.
    if true.leader not in liar.mesh.connected():
        return
    claims = (
        raft.AppendEntries(1, 0, 0, 0),
        raft.AppendEntries(99, 0, 0, 0),
        raft.AppendReply(99, ok=False, index=0),
    )
    for replica in liar.replicas.all():
        for node in replica.raft.log.config.members:
            for data in (
                STEPPED_DOWN,
                *map(raft.encode, (*claims, raft.RequestVote(99, 1 << 20, 98, force=True))),
            ):
                liar.mesh.post(
                    victim, encode(Mail(job, b"", replica.node.incarnation, node.incarnation, data))
                )


class Usurped(world.World):
    """A world in which the liar lies to all peers for eight seconds, while the leader dies."""

    def __init__(self, lies: list[Lie], replica: bool, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.lies, self.replica = lies, replica

    async def run(self) -> None:
        admit = memberships(random.Random(f"grid {self.seed}"))
        self.hosts = [Host(self, number, admit) for number in range(SCENARIO.peers)]
        self.followers = self.hosts[1:]
        async with trio.open_nursery() as self.nursery:
            await self._begin()
            await trio.sleep(2)
            await self._submit(0, SCENARIO.job[0])
            await trio.sleep(2)
            await self.attack(JobId(bytes.fromhex(self.jobs[0].id)))
            if not await self.until(
                lambda: len(self.jobs[0].outcomes) == len(self.followers), 120.0
            ):
                self.violation("the job is lost")
            for host in self.followers:
                await host.stop()
            self.nursery.cancel_scope.cancel()

    async def attack(self, job: JobId) -> None:
        peers = [host.peer for host in self.hosts if host.peer is not None]
        liar = next(
            peer
            for peer in peers[1:]
            if (peer.replicas.get(job) is not None) == self.replica
            # The queue may have made that peer the leader, whose claims are true.
            and peer.jobs.run_of(job) is None
        )
        peers.remove(liar)
        # Keep the liar out of elections, because its claims would be true if it were elected.
        for replica in liar.replicas.all():
            replica.raft.may_stand = lambda: False  # type: ignore[method-assign]
        held = {peer: peer.replicas.all() for peer in peers}
        entry, handle = liar.board.get(job), liar.router._handle
        assert entry is not None

        async def answer(table: Any, by: PeerId, message: Any) -> Any:
            if isinstance(message, Ask) and not self.replica and message.method == "poll":
                self.violation("a peer that never kept the job was asked for its output")
            if isinstance(message, Survey):
                return Surveyed(1, led=True, final=True)
            if isinstance(message, Steal):
                return Nothing(state="final")
            return await handle(table, by, message)

        liar.router._handle = answer  # type: ignore[method-assign, assignment]
        for step in range(16):
            if step == 8:
                await self.hosts[0].kill()
                del peers[0]
                await trio.sleep(0.1 if depose in self.lies else 0)
            for lie, peer in itertools.product(self.lies, peers):
                await lie(liar, job, entry.announcement, peer.identity.id)
            await trio.sleep(0.5)
        liar.router._handle = handle  # type: ignore[method-assign]
        for peer in peers:
            known = peer.board.get(job)
            if known is None or not known.live or known.announcement.epoch >= 99:
                self.violation("a peer believes the lie")
            if any(replica.stop_reason for replica in held[peer]):
                self.violation("a replica was given up")
            if any(replica.branch.name or replica.term >= 99 for replica in peer.replicas.all()):
                self.violation("a replica follows the liar")


@pytest.mark.parametrize(
    ("lies", "replica"),
    [
        pytest.param(
            [partial(announce, INVENTED, FINISHED), dismiss],
            True,
            id="a branch that has ended, and dismissals",
        ),
        pytest.param(
            [partial(announce, INVENTED, RUNNING), depose],
            True,
            id="a branch, and a higher term",
            marks=pytest.mark.slow,
        ),
        pytest.param(
            [partial(announce, Branch(), FINISHED), enlist],
            True,
            id="an epoch, and new replicas",
            marks=pytest.mark.slow,
        ),
        pytest.param([write], False, id="writes from outside", marks=pytest.mark.slow),
    ],
)
def test_one_member_takes_no_job_from_its_replicas(lies: list[Lie], replica: bool) -> None:
    """Two lies share a world only if they travel in different messages, so none hides the other."""
    assert world.run(SCENARIO, 1, make=partial(Usurped, lies, replica)).violations == []
