"""Helps with jobs that other peers lead: looks for work while slots are free, takes grants, keeps a
workspace for each job.

- A job's workspace is opened when its first grant arrives. It is kept until the job is over, or no
  leader of it was heard for JOB_FORGET_S. When another peer leads, the workspace goes on as it is.
- A job that can't run here, since its packages can't be installed for example, is left alone for a
  while, longer each time: the disk may have room again, or the network be back. Each leader is told
  why once.
- When this peer comes to lead a job that it helps with, it closes the workspace and hands over what
  it has finished.
"""

from __future__ import annotations

import logging
import math
import random
from collections.abc import Callable
from typing import TYPE_CHECKING, NamedTuple

import trio

from dht.core.identity import BadSignature, Identity, PeerId
from dht.supervision import Nursery
from grid.protocol import features, limits
from grid.protocol.codec import CodecError
from grid.protocol.errors import BlobLostError, PeerError, RefusedError, cause_of, in_one_line
from grid.protocol.gossip.job_board import Entry, JobBoard
from grid.protocol.job import JobId, first_leader
from grid.protocol.messages import (
    Claims,
    Completed,
    FindBlob,
    Give,
    GrantTaken,
    Holders,
    JobsWanted,
    Message,
    Needs,
    Nothing,
    Steal,
    decode,
    encode,
)
from grid.protocol.sealing import unseal
from grid.protocol.signed import Signed, check_grant
from grid.storage.job_blobs import JobData, Task
from grid.transport.errors import TransportError
from grid.worker.processes.watch import LimitError
from grid.worker.stealing.remote_scheduler import RemoteScheduler
from grid.worker.stealing.steal_policy import Ask, StealPolicy
from grid.worker.workspace import Services, open_workspace

if TYPE_CHECKING:
    from grid.transport.mesh import Mesh
    from grid.transport.outgoing import OutgoingQueue

GRANT_AGE_S_MAX = 1.0
"""A grant waits so long for its workspace. Then it is declined: while files or packages are on
their way here, others can run its tasks.
"""
RETRY_LIMIT_S = 4.0
"""After a job took too much here. A task that no other machine takes fails at its fourth try."""
RETRY_S_MIN = 30.0
RETRY_S_MAX = 3600.0
"""A job that can't run here is tried again after the one, then twice as long, up to the other."""
INSTALLING_TOLD_S = limits.LEASE_S - GRANT_AGE_S_MAX
"""How often a leader is told that its job's packages are being installed here."""
log = logging.getLogger(__name__)


class _Answer(NamedTuple):
    granted: bool = False
    hints: tuple[PeerId, ...] = ()
    """Who may have work."""
    parked: bool = False
    """Whether the peer will say so when it has work."""


class Unfit(NamedTuple):
    """Why a job can't run here, and when to try again."""

    reason: str
    pause_s: float
    until_s: float


class HelpedJob:
    """One job helped here."""

    leader: PeerId
    branch: bytes
    epoch: int

    def __init__(self, entry: Entry, key: bytes) -> None:
        self.key = key
        self.remote: RemoteScheduler | None = None
        self.follow(entry)
        self.scope = trio.CancelScope()
        self.ready = trio.Event()
        self.leaving = trio.Event()
        self.closed = trio.Event()
        self.collected: list[Message] = []

    def follow(self, entry: Entry) -> None:
        """Work for the peer that leads now."""
        self.leader, self.branch, self.epoch = (
            entry.leader,
            entry.announcement.branch.name,
            entry.announcement.epoch,
        )
        if self.remote is not None:
            self.remote.follow(self.leader, self.branch, self.epoch)


