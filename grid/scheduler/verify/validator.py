"""Decides which results of a job are checked, who checks them, and when they count.

Rules:
- every failure is checked, every result of a peer that isn't trusted, and a sample of the others;
- the sample and the checker are drawn after the result is in, and nobody else's run counts. So a
  liar knows neither whether it will be checked, nor can an accomplice volunteer;
- a task under check has a ballot, and one run at a time is asked for, until there is a ruling;
- what nobody disputes goes through its peer's `Escrow`, and is checked anew if that peer is caught
  meanwhile.

No I/O; time and chance are arguments.
"""

from __future__ import annotations

import random
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import Final, NamedTuple

from dht.core.identity import PeerId
from grid.ipc.verification import BATCH_TASKS_MAX, Mode
from grid.protocol.ranges import RangeSet, TaskRange
from grid.scheduler.verify.escrow import LAG_RESULTS, Ballot, Escrow
from grid.scheduler.verify.ruling import DOUBTS, FAILS, Basis, Ruling, Vote, count_owners, rule
from grid.scheduler.verify.trust import Trust
from grid.worker.task_queue import TaskQueue

BALLOTS_MAX: Final = 4096
"""Then no new tasks are begun. Each holds a few results: up to 128 KiB in memory, larger ones on
disk.
"""
PATIENCE_S: Final = 5.0
PATIENCE_TASKS: Final = 6
"""A checker has so many seconds, and so many times a task's duration; then another one is asked."""
DRAW_RESULTS: Final = 2048
"""For each so many results of a peer in a stage, one more neighbour shares a draw. Tiny tasks are
cheaper to check in ranges, and a liar that spoils whole ranges gains 7 lies for 2,048 results.
"""
VARYING_MIN: Final = 3
"""Tasks without agreement after which their whole stage is taken to vary."""


class Conditions(NamedTuple):
    """Of a stage, now. able: the peers that can run it, and their owners. task_s: how long a task
    takes. queued: some of its tasks are yet to be begun.
    """

    able: Mapping[PeerId, bytes]
    task_s: float
    now_s: float
    queued: bool = False


class Decision(NamedTuple):
    """A task's ballot is closed. votes: all its runs. liars: who is quarantined for it."""

    task: int
    ruling: Ruling
    votes: Sequence[Vote]
    liars: Sequence[PeerId] = ()


