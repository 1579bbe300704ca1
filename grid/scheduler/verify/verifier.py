"""Stands between the runs of a job's tasks and its scheduler, which hears only what counts.

Tasks that can't be compared run on the leader or on machines of the job's owner: impure ones, those
that make calls of their own, and under a quorum those whose results vary.
"""

from __future__ import annotations

import random
import secrets
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

import trio

from dht.core.identity import BadSignature, Identity, PeerId, verify
from dht.core.membership import Chain
from grid.ipc import wire
from grid.ipc.verification import Mode
from grid.protocol import codec
from grid.protocol.errors import RefusedError
from grid.protocol.evidence import RECEIPT_DOMAIN, Receipt
from grid.protocol.ranges import TaskRange
from grid.protocol.signed import Signed, segment_name, sign
from grid.scheduler.verify import runs
from grid.scheduler.verify.account import Account
from grid.scheduler.verify.owners import Owners
from grid.scheduler.verify.ruling import Basis, Ruling, Vote
from grid.scheduler.verify.validator import Conditions, Decision, Validator
from grid.storage import payload as payloads
from grid.storage.payload import Payload
from grid.worker import result_hashes

if TYPE_CHECKING:
    from grid.scheduler.ledger import StageState
    from grid.scheduler.tasks.result_gate import GateContext


@dataclass(frozen=True)
class Members:
    """What the leader's peer knows of others."""

    identity: Identity
    owner: bytes
    """The job's."""
    chain_of: Callable[[PeerId], Chain]
    """Of this peer or a connected one whose inviters can be told, else empty."""
    is_barred: Callable[[PeerId], bool]
    """Whether it is quarantined from all jobs of that owner."""
    accuse: Callable[[int, tuple[Signed, Signed, Signed]], None]
    names: Callable[[Iterable[PeerId]], str]


