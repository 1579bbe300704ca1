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
`grid.worker.sharing.bids`).

**The invariant.** A helper (a peer that runs tasks for another leader) keeps a grant only if it is
ready to run the tasks. Preparing the job's workspace, meaning its code, packages and processes, can
take minutes. If the workspace is not ready within `GRANT_AGE_S_MAX`, the helper declines the grant,
so that other peers can run those tasks meanwhile.

**An example.** Peer B is idle and hears of a job on peer A. It asks A, receives tasks 500 to 999,
and starts to install the job's packages. After a second it declines the grant, and A queues the
tasks again. When the installation ends, B asks again. A's queue is empty by then, so A refers B to
peer C, which grants B half of its own queue.

**The parts.** `StealPolicy` decides whom to ask and when, and `Helper.run` sends its requests. Each
workspace has a `HelpedJob`, and a `RemoteScheduler` (`remote`) that queues the granted tasks and
reports to the leader. The *board* has each job's latest announcement, as an `Entry`. An *epoch* is
a Raft term. A workspace lives in these nested calls:

    _open       starts a trio task when the first grant arrives
    _help       handles the workspace's failure, and forgets it at the end
    _serve      opens the workspace
    _report     sends heartbeats and results to the leader
    _watch      returns when the workspace should close

Further rules:

- A workspace is opened when the job's first grant arrives. It stays open until the job ends, or
  until no leader has been heard from for `JOB_FORGET_S`. It survives a change of leader.
- A job may be unable to run here, for example because its packages can't be installed. The cause
  may be temporary, so the job is retried with exponential backoff. Each leader receives the reason
  once for each attempt.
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
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

import trio

from dht.core.backoff import Backoff
from dht.core.bounded import BoundedTable
from dht.core.identity import BadSignature, Identity, PeerId, short_id
from dht.supervision import Nursery
from dht.ticks import next_tick
from grid.protocol import limits
from grid.protocol.codec import CodecError
from grid.protocol.env_encryption import decrypt_env
from grid.protocol.errors import BlobLostError, PeerError, RefusedError, cause_of, in_one_line
from grid.protocol.features import QUEUE
from grid.protocol.gossip.job_board import Entry, JobBoard
from grid.protocol.job import PENDING, JobId, JobSpec, first_leader
from grid.protocol.messages import (
    Claims,
    FindBlob,
    Give,
    GrantTaken,
    Holders,
    Inherited,
    InheritedWanted,
    JobsWanted,
    Message,
    Needs,
    Nothing,
    Relay,
    decode,
    encode,
)
from grid.protocol.signed import Signed, check_grant
from grid.storage.blobs.blob import StoreFull
from grid.storage.disk_health import blame_disk, require_room
from grid.storage.job_blobs import JobData, Task
from grid.transport.errors import TransportError
from grid.worker.in_place.marker import FolderError, Interruption, Marker
from grid.worker.processes.watch import LimitError
from grid.worker.sharing.bids import Bid
from grid.worker.sharing.turns import Party
from grid.worker.stealing.intake import RegroupedError
from grid.worker.stealing.loopback import Loopback
from grid.worker.stealing.remote_scheduler import RemoteScheduler
from grid.worker.stealing.steal_policy import Ask, StealPolicy
from grid.worker.tenancy import Tenancy
from grid.worker.workspace import Services, Workspace
from grid.worker.workspace_builder import open_workspace

if TYPE_CHECKING:
    from grid.transport.mesh import Mesh
    from grid.transport.outgoing import OutgoingQueue

