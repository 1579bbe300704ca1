"""Deliberate bugs, which show that the simulation's checkers can detect real ones.

Each bug is a context manager that temporarily patches the product's code to change a single
decision. Simulations that run under it must report a violation. `WHERE` names a scenario in which
each bug can do harm.
"""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractContextManager
from typing import Any

import trio

from grid.peer.archive.archive import Archive
from grid.peer.kept.repair import Repair
from grid.peer.takeover.minority_failures import MinorityFailures
from grid.protocol import branches
from grid.replication.raft.base import Role
from grid.replication.raft.effects import BecameLeader, Change
from grid.replication.raft.messages import AppendEntries, config_of
from grid.replication.raft.raft import Raft
from grid.replication.raft_loop import RaftLoop
from grid.replication.recovery import QuorumRecovery
from grid.replication.replica import Replica
from grid.replication.state.events import Output
from grid.scheduler.replay.matching import RecordMatcher
from grid.scheduler.tasks.claims import ClaimTable
from grid.worker.sharing.gpus import Gpus
from grid.worker.stealing.remote_scheduler import RemoteScheduler
from simulations.doubles.disk import LifeDisk


@contextlib.contextmanager
def _replaced(owner: Any, name: str, value: Any) -> Iterator[None]:
    before = owner.__dict__[name]
    setattr(owner, name, value)
    try:
        yield
    finally:
        setattr(owner, name, before)


def drops_fsync() -> AbstractContextManager[None]:
    """Journals report a write as durable while it is still only in the kernel's cache."""

    def fsync(self: LifeDisk, fd: int) -> None:
        self._check()

    return _replaced(LifeDisk, "fsync", fsync)


def ignores_an_epoch() -> AbstractContextManager[None]:
    """A replica accepts log entries from a deposed leader."""
    answer: Callable[..., None] = Raft._answer_stale

    def stale(self: Raft, sender: Any, message: Any) -> None:
        if isinstance(message, AppendEntries) and self.role is Role.FOLLOWER:
            self._append_entries(sender, message)
        else:
            answer(self, sender, message)

    return _replaced(_home(Raft, "_answer_stale"), "_answer_stale", stale)


def commits_earlier_epochs() -> AbstractContextManager[None]:
    """A leader commits an entry from an earlier epoch (Raft term) just because a majority has
    it.
    """

    def committable(self: Raft, index: int) -> bool:
        return True

    return _replaced(_home(Raft, "_committable"), "_committable", committable)


@contextlib.contextmanager
def changes_before_noop() -> Iterator[None]:
    """A leader changes the replicas at once, before an entry of its own epoch is committed."""
    do: Callable[..., Awaitable[None]] = RaftLoop._do

    def own_commit(self: Raft) -> bool:
        return True

    async def hasty(self: RaftLoop, effect: Any, take: Any) -> None:
        await do(self, effect, take)
        if isinstance(effect, BecameLeader):
            config = self.raft.log.config
            others = [node for node in config.voters if node != self.raft.node]
            if len(others) > 1:
                self.push(Change(config_of(set(config.voters) - {others[0]}, config.learners)))

    with (
        _replaced(_home(Raft, "_own_commit"), "_own_commit", own_commit),
        _replaced(RaftLoop, "_do", hasty),
    ):
        yield


def votes_twice() -> AbstractContextManager[None]:
    """A follower votes for every candidate, even if it has already voted in that term."""

    def free_to_vote(self: Raft, candidate: Any) -> bool:
        return self.vote in (None, candidate) or self.role is Role.FOLLOWER

    return _replaced(_home(Raft, "_free_to_vote"), "_free_to_vote", free_to_vote)


def releases_early() -> AbstractContextManager[None]:
    """A leader shows the script's output at once, before the output is committed to the log."""
    propose: Callable[..., int] = Replica.propose

    def early(self: Any, proposed: Any, patient: bool = False) -> int:
        number = propose(self, proposed, patient)
        held = self._hooks.jobs.hosted_job(self.job)
        for event in proposed:
            if isinstance(event, Output) and held is not None:
                held.output.write_at(event.fd, event.at, event.data)
        return number

    return _replaced(Replica, "propose", early)