class Verifier:
    """One job's. helpers: the last request of each peer that can run it."""

    def __init__(
        self,
        mode: Mode,
        context: GateContext,
        members: Members,
        account: Account,
        on_change: Callable[[], None],
    ) -> None:
        scheduler = context.scheduler
        self.account = account
        self.nesting: set[int] = set()
        """Stages whose tasks make calls. Two runs of such a task would make different stages, and a
        helper's call could run any code in the workers of those that check it."""
        self._on_change = on_change
        self._began_s = trio.current_time()
        rng = random.Random(secrets.randbits(128))
        self.validator = Validator(
            mode, scheduler.me, account.trust, rng, runs.explain, self._began_s
        )
        self._scheduler = scheduler
        self._members = members
        self._helpers = context.requests
        self._speculator = context.speculator
        self._owners = Owners({members.owner, members.chain_of(scheduler.me)[-1].owner})
        self._known: dict[PeerId, bytes] = {}

    # ---- who may run what ----

    def _owner_of(self, peer: PeerId) -> bytes:
        """Return whom the peer counts as; b"" if its word counts for nothing."""
        if peer not in self._known and (chain := self._members.chain_of(peer)):
            self._known[peer] = self._owners.of(chain)
        return b"" if self.is_barred(peer) else self._known.get(peer, b"")

    def counts(self, peer: PeerId) -> bool:
        """Return whether the peer's results are of any use."""
        return bool(self._owner_of(peer))

    def is_barred(self, peer: PeerId) -> bool:
        """Return whether the peer is quarantined."""
        return peer in self.account.trust.quarantined or self._members.is_barred(peer)

    def is_own(self, peer: PeerId) -> bool:
        """Return whether it is the leader or a machine of the job's owner."""
        return peer == self._scheduler.me or self._owner_of(peer) == self._members.owner

    def why_own(self, stage: StageState) -> str:
        """Return why only own machines may run the stage; "" if all may."""
        if not stage.options.pure:
            return "must not run twice"
        if stage.index in self.nesting:
            return "make calls of their own"
        varies = self.validator.varies(stage.index) and not self.validator.mode.is_spot
        return (
            "have results that vary"
            if varies and any(map(self.is_own, self.conditions(stage).able))
            else ""
        )

    def conditions(self, stage: StageState) -> Conditions:
        """Return who can run the stage now, and how long its tasks take."""
        scheduler, fits, now_s = self._scheduler, stage.options.fits, trio.current_time()
        peers = [
            peer
            for peer, steal in self._helpers.items()
            if fits(frozenset(steal.tags), steal.memory_bytes)
        ]
        slots = scheduler.runner.slots
        if slots.total and not slots.draining and fits(slots.tags, slots.memory_bytes):
            peers.append(scheduler.me)
        task_s = self._speculator.typical_s(stage.index)
        able = {peer: owner for peer in peers if (owner := self._owner_of(peer))}
        queued = scheduler.runner.queue.count(stage.index) > 0
        # a liar names any duration
        return Conditions(able, min(task_s, now_s - self._began_s), now_s, queued)

    # ---- runs ----

    def result(
        self,
        peer: PeerId,
        function: bytes,
        work: TaskRange,
        body: Payload,
        elapsed_us: int,
        signed: Sequence[bytes] = (),
    ) -> None:
        """A peer has run these tasks. signed: a helper's key and signature. Raises RefusedError,
        OSError.
        """
        stage = self._stage(function, work)
        bodies = result_hashes.split(body, work.size)
        if not (gaps := stage.settled.gaps(work.lo, work.hi)):
            payloads.release(body)
            return
        hashes = [result_hashes.hash_of(each) for each in bodies]
        receipt = Receipt(
            self._scheduler.job,
            work.stage,
            function,
            self._segment(work, gaps[0][0]),
            work.lo,
            b"".join(hashes),
        )
        proof = self._signed(peer, receipt, signed)
        owner, each_us = self._owner_of(peer), max(0, elapsed_us) // work.size
        self._speculator.finished(peer, work.stage, work.size, elapsed_us)
        votes = {
            task: runs.vote_of(
                peer,
                owner,
                hashes[task - work.lo],
                runs.Run(bodies[task - work.lo], each_us, proof),
            )
            for gap in gaps
            for task in range(*gap)
        }
        self._take(peer, stage, votes)

    def own_result(self, work: TaskRange, body: Payload, elapsed_us: int) -> None:
        """A worker of this peer has run these tasks."""
        try:
            self.result(
                self._scheduler.me,
                self._scheduler.ledger.stage(work.stage).function,
                work,
                body,
                elapsed_us,
            )
        except RefusedError as error:
            self.account.fail(f"a worker broke the protocol: {error}")

    def failure(
        self, peer: PeerId, index: int, function: bytes, failure: wire.Failed, exception: bytes
    ) -> None:
        """A task has failed on a peer. Raises RefusedError."""
        stage = self._stage(function, TaskRange(index, failure.index, failure.index + 1))
        if failure.index not in stage.settled:
            self._take(
                peer,
                stage,
                {
                    failure.index: runs.vote_of_failure(
                        peer, self._owner_of(peer), failure, exception
                    )
                },
            )

    def _stage(self, function: bytes, work: TaskRange) -> StageState:
        stage = self._scheduler.ledger.stage(work.stage)
        if function != stage.function or not 0 <= work.lo < work.hi <= stage.declared:
            raise RefusedError(f"stage {work.stage} has no such tasks")
        return stage

    def _segment(self, work: TaskRange, task: int) -> bytes:
        known = self._scheduler.runner.store.stages[work.stage]
        segment = known.segments.at(task)
        if segment is None or not segment.first <= work.lo < work.hi <= segment.end:
            raise RefusedError("results of several segments under one receipt")
        held = known.held[segment.first]
        held.digest = held.digest or payloads.hash_of(held.body or b"")
        return segment_name(segment.first, held.digest)

    def _signed(self, peer: PeerId, receipt: Receipt, signed: Sequence[bytes]) -> Signed:
        if peer == self._scheduler.me:
            return sign(receipt, RECEIPT_DOMAIN, self._members.identity)
        proof = Signed(codec.encode(receipt), *signed)
        try:
            verify(proof.key, RECEIPT_DOMAIN, proof.payload, proof.signature)
        except BadSignature:
            raise RefusedError("results that are not those of their receipt") from None
        return proof

    def _take(self, peer: PeerId, stage: StageState, votes: dict[int, Vote]) -> None:
        self.account.counts["runs"] += len(votes)
        self._scheduler.tallies[peer].executed += len(votes)
        ballots = self.validator.ballots.setdefault(stage.index, {})
        decisions: list[Decision] = []
        counts, why = self.counts(peer), self.why_own(stage)
        if counts and not why:
            decisions = self.validator.take(stage.index, votes, self.conditions(stage))
        elif counts and self.is_own(peer):
            where = "they run unchecked, only on your machines and on the one that runs the script"
            self.account.tell(f"own {stage.name}", f"tasks of {stage.name} {why}: {where}")
            self._close(stage.index, [task for task in votes if task in ballots])
            decisions = [
                Decision(task, Ruling(Basis.OWN, [vote]), [vote]) for task, vote in votes.items()
            ]
        kept = {
            decision.task for decision in decisions if votes.get(decision.task) in decision.votes
        }
        kept.update(
            task for task, vote in votes.items() if task in ballots and vote in ballots[task].votes
        )
        _release(vote for task, vote in votes.items() if task not in kept)
        self._settle(stage, decisions)
        self._on_change()

    # ---- decisions ----

    def _settle(self, stage: StageState, decisions: list[Decision]) -> None:
        if not decisions or self.account.failed:
            return
        scheduler = self._scheduler
        for decision in decisions:
            self._accuse(decision)
            _release(vote for vote in decision.votes if vote is not decision.ruling.witnesses[0])
        if not self.account.enter(stage.name, decisions):
            return
        for batch in runs.batches(decisions):
            scheduler.runner.queue.remove(stage.index, batch.lo, batch.hi)
            # they were counted when they came
            scheduler.tallies[batch.peer].executed -= batch.hi - batch.lo
            place = stage.index, stage.function, batch.lo, batch.hi, batch.lo
            scheduler.complete(batch.peer, *place, batch.body, batch.elapsed_us)
        for task, ruling, _, _ in decisions:
            if (vote := ruling.witnesses[0]).failed:
                scheduler.runner.queue.remove(stage.index, task, task + 1)
                scheduler.tallies[vote.peer].executed -= 1
                # else its text will do
                believed = ruling.basis is Basis.AGREED or self.is_own(vote.peer)
                scheduler.fail(
                    vote.peer,
                    stage.index,
                    stage.function,
                    vote.item.failure,
                    vote.item.body if believed else b"",
                )

    def _accuse(self, decision: Decision) -> None:
        """Tell the grid of liars, if this peer has seen for itself, and with its owner's own
        script.
        """
        me, witnesses = self._scheduler.me, decision.ruling.witnesses
        for vote, cause in decision.ruling.dissent:
            if (
                vote.peer in decision.liars
                and not cause
                and witnesses[0].peer == me
                and self._known[me] == self._members.owner
            ):
                self._members.accuse(
                    decision.task,
                    (vote.item.receipt, witnesses[0].item.receipt, witnesses[1].item.receipt),
                )

    def _close(self, stage: int, tasks: Iterable[int]) -> None:
        for task in list(tasks):
            _release(self.validator.close(stage, task))

    def sweep(self) -> None:
        """Called once per heartbeat: see to ballots that are cancelled, late or without a
        checker.
        """
        ledger, trust = self._scheduler.ledger, self.account.trust
        trust.quarantined += [
            peer for peer in trust.streaks if peer not in trust.quarantined and self.is_barred(peer)
        ]
        for index, ballots in list(self.validator.ballots.items()):
            if index not in ledger or (stage := ledger.stage(index)).complete:
                self._close(index, ballots)
                self.validator.forget(index)
                self.nesting.discard(index)
            elif self.why_own(stage):
                for part in list(self.validator.open[index]):
                    self._close(index, range(*part))
                    self._scheduler.run_again(TaskRange(index, *part))
            else:
                self._close(index, filter(stage.settled.contains, ballots))
                self._settle(stage, self.validator.sweep(index, self.conditions(stage)))
        self.account.save()
        self._on_change()


def _release(votes: Iterable[Vote]) -> None:
    for vote in votes:
        payloads.release(vote.item.body)
