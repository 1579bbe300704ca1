"""Finds work for this machine's spare capacity by stealing tasks of jobs that other machines lead.

**The problem.** A job's tasks start out on its leader. Other peers differ in speed, serve several
jobs, and may join or vanish at any time. The leader can't know in advance how much work each of
them should get.

**The approach.** Idle peers pull work. A peer learns of running jobs from their leaders'
announcements. When it has free slots (units of capacity), it sends a `Steal` request to a job's
leader. The answer is either a grant, which is a signed list of tasks, or `Nothing`. A leader that
has nothing left names other peers that may still have queued tasks, and the peer asks those next. A
peer sends its next request shortly before its queue runs dry. That way it stays busy while it waits
for the answer. A faster peer empties its queue sooner, so it asks more often and gets more tasks. A
peer whose slots are all busy asks for another job's tasks when that job's turn has come (see
`grid.worker.sharing.bids`). A leader without tasks holds an idle helper's request until it has
some, so a single call costs one round trip.

**The invariant.** A helper (a peer that runs tasks for another leader) keeps a grant only if it is
ready to run the tasks. Preparing the job's workspace, meaning its code, packages and processes, can
take minutes. If the workspace is not ready within `GRANT_AGE_S_MAX`, the helper declines the grant,
so that other peers can run those tasks meanwhile.

**An example.** Peer B is idle and hears of a job on peer A. It asks A, receives tasks 500 to 999,
and starts to install the job's packages. After a second it declines the grant, and A queues the
tasks again. When the installation ends, B asks again. A's queue is empty by then, so A refers B to
peer C, which grants B half of its own queue.

**The parts.** `StealPolicy` decides whom to ask and when, and `Helper.run` sends its requests.
`workspaces.py` opens and closes the workspaces in which the granted tasks run. The *board* has each
job's latest announcement, as an `Entry`. An *epoch* is a Raft term.

Further rules:

- A machine that lacks the folder of a job with `--in-place` says so as soon as it hears of the job.
- A machine that *rests* (runs no tasks, as when paused) returns its waiting tasks to their leaders.
  A *borrowed* machine, which leaves at a set time, returns those that it would not finish by then.
- When this peer begins or ceases to lead a job, the workspace that it has is *retired*: it finishes
  the tasks that its workers have, offers their results to whichever peer leads, even this one, and
  then closes. New tasks and the script get a new workspace, whose /tmp has no earlier run's files.
  A workspace is also retired if a new leader's grant would kill a long task in it (`intake.py`).
"""

from __future__ import annotations

import logging
import math
import random
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, NamedTuple

import trio
from msgspec.structs import replace

from dht.core.identity import BadSignature, Identity, PeerId, short_id
from dht.supervision import Nursery
from grid.ipc.release import upgrade_command
from grid.protocol import limits
from grid.protocol.codec import CodecError
from grid.protocol.errors import PeerError, RefusedError
from grid.protocol.gossip.job_board import Entry, JobBoard
from grid.protocol.job import PENDING, JobId
from grid.protocol.job_needs import can_help_older_leader, release_in, suffices
from grid.protocol.messages import (
    FindBlob,
    Give,
    GrantTaken,
    Holders,
    JobsWanted,
    Message,
    Needs,
    Nothing,
    Relay,
)
from grid.protocol.signed import Signed, check_grant
from grid.transport.errors import TransportError
from grid.worker.in_place.marker import FolderError, Interruption, Marker
from grid.worker.sharing.bids import Bid
from grid.worker.sharing.turns import Party
from grid.worker.stealing.intake import RegroupedError
from grid.worker.stealing.loopback import Loopback
from grid.worker.stealing.steal_policy import Ask, StealPolicy
from grid.worker.stealing.workspaces import GRANT_AGE_S_MAX, LEADERLESS_S, Term, Workspaces, request
from grid.worker.workspace import Services
from grid.worker.workspace_builder import has_plain_tasks

if TYPE_CHECKING:
    from grid.transport.mesh import Mesh
    from grid.transport.outgoing import OutgoingQueue

