"""Stands between the workers and the scheduler of a job with `--verify`.

The verifier runs on the job's leader. It turns each reported result or failure into a vote, and
gives the vote to the `Validator`, which decides whether the task must run again on another machine.
The verifier passes a result on to the scheduler only when the validator has accepted it. The votes
on an undecided task form its *ballot*. A peer that is caught lying is *quarantined*: it gets no
more tasks, and its votes don't count. A *helper* is a peer other than the leader that runs tasks.
An *owner* is the person to whom a machine or a job belongs.

For example, helper A reports a task's result, and the validator has helper B run the task again. If
the two hashes agree, the scheduler gets A's or B's result. If they differ, further runs decide. A
report goes through `result` or `failure`, then `_count_votes`, and once decided through `_settle`.

Some tasks can't be checked by comparing two runs. They run unchecked, and only on *own machines*.
The own machines are the leader and the machines of the job's owner. The unchecked tasks are:

- tasks with side effects (declared with `pure=False`), which must not run twice;
- tasks that submit further tasks, for example by calling `grid.map`;
- with `--verify quorum:N` (N different owners must agree on a checked result), tasks whose results
  differ even between honest machines.
"""

from __future__ import annotations

import random
import secrets
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

import trio

from dht.core.callbacks import NamesOf, PeerPredicate
from dht.core.identity import BadSignature, Identity, PeerId, verify
from dht.core.membership import Chain
from grid.ipc import wire
from grid.ipc.ranges import TaskRange
from grid.ipc.verification import Mode
from grid.protocol import codec
from grid.protocol.errors import RefusedError
from grid.protocol.evidence import RECEIPT_DOMAIN, Receipt
from grid.protocol.signed import Signed, segment_name, sign
from grid.scheduler.verify import runs
from grid.scheduler.verify.decision import Basis, Decision, Vote
from grid.scheduler.verify.findings import Findings
from grid.scheduler.verify.owners import Owners
from grid.scheduler.verify.validator import Conditions, DecidedTask, Validator
from grid.storage import payload as payloads
from grid.storage.payload import Payload
from grid.worker import result_hashes

if TYPE_CHECKING:
    from grid.scheduler.ledger import StageState
    from grid.scheduler.tasks.result_gate import GateContext


@dataclass(frozen=True)
class Members:
    """The facts that verification needs about the grid's members. The leader supplies them."""

    identity: Identity
    """The leader's identity, with which it signs its own results."""
    owner: bytes
    """The owner of the job."""
    chain_of: Callable[[PeerId], Chain]
    """Returns the certificate chain of this peer or of a connected peer. The chain is empty if the
    peer is not connected, or if it is unknown who invited the peer to the grid.
    """
    is_barred: PeerPredicate
    """Returns True if a peer is quarantined from all jobs of this job's owner."""
    accuse: Callable[[int, tuple[Signed, Signed, Signed]], None]
    """Publishes the evidence that a peer lied about a task. The evidence consists of three receipts
    (signed lists of result hashes): the liar's, and those of two peers that contradict it.
    """
    names: NamesOf
    """Returns the names of machines as a phrase for the user."""