def requeues_claimed() -> AbstractContextManager[None]:
    """A leader queues tasks again although other peers report that they hold those tasks."""
    sweep: Callable[..., Any] = ClaimTable.sweep

    def forgetful(self: ClaimTable, missing: Any, own: Any, now_s: float) -> Any:
        held, self._held = self._held, {}
        try:
            return sweep(self, missing, own, now_s)
        finally:
            self._held = held

    return _replaced(ClaimTable, "sweep", forgetful)


def frees_idle_gpus() -> AbstractContextManager[None]:
    """A machine gives away the GPU of an idle worker, and lets that worker live."""
    take: Callable[..., Any] = Gpus.take

    def careless(self: Gpus, *asked: Any) -> Any:
        self.release(lease for lease in self.leases if lease.is_spare)
        return take(self, *asked)

    return _replaced(Gpus, "take", careless)


def keeps_answers() -> AbstractContextManager[None]:
    """A helper offers a new leader results that rest on answers of actors which the log lacks."""
    return _replaced(RemoteScheduler, "forget_answers", lambda self: None)


def matches_whole_segments() -> AbstractContextManager[None]:
    """A replay recognizes dependent calls only if they are batched as in the earlier run."""
    return _replaced(RecordMatcher, "_is_call", lambda self, stage, count, data: False)


def spreads_minority_failures() -> AbstractContextManager[None]:
    """A failure that was reached without the majority counts like any other."""

    async def weigh(self: MinorityFailures, recorder: Any) -> None:
        await trio.lowlevel.checkpoint()

    return _replaced(MinorityFailures, "weigh", weigh)


def never_repairs() -> AbstractContextManager[None]:
    """An ended job's files get no further copies, not even when their last keeper leaves."""

    async def meet(self: Repair, *arguments: Any) -> list[Any]:
        await trio.lowlevel.checkpoint()
        return []

    return _replaced(Repair, "_meet", meet)


def limits_outages() -> AbstractContextManager[None]:
    """A replica opens no branch once the list of ancestors is full."""
    branch: Callable[..., Awaitable[None]] = QuorumRecovery._branch

    async def limited(self: QuorumRecovery, *arguments: Any) -> None:
        if len(self._replica.branch.ancestors) < branches.DEPTH_MAX:
            await branch(self, *arguments)

    return _replaced(QuorumRecovery, "_branch", limited)


def keeps_removals_secret() -> AbstractContextManager[None]:
    """A machine that was away during a job's removal is never told of it."""
    return _replaced(Archive, "notices", lambda self, jobs: iter(()))


def _home(kind: type, name: str) -> type:
    """Return the class that defines the method `name`, which is `kind` or one of its bases."""
    return next(each for each in kind.__mro__ if name in each.__dict__)


BUGS: dict[str, Callable[[], AbstractContextManager[None]]] = {
    "drops an fsync": drops_fsync,
    "ignores an epoch": ignores_an_epoch,
    "commits an earlier epoch's entry by counting copies": commits_earlier_epochs,
    "changes replicas before the no-op": changes_before_noop,
    "votes twice": votes_twice,
    "releases stdout early": releases_early,
    "requeues a claimed range": requeues_claimed,
    "frees the GPU of an idle worker": frees_idle_gpus,
    "keeps results that rest on an actor's lost answers": keeps_answers,
    "forgets dependent calls that are batched differently": matches_whole_segments,
    "lets a minority failure end the job everywhere": spreads_minority_failures,
    "never repairs an ended job's files": never_repairs,
    "survives only a few outages": limits_outages,
    "keeps a removal from machines that were away": keeps_removals_secret,
}
WHERE: dict[str, str] = {
    "drops an fsync": "blackout",
    "ignores an epoch": "oneway",
    "commits an earlier epoch's entry by counting copies": "elections",
    "changes replicas before the no-op": "leaders",
    "votes twice": "elections",
    "releases stdout early": "leaders",
    "requeues a claimed range": "quiet",
    "frees the GPU of an idle worker": "gpus",
    "keeps results that rest on an actor's lost answers": "actors",
    "forgets dependent calls that are batched differently": "pipeline",
    "lets a minority failure end the job everywhere": "everything",
    "never repairs an ended job's files": "everything",
    "survives only a few outages": "everything",
    "keeps a removal from machines that were away": "everything",
}