__all__ = ["LEADERLESS_S", "Helper", "Term"]

AHEAD_PAUSE_S = 1.0
"""In a job with many helpers, a peer without a free slot asks for no tasks this soon after a grant.

The shortest tasks finish first, so at first a queue seems much shorter than it is. Without the
pause, every helper would keep asking the leader, and would get only a few tasks each time.
"""
TOO_LONG_PAUSE_S = 30.0
"""A borrowed machine asks for no tasks of a job for this long after it has returned some that it
would not finish. The job's later tasks may be shorter.
"""
NO_ROOM_PAUSE_S = 5.0
"""No tasks of a job are requested for this long after some were returned for lack of disk space."""
log = logging.getLogger(__name__)


class _Answer(NamedTuple):
    """The outcome of one request for work."""

    granted: bool = False
    hints: tuple[PeerId, ...] = ()
    """Other peers that may have work, according to the peer that was asked."""
    parked: bool = False
    """True if the peer that was asked has promised to notify this peer when it has work."""
    was_held: bool = False


class Helper:
    """The part of a peer that asks other peers for work and runs their jobs' tasks."""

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
        self.loopback = Loopback(services.me, outgoing, mesh, nursery)
        """Like `outgoing`, but it also delivers to this peer itself, in case it becomes leader."""
        self.find_here: Callable[[FindBlob], Awaitable[Holders]]
        """Finds a blob's holders if this peer is the job's leader. `JobMessages` assigns it."""
        self._workspaces = workspaces = Workspaces(
            services,
            identity,
            board,
            mesh,
            outgoing,
            self.loopback,
            nursery,
            find_here=lambda question: self.find_here(question),
            stop_asking=self._stop_asking,
        )
        self.jobs = workspaces.jobs
        self.retired = workspaces.retired
        self.unfit = workspaces.unfit
        self.workspaces = workspaces.of_job
        self.remotes = workspaces.remotes
        self.inherit = workspaces.inherit
        self._services = services
        self._slots = services.slots
        self._board = board
        self._mesh = mesh
        self._outgoing = outgoing
        self._nursery = nursery
        self._leads = leads
        self._leading: set[JobId] = set()
        """The jobs that this peer leads or is about to lead, and therefore does not help with."""
        self._rng = rng
        self._policy = StealPolicy(rng, lambda: mesh.neighbours(), self._may_stand)
        self._bids: dict[JobId, Bid] = {}
        """A bid for each job that the policy knows. A bid competes for a free slot on behalf of
        tasks that are still elsewhere. When it wins, it *holds* the slot empty during our request.
        `slots.fill()` lets other tasks have the slot again once the request is over.
        """
        self._wake = trio.lowlevel.ParkingLot()
        self._slots.on_free.append(self._slots_free)

    # ---- events from other peers ----

    def handle(self, job: JobId, peer: PeerId, message: Message) -> None:
        """Pass a message to the workspaces that it may concern. Raises RefusedError."""
        remotes = self.remotes(job)
        # A `Relay` is the leader's message for the one worker that its `token` names. If that is
        # gone, the newest workspace gets it.
        if isinstance(message, Relay):
            remotes = [
                remote
                for remote in remotes
                if any(worker.token == message.token for worker in remote.runner.workers)
            ] or remotes[-1:]
        for remote in remotes:
            remote.handle(peer, message)

    def heard(self, job: JobId, entry: Entry) -> None:
        """Handle a job's announcement, and start asking for its tasks if the job can run here."""
        if not entry.live or self._services.refusal(entry.spec):
            self.over(job)
            return
        if self._would_be_misread(entry):
            self.over(job)
            if self._slots.total and entry.announcement.state != PENDING:
                command = upgrade_command([self._services.name_of(entry.leader)])
                why = f"the job's leader has an older release. To upgrade it, type: {command}"
                self._workspaces.refuse(job, entry, why)
            return
        if job in self._leading or self._leads(job) or entry.leader == self._services.me:
            return
        for helped in self.workspaces(job):
            helped.follow(Term.of(entry))
        if job in self.unfit and trio.current_time() < self.unfit[job].until_s:
            self._workspaces.report_unfit(job, entry)
            return
        if entry.announcement.state == PENDING and job not in self.jobs:
            # The job is still queued, so it has no tasks to ask for.
            self._stop_asking(job)
            return
        # Under `--verify`, a job fails if its leader knows of no machine that could check results.
        # A machine that is only busy for the moment must therefore make itself known.
        slots = self._slots
        must_greet = bool(entry.spec.options.verify and slots.total and not slots.draining)
        has_work = entry.announcement.work
        self._policy.job_known(
            job, entry.leader, entry.announcement.epoch, has_work, trio.current_time(), must_greet
        )
        if job not in self._bids:
            bid = Bid(Party.of(job, entry.spec), lambda: self._would_ask(job))
            self._bids[job] = slots.bids[bid.party] = bid
            if slots.total and (marker := self._services.marker(job, entry.spec)):
                self._nursery.start_soon(self._look_for_folder, job, entry, marker)
            if entry.spec.lock and has_plain_tasks(entry.spec) and slots.open_to(bid.party):
                self._nursery.start_soon(self._workspaces.install_early, job, entry)
        self._wake.unpark_all()

    def _would_be_misread(self, entry: Entry) -> bool:
        """Return True if the job's leader is known to be too old for this machine's results."""
        hello = self._mesh.hello(entry.leader)
        is_older = hello is not None and self._board.needs.is_older(hello.version)
        return is_older and not can_help_older_leader(entry.spec)

    async def _look_for_folder(self, job: JobId, entry: Entry, marker: Marker) -> None:
        """Tell the leader early if this machine lacks the folder of a job with `--in-place`."""
        try:
            # We read the folder's marker only to see whether that fails. After an `Interruption`,
            # this machine may go on.
            await marker.holders()
        except FolderError as error:
            if job in self._bids and job not in self.jobs and not isinstance(error, Interruption):
                self._workspaces.set_unfit(job, entry, error)

    def needed(self, peer: PeerId, message: Needs) -> None:
        """Record a job's needs, and stop helping if it needs a later release.

        Raises RefusedError if `peer` is not the job's leader.
        """
        entry = self._board.get(JobId(message.job))
        if entry is None or entry.leader != peer:
            raise RefusedError("only a job's leader may declare what the job needs")
        self._board.needs.add(entry.spec, message.needs)
        if self._services.refusal(entry.spec):
            self.over(JobId(message.job))

    def grants(self, job: bytes) -> tuple[Signed, ...]:
        """Return a chain of grants that proves that this peer helps with a job, or () if none."""
        chains = (remote.intake.chains.show(self._rng) for remote in self.remotes(JobId(job)))
        return next(chains, ())

    def idle_because(self) -> str:
        """Return the reason why this peer is not helping with some running job, or "" if none."""
        if reason := self._slots.rests_because:
            return f"rests: {reason}"
        for name in self._services.installing.values():
            return f"installing the packages of {name}"
        for job, unfit in reversed(self.unfit.items()):
            entry = self._board.get(job)
            if entry is not None and entry.live:
                return f"can't run {entry.spec.name}: {unfit.reason}"
        return ""

    def over(self, job: JobId) -> None:
        """Stop helping with a job, and close its workspaces."""
        self._leading.discard(job)
        self._stop_asking(job)
        for helped in self.workspaces(job):
            helped.scope.cancel()

    def on_wake_up(self, job: JobId, by: PeerId) -> None:
        """Handle a notification from peer `by` that it has tasks of this job again."""
        self._policy.on_wake_up(job, by, trio.current_time())
        self._wake.unpark_all()

    def up(self, peer: PeerId) -> None:
        """Handle a new connection: resend unacknowledged results of the jobs that `peer` leads."""
        for helped in (*self.retired, *self.jobs.values()):
            if helped.leader == peer and helped.remote is not None:
                helped.remote.reconnected()

    def down(self, peer: PeerId) -> None:
        """Handle a lost connection: take back the grants that `peer` has not acknowledged.

        If `peer` leads a job, also stop the workers whose tasks have submitted further tasks
        (nested calls), because those calls went through the lost connection.
        """
        for helped in (*self.retired, *self.jobs.values()):
            if helped.remote is not None:
                helped.remote.granter.lost(peer)
                if helped.leader == peer:
                    helped.remote.disconnected()

    # ---- beginning and ceasing to lead ----

    async def hand_over(self, job: JobId, term: Term) -> None:
        """Stop helping with a job, because this peer is about to lead it in `term`.

        Running tasks finish in a retired workspace, which reports to this peer itself. No further
        tasks are requested until `resume` is called.
        """
        self._leading.add(job)
        self._stop_asking(job)
        if helped := self.jobs.get(job):
            self._workspaces.retire(job)
            # Without unfinished tasks or unacknowledged results, close at once.
            if helped.remote is None or not helped.remote.held():
                helped.scope.cancel()
                await helped.closed.wait()
        for helped in self.workspaces(job):
            helped.follow(term)

    def resume(self, job: JobId) -> None:
        """Help with a running job again, after this peer has stopped leading it."""
        self._leading.discard(job)
        entry = self._board.get(job)
        if entry is not None:
            self.heard(job, entry)

    # ---- asking for work ----

    def offer_changed(self) -> None:
        """Ask each job's leader again at once, because this machine may now suit other tasks."""
        for job, entry in self._board.entries():
            self.on_wake_up(job, entry.leader)

    def _slots_free(self) -> None:
        """Return the tasks that can't run here, and wake `run` if a request for more may be due."""
        slots = self._slots
        # A change of the machine's offer may leave waiting tasks that it does not cover.
        is_borrowed = slots.closes_s < math.inf
        may_refuse = slots.rests_because or is_borrowed or slots.was_resized
        for helped in self.jobs.values():
            if (remote := helped.remote) is None:
                continue
            # The pause avoids getting the surrendered tasks right back.
            if remote.runner.room.is_short and remote.surrender():
                helped.no_requests_until_s = trio.current_time() + NO_ROOM_PAUSE_S
            elif may_refuse and remote.surrender() and is_borrowed and slots.working:
                helped.no_requests_until_s = trio.current_time() + TOO_LONG_PAUSE_S
        if not all(map(self._has_plenty, self._policy.jobs())):
            self._wake.unpark_all()

    def _has_plenty(self, job: JobId) -> bool:
        """Return True if so many of the job's tasks are queued that no request can be due."""
        helped = self.jobs.get(job)
        low_water_s = limits.STEAL_LOW_WATER_S * self._slots.total
        return bool(helped and helped.remote and helped.remote.runner.remaining_s() > low_water_s)

    def _stop_asking(self, job: JobId) -> None:
        self._policy.job_gone(job)
        if bid := self._bids.pop(job, None):
            slots = self._slots
            if slots.bids.get(bid.party) is bid:
                del slots.bids[bid.party]
            if bid.is_holding:
                slots.fill()

    def _are_requests_paused(self, job: JobId) -> bool:
        return job in self.jobs and trio.current_time() < self.jobs[job].no_requests_until_s

    def _would_ask(self, job: JobId) -> bool:
        """Return True if a slot that is kept free for the job would lead to a request for tasks."""
        return self._policy.is_due(job, trio.current_time()) and not self._are_requests_paused(job)

    def _may_stand(self, job: JobId) -> bool:
        """Return True if the job's next tasks could start here without taking another's turn."""
        helped = self.jobs.get(job)
        if helped is None or helped.remote is None or self._bids[job].is_holding:
            return False
        own = helped.remote.runner
        return not any(each.demands() for each in self._slots.runners if each is not own)

    def _wanted(self, job: JobId) -> int:
        """Return the number of slots for which to request tasks of this job, or 0 to not ask.

        The number starts with the free slots that the job may use. To *ask ahead* is to add the
        slots that the job is using, so that their next tasks arrive in time. Slots that are `stuck`
        in an unexpectedly long task are left out. We ask only if the queue has less than
        `STEAL_LOW_WATER_S` of work for each of the counted slots.
        """
        slots = self._slots
        if slots.draining or slots.total == 0 or self._are_requests_paused(job):
            return 0
        slot_count = slots.open_to(self._bids[job].party)
        helped = self.jobs.get(job)
        if helped is None or helped.remote is None:
            return slot_count
        runner = helped.remote.runner
        startable_task_count = max(0, runner.openings)
        slot_count = min(slot_count, startable_task_count)
        # Among many helpers (`is_crowded`), asking ahead would keep the last tasks moving between
        # busy machines, faster than the leader can refer idle ones to them. We then ask ahead only
        # once the tasks' duration has been measured, and not right after a grant.
        is_duration_measured = any(stage.pace.per_task_s for stage in runner.store.stages.values())
        may_ask_ahead = (
            is_duration_measured and trio.current_time() > helped.granted_s + AHEAD_PAUSE_S
        )
        # After many refusals in a row (`is_dry`), we ask only for slots that are really free.
        if (may_ask_ahead or not helped.remote.is_crowded) and not self._policy.is_dry(job):
            slot_count += runner.busy - runner.stuck
        return slot_count if runner.remaining_s() < limits.STEAL_LOW_WATER_S * slot_count else 0

    async def run(self) -> None:
        """Ask for work whenever this peer has spare capacity, until cancelled."""
        while True:
            decision = self._policy.next(trio.current_time(), self._wanted)
            if isinstance(decision, Ask):
                self._nursery.start_soon(self._ask, decision)
                continue
            with trio.move_on_at(decision.until_s):
                await self._wake.park()

    async def _ask(self, ask: Ask) -> None:
        """Make one request for work, and report its outcome to the steal policy."""
        job = ask.job
        answer = _Answer()
        entry = self._board.get(job)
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
                "job %s: the request for work from peer %s failed: %s",
                short_id(job),
                short_id(ask.victim),
                error,
            )
        finally:
            now_s = trio.current_time()
            entry = self._board.get(job)
            if leadership != (entry and (entry.leader, entry.announcement.epoch)):
                # A leader was elected during the request, and the policy has started afresh. The
                # old leader's answer, or its silence, is no reason to back off from the new one.
                pass
            elif answer.granted:
                self._policy.granted(job, now_s)
            else:
                self._policy.refused(job, answer.hints, now_s, answer.parked, answer.was_held)
            if (bid := self._bids.get(job)) and bid.is_holding:
                self._slots.fill()
            self._wake.unpark_all()

    async def _steal(self, ask: Ask) -> _Answer:
        """Send a `Steal` request, and queue the tasks if the answer is an acceptable grant.

        The answer is a refusal (`Nothing`), a grant (`Give`), or a grant with its job's `Needs`.
        """
        job, victim = ask.job, ask.victim
        entry = self._board.get(job)
        if entry is None or not entry.live:
            self.over(job)
            return _Answer()
        if trio.current_time() - entry.heard_s > limits.JOB_FORGET_S:
            # The leader has been silent for too long, so stop asking for the job's tasks. The
            # requests resume when the leader announces the job again.
            self._stop_asking(job)
            return _Answer()
        helped = self.jobs.get(job)
        if helped is not None and helped.remote is not None:
            steal = helped.remote.ask(ask.slots)
        else:
            steal = self._slots.request(
                Party.of(job, entry.spec), entry.announcement.epoch, ask.slots
            )
        answer = await request(self._mesh, victim, replace(steal, wait_ms=int(ask.wait_s * 1e3)))
        if isinstance(answer, Needs) and answer.give is not None:
            # An honest peer never grants tasks of a later release. Their needs are not recorded, or
            # any helper could exclude this peer from the job for good. An older leader may have
            # been unconnected, and so of an unknown release, when its job was announced.
            needs = self._board.needs
            is_older = needs.is_older(release_in(answer.needs))
            if not suffices(needs.own_release, answer.needs) or (
                is_older and not can_help_older_leader(entry.spec)
            ):
                self._decline(ask, answer.give, steal.epoch)
                return _Answer()
            needs.add(entry.spec, answer.needs)
            answer = answer.give
        if isinstance(answer, Nothing):
            return self._take_refusal(ask, entry, answer, steal.epoch)
        if (
            not isinstance(answer, Give)
            or job in self._leading
            or self._leads(job)
            or self._services.refusal(entry.spec)
        ):
            return _Answer()
        if self._slots.rests_because:
            self._decline(ask, answer, steal.epoch)
            return _Answer()
        # Another job may have taken the slots while the request stood. This job must then bid.
        if ask.wait_s and not (job in self._bids and self._wanted(job)):
            self._decline(ask, answer, steal.epoch)
            self._policy.on_wake_up(job, victim, trio.current_time())
            return _Answer()
        return await self._take_grant(ask, entry, answer, steal.epoch)

    def _take_refusal(self, ask: Ask, entry: Entry, answer: Nothing, epoch: int) -> _Answer:
        """Follow what a refusal says: that the job has ended, or whom to ask next, and when."""
        job, victim = ask.job, ask.victim
        # Normally only the leader may declare the job finished. If the leader has gone silent,
        # we instead accept that from any likely replica of the job's log (`entry.holders`).
        is_leader_silent = trio.current_time() - entry.heard_s > 2 * limits.ANNOUNCE_S
        authorities = entry.holders if is_leader_silent else (entry.leader,)
        if answer.state == "final" and victim in authorities and not self._leads(job):
            self._board.close(job)
            self.over(job)
            return _Answer()
        # A leader with many helpers may ask for longer pauses between requests (`pause_ms`), or
        # that we ask our neighbours instead of it for a while (`away_ms`).
        self._policy.paced(job, answer.pause_ms / 1e3)
        self._policy.sent_away(job, answer.away_ms / 1e3, trio.current_time())
        # If the other peer knows a newer epoch than ours, ask it for the latest announcements.
        if answer.fence > epoch:
            self._outgoing.post(victim, JobsWanted())
        return _Answer(
            hints=tuple(map(PeerId, answer.hints[: limits.HINTS_MAX])),
            parked=answer.parked,
            was_held=answer.was_held,
        )

    async def _take_grant(self, ask: Ask, entry: Entry, answer: Give, epoch: int) -> _Answer:
        """Open the workspace if there is none, and take the tasks if it is ready in time.

        Otherwise decline, and return only when the opening has ended, so that the policy sends no
        further request meanwhile.
        """
        job, victim = ask.job, ask.victim
        helped = self._workspaces.open(job, self._board.get(job) or entry, answer.key)
        with trio.move_on_after(GRANT_AGE_S_MAX):
            await helped.ready.wait()
        if helped.remote is None or self.jobs.get(job) is not helped:
            self._decline(ask, answer, epoch)
            await self._workspaces.until_ready(job, helped)
            # The job does have tasks, so it should not be made to pause like one that has none.
            if bid := self._bids.get(job):
                bid.reset()
                self._slots.fill()
            return _Answer()
        try:
            await helped.remote.take(victim, answer)
        # A helper can pass on tasks that it was granted, so each grant leads back to a leader. Even
        # an honest grant is refused if this peer has never heard of that leader. Declining the
        # grant lets its sender queue the tasks again at once.
        except RefusedError as error:
            # A `RegroupedError` means that the grant would kill a long task in this workspace. The
            # next grant then opens a new one.
            if isinstance(error, RegroupedError) and self.jobs.get(job) is helped:
                self._workspaces.retire(job)
            self._decline(ask, answer, epoch)
            raise
        helped.granted_s = trio.current_time()
        return _Answer(granted=True)

    def _decline(self, ask: Ask, give: Give, epoch: int) -> None:
        """Tell the peer that sent a grant that this peer will not run its tasks."""
        grant, _ = check_grant(give.grant, ask.victim, self._services.me, ask.job, epoch)
        self._outgoing.post(ask.victim, GrantTaken(ask.job, grant.number, declined=True))