class Verifier:
    """Checks one job's results, and calls `on_change` when there may be new work to hand out."""

    def __init__(
        self,
        mode: Mode,
        context: GateContext,
        members: Members,
        findings: Findings,
        on_change: Callable[[], None],
    ) -> None:
        scheduler = context.scheduler
        self.findings = findings
        """The job's statistics and notices about verification, and its trust in each peer."""
        self.nesting: set[int] = set()
        """The stages whose tasks submit further tasks. Only own machines may run these stages, for
        two reasons. First, two runs of such a task would each open their own stage, so the runs
        can't be compared. Second, a helper could submit a task with any code it likes, and that
        code would run on the machines that check the helper.
        """
        self._on_change = on_change
        self._began_s = trio.current_time()
        rng = random.Random(secrets.randbits(128))
        self.validator = Validator(
            mode, scheduler.me, findings.trust, rng, runs.explain, self._began_s
        )
        self._scheduler = scheduler
        self._members = members
        self._steal_requests = context.requests
        """Each helper's latest request for tasks, whose `offer` describes the helper's resources.
        """
        self._speculator = context.speculator
        """Measures how long the tasks of each stage take."""
        self._owners = Owners({members.owner, members.chain_of(scheduler.me)[-1].owner})
        self._owner_by_peer: dict[PeerId, bytes] = {}
        """Maps each peer to the owner under which the peer's votes are counted. Several owners may
        count as one (see `owners.py`). An entry stays even after the peer disconnects.
        """

    # ---- who may run what ----

    def owner_of(self, peer: PeerId) -> bytes:
        """Return the owner that the peer counts as, or b"" if the peer's votes don't count."""
        if peer not in self._owner_by_peer and (chain := self._members.chain_of(peer)):
            self._owner_by_peer[peer] = self._owners.of(chain)
        return b"" if self.is_barred(peer) else self._owner_by_peer.get(peer, b"")

    def counts(self, peer: PeerId) -> bool:
        """Return True if the peer's votes count: its owner is known, and it is not quarantined."""
        return bool(self.owner_of(peer))

    def is_barred(self, peer: PeerId) -> bool:
        """Return True if the peer is quarantined, whether by this job or by an earlier one."""
        return peer in self.findings.trust.quarantined or self._members.is_barred(peer)

    def is_own(self, peer: PeerId) -> bool:
        """Return True if the peer is the leader or a machine of the job's owner."""
        return peer == self._scheduler.me or self.owner_of(peer) == self._members.owner

    def why_own(self, stage: StageState) -> str:
        """Return the reason why only own machines may run the stage, or "" if any machine may.

        The reason completes a sentence that begins with "tasks of this function".
        """
        if not stage.options.pure:
            return "must not run twice"
        if stage.index in self.nesting:
            return "make calls of their own"
        # Varying results restrict a stage only with a quorum, and not with `--verify spot`, which
        # checks a sample. One of the peers that can run the stage (`able`) must also be an own
        # machine, or the stage could never finish.
        varies = self.validator.varies(stage.index) and not self.validator.mode.is_spot
        return (
            "have results that vary"
            if varies and any(map(self.is_own, self.conditions(stage).able))
            else ""
        )

    def conditions(self, stage: StageState) -> Conditions:
        """Return the peers that can run the stage at the moment, how long its tasks take, and
        whether some of them have yet to start.
        """
        scheduler = self._scheduler
        needs = stage.options.needs
        now_s = trio.current_time()
        peers = [peer for peer, steal in self._steal_requests.items() if steal.offer.covers(needs)]
        # The leader sends no requests, so its own slots show whether it can run the stage.
        slots = scheduler.runner.slots
        if slots.total and not slots.draining and slots.offer.covers(needs):
            peers.append(scheduler.me)
        task_s = self._speculator.typical_s(stage.index)
        able = {peer: owner for peer in peers if (owner := self.owner_of(peer))}
        queued = scheduler.runner.queue.count(stage.index) > 0
        # Helpers report the durations, and a liar could report a huge duration to delay its checks.
        # No task can have taken longer than this verifier has existed, so the duration is capped at
        # that time.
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
        """Take the results of the tasks in `work`, which `peer` has run.

        `function` is the identifier of the function that ran, and must be that of the stage. A
        helper signs a *receipt*, which lists the hashes of its results. `signed` holds the helper's
        public key and that signature, and is empty for the leader's own results. Raises
        RefusedError if the results are invalid, and OSError if they can't be read.
        """
        stage = self._stage(function, work)
        bodies = result_hashes.split(body, work.size)
        # A task is *settled* once its outcome is final. Only the other tasks get a vote.
        if not (unsettled_ranges := stage.settled.gaps(work.lo, work.hi)):
            payloads.release(body)
            return
        hashes = [result_hashes.hash_of(each) for each in bodies]
        receipt = Receipt(
            self._scheduler.job,
            work.stage,
            function,
            self._segment_name(work, unsettled_ranges[0][0]),
            work.lo,
            b"".join(hashes),
        )
        signed_receipt = self._signed(peer, receipt, signed)
        owner = self.owner_of(peer)
        per_task_us = max(0, elapsed_us) // work.size
        self._speculator.finished(peer, work.stage, work.size, elapsed_us)
        # Each vote carries its `Run` as `vote.item`, so the result is at hand if the vote wins.
        votes = {
            task: runs.vote_of(
                peer,
                owner,
                hashes[task - work.lo],
                runs.Run(bodies[task - work.lo], per_task_us, signed_receipt),
            )
            for gap in unsettled_ranges
            for task in range(*gap)
        }
        self._count_votes(peer, stage, votes)

    def failure(
        self, peer: PeerId, index: int, function: bytes, failure: wire.Failed, exception: bytes
    ) -> None:
        """Count a task's failure on `peer` as a vote. Raises RefusedError for an unknown task.

        `index` is the stage's index, and `failure.index` is the task's.
        """
        stage = self._stage(function, TaskRange(index, failure.index, failure.index + 1))
        if failure.index not in stage.settled:
            self._count_votes(
                peer,
                stage,
                {
                    failure.index: runs.vote_of_failure(
                        peer, self.owner_of(peer), failure, exception
                    )
                },
            )

    def _stage(self, function: bytes, work: TaskRange) -> StageState:
        """Return the stage of `work`. Raises RefusedError if the stage has no such tasks."""
        stage = self._scheduler.ledger.stage(work.stage)
        if function != stage.function or not stage.has(work.lo, work.hi):
            raise RefusedError(f"stage {work.stage} has no such tasks: [{work.lo}, {work.hi})")
        return stage

    def _segment_name(self, work: TaskRange, task: int) -> bytes:
        """Return the name of the segment (the block of pickled arguments) that contains `task`.

        A receipt names one segment, so this raises RefusedError if `work` extends beyond it.
        """
        stored_stage = self._scheduler.runner.store.stages[work.stage]
        segment = stored_stage.segments.at(task)
        if segment is None or not segment.first <= work.lo < work.hi <= segment.end:
            raise RefusedError("one receipt covers results from several segments")
        # `segment` is only the range of tasks [first, end). `held` has the segment's bytes, and
        # caches their hash.
        stored_segment = stored_stage.held[segment.first]
        stored_segment.digest = stored_segment.digest or payloads.hash_of(
            stored_segment.body or b""
        )
        return segment_name(segment.first, stored_segment.digest)

    def _signed(self, peer: PeerId, receipt: Receipt, key_and_signature: Sequence[bytes]) -> Signed:
        """Return the signed receipt. Raises RefusedError if a helper's signature is invalid."""
        if peer == self._scheduler.me:
            return sign(receipt, RECEIPT_DOMAIN, self._members.identity)
        signed_receipt = Signed(codec.encode(receipt), *key_and_signature)
        try:
            verify(
                signed_receipt.key, RECEIPT_DOMAIN, signed_receipt.payload, signed_receipt.signature
            )
        except BadSignature:
            raise RefusedError("the results do not match the signature on their receipt") from None
        return signed_receipt

    def _count_votes(self, peer: PeerId, stage: StageState, votes: dict[int, Vote]) -> None:
        """Count one peer's votes, keyed by task, and settle the tasks that they decide.

        Votes normally go to the validator. If the stage can't be checked, an own machine's vote
        decides its task at once, and the votes of all other machines are dropped.
        """
        self.findings.counts["runs"] += len(votes)
        self._scheduler.tallies[peer].executed += len(votes)
        ballots = self.validator.ballots.setdefault(stage.index, {})
        decisions: list[DecidedTask] = []
        may_vote = self.counts(peer)
        own_only_reason = self.why_own(stage)
        # The first branch is the usual one. In the second, the stage can't be checked, so an own
        # machine's vote replaces any open ballot and becomes the task's decision.
        if may_vote and not own_only_reason:
            decisions = self.validator.take(stage.index, votes, self.conditions(stage))
        elif may_vote and self.is_own(peer):
            where = (
                "they run unchecked, only on your machines and on the one that runs the script. "
                "No action is needed if you trust those machines"
            )
            self.findings.tell(
                f"own {stage.name}", f"tasks of {stage.name} {own_only_reason}: {where}"
            )
            self._close_ballots(stage.index, [task for task in votes if task in ballots])
            decisions = [
                DecidedTask(task, Decision(Basis.OWN, [vote]), [vote])
                for task, vote in votes.items()
            ]
        # Free the result bytes of every vote that ended up neither in a decision nor in a ballot.
        retained_tasks = {
            decided.task for decided in decisions if votes.get(decided.task) in decided.votes
        }
        retained_tasks.update(
            task for task, vote in votes.items() if task in ballots and vote in ballots[task].votes
        )
        _release(vote for task, vote in votes.items() if task not in retained_tasks)
        self._settle(stage, decisions)
        self._on_change()

    # ---- decisions ----

    def _settle(self, stage: StageState, decisions: list[DecidedTask]) -> None:
        """Record the decisions, and pass the winning results and failures to the scheduler."""
        # `findings.failed` is true once verification has failed the whole job.
        if not decisions or self.findings.failed:
            return
        scheduler = self._scheduler
        # A decision's `witnesses` are the votes for the winning result. Only the first one's bytes
        # are used, so those of all other votes are freed.
        for decided in decisions:
            self._accuse(decided)
            _release(vote for vote in decided.votes if vote is not decided.decision.witnesses[0])
        # This returns False if the job has now failed, as when other machines contradict the
        # leader.
        if not self.findings.record_decisions(stage.name, decisions):
            return
        for batch in runs.batches(decisions):
            scheduler.runner.queue.remove(stage.index, batch.lo, batch.hi)
            # `_count_votes` has counted these runs already, and `complete` will count them again,
            # so we subtract them once.
            scheduler.tallies[batch.peer].executed -= batch.hi - batch.lo
            # The second `batch.lo` is the task with whose result `batch.body` begins.
            stage_and_range = stage.index, stage.function, batch.lo, batch.hi, batch.lo
            scheduler.complete(batch.peer, *stage_and_range, batch.body, batch.elapsed_us)
        # The batches above hold only results. Failures are passed on one by one.
        for task, decision, _, _ in decisions:
            if (vote := decision.witnesses[0]).failed:
                scheduler.runner.queue.remove(stage.index, task, task + 1)
                scheduler.tallies[vote.peer].executed -= 1
                # The script unpickles the exception, which can run code. The script therefore gets
                # only the exception's text, unless enough owners agree on the failure or it comes
                # from an own machine.
                may_unpickle = decision.basis is Basis.AGREED or self.is_own(vote.peer)
                scheduler.fail(
                    vote.peer,
                    stage.index,
                    stage.function,
                    vote.item.failure,
                    vote.item.body if may_unpickle else b"",
                )

    def _accuse(self, decided: DecidedTask) -> None:
        """Publish the evidence against the liars of a decision, so that other jobs avoid them too.

        This happens only if the leader ran the task itself and the leader's machine belongs to the
        job's owner. Otherwise the quarantine applies to this job alone.
        """
        me = self._scheduler.me
        witnesses = decided.decision.witnesses
        # `dissent` has the votes for other results. `cause` is a possible honest reason for the
        # difference, such as reading the clock, or "". A vote with such a reason proves no lie.
        for vote, cause in decided.decision.dissent:
            if (
                vote.peer in decided.liars
                and not cause
                and witnesses[0].peer == me
                and self._owner_by_peer[me] == self._members.owner
            ):
                self._members.accuse(
                    decided.task,
                    (vote.item.receipt, witnesses[0].item.receipt, witnesses[1].item.receipt),
                )

    def _close_ballots(self, stage_index: int, tasks: Iterable[int]) -> None:
        for task in list(tasks):
            _release(self.validator.close(stage_index, task))

    def sweep(self) -> None:
        """Close the ballots that are not needed any more, and replace checkers that are late or
        gone.

        A checker is a peer that was asked to run a task again. Call this method once per heartbeat.
        """
        ledger = self._scheduler.ledger
        trust = self.findings.trust
        # Take over the quarantines that other jobs of this owner have imposed meanwhile. `streaks`
        # has an entry for each peer whose results this job has been judging.
        trust.quarantined += [
            peer for peer in trust.streaks if peer not in trust.quarantined and self.is_barred(peer)
        ]
        for stage_index, ballots in list(self.validator.ballots.items()):
            if stage_index not in ledger or (stage := ledger.stage(stage_index)).complete:
                self._close_ballots(stage_index, ballots)
                self.validator.forget(stage_index)
                self.nesting.discard(stage_index)
            elif self.why_own(stage):
                # The stage has turned out to be uncheckable. Its open ballots are given up, and
                # their tasks run again on own machines. `open` has those tasks as (lo, hi) ranges.
                for part in list(self.validator.open[stage_index]):
                    self._close_ballots(stage_index, range(*part))
                    self._scheduler.run_again(TaskRange(stage_index, *part))
            else:
                self._close_ballots(stage_index, filter(stage.settled.contains, ballots))
                self._settle(stage, self.validator.sweep(stage_index, self.conditions(stage)))
        self.findings.save()
        self._on_change()


def _release(votes: Iterable[Vote]) -> None:
    for vote in votes:
        payloads.release(vote.item.body)