GRANT_AGE_S_MAX = 1.0
"""The longest time that a grant waits for its workspace before it is declined. Other peers can then
run its tasks while this peer is still downloading files or packages.
"""
AHEAD_PAUSE_S = 1.0
"""In a job with many helpers, a peer without a free slot asks for no tasks this soon after a grant.

The shortest tasks finish first, so at first a queue seems much shorter than it is. Without the
pause, every helper would keep asking the leader, and would get only a few tasks each time.
"""
RETRY_LIMIT_S = 4.0
"""The first pause after a job has exceeded a resource limit on this machine.

Another machine may take the task that exceeded the limit. If none does, the task fails for good
only after four tries here. The pause is short so that the user does not wait long for that failure.
"""
RETRY_S_MIN = 30.0
"""The first pause after a job has failed to run on this machine for any other reason."""
RETRY_S_MAX = 3600.0
"""The longest pause before a job is tried again. The pause doubles with each failure."""
TOO_LONG_PAUSE_S = 30.0
"""A borrowed machine asks for no tasks of a job for this long after it has returned some that it
would not finish. The job's later tasks may be shorter.
"""
NO_ROOM_PAUSE_S = 5.0
"""No tasks of a job are requested for this long after some were returned for lack of disk space."""
LEADERLESS_S = 150.0
"""A retired workspace, or a script without calls, waits this long for a leader. That is more than
the longest election timeout.
"""
INSTALLING_REPORT_S = limits.LEASE_S - GRANT_AGE_S_MAX
"""The interval at which a leader is notified that its job's packages are still being installed."""
log = logging.getLogger(__name__)


class _Answer(NamedTuple):
    """The outcome of one request for work."""

    granted: bool = False
    hints: tuple[PeerId, ...] = ()
    """Other peers that may have work, according to the peer that was asked."""
    parked: bool = False
    """True if the peer that was asked has promised to notify this peer when it has work."""


class Term(NamedTuple):
    """A leader, the name of its branch of the job's history, and its epoch in that branch."""

    leader: PeerId
    branch: bytes
    epoch: int

    @classmethod
    def of(cls, entry: Entry) -> Term:
        """Return the term that an announcement names."""
        return cls(entry.leader, entry.announcement.branch.name, entry.announcement.epoch)


class Unfit(NamedTuple):
    """The reason why a job can't run on this machine, and the time at which to try again."""

    reason: str
    backoff: Backoff
    until_s: float
    reported_to: Term | None = None
    """The last leader that was notified."""


