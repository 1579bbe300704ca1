"""Decides which results `--verify` checks, which peer checks them, and when a result is accepted.

With `--verify`, the leader does not believe that other peers return true results, and has tasks run
again to catch liars. A peer that is caught is *quarantined*, which bars it from the job. A peer
earns *trust* through a streak of results that others have confirmed (see `trust.py`).

Each run of a task is a *vote* for the hash of its result, and the votes on one task form a
*ballot*. The peer that ran the task first is the ballot's *author*. A *checker* is a peer that is
asked to run the task again. A ballot ends with a *decision*, which says which result counts.

- Every failure is checked, and so is every result of a peer that has not yet earned trust. A
  trusted peer has only a random sample of its results checked.
- The sample and the checker are drawn after the result has arrived, and a vote that was not
  requested is ignored. A liar therefore can't know whether it will be checked, and an accomplice
  can't volunteer as the checker.
- The validator asks one checker at a time, until there is a decision.
- If two votes differ, the ballot is *disputed*. The task is then *probed*: it runs again while the
  worker watches for honest causes of the difference, such as reading the clock.
- An undisputed result is held back briefly in its author's `Escrow`. If the author is caught lying
  during that time, the task is checked again.

For example, with a quorum of 2, the untrusted peer A returns 144, and B is asked to check it. If B
also returns 144, the ballot is decided, and the script gets 144 once the escrow releases it. If B
returns 145, the ballot is disputed, and the leader probes the task. `decision.decide` then weighs
the runs, and says which result counts.

A ballot goes through these steps:

1. `take` opens it with the first vote, and puts it into its author's escrow. If the result needs no
   check, the ballot has its decision at once.
2. Otherwise `_advance` counts its votes, whenever one arrives or the checker is late. It either
   reaches a decision, or queues the task in `due` for the next checker.
3. A decided failure or dispute is closed at once. Any other ballot stays open, with its decision,
   until the escrow releases it. `_decide` then closes it, or sends it back to step 2.

The caller learns of a decision only when the ballot is closed.

The `Verifier` on the job's leader calls this module. The module does no I/O, and takes the time and
the random generator as arguments.
"""

from __future__ import annotations

import random
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import Final, NamedTuple

from dht.core.identity import PeerId
from grid.ipc.ranges import RangeSet, TaskRange
from grid.ipc.verification import BATCH_TASKS_MAX, Mode
from grid.scheduler.verify.decision import (
    DOUBTS,
    FAILS,
    Basis,
    Decision,
    Vote,
    count_owners,
    decide,
)
from grid.scheduler.verify.escrow import LAG_RESULTS, Ballot, Escrow
from grid.scheduler.verify.trust import Trust
from grid.worker.task_queue import TaskQueue

BALLOTS_MAX: Final = 4096
"""No new tasks are started while this many ballots are open. Each ballot holds a few results. A
result of up to 128 KiB stays in memory, and a larger one is kept on disk.
"""
PATIENCE_S: Final = 5.0
PATIENCE_TASKS: Final = 6
"""A checker has `PATIENCE_S` seconds plus `PATIENCE_TASKS` times a task's duration to answer. Then
another checker is asked. The time doubles with each unanswered request.
"""
DRAW_RESULTS: Final = 2048
"""Tiny tasks are cheaper to check in ranges, so one random draw may decide whether a whole range of
consecutive results is checked. The range grows by one task for every `DRAW_RESULTS` results that
the peer has returned in the stage.

Longer ranges help a liar only slightly. With `--verify quorum:N`, one draw in eight leads to a
check (`grid.ipc.verification.TRUSTED_SHARE`). A liar therefore passes seven draws on average before
it is caught. If it starts to lie after R results, each range has about R / 2,048 extra tasks. In
total, it thus gains about 7 * R / 2,048 undetected lies, which is 0.3 % of R.
"""
VARYING_MIN: Final = 3
"""Once honest machines have disagreed on this many tasks, we assume that all results of the stage
vary.
"""