class Helper:
    """All jobs helped here."""

    def __init__(
        self,
        services: Services,
        identity: Identity,
        board: JobBoard,
        mesh: Mesh,
        outgoing: OutgoingQueue,
        nursery: Nursery,
        rng: random.Random,
        leads: Callable[[JobId], bool],
    ) -> None:
        self.jobs: dict[JobId, HelpedJob] = {}
        self.unfit: dict[JobId, Unfit] = {}
        self._services = services
        self._identity = identity
        self._board = board
        self._mesh = mesh
        self._outgoing = outgoing
        self._nursery = nursery
        self._leads = leads
        self._retired: set[JobId] = set()
        """Jobs that this peer leads, or is about to."""
        self._told: dict[JobId, tuple[PeerId, bytes, int]] = {}
        """The last leadership that was told that a job can't run here."""
        self._rng = rng
        self._policy = StealPolicy(rng)
        self._wake = trio.lowlevel.ParkingLot()
        services.slots.on_free.append(self._slots_free)

    # ---- news ----

    def heard(self, job: JobId, entry: Entry) -> None:
        """Take in news of a job that another peer leads."""
        if not entry.live:
            self.over(job)
            return
        if job in self._retired or self._leads(job) or entry.leader == self._services.me:
            return
        if self._services.refusal(entry.spec):
            self.over(job)
            return
        if job in self.unfit and trio.current_time() < self.unfit[job].until_s:
            self._tell_unfit(job, entry)
            return
        helped = self.jobs.get(job)
        if helped is not None:
            helped.follow(entry)
        self._policy.job_known(job, entry.leader, entry.announcement.work, trio.current_time())
        self._wake.unpark_all()

    def needed(self, peer: PeerId, message: Needs) -> None:
        """Take in a job's needs, and stop helping if this peer lacks one. Raises RefusedError."""
        entry = self._board.get(JobId(message.job))
        if entry is None or entry.leader != peer:
            raise RefusedError("only a job's leader may say what it needs")
        self._board.needs.add(entry.spec, message.needs)
        if self._services.refusal(entry.spec):
            self.over(JobId(message.job))

    def grants(self, job: bytes) -> tuple[Signed, ...]:
        """Return a chain of grants that shows that this peer works for a job; () if it doesn't."""
        helped = self.jobs.get(JobId(job))
        return helped.remote.intake.chains.show(self._rng) if helped and helped.remote else ()

    def idle_because(self) -> str:
        """Return why this peer runs no tasks of a job that others run; "" if it can."""
        for name in self._services.installing.values():
            return f"installing the packages of {name}"
        for job, unfit in reversed(self.unfit.items()):
            entry = self._board.get(job)
            if entry is not None and entry.live:
                return f"can't run {entry.spec.name}: {unfit.reason}"
        return ""

    def over(self, job: JobId) -> None:
        """The job has ended: close its workspace."""
        self._retired.discard(job)
        self._policy.job_gone(job)
        helped = self.jobs.get(job)
        if helped is not None:
            helped.scope.cancel()

    def poked(self, job: JobId, by: PeerId) -> None:
        """A peer has work of this job again."""
        self._policy.poked(job, by, trio.current_time())
        self._wake.unpark_all()

    def up(self, peer: PeerId) -> None:
        """A connection stands."""
        for helped in self.jobs.values():
            if helped.leader == peer and helped.remote is not None:
                helped.remote.reconnected()

    def down(self, peer: PeerId) -> None:
        """A connection has ended."""
        for helped in self.jobs.values():
            if helped.remote is not None:
                helped.remote.granter.lost(peer)
                if helped.leader == peer:
                    helped.remote.disconnected()

    # ---- leading instead ----

    def retire(self, job: JobId) -> None:
        """This peer is about to lead the job: don't help with it until `resume`."""
        self._retired.add(job)
        self._policy.job_gone(job)

    async def hand_over(self, job: JobId) -> list[Message]:
        """Retire, and close the job's workspace. Return all that was finished and no leader has
        acknowledged, signed, and before it what tells of the blobs that tasks stored.

        Large results in it are blobs of this peer's store.
        """
        self.retire(job)
        helped = self.jobs.get(job)
        if helped is None:
            return []
        helped.leaving.set()
        if helped.remote is None:
            helped.scope.cancel()  # its workspace is still being opened: it has finished nothing
        await helped.closed.wait()
        return helped.collected

    def resume(self, job: JobId) -> None:
        """This peer's leadership has ended without an outcome: help the peer that leads."""
        self._retired.discard(job)
        entry = self._board.get(job)
        if entry is not None:
            self.heard(job, entry)

    # ---- asking for work ----

    def _slots_free(self) -> None:
        if self._policy.jobs():
            self._wake.unpark_all()

    def _wanted(self, job: JobId) -> int:
        """Return how many slots could run tasks of this job now."""
        slots = self._services.slots
        if slots.draining or slots.total == 0:
            return 0
        helped = self.jobs.get(job)
        if helped is not None and helped.remote is not None:
            low = helped.remote.runner.remaining_s() < limits.STEAL_LOW_WATER_S * slots.total
            return slots.total if low else 0
        queued = sum(min(runner.queue.total, slots.total) for runner in slots.runners)
        return max(0, slots.free - queued)

    async def run(self) -> None:
        """Ask for work whenever there is room, until cancelled."""
        while True:
            decision = self._policy.next(trio.current_time(), self._wanted)
            if isinstance(decision, Ask):
                self._nursery.start_soon(self._ask, decision)
                continue
            with trio.move_on_at(decision.until_s if decision.until_s is not None else math.inf):
                await self._wake.park()

    async def _ask(self, ask: Ask) -> None:
        answer = _Answer()
        entry = self._board.get(ask.job)
        leadership = entry and (entry.leader, entry.announcement.epoch)
        try:
            answer = await self._steal(ask)
        except (
            TransportError,
            PeerError,
            BadSignature,
            CodecError,
            OSError,
            trio.TooSlowError,
        ) as error:
            log.debug(
                "no work of job %s from %s: %s", ask.job.hex()[:8], ask.victim.hex()[:8], error
            )
        finally:
            now_s = trio.current_time()
            entry = self._board.get(ask.job)
            if leadership != (entry and (entry.leader, entry.announcement.epoch)):
                # what the earlier leader said or didn't is no reason to leave the present one alone
                pass
            elif answer.granted:
                self._policy.granted(ask.job, now_s)
            else:
                self._policy.refused(ask.job, answer.hints, now_s, answer.parked)
            self._wake.unpark_all()

    async def _steal(self, ask: Ask) -> _Answer:
        entry = self._board.get(ask.job)
        if entry is None or not entry.live:
            self.over(ask.job)
            return _Answer()
        if trio.current_time() - entry.heard_s > limits.JOB_FORGET_S:
            self._policy.job_gone(ask.job)  # until there is news of it again
            return _Answer()
        helped = self.jobs.get(ask.job)
        if helped is not None and helped.remote is not None:
            steal = helped.remote.ask(ask.slots)
        else:
            slots = self._services.slots
            tags = tuple(sorted(slots.tags))
            steal = Steal(
                ask.job, entry.announcement.epoch, ask.slots, tags, memory_bytes=slots.memory_bytes
            )
        answer = decode(await self._mesh.request(ask.victim, encode(steal), limits.STEAL_TIMEOUT_S))
        if isinstance(answer, Needs) and answer.give is not None:
            # An honest peer grants nothing that needs more than this one has. Such a claim isn't
            # remembered, or any helper could keep this peer from the job for good.
            if any(name not in self._board.needs.own for name in answer.needs):
                self._decline(ask, answer.give, steal.epoch)
                return _Answer()
            self._board.needs.add(entry.spec, answer.needs)
            answer = answer.give
        if isinstance(answer, Nothing):
            # until then only the leader is believed
            silent = trio.current_time() - entry.heard_s > 2 * limits.ANNOUNCE_S
            believed = entry.holders if silent else (entry.leader,)
            if answer.state == "final" and ask.victim in believed and not self._leads(ask.job):
                self._board.close(ask.job)
                self.over(ask.job)
                return _Answer()
            self._policy.paced(ask.job, answer.pause_ms / 1e3)
            if answer.fence > steal.epoch:
                self._outgoing.post(ask.victim, JobsWanted())
            return _Answer(
                False,
                tuple(PeerId(hint) for hint in answer.hints[: limits.HINTS_MAX]),
                answer.parked,
            )
        if (
            not isinstance(answer, Give)
            or ask.job in self._retired
            or self._leads(ask.job)
            or self._services.refusal(entry.spec)
        ):
            return _Answer()
        helped = self._open(ask.job, self._board.get(ask.job) or entry, answer.key)
        with trio.move_on_after(GRANT_AGE_S_MAX):
            await helped.ready.wait()
        if helped.remote is None or helped.leaving.is_set() or self.jobs.get(ask.job) is not helped:
            self._decline(ask, answer, steal.epoch)
            await self._until_ready(ask.job, helped)
            return _Answer()
        try:
            await helped.remote.take(ask.victim, answer)
        except RefusedError:  # its chain may begin with a leader of whom this peer never heard
            self._decline(ask, answer, steal.epoch)
            raise
        return _Answer(granted=True)

    def _decline(self, ask: Ask, give: Give, epoch: int) -> None:
        grant, _ = check_grant(give.grant, ask.victim, self._services.me, ask.job, epoch)
        self._outgoing.post(ask.victim, GrantTaken(ask.job, grant.number, declined=True))

    # ---- workspaces ----

    def _open(self, job: JobId, entry: Entry, key: bytes) -> HelpedJob:
        helped = self.jobs.get(job)
        if helped is None:
            unseal(entry.spec, key)  # a wrong key is its giver's fault, not the job's
            helped = self.jobs[job] = HelpedJob(entry, key)
            self._nursery.start_soon(self._help, job, entry, helped)
        return helped

    async def _until_ready(self, job: JobId, helped: HelpedJob) -> None:
        while not helped.ready.is_set():
            with trio.move_on_after(INSTALLING_TOLD_S):
                await helped.ready.wait()
            if job in self._services.installing:
                self._outgoing.post(
                    helped.leader, Claims(job, helped.epoch, (), 0, 0, installing=True)
                )

    async def _help(self, job: JobId, entry: Entry, helped: HelpedJob) -> None:
        """Keep a workspace for the job until it is over."""
        try:
            with helped.scope:
                await self._serve(job, entry, helped)
        # the job's own trouble here: its leader is told, this peer goes on
        except Exception as error:
            reason = in_one_line(error)
            log.warning(
                "job %s can't run here: %s",
                job.hex()[:8],
                reason,
                exc_info=not isinstance(cause_of(error), PeerError),
            )
            if _passing(error):
                self._refuse(job, entry, reason)
            else:
                before = self.unfit.pop(job, None)
                first_s = RETRY_LIMIT_S if isinstance(cause_of(error), LimitError) else RETRY_S_MIN
                pause_s = min(2 * before.pause_s, RETRY_S_MAX) if before is not None else first_s
                self.unfit[job] = Unfit(reason, pause_s, trio.current_time() + pause_s)
                while len(self.unfit) > limits.JOBS_KNOWN_MAX:
                    self._told.pop(next(iter(self.unfit)), None)
                    self.unfit.pop(next(iter(self.unfit)))
                self._policy.job_gone(job)
                self._tell_unfit(job, entry)
        finally:
            helped.ready.set()
            helped.closed.set()
            self.jobs.pop(job, None)
            self._services.slots.fill()

    def _tell_unfit(self, job: JobId, entry: Entry) -> None:
        """Tell the leader why the job can't run here, once."""
        leadership = entry.leader, entry.announcement.branch.name, entry.announcement.epoch
        if self._told.get(job) != leadership:
            self._told[job] = leadership
            self._refuse(job, entry, self.unfit[job].reason)

    def _refuse(self, job: JobId, entry: Entry, reason: str) -> None:
        self._outgoing.post(
            entry.leader,
            Claims(job, entry.announcement.epoch, (), 0, 0, (), reason[: limits.TEXT_MAX]),
        )

    async def _serve(self, job: JobId, entry: Entry, helped: HelpedJob) -> None:
        services = self._services

        async def ask(blob: bytes, task: Task | None = None) -> Holders:
            question = encode(FindBlob(job, blob, task))
            try:
                answer = decode(
                    await self._mesh.request(helped.leader, question, limits.STEAL_TIMEOUT_S)
                )
            except (TransportError, CodecError, trio.TooSlowError):
                answer = None
            return answer if isinstance(answer, Holders) else Holders((), again=True)

        async def recover(task: Task | None, blob: bytes) -> None:
            if task is not None and (await ask(blob, task)).again:
                remote.give_back(task)

        async def find(blob: bytes) -> list[PeerId]:
            found = [PeerId(peer) for peer in (await ask(blob)).peers]
            known = self._board.get(job)
            holders = known.holders[: limits.HOLDERS_MAX] if known is not None else ()
            return [
                peer
                for peer in dict.fromkeys([*found, helped.leader, *holders])
                if peer != services.me
            ]

        data = JobData(job, services.store, services.fetcher, find)
        data.recover = recover
        leader, branch, epoch = helped.leader, helped.branch, helped.epoch
        verified = bool(entry.spec.options.verify)
        remote = RemoteScheduler(
            job, epoch, leader, data, self._identity, services.me, self._outgoing, branch, verified
        )
        remote.predates_needs = self._predates_needs
        async with (
            trio.open_nursery() as nursery,
            open_workspace(
                job, entry.spec, services, remote, data, epoch, nursery, key=helped.key
            ) as workspace,
        ):
            self.unfit.pop(job, None)
            self._told.pop(job, None)
            remote.attach(workspace.runner)
            remote.intake.leaders.append((first_leader(entry.spec), 1))
            # it may have changed meanwhile
            remote.follow(helped.leader, helped.branch, helped.epoch)
            helped.remote = remote
            helped.ready.set()
            async with trio.open_nursery() as sending:
                sending.start_soon(remote.run)
                await self._watch(job, helped, remote)
                sending.cancel_scope.cancel()
            if helped.leaving.is_set():
                workspace.runner.closed = True
                helped.collected = [*remote.stored(), *await self._collect(remote)]
            nursery.cancel_scope.cancel()

    def _predates_needs(self, peer: PeerId) -> bool:
        hello = self._mesh.hello(peer)
        return hello is not None and features.NEEDS not in hello.features

    async def _collect(self, remote: RemoteScheduler) -> list[Completed]:
        try:
            return await remote.completions.collect()
        except (PeerError, OSError) as error:  # a full disk: these tasks run again
            log.warning(
                "finished results of job %s can't be kept: %s",
                remote.job.hex()[:8],
                in_one_line(error),
            )
            return remote.completions.unacknowledged()

    async def _watch(self, job: JobId, helped: HelpedJob, remote: RemoteScheduler) -> None:
        """Return when the job is over, handed over, or without a leader for too long."""
        while not helped.leaving.is_set():
            with trio.move_on_after(limits.HEARTBEAT_S):
                await helped.leaving.wait()
            entry = self._board.get(job)
            if entry is None or not entry.live:
                return
            if trio.current_time() - max(remote.heard_s, entry.heard_s) > limits.JOB_FORGET_S:
                self._policy.job_gone(job)
                return


def _passing(error: BaseException) -> bool:
    """Whether it may go well next time: a blob or its holder could not be reached."""
    if isinstance(error, BaseExceptionGroup):
        return all(_passing(each) for each in error.exceptions)
    return isinstance(error, TransportError | BlobLostError | trio.TooSlowError)
