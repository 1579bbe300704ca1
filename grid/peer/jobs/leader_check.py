"""Checks a claim to lead a job with the replicas that were known before.

A leader proof counts the signatures of whichever voters it names, so one replica can make one
alone. That is what a lone survivor must do, and what a liar would. Rules:

- a claim that most of the voters known here have signed needs no witness;
- any other waits until those voters were asked. One objects if its group has had a leader all along
  and the claim is not that leader's. Who doesn't answer is gone, as far as this peer can see;
- this peer's own objection decides. Those of others do unless more known voters have signed;
- a claim is not passed on before it is believed.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Final

import trio

from dht.core.identity import PeerId, peer_id
from dht.supervision import Nursery
from grid.protocol.branches import path
from grid.protocol.gossip.announcements import is_first, leadership
from grid.protocol.gossip.job_board import JobBoard
from grid.protocol.job import JobId, JobSpec, first_leader
from grid.protocol.messages import Announcement, Survey, Surveyed

HEARINGS_MAX: Final = 64
"""Claims from one neighbour that wait at once. More are dropped: leaders repeat theirs."""
ROUNDS_MAX: Final = 3
"""A witness may not yet have heard of an election, and a job's end is announced only once."""
AGAIN_S: Final = 1.0
"""Between two rounds."""
log = logging.getLogger(__name__)


@dataclass
class Witnesses:
    """One peer's hearings. `survey` asks a peer, also this one, what it has of a job."""

    me: PeerId
    board: JobBoard
    survey: Callable[[PeerId, Survey], Awaitable[Surveyed | None]]
    nursery: Nursery
    _waiting: dict[tuple[object, ...], tuple[PeerId, Announcement]] = field(
        default_factory=dict, init=False
    )

    def check(
        self,
        job: JobId,
        spec: JobSpec,
        claim: Announcement,
        by: PeerId,
        believe: Callable[[Announcement], None],
    ) -> None:
        """Call `believe` with a correctly signed claim, or a later one of its leadership: now,
        later or never.
        """
        key = job, leadership(claim)
        if not self._needs_witnesses(job, spec, claim):
            believe(claim)
        elif key in self._waiting:
            first, waiting = self._waiting[key]
            self._waiting[key] = first, max(waiting, claim, key=lambda each: each.version)
        elif sum(sender == by for sender, _ in self._waiting.values()) < HEARINGS_MAX:
            self._waiting[key] = by, claim
            self.nursery.start_soon(self._hear, job, spec, claim, believe)

    def _known(self, job: JobId, spec: JobSpec) -> tuple[bytes, set[bytes]]:
        """Return the job's branch and its voters, as they were believed last."""
        first = {first_leader(spec), *spec.replicas}
        entry = self.board.get(job)
        if entry is None:
            return b"", first
        return entry.announcement.branch.name, set(entry.announcement.proof.voters) or first

    def _needs_witnesses(self, job: JobId, spec: JobSpec, claim: Announcement) -> bool:
        entry = self.board.get(job)
        if is_first(claim) or not self.board.is_newer(job, claim):
            return False
        if entry is not None and leadership(entry.announcement) == leadership(claim):
            return False
        branch, voters = self._known(job, spec)
        # Of a history that doesn't come from theirs, these voters know nothing.
        return branch in path(claim.branch) and 2 * len(voters & _signers(claim)) <= len(voters)

    async def _hear(
        self,
        job: JobId,
        spec: JobSpec,
        claim: Announcement,
        believe: Callable[[Announcement], None],
    ) -> None:
        key = job, leadership(claim)
        try:
            for _ in range(ROUNDS_MAX):
                if await self._holds(job, spec, claim):
                    believe(self._waiting[key][1])
                    return
                await trio.sleep(AGAIN_S)
            log.debug(
                "job %s: peer %s claims to lead it, which its replicas deny",
                job.hex()[:8],
                claim.leader.hex()[:8],
            )
        finally:
            del self._waiting[key]

    async def _holds(self, job: JobId, spec: JobSpec, claim: Announcement) -> bool:
        branch, voters = self._known(job, spec)
        own = await self.survey(self.me, Survey(job, claim.branch.name))
        if branch not in path(claim.branch) or (own is not None and _follows(own, claim)):
            return True
        signed, objectors = voters & _signers(claim), set[bytes]()

        async def ask(peer: PeerId) -> None:
            answer = await self.survey(peer, Survey(job, branch))
            if (
                answer is not None
                and answer.steady
                and not (claim.branch.name == branch and _follows(answer, claim))
            ):
                objectors.add(peer)

        async with trio.open_nursery() as nursery:
            for peer in sorted({self.me, *voters} - signed):
                nursery.start_soon(ask, PeerId(peer))
        return self.me not in objectors and len(objectors) < max(1, len(signed))


def _signers(claim: Announcement) -> set[bytes]:
    return {peer_id(endorsement.key) for endorsement in claim.proof.endorsements}


def _follows(replica: Surveyed, claim: Announcement) -> bool:
    return (replica.term, replica.leader) == (claim.epoch, claim.leader)