class Conditions(NamedTuple):
    """The current state of one stage, as the caller sees it."""

    able: Mapping[PeerId, bytes]
    """The peers that can run the stage's tasks, each mapped to its owner. Votes are counted by
    owner, so that one person's machines can't confirm each other.
    """
    task_s: float
    """The typical duration of a task."""
    now_s: float
    queued: bool = False
    """True if some of the stage's tasks have not been started yet."""


class DecidedTask(NamedTuple):
    """The outcome of a closed ballot."""

    task: int
    decision: Decision
    votes: Sequence[Vote]
    """All runs of the task, including those that lost."""
    liars: Sequence[PeerId] = ()
    """The peers that this decision has quarantined, which bars them from the job."""


class Validator:
    """Keeps the ballots of one job on its leader, which is the peer `me`.

    `mode` is the parsed value of `--verify`: `quorum` owners must agree on a checked result,
    `share` is the fraction of a trusted peer's results that are checked, and `probation` is the
    number of confirmed results that earn trust. `explain` returns an honest cause for the
    difference between two results, or "".

    `ballots` is the primary state. `open`, `disputed` and the counters of open ballots are indexes
    of it, which `close` updates together.
    """

    def __init__(
        self,
        mode: Mode,
        me: PeerId,
        trust: Trust,
        rng: random.Random,
        explain: Callable[[Vote, Vote], str],
        now_s: float,
    ) -> None:
        self.mode = mode
        self.trust = trust
        self.ballots: dict[int, dict[int, Ballot]] = {}
        """The open ballots, by stage and then by task. In a ballot:

        - `asked` lists a peer once for each request that it has not answered.
        - `checker` is the peer that was asked last, and that has until `deadline_s` to answer.
        - `disputants` are the peers that had voted when a difference appeared, or is empty.
        - `held` is True while the ballot is in its author's escrow.
        """
        self.open: defaultdict[int, RangeSet] = defaultdict(RangeSet)
        """The tasks that have an open ballot, by stage."""
        self.disputed: defaultdict[int, RangeSet] = defaultdict(RangeSet)
        """The tasks whose votes differ, by stage. Further runs of these tasks must be probes."""
        self.due: defaultdict[PeerId, TaskQueue] = defaultdict(TaskQueue)
        """The checks that are assigned to each peer and have not been sent to it yet."""
        self._me = me
        self._rng = rng
        self._explain = explain
        # Other peers may still be connecting until `_connecting_until_s`. Before that time, a
        # dispute must not be decided on the grounds that there is no other peer to ask.
        self._connecting_until_s = now_s + PATIENCE_S
        self._escrows: defaultdict[int, defaultdict[PeerId, Escrow]] = defaultdict(
            lambda: defaultdict(Escrow)
        )
        """The held ballots, by stage and then by author."""
        self._open_count = 0
        self._undecided_by_author: Counter[PeerId] = Counter()
        """The number of ballots without a decision, by author."""
        self._disputes: Counter[PeerId] = Counter()
        """The number of open disputes in which each peer is involved."""
        self._varying_task_counts: Counter[int] = Counter()
        """The number of tasks on which honest machines have disagreed, by stage."""

    def varies(self, stage: int) -> bool:
        """Return True if even honest machines disagree on the stage's results."""
        return self._varying_task_counts[stage] >= VARYING_MIN

    def _trusts(self, peer: PeerId, stage: int) -> bool:
        """Return True if it is enough to check a sample of the peer's results in this stage."""
        # A peer earns trust when other peers confirm its results, which is impossible if the
        # stage's results vary. Every result would then be checked. With `--verify spot`, the user
        # asked only for a sample, so we waive the need to earn trust. The exception is a peer whose
        # streak (its count of confirmed results) is negative. A streak becomes negative as a
        # penalty, when a result differs for no convincing reason.
        if self.varies(stage) and self.mode.is_spot:
            return self.trust.streaks.get(peer, 0) >= 0
        return self.trust.trusts(peer, stage, self.mode) and not self._disputes[peer]

    def room(self, peer: PeerId, stage: int, slots: int) -> int:
        """Return how many new tasks of the stage a peer may start, if it can run `slots` tasks at
        once.

        An untrusted peer gets only a few tasks, because each of its tasks has to run twice.
        """
        if self._open_count >= BALLOTS_MAX:
            return 0
        if self._trusts(peer, stage):
            return BATCH_TASKS_MAX * slots
        # Allow enough undecided results to earn trust (`probation`), or two for each slot.
        return max(0, max(self.mode.probation, 2 * slots) - self._undecided_by_author[peer])

    def take(
        self, stage: int, votes: Mapping[int, Vote], conditions: Conditions
    ) -> list[DecidedTask]:
        """Add one peer's votes, and return the decisions that follow from them.

        `votes` is keyed by task, and holds only tasks whose outcome is not final yet.
        """
        ballots = self.ballots.setdefault(stage, {})
        escrows = self._escrows[stage]
        new_ballots: list[Ballot] = []
        changed_tasks: list[int] = []
        is_sampled = False
        for task, vote in votes.items():
            ballot = ballots.get(task)
            # The task's first vote opens its ballot.
            if ballot is None:
                # One random draw covers a range of results (see `DRAW_RESULTS`). An escrow's
                # `count` is the number of results that its peer has returned in the stage.
                if len(new_ballots) % (1 + escrows[vote.peer].count // DRAW_RESULTS) == 0:
                    is_sampled = self._rng.random() < self.mode.share
                ballot = ballots[task] = Ballot(task, vote.peer, [])
                new_ballots.append(ballot)
                self.open[stage].add(task, task + 1)
                self._open_count += 1
                # A trusted peer's success outside the sample needs no check.
                if not (is_sampled or vote.failed) and self._trusts(vote.peer, stage):
                    ballot.votes, ballot.decision = [vote], Decision(Basis.TRUSTED, [vote])
                    continue
                self._undecided_by_author[vote.peer] += 1
            # Ignore a vote that was not requested, and an ordinary run where a probe is needed.
            elif vote.peer not in ballot.asked or (
                ballot.disputants and not (vote.probed or vote.failed)
            ):
                continue
            # A run counts as a probe only if the leader asked for one, whatever its peer says.
            vote.probed = bool(ballot.disputants)
            ballot.votes.append(vote)
            ballot.asked = [peer for peer in ballot.asked if peer != vote.peer]
            changed_tasks.append(task)
        if new_ballots:
            escrows[new_ballots[0].author].add(new_ballots, conditions.now_s)
        return self._decide(stage, changed_tasks, conditions)

    def sweep(self, stage: int, conditions: Conditions) -> list[DecidedTask]:
        """Choose a new checker for each ballot whose checker is late, gone or missing.

        Returns the decisions that have become possible.
        """
        ballots = (ballot for ballot in self.ballots[stage].values() if not ballot.decision)
        stalled_tasks = [
            ballot.task
            for ballot in ballots
            if ballot.deadline_s < conditions.now_s or ballot.checker not in conditions.able
        ]
        return self._decide(stage, sorted(stalled_tasks), conditions)

    def close(self, stage: int, task: int) -> list[Vote]:
        """Remove a ballot and return its votes."""
        ballot = self.ballots[stage].pop(task)
        self._withdraw_check(stage, task, ballot)
        self.open[stage].remove(task, task + 1)
        self._open_count -= 1
        self._undecided_by_author[ballot.author] -= not ballot.decision
        if ballot.disputants:
            self.disputed[stage].remove(task, task + 1)
            self._disputes.subtract(ballot.disputants)
        ballot.held = False
        return ballot.votes

    def forget(self, stage: int) -> None:
        """Remove all state of a stage that has ended. Its ballots must be closed already."""
        for table in (
            self.ballots,
            self.open,
            self.disputed,
            self._escrows,
            self._varying_task_counts,
            # These are the peers that are not trusted in one stage, whatever their streak.
            self.trust.watched,
        ):
            table.pop(stage, None)

    def _withdraw_check(self, stage: int, task: int, ballot: Ballot) -> None:
        """Cancel the request to the ballot's current checker, if it has not been sent yet."""
        if ballot.checker is not None:
            self.due[ballot.checker].remove(stage, task, task + 1)
            ballot.checker = None

    def _decide(self, stage: int, tasks: list[int], conditions: Conditions) -> list[DecidedTask]:
        """Advance the ballots of `tasks`, and release the results that have waited long enough.

        A result may be checked again when it leaves the escrow. That happens if one of its voters
        has been quarantined. It also happens if the author is no longer trusted, unless a quorum
        has already agreed on the result.
        """
        decisions = self._advance(stage, tasks, conditions)
        tasks_to_recheck = []
        escrows = self._escrows[stage]
        liars = self.trust.quarantined
        expects_more_results = conditions.queued and self._open_count < BALLOTS_MAX
        # The lag is the number of the author's later results that a held result waits for, since
        # their checks may expose the author. Held ballots are open, so all lags together must stay
        # within half of `BALLOTS_MAX`, or those later tasks could not start.
        full_lag = (
            min(LAG_RESULTS, BALLOTS_MAX // 2 // len(conditions.able))
            if expects_more_results and conditions.able
            else 0
        )
        for peer, escrow in escrows.items():
            lag = full_lag if peer in conditions.able else 0
            # While the author is in a dispute, its results are held for longer.
            released = escrow.release(lag, conditions.now_s, self._disputes.get(peer, 0) > 0)
            trusted = None
            for ballot in released:
                assert ballot.decision is not None
                if trusted is None:  # Most escrows release nothing, so this is looked up late.
                    trusted = self._trusts(peer, stage)
                # The basis `AGREED` means that a quorum of owners has returned this result.
                is_believed = trusted or ballot.decision.basis is Basis.AGREED
                if is_believed and not any(vote.peer in liars for vote in ballot.votes):
                    decisions.append(
                        DecidedTask(ballot.task, ballot.decision, self.close(stage, ballot.task))
                    )
                else:
                    ballot.decision = None
                    self._undecided_by_author[peer] += 1
                    tasks_to_recheck.append(ballot.task)
        return sorted(
            [*decisions, *self._advance(stage, tasks_to_recheck, conditions)],
            key=lambda decided: decided.task,
        )

    def _advance(self, stage: int, tasks: list[int], conditions: Conditions) -> list[DecidedTask]:
        """Decide each task's ballot, or ask the ballot's next checker.

        Return a decision for each ballot that is closed as a result.
        """
        if not tasks:
            return []
        # The random order of checkers is drawn by owner, so that an owner with many machines is not
        # chosen more often.
        owner_ranks = {owner: self._rng.random() for owner in conditions.able.values()}
        checker_order = sorted(
            conditions.able,
            key=lambda peer: (owner_ranks[conditions.able[peer]], self._rng.random()),
        )
        decisions = []
        for task in tasks:
            ballot = self.ballots[stage][task]
            self._withdraw_check(stage, task, ballot)
            decision = self._count_votes(
                stage,
                task,
                ballot,
                [peer for peer in checker_order if peer not in self.trust.quarantined],
                conditions,
            )
            if decision is not None:
                # Update the voters' trust, and quarantine those that the decision shows to lie.
                liars = self.trust.learn(stage, decision, self.mode)
                # `VARIES` means that the results differ without anybody being blamed. `dissent`
                # pairs each losing vote with the cause of its difference. The task counts towards
                # `VARYING_MIN` only if all causes are convincing. Those in `DOUBTS` are not, and
                # neither is `FAILS`, a failure on some machine.
                if decision.basis is Basis.VARIES:
                    self._varying_task_counts[stage] += all(
                        why not in (*DOUBTS, FAILS) for _, why in decision.dissent
                    )
                # An undisputed success stays in escrow. Any other ballot is closed at once.
                # `witnesses` are the votes for the result that counts.
                if ballot.held and not (ballot.disputants or decision.witnesses[0].failed):
                    ballot.decision = decision
                    ballot.asked = []
                    self._undecided_by_author[ballot.author] -= 1
                else:
                    decisions.append(DecidedTask(task, decision, self.close(stage, task), liars))
            elif ballot.checker is not None:
                # There is no decision yet, so queue the task for the checker that was chosen.
                ballot.deadline_s = conditions.now_s + (
                    PATIENCE_S + PATIENCE_TASKS * conditions.task_s
                ) * 2 ** len(ballot.asked)
                ballot.asked.append(ballot.checker)
                self.due[ballot.checker].push(TaskRange(stage, task, task + 1))
        return decisions

    def _count_votes(
        self, stage: int, task: int, ballot: Ballot, peers: list[PeerId], conditions: Conditions
    ) -> Decision | None:
        """Count a ballot's votes and return its decision.

        If there is no decision yet, return None and set `ballot.checker` to the first suitable peer
        in `peers`, if there is one.
        """
        votes = [vote for vote in ballot.votes if vote.peer not in self.trust.quarantined]
        if not ballot.disputants and any(vote.hash != votes[0].hash for vote in votes):
            # A dispute begins. The pending requests were for ordinary runs, so they are void.
            ballot.disputants = [vote.peer for vote in votes]
            ballot.asked = []
            self._disputes.update(ballot.disputants)
            self.disputed[stage].add(task, task + 1)
        if ballot.disputants:
            return self._decide_dispute(ballot, votes, peers, conditions)
        if count_owners(votes) >= self.mode.quorum:
            return Decision(Basis.AGREED, votes)
        # All votes agree, but too few owners have voted. Ask a machine of another owner, and prefer
        # the one with the fewest unanswered requests.
        owners = {vote.owner for vote in votes}
        ballot.checker = min(
            (peer for peer in peers if conditions.able[peer] not in owners),
            key=ballot.asked.count,
            default=None,
        )
        return None

    def _decide_dispute(
        self, ballot: Ballot, votes: list[Vote], peers: list[PeerId], conditions: Conditions
    ) -> Decision | None:
        """Return the decision on a disputed ballot.

        If there is no decision yet, return None and choose the next peer to probe the task. If the
        leader can run the task, it acts as the tie-breaker and is asked first.
        """
        tie_breaker = self._me if self._me in peers else None
        probes = {vote.peer: vote for vote in votes if vote.probed}
        probes_by_owner = Counter(vote.owner for vote in probes.values())
        leader_probe = probes.get(self._me)
        # Prefer a peer that agreed with the leader. If that peer gets the same result again, the
        # task is shown to be deterministic. A peer that disagreed is asked last.
        agreement_rank = {
            vote.peer: -1 if leader_probe is None or vote.hash == leader_probe.hash else 1
            for vote in votes
        }
        # Limit the cost of a dispute. Beyond this many probes, only the tie-breaker is asked.
        has_enough_probes = len(probes) > 2 * (self.mode.quorum + 1)
        candidates = [
            peer
            for peer in peers
            if peer not in probes and (peer == tie_breaker or not has_enough_probes)
        ]
        # `final` tells `decide` that nobody is left to ask: all candidates were asked, and peers
        # have had time to connect.
        final = (
            all(peer in ballot.asked for peer in candidates)
            and conditions.now_s >= self._connecting_until_s
        )
        # `decide` expects the most trusted peers first.
        votes.sort(key=lambda vote: -self.trust.streaks.get(vote.peer, 0))
        decision = decide(votes, self.mode.quorum, tie_breaker, final, self._explain)
        # After the tie-breaker, prefer peers with few unanswered requests, and then owners with few
        # probes.
        if decision is None and candidates:
            ballot.checker = min(
                candidates,
                key=lambda peer: (
                    peer != tie_breaker,
                    ballot.asked.count(peer),
                    probes_by_owner[conditions.able[peer]],
                    agreement_rank.get(peer, 0),
                ),
            )
        return decision