class Validator:
    """One job's, on its leader `me`. explain: see `rule`."""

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
        """By stage and task."""
        self.open: defaultdict[int, RangeSet] = defaultdict(RangeSet)
        self.disputed: defaultdict[int, RangeSet] = defaultdict(RangeSet)
        """Both by stage: the tasks that have a ballot, and those of them that are to be probed."""
        self.due: defaultdict[PeerId, TaskQueue] = defaultdict(TaskQueue)
        """The checks that each peer is yet to be given."""
        self._me = me
        self._rng = rng
        self._explain = explain
        self._complete_s = now_s + PATIENCE_S  # until then helpers are still arriving
        self._escrows: defaultdict[int, defaultdict[PeerId, Escrow]] = defaultdict(
            lambda: defaultdict(Escrow)
        )
        self._open_count = 0
        self._authored: Counter[PeerId] = Counter()  # ballots without a ruling
        self._disputes: Counter[PeerId] = Counter()
        self._varied: Counter[int] = Counter()

    def varies(self, stage: int) -> bool:
        """Return whether honest machines don't agree on the stage's results."""
        return self._varied[stage] >= VARYING_MIN

    def _trusts(self, peer: PeerId, stage: int) -> bool:
        if self.varies(stage) and self.mode.is_spot:  # where no trust can be earned
            return self.trust.streaks.get(peer, 0) >= 0
        return self.trust.trusts(peer, stage, self.mode) and not self._disputes[peer]

    def room(self, peer: PeerId, stage: int, slots: int) -> int:
        """Return how many new tasks a peer may begin: few while each of them would run twice."""
        if self._open_count >= BALLOTS_MAX:
            return 0
        if self._trusts(peer, stage):
            return BATCH_TASKS_MAX * slots
        return max(0, max(self.mode.probation, 2 * slots) - self._authored[peer])

    def take(self, stage: int, votes: Mapping[int, Vote], now: Conditions) -> list[Decision]:
        """Take one peer's runs of unsettled tasks, by task. Return what is decided by them."""
        ballots = self.ballots.setdefault(stage, {})
        escrows = self._escrows[stage]
        new: list[Ballot] = []
        changed: list[int] = []
        drawn = False
        for task, vote in votes.items():
            ballot = ballots.get(task)
            if ballot is None:
                if len(new) % (1 + escrows[vote.peer].count // DRAW_RESULTS) == 0:
                    drawn = self._rng.random() < self.mode.share
                ballot = ballots[task] = Ballot(task, vote.peer, [])
                new.append(ballot)
                self.open[stage].add(task, task + 1)
                self._open_count += 1
                if not (drawn or vote.failed) and self._trusts(vote.peer, stage):
                    ballot.votes, ballot.ruling = [vote], Ruling(Basis.TRUSTED, [vote])
                    continue
                self._authored[vote.peer] += 1
            elif vote.peer not in ballot.asked or (
                ballot.disputants and not (vote.probed or vote.failed)
            ):
                continue
            vote.probed = bool(ballot.disputants)
            ballot.votes.append(vote)
            ballot.asked = [peer for peer in ballot.asked if peer != vote.peer]
            changed.append(task)
        if new:
            escrows[new[0].author].add(new, now.now_s)
        return self._decide(stage, changed, now)

    def sweep(self, stage: int, now: Conditions) -> list[Decision]:
        """Ask others where a checker is late, gone, or was not to be had."""
        ballots = (each for each in self.ballots[stage].values() if not each.ruling)
        late = [
            each.task
            for each in ballots
            if each.deadline_s < now.now_s or each.checker not in now.able
        ]
        return self._decide(stage, sorted(late), now)

    def close(self, stage: int, task: int) -> list[Vote]:
        """Forget a ballot, and return its runs."""
        ballot = self.ballots[stage].pop(task)
        self._withdraw(stage, task, ballot)
        self.open[stage].remove(task, task + 1)
        self._open_count -= 1
        self._authored[ballot.author] -= not ballot.ruling
        if ballot.disputants:
            self.disputed[stage].remove(task, task + 1)
            self._disputes.subtract(ballot.disputants)
        ballot.held = False
        return ballot.votes

    def forget(self, stage: int) -> None:
        """The stage is over, and has no ballots."""
        for table in (
            self.ballots,
            self.open,
            self.disputed,
            self._escrows,
            self._varied,
            self.trust.watched,
        ):
            table.pop(stage, None)

    def _withdraw(self, stage: int, task: int, ballot: Ballot) -> None:
        if ballot.checker is not None:
            self.due[ballot.checker].remove(stage, task, task + 1)
            ballot.checker = None

    def _decide(self, stage: int, tasks: list[int], now: Conditions) -> list[Decision]:
        """Go on with these ballots, and release what has waited for them."""
        decisions, doubtful = self._advance(stage, tasks, now), []
        escrows, liars = self._escrows[stage], self.trust.quarantined
        more = now.queued and self._open_count < BALLOTS_MAX
        for peer, escrow in escrows.items():
            lag = (
                min(LAG_RESULTS, BALLOTS_MAX // 2 // len(now.able))
                if more and peer in now.able
                else 0
            )
            trusted = self._trusts(peer, stage)
            for ballot in escrow.release(lag, now.now_s, self._disputes[peer] > 0):
                assert ballot.ruling is not None
                if (trusted or ballot.ruling.basis is Basis.AGREED) and not any(
                    vote.peer in liars for vote in ballot.votes
                ):
                    decisions.append(
                        Decision(ballot.task, ballot.ruling, self.close(stage, ballot.task))
                    )
                else:
                    ballot.ruling = None
                    self._authored[peer] += 1
                    doubtful.append(ballot.task)
        return sorted(
            [*decisions, *self._advance(stage, doubtful, now)], key=lambda decision: decision.task
        )

    def _advance(self, stage: int, tasks: list[int], now: Conditions) -> list[Decision]:
        if not tasks:
            return []
        # many machines buy no more checks
        lots = {owner: self._rng.random() for owner in now.able.values()}
        order = sorted(now.able, key=lambda peer: (lots[now.able[peer]], self._rng.random()))
        decisions = []
        for task in tasks:
            ballot = self.ballots[stage][task]
            self._withdraw(stage, task, ballot)
            ruling = self._count(
                stage,
                task,
                ballot,
                [peer for peer in order if peer not in self.trust.quarantined],
                now,
            )
            if ruling is not None:
                liars = self.trust.learn(stage, ruling, self.mode)
                if ruling.basis is Basis.VARIES:
                    self._varied[stage] += all(
                        why not in (*DOUBTS, FAILS) for _, why in ruling.dissent
                    )
                if ballot.held and not (ballot.disputants or ruling.witnesses[0].failed):
                    ballot.ruling, ballot.asked = ruling, []
                    self._authored[ballot.author] -= 1
                else:
                    decisions.append(Decision(task, ruling, self.close(stage, task), liars))
            elif ballot.checker is not None:
                ballot.deadline_s = now.now_s + (
                    PATIENCE_S + PATIENCE_TASKS * now.task_s
                ) * 2 ** len(ballot.asked)
                ballot.asked.append(ballot.checker)
                self.due[ballot.checker].push(TaskRange(stage, task, task + 1))
        return decisions

    def _count(
        self, stage: int, task: int, ballot: Ballot, peers: list[PeerId], now: Conditions
    ) -> Ruling | None:
        """Return a ballot's ruling, or else choose its next checker among these peers, the first
        that suits.
        """
        votes = [vote for vote in ballot.votes if vote.peer not in self.trust.quarantined]
        if not ballot.disputants and any(vote.hash != votes[0].hash for vote in votes):
            ballot.disputants, ballot.asked = [vote.peer for vote in votes], []
            self._disputes.update(ballot.disputants)
            self.disputed[stage].add(task, task + 1)
        if ballot.disputants:
            return self._dispute(ballot, votes, peers, now)
        if count_owners(votes) >= self.mode.quorum:
            return Ruling(Basis.AGREED, votes)
        owners = {vote.owner for vote in votes}
        ballot.checker = min(
            (peer for peer in peers if now.able[peer] not in owners),
            key=ballot.asked.count,
            default=None,
        )
        return None

    def _dispute(
        self, ballot: Ballot, votes: list[Vote], peers: list[PeerId], now: Conditions
    ) -> Ruling | None:
        referee = self._me if self._me in peers else None
        probes = {vote.peer: vote for vote in votes if vote.probed}
        owners = Counter(vote.owner for vote in probes.values())
        right = probes.get(self._me)
        # Who had the leader's result repeats it, which shows that the task is steady; who had
        # another comes last.
        turn = {vote.peer: -1 if right is None or vote.hash == right.hash else 1 for vote in votes}
        enough = len(probes) > 2 * (self.mode.quorum + 1)
        left = [peer for peer in peers if peer not in probes and (peer == referee or not enough)]
        final = all(peer in ballot.asked for peer in left) and now.now_s >= self._complete_s
        votes.sort(key=lambda vote: -self.trust.streaks.get(vote.peer, 0))
        ruling = rule(votes, self.mode.quorum, referee, final, self._explain)
        if ruling is None and left:
            ballot.checker = min(
                left,
                key=lambda peer: (
                    peer != referee,
                    ballot.asked.count(peer),
                    owners[now.able[peer]],
                    turn.get(peer, 0),
                ),
            )
        return ruling