class HelpedJob:
    """The state of one workspace in which this peer helps with a job."""

    def __init__(self, spec: JobSpec, term: Term, key: bytes = b"") -> None:
        self.spec = spec
        self.key = key
        """The key that decrypts the job's secret variables."""
        self.remote: RemoteScheduler | None = None
        """The workspace's link to the leader, or None until the workspace is open."""
        self.follow(term)
        self.scope = trio.CancelScope()
        self.ready = trio.Event()
        """Set when the workspace has opened, and also if it fails to. `remote` tells which."""
        self.closed = trio.Event()
        self.shunned_until_s = -math.inf
        """This peer asks for no tasks of the job before this time. See `TOO_LONG_PAUSE_S`."""
        self.granted_s = -math.inf
        """The time of the last grant that this workspace took."""

    def follow(self, term: Term) -> None:
        """Switch to another leader."""
        self.leader, self.branch, self.epoch = term
        if self.remote is not None:
            self.remote.follow(self.leader, self.branch, self.epoch)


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
        self.jobs: dict[JobId, HelpedJob] = {}
        """The one workspace of each job that takes new tasks."""
        self.retired: dict[HelpedJob, JobId] = {}
        """The workspaces that only finish their running tasks. A job may have several."""
        self.loopback = Loopback(services.me, outgoing, mesh, nursery)
        """Like `outgoing`, but it also delivers to this peer itself, in case it becomes leader."""
        self.find_here: Callable[[FindBlob], Awaitable[Holders]]
        """Finds a blob's holders if this peer is the job's leader. `JobMessages` assigns it."""
        self.unfit = BoundedTable[JobId, Unfit](limits.JOBS_KNOWN_MAX)
        """The jobs that have failed to run on this machine, and when to try each again."""
        self._services = services
        self._identity = identity
        self._board = board
        self._mesh = mesh
        self._outgoing = outgoing
        self._nursery = nursery
        self._leads = leads
        self._leading: set[JobId] = set()
        """The jobs that this peer leads or is about to lead, and therefore does not help with."""
        self._rng = rng
        self._policy = StealPolicy(rng, lambda: mesh.neighbours())
        self._bids: dict[JobId, Bid] = {}
        """A bid for each job that the policy knows. A bid competes for a free slot on behalf of
        tasks that are still elsewhere. When it wins, it *holds* the slot empty during our request.
        `slots.fill()` lets other tasks have the slot again once the request is over.
        """
        self._wake = trio.lowlevel.ParkingLot()
        services.slots.on_free.append(self._slots_free)

    def workspaces(self, job: JobId) -> list[HelpedJob]:
        """Return the job's retired workspaces, and then the one that takes new tasks, if any."""
        retired = [helped for helped, its_job in self.retired.items() if its_job == job]
        return [*retired, self.jobs[job]] if job in self.jobs else retired

    def remotes(self, job: JobId) -> list[RemoteScheduler]:
        """Return the links to the leader of those `workspaces` that are open."""
        return [helped.remote for helped in self.workspaces(job) if helped.remote is not None]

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
        # `live` is false once the job has ended. `refusal` returns why this peer refuses it, if it
        # does.
        if not entry.live or self._services.refusal(entry.spec):
            self.over(job)
            return
        if job in self._leading or self._leads(job) or entry.leader == self._services.me:
            return
        for helped in self.workspaces(job):
            helped.follow(Term.of(entry))
        if job in self.unfit and trio.current_time() < self.unfit[job].until_s:
            self._report_unfit(job, entry)
            return
        is_pending = entry.announcement.state == PENDING and job not in self.jobs
        if is_pending and self._mesh.supports(entry.leader, QUEUE):
            # The job is still queued, so it has no tasks to ask for. A leader without `QUEUE` is
            # asked anyway, because requests are its only way to learn of free slots.
            self._stop_asking(job)
            return
        # Under `--verify`, a job fails if its leader knows of no machine that could check results.
        # A machine that is only busy for the moment must therefore make itself known (`greet`). One
        # that is `draining` starts no further tasks, because it rests or is leaving.
        slots = self._services.slots
        greet = bool(entry.spec.options.verify and slots.total and not slots.draining)
        epoch = entry.announcement.epoch
        has_work = entry.announcement.work
        self._policy.job_known(job, entry.leader, epoch, has_work, trio.current_time(), greet)
        if job not in self._bids:
            # A `Party` is the job as a competitor for slots: its owner, id and priority.
            bid = Bid(Party.of(job, entry.spec), lambda: self._would_ask(job))
            self._bids[job] = slots.bids[bid.party] = bid
            if slots.total and (folder := entry.spec.in_place):
                marker = Marker(job, folder, self._services.shares)
                self._nursery.start_soon(self._look_for_folder, job, entry, marker)
        self._wake.unpark_all()

    async def _look_for_folder(self, job: JobId, entry: Entry, marker: Marker) -> None:
        """Tell the leader early if this machine lacks the folder of a job with `--in-place`."""
        try:
            # The marker identifies the job's folder. We read it only to see whether that fails. An
            # `Interruption` is a failure after which this machine may go on.
            await marker.holders()
        except FolderError as error:
            if job in self._bids and job not in self.jobs and not isinstance(error, Interruption):
                self._set_unfit(job, entry, error)

    def needed(self, peer: PeerId, message: Needs) -> None:
        """Record the features that a job requires, and stop helping if this release lacks any of
        them.

        Raises RefusedError if `peer` is not the job's leader.
        """
        entry = self._board.get(JobId(message.job))
        if entry is None or entry.leader != peer:
            raise RefusedError("only a job's leader may declare the features that the job needs")
        self._board.needs.add(entry.spec, message.needs)
        if self._services.refusal(entry.spec):
            self.over(JobId(message.job))

    def grants(self, job: bytes) -> tuple[Signed, ...]:
        """Return a chain of grants that proves that this peer helps with a job, or () if none."""
        chains = (remote.intake.chains.show(self._rng) for remote in self.remotes(JobId(job)))
        return next(chains, ())

    def idle_because(self) -> str:
        """Return the reason why this peer is not helping with some running job, or "" if none."""
        if reason := self._services.slots.rests_because:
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
            self._retire(job)
            # `held` has the unfinished tasks and unacknowledged results. Without any, close at
            # once.
            if helped.remote is None or not helped.remote.held():
                helped.scope.cancel()
                await helped.closed.wait()
        for helped in self.workspaces(job):
            helped.follow(term)

    def _retire(self, job: JobId) -> None:
        """Let the job's workspace finish the tasks that its workers have, and take no others."""
        helped = self.jobs.pop(job)
        self.retired[helped] = job
        if helped.remote is not None:
            helped.remote.runner.retire()
            # `granter` has the tasks that we passed on to other peers without an acknowledgement
            # yet. Forget them, so that they never come back to this workspace.
            helped.remote.granter.forget(helped.remote.granter.held())

    def inherit(self, spec: JobSpec, term: Term, tenancy: Tenancy) -> RemoteScheduler:
        """Take over the workspace in which this peer has led a job during `term`, and retire it.

        Its running tasks finish, and their results go to the next leader.

        `tenancy` keeps the workspace open while it passes from the trio task that led the job to a
        new one. Only one of them may use it at a time. Before the caller awaits anything, it must
        therefore leave its `tenancy.enter` block, and call `inherit` on the returned object.
        """
        workspace = tenancy.place
        helped = HelpedJob(spec, term)
        tenancy.find = partial(self._find, workspace.job, helped)
        remote = helped.remote = self._new_remote(helped, workspace.data)
        remote.attach(workspace.runner)
        workspace.runner.retire()
        # With `--in-place`, exchange the leader's lease on the user's folder for a helper's.
        if workspace.lease is not None:
            workspace.lease.step_down()

        async def serve() -> None:
            async with tenancy.enter():
                await self._report(helped, remote, workspace)

        tenancy.pass_on()
        self.retired[helped] = workspace.job
        self._nursery.start_soon(self._help, workspace.job, None, helped, serve)
        return remote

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
        slots = self._services.slots
        # `closes_s` is the time at which a borrowed machine leaves. `was_resized` means that the
        # machine's offer has changed, and may not cover the waiting tasks. `working` is 0 while it
        # rests.
        is_borrowed = slots.closes_s < math.inf
        may_refuse = slots.rests_because or is_borrowed or slots.was_resized
        for helped in self.jobs.values():
            if (remote := helped.remote) is None:
                continue
            # `surrender` returns tasks to the leader. The pause avoids getting them right back.
            if remote.runner.room.is_short and remote.surrender():
                helped.shunned_until_s = trio.current_time() + NO_ROOM_PAUSE_S
            elif may_refuse and remote.surrender() and is_borrowed and slots.working:
                helped.shunned_until_s = trio.current_time() + TOO_LONG_PAUSE_S
        if not all(map(self._has_plenty, self._policy.jobs())):
            self._wake.unpark_all()

    def _has_plenty(self, job: JobId) -> bool:
        """Return True if so many of the job's tasks are queued that no request can be due."""
        helped = self.jobs.get(job)
        low_water_s = limits.STEAL_LOW_WATER_S * self._services.slots.total
        return bool(helped and helped.remote and helped.remote.runner.remaining_s() > low_water_s)

    def _stop_asking(self, job: JobId) -> None:
        self._policy.job_gone(job)
        if bid := self._bids.pop(job, None):
            slots = self._services.slots
            if slots.bids.get(bid.party) is bid:
                del slots.bids[bid.party]
            if bid.is_holding:
                slots.fill()

    def _are_requests_paused(self, job: JobId) -> bool:
        return job in self.jobs and trio.current_time() < self.jobs[job].shunned_until_s

    def _would_ask(self, job: JobId) -> bool:
        """Return True if a slot that is kept free for the job would lead to a request for tasks."""
        return self._policy.is_due(job, trio.current_time()) and not self._are_requests_paused(job)

    def _wanted(self, job: JobId) -> int:
        """Return the number of slots for which to request tasks of this job, or 0 to not ask.

        The number starts with the free slots that the job may use. To *ask ahead* is to add the
        slots that the job is using, so that their next tasks arrive in time. Slots that are `stuck`
        in an unexpectedly long task are left out. We ask only if the queue has less than
        `STEAL_LOW_WATER_S` of work for each of the counted slots.
        """
        slots = self._services.slots
        if slots.draining or slots.total == 0 or self._are_requests_paused(job):
            return 0
        slot_count = slots.open_to(self._bids[job].party)
        helped = self.jobs.get(job)
        if helped is None or helped.remote is None:
            return slot_count
        runner = helped.remote.runner
        # `openings` is the number of further tasks that memory and the job's own limits allow.
        slot_count = min(slot_count, max(0, runner.openings))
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
                "job %s: the request for work from peer %s failed: %s",
                short_id(ask.job),
                short_id(ask.victim),
                error,
            )
        finally:
            now_s = trio.current_time()
            entry = self._board.get(ask.job)
            if leadership != (entry and (entry.leader, entry.announcement.epoch)):
                # A leader was elected during the request, and the policy has started afresh. The
                # old leader's answer, or its silence, is no reason to back off from the new one.
                pass
            elif answer.granted:
                self._policy.granted(ask.job, now_s)
            else:
                self._policy.refused(ask.job, answer.hints, now_s, answer.parked)
            if (bid := self._bids.get(ask.job)) and bid.is_holding:
                self._services.slots.fill()
            self._wake.unpark_all()

    async def _steal(self, ask: Ask) -> _Answer:
        """Send a `Steal` request, and queue the tasks if the answer is an acceptable grant.

        There are three possible answers:

        - `Needs` wraps a grant with the protocol features that its job requires. We check and
          record those, and go on with the grant.
        - `Nothing` is a refusal. It may say that the job has ended, or whom to ask next, and when.
        - `Give` is a grant. We open the workspace if there is none, and take the tasks if it is
          ready in time. Otherwise we decline, and return only when the opening has ended, so that
          the policy sends no further request meanwhile.
        """
        entry = self._board.get(ask.job)
        if entry is None or not entry.live:
            self.over(ask.job)
            return _Answer()
        if trio.current_time() - entry.heard_s > limits.JOB_FORGET_S:
            # The leader has been silent for too long, so stop asking for the job's tasks. The
            # requests resume when the leader announces the job again.
            self._stop_asking(ask.job)
            return _Answer()
        helped = self.jobs.get(ask.job)
        if helped is not None and helped.remote is not None:
            steal = helped.remote.ask(ask.slots)
        else:
            steal = self._services.slots.request(ask.job, entry.announcement.epoch, ask.slots)
        answer = await self._request(ask.victim, steal)
        if isinstance(answer, Needs) and answer.give is not None:
            # An honest peer never grants tasks that need features which this peer lacks. Such a
            # grant is declined, and its list of features is not recorded. Otherwise any helper
            # could exclude this peer from the job permanently, by naming an unknown feature.
            if any(name not in self._board.needs.own for name in answer.needs):
                self._decline(ask, answer.give, steal.epoch)
                return _Answer()
            self._board.needs.add(entry.spec, answer.needs)
            answer = answer.give
        if isinstance(answer, Nothing):
            # Normally only the leader may declare the job finished. If the leader has gone silent,
            # we instead accept that from any likely replica of the job's log (`entry.holders`).
            is_leader_silent = trio.current_time() - entry.heard_s > 2 * limits.ANNOUNCE_S
            authorities = entry.holders if is_leader_silent else (entry.leader,)
            if answer.state == "final" and ask.victim in authorities and not self._leads(ask.job):
                self._board.close(ask.job)
                self.over(ask.job)
                return _Answer()
            # A leader with many helpers may ask for longer pauses between requests (`pause_ms`), or
            # that we ask our neighbours instead of it for a while (`away_ms`).
            self._policy.paced(ask.job, answer.pause_ms / 1e3)
            self._policy.sent_away(ask.job, answer.away_ms / 1e3, trio.current_time())
            # `fence` is the newest epoch that the other peer knows. If that is newer than ours, ask
            # it for the latest announcements.
            if answer.fence > steal.epoch:
                self._outgoing.post(ask.victim, JobsWanted())
            return _Answer(
                granted=False,
                hints=tuple(map(PeerId, answer.hints[: limits.HINTS_MAX])),
                parked=answer.parked,
            )
        if (
            not isinstance(answer, Give)
            or ask.job in self._leading
            or self._leads(ask.job)
            or self._services.refusal(entry.spec)
        ):
            return _Answer()
        if self._services.slots.rests_because:
            self._decline(ask, answer, steal.epoch)
            return _Answer()
        helped = self._open(ask.job, self._board.get(ask.job) or entry, answer.key)
        with trio.move_on_after(GRANT_AGE_S_MAX):
            await helped.ready.wait()
        if helped.remote is None or self.jobs.get(ask.job) is not helped:
            self._decline(ask, answer, steal.epoch)
            await self._until_ready(ask.job, helped)
            # The job does have tasks, so it should not be made to pause like one that has none.
            if bid := self._bids.get(ask.job):
                bid.reset()
                self._services.slots.fill()
            return _Answer()
        try:
            await helped.remote.take(ask.victim, answer)
        # A helper can pass on tasks that it was granted, so each grant leads back to a leader. Even
        # an honest grant is refused if this peer has never heard of that leader. Declining the
        # grant lets its sender queue the tasks again at once.
        except RefusedError as error:
            # A `RegroupedError` means that the grant would kill a long task in this workspace. The
            # next grant then opens a new one.
            if isinstance(error, RegroupedError) and self.jobs.get(ask.job) is helped:
                self._retire(ask.job)
            self._decline(ask, answer, steal.epoch)
            raise
        helped.granted_s = trio.current_time()
        return _Answer(granted=True)

    async def _request(self, peer: PeerId, message: Message) -> Message:
        return decode(await self._mesh.request(peer, encode(message), limits.STEAL_TIMEOUT_S))

    def _decline(self, ask: Ask, give: Give, epoch: int) -> None:
        """Tell the peer that sent a grant that this peer will not run its tasks."""
        grant, _ = check_grant(give.grant, ask.victim, self._services.me, ask.job, epoch)
        self._outgoing.post(ask.victim, GrantTaken(ask.job, grant.number, declined=True))

    # ---- workspaces ----

    def _open(self, job: JobId, entry: Entry, key: bytes) -> HelpedJob:
        """Return the job's state, and start to open its workspace if the job is new here."""
        helped = self.jobs.get(job)
        if helped is None:
            # Check the job's encryption key before the workspace is opened. A wrong key is the
            # sender's fault, and must not mark the job as unable to run here.
            decrypt_env(entry.spec, key)
            helped = self.jobs[job] = HelpedJob(entry.spec, Term.of(entry), key)
            serve = partial(self._serve, job, entry, helped)
            self._nursery.start_soon(self._help, job, entry, helped, serve)
        return helped

    async def _until_ready(self, job: JobId, helped: HelpedJob) -> None:
        """Wait for the workspace, and keep the leader informed while packages are installed."""
        while not helped.ready.is_set():
            with trio.move_on_after(INSTALLING_REPORT_S):
                await helped.ready.wait()
            # `Claims` is the heartbeat. This one lists no tasks, no slots and no busy slots.
            if job in self._services.installing:
                self._outgoing.post(
                    helped.leader, Claims(job, helped.epoch, (), 0, 0, installing=True)
                )

    async def _help(
        self,
        job: JobId,
        entry: Entry | None,
        helped: HelpedJob,
        serve: Callable[[], Awaitable[None]],
    ) -> None:
        """Keep a workspace open until the job ends, and schedule a retry if the workspace fails.

        `entry` is None for a workspace from `inherit`. The failure of such a workspace, or of any
        other retired one, is only logged. So is an `Interruption` of work in the user's folder.
        Other failures are reported to the leader, and start a pause unless they are transient.
        """
        try:
            with helped.scope:
                await serve()
        # An error in one job must not stop the peer. It is reported to the job's leader instead.
        except Exception as error:
            reason = in_one_line(error)
            if isinstance(cause_of(error), Interruption):
                log.info("job %s: %s", short_id(job), reason)
                return
            log.warning(
                "job %s can't run here: %s. "
                "No action is needed unless the job needs this machine. See: grid explain",
                short_id(job),
                reason,
                exc_info=not isinstance(cause_of(error), PeerError),
            )
            if entry is None or helped in self.retired:
                return
            if _is_transient(error):
                self._refuse(job, entry, reason)
            else:
                self._set_unfit(job, entry, error)
        finally:
            helped.ready.set()
            helped.closed.set()
            if not self.retired.pop(helped, None):
                del self.jobs[job]
            self._services.slots.fill()

    def _set_unfit(self, job: JobId, entry: Entry, error: Exception) -> None:
        """Leave a job alone for a while, and tell its leader why."""
        previous_failure = self.unfit.pop(job, None)
        first_s = RETRY_LIMIT_S if isinstance(cause_of(error), LimitError) else RETRY_S_MIN
        backoff = (
            previous_failure.backoff
            if previous_failure is not None
            else Backoff(first_s, RETRY_S_MAX)
        )
        # Every failure is reported, because the leader may have heard meanwhile that this
        # peer is installing the job's packages, and would keep waiting for it.
        self.unfit[job] = Unfit(in_one_line(error), backoff, trio.current_time() + backoff.take())
        self._stop_asking(job)
        self._report_unfit(job, entry)

    def _report_unfit(self, job: JobId, entry: Entry) -> None:
        """Tell the job's leader why the job can't run here, unless this leader knows already."""
        term = Term.of(entry)
        if self.unfit[job].reported_to != term:
            self.unfit[job] = self.unfit[job]._replace(reported_to=term)
            self._refuse(job, entry, self.unfit[job].reason)

    def _refuse(self, job: JobId, entry: Entry, reason: str) -> None:
        """Send the leader a heartbeat with no tasks, and the reason why the job can't run here."""
        self._outgoing.post(
            entry.leader,
            Claims(job, entry.announcement.epoch, (), 0, 0, (), reason[: limits.TEXT_MAX]),
        )

    async def _serve(self, job: JobId, entry: Entry, helped: HelpedJob) -> None:
        """Open the job's workspace, connect it to the leader, and run it until `_watch` returns."""
        services = self._services
        require_room(services.store)
        find = partial(self._find, job, helped)
        data = JobData(job, services.store, services.fetcher, find, services.count_slots)
        remote = self._new_remote(helped, data)
        inherited = await self._fetch_inherited(job, entry, helped.leader)
        async with (
            trio.open_nursery() as nursery,
            open_workspace(
                job,
                entry.spec,
                services,
                remote,
                data,
                remote.epoch,
                nursery,
                key=helped.key,
                inherited=inherited,
            ) as workspace,
        ):
            self.unfit.pop(job, None)
            # A task's failure counts as this machine's fault if a full or broken disk explains it.
            workspace.runner.supervisor.blame_machine = partial(
                blame_disk, workspace.folder, self._services.store
            )
            remote.attach(workspace.runner)
            # A chain of grants may start at the submitter, which led epoch 1, even if this peer has
            # heard of the job only under a later leader.
            remote.intake.leaders.append((first_leader(entry.spec), 1))
            # The leader may have changed while the workspace was being opened.
            remote.follow(helped.leader, helped.branch, helped.epoch)
            helped.remote = remote
            helped.ready.set()
            await self._report(helped, remote, workspace)
            nursery.cancel_scope.cancel()

    def _new_remote(self, helped: HelpedJob, data: JobData) -> RemoteScheduler:
        async def recover(task: Task | None, blob: bytes) -> None:
            """Tell the leader that a task can't get a blob, and hand the task back if it asks."""
            if task and (await self._holders(helped, FindBlob(data.job, blob, task))).again:
                remote.give_back(task)

        data.recover = recover
        remote = RemoteScheduler(
            data.job,
            helped.epoch,
            helped.leader,
            data,
            self._identity,
            self._services.me,
            self.loopback,
            helped.branch,
            bool(helped.spec.options.verify),
            self._lacks,
            partial(self.remotes, data.job),
            self._is_connected,
        )
        return remote

    async def _holders(self, helped: HelpedJob, request: FindBlob) -> Holders:
        """Ask the leader which peers hold a blob.

        Without an answer, return no peers and `again`, so that the task reruns instead of failing.
        """
        if helped.leader == self._services.me:
            return await self.find_here(request)
        try:
            answer = await self._request(helped.leader, request)
        except (TransportError, CodecError, trio.TooSlowError):
            answer = None
        return answer if isinstance(answer, Holders) else Holders((), again=True)

    async def _find(self, job: JobId, helped: HelpedJob, blob: bytes) -> list[PeerId]:
        """Return the peers from which to try downloading a blob, the most likely ones first."""
        named_by_leader = map(
            PeerId, (await self._holders(helped, FindBlob(job, blob, None))).peers
        )
        entry = self._board.get(job)
        replicas = entry.holders[: limits.HOLDERS_MAX] if entry is not None else ()
        peers = dict.fromkeys([*named_by_leader, helped.leader, *replicas])
        return [peer for peer in peers if peer != self._services.me]

    async def _report(
        self, helped: HelpedJob, remote: RemoteScheduler, workspace: Workspace
    ) -> None:
        """Send the workspace's claims and results to the leader, until `_watch` returns."""
        try:
            async with trio.open_nursery() as sending:
                sending.start_soon(remote.run)
                await self._watch(remote.job, helped, remote)
                sending.cancel_scope.cancel()
        except BaseException:
            # A job with `--in-place` runs here under a lease on the user's folder. If that was
            # lost, the tasks may be running elsewhere already, so nothing more is sent.
            if workspace.lease is not None:
                helped.remote = None
            raise

    async def _fetch_inherited(self, job: JobId, entry: Entry, leader: PeerId) -> Inherited | None:
        """Ask the leader for the files that the job has from earlier jobs, if it has any."""
        if not entry.spec.after or entry.spec.in_place:
            return None
        answer = await self._request(leader, InheritedWanted(job))
        if not isinstance(answer, Inherited):
            raise RefusedError(f"the job's leader has answered with {type(answer).__name__}")
        return answer

    def _is_connected(self, peer: PeerId) -> bool:
        # `hello` returns a peer's greeting, with its features, or None if it is not connected.
        return peer == self._services.me or self._mesh.hello(peer) is not None

    def _lacks(self, peer: PeerId, feature: str) -> bool:
        """Return True if the peer is connected, and its release is too old for the feature."""
        hello = self._mesh.hello(peer)
        return hello is not None and feature not in hello.features

    async def _watch(self, job: JobId, helped: HelpedJob, remote: RemoteScheduler) -> None:
        """Return when the workspace is not needed any more, or has had no leader for too long."""
        while True:
            await next_tick(limits.HEARTBEAT_S)
            entry = self._board.get(job)
            is_retired = helped in self.retired
            if is_retired:
                remote.runner.end_workers(busy_too=False)
                if not remote.held():
                    return
            elif entry is None:
                return
            if entry is not None:
                if not entry.live:
                    return
                remote.heard_s = max(remote.heard_s, entry.heard_s)
            # A retired workspace waits out an election, so that its results aren't lost. A `strict`
            # job, which must pause without a majority of its replicas, gets the ordinary limit.
            is_patient = is_retired and not helped.spec.options.strict
            patience_s = LEADERLESS_S if is_patient else limits.JOB_FORGET_S
            if trio.current_time() - remote.heard_s > patience_s:
                self._stop_asking(job)
                return


def _is_transient(error: BaseException) -> bool:
    """Return True if the error only means that a file or a peer could not be reached."""
    if isinstance(error, BaseExceptionGroup):
        return all(_is_transient(each) for each in error.exceptions)
    is_local = isinstance(error.__cause__, StoreFull)
    return isinstance(error, TransportError | BlobLostError | trio.TooSlowError) and not is_local
