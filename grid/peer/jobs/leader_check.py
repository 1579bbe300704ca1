"""Checks a peer's claim to be a job's new leader, by asking the job's previously known replicas.

A job's log is replicated with Raft among a few peers, its *voters*. A new leader announces itself
with a proof that lists the voters and has their signatures. But the leader writes that list itself,
so any single replica can produce a valid proof that names only itself. An honest replica must be
able to do that, in order to continue a job after all the other voters have died. A dishonest
replica could do the same to steal a job from a live leader.

`gossip.py` therefore passes each correctly signed claim through this module before it accepts or
forwards the claim. The voters that this peer knew before the claim serve as *witnesses*:

- If more than half of them have signed the claim, it is accepted at once.
- Otherwise this peer consults its own replica, and asks the voters that have not signed. A voter
  *objects* if its replica has had a leader throughout the last minute, apart from short breaks, and
  its current leader is not the claimant. A voter that doesn't answer is presumed dead.
- If this peer's own replica objects, the claim is rejected. If other voters object, the claim is
  accepted only if the witnesses that signed outnumber them.

For example, a job has the voters A, B and C, and C announces itself with only its own signature. If
B answers that A is still leading, the claim is dropped. If neither A nor B answers, it is accepted.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Final

import trio

from dht.core.identity import PeerId, peer_id, short_id
from dht.supervision import Nursery
from grid.peer.asking import for_each
from grid.protocol.branches import path
from grid.protocol.gossip.announcements import is_first, leadership
from grid.protocol.gossip.job_board import JobBoard
from grid.protocol.job import JobId, JobSpec, first_leader
from grid.protocol.messages import Announcement, Survey, Surveyed

PENDING_CLAIMS_MAX: Final = 64
"""The maximum number of claims that are checked at the same time, for each connected peer. Further
claims are dropped, which is safe because leaders repeat their announcements.
"""
ROUNDS_MAX: Final = 3
"""The maximum number of times that the witnesses are asked about one claim.

A witness might object merely because it has not heard of an election yet. This peer can't wait for
the claimant to repeat the claim, because a claim that also announces the job's end is sent only
once. This peer therefore asks the witnesses again.
"""
AGAIN_S: Final = 1.0
"""The pause between two rounds of asking the witnesses."""
log = logging.getLogger(__name__)


@dataclass
class Witnesses:
    """Checks the leadership claims that this peer receives."""

    me: PeerId
    board: JobBoard
    survey: Callable[[PeerId, Survey], Awaitable[Surveyed | None]]
    """A function that asks a peer, which may be this one, for the state of its replica of a job. It
    returns None if the peer doesn't answer.
    """
    nursery: Nursery
    _waiting: dict[tuple[object, ...], tuple[PeerId, Announcement]] = field(
        default_factory=dict, init=False
    )
    """The claims that are being checked, by (job, leadership). A *leadership* is the triple of
    branch, Raft term and leader. Each value has the peer that first delivered the claim, and the
    newest announcement that makes it.
    """

    def check(
        self,
        job: JobId,
        spec: JobSpec,
        claim: Announcement,
        by: PeerId,
        accept: Callable[[Announcement], None],
    ) -> None:
        """Call `accept` with a claim once it is confirmed, which may be at once, later or never.

        The caller must have verified the claim's signatures. `by` is the peer that delivered the
        claim. If newer announcements from the same leader and Raft term arrive during the check,
        `accept` gets the newest.
        """
        key = job, leadership(claim)
        if not self._needs_witnesses(job, spec, claim):
            accept(claim)
        elif key in self._waiting:
            first_sender, pending_claim = self._waiting[key]
            self._waiting[key] = (
                first_sender,
                max(pending_claim, claim, key=lambda each: each.version),
            )
        elif sum(sender == by for sender, _ in self._waiting.values()) < PENDING_CLAIMS_MAX:
            self._waiting[key] = by, claim
            self.nursery.start_soon(self._investigate, job, spec, claim, accept)

    def _branch_and_voters(self, job: JobId, spec: JobSpec) -> tuple[bytes, set[bytes]]:
        """Return the job's branch and its voters, according to the last accepted announcement.

        A branch is a separate history of the job. A new branch begins when the job continues after
        a majority of its voters was lost.
        """
        initial_voters = {first_leader(spec), *spec.replicas}
        entry = self.board.get(job)
        if entry is None:
            return b"", initial_voters
        # The first leader was not elected, so its announcements list no voters.
        voters = set(entry.announcement.proof.voters) or initial_voters
        return entry.announcement.branch.name, voters

    def _needs_witnesses(self, job: JobId, spec: JobSpec, claim: Announcement) -> bool:
        """Return True if the claim names a new leadership that no majority of voters has signed."""
        entry = self.board.get(job)
        # The job's first leader was not elected, and an outdated claim replaces nothing.
        if is_first(claim) or not self.board.is_newer(job, claim):
            return False
        if entry is not None and leadership(entry.announcement) == leadership(claim):
            return False
        branch, voters = self._branch_and_voters(job, spec)
        # The known voters can judge only a claim on their own branch, or on one that descends from
        # it. `path` lists the names of a branch's ancestors, and its own.
        return branch in path(claim.branch) and 2 * len(voters & _signers(claim)) <= len(voters)

    async def _investigate(
        self,
        job: JobId,
        spec: JobSpec,
        claim: Announcement,
        accept: Callable[[Announcement], None],
    ) -> None:
        """Ask the witnesses up to `ROUNDS_MAX` times, and accept the claim once it is confirmed."""
        key = job, leadership(claim)
        try:
            for _ in range(ROUNDS_MAX):
                if await self._is_confirmed(job, spec, claim):
                    _, newest_claim = self._waiting[key]
                    accept(newest_claim)
                    return
                await trio.sleep(AGAIN_S)
            log.debug(
                "job %s: peer %s claims to be the leader, but the job's replicas deny that",
                short_id(job),
                short_id(claim.leader),
            )
        finally:
            del self._waiting[key]

    async def _is_confirmed(self, job: JobId, spec: JobSpec, claim: Announcement) -> bool:
        """Ask the witnesses once, and return whether the claim may be accepted."""
        branch, voters = self._branch_and_voters(job, spec)
        own_replica = await self.survey(self.me, Survey(job, claim.branch.name))
        # No witness is asked if they can't judge the claim's branch, or if our own replica already
        # follows the claimant.
        if branch not in path(claim.branch) or (
            own_replica is not None and _follows(own_replica, claim)
        ):
            return True
        signers = voters & _signers(claim)
        objectors = set[bytes]()

        async def ask(peer: PeerId) -> None:
            # A replica is `steady` if it has had no long period without a leader lately.
            answer = await self.survey(peer, Survey(job, branch))
            if (
                answer is not None
                and answer.steady
                and not (claim.branch.name == branch and _follows(answer, claim))
            ):
                objectors.add(peer)

        await for_each(ask, map(PeerId, sorted({self.me, *voters} - signers)))
        # A claim without objections is accepted even if no known voter has signed it.
        return self.me not in objectors and len(objectors) < max(1, len(signers))


def _signers(claim: Announcement) -> set[bytes]:
    return {peer_id(endorsement.key) for endorsement in claim.proof.endorsements}


def _follows(replica: Surveyed, claim: Announcement) -> bool:
    """Return True if the replica's leader and Raft term are those of the claim."""
    return (replica.term, replica.leader) == (claim.epoch, claim.leader)
