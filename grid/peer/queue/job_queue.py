"""This peer's admission queue, in which scripts and batch jobs wait for resources.

The grid has no central scheduler like Slurm's. Instead, one peer is *responsible* for each waiting
job, normally its current or last leader. That peer watches each machine's *offer* (its free
resources), and asks for a *reservation*, which sets aside the resources of one of the job's tasks.
The job starts once a machine has granted the reservation.

Each job is a Raft group, and thousands of open groups would be too costly. A job far back in the
queue is therefore put to sleep, or *dormant*: its replicas are closed (see `dormancy.py`).

The queue stores nothing on disk. Its order follows from the jobs' specs, so a job keeps its place
when its leader changes. Whenever a job or an offer changes, a scheduling *round* runs:

1. It finds out for which waiting jobs this peer is responsible, and which machines fit them. It
   looks at all open replicas, but only at the next few dormant ones. That scan is the *sweep*.
2. It starts the jobs whose reservations were granted, and requests the next ones.
3. It wakes the first `AWAKE_JOBS` jobs, and puts all other waiting jobs to sleep.

For example, a user submits 100 jobs to a full grid. The first 8 stay blocked in `admit`, and 92 go
dormant. When a machine has room, it grants the first job's reservation. That job's `admit` returns,
and the ninth job is woken.

This file uses four more words:

- `held` is this peer's record of a job of which it has a replica. `held.life` has the job's phase,
  and this peer's role in it.
- `run` is a job that this peer leads.
- A *waiter* is a run that is blocked in `admit`.
- A job's *note* is the entry in its Raft log that records its phase in the queue, and the time that
  counts towards `--timeout`.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final, NamedTuple

import trio

from dht.core.identity import PeerId
from dht.ticks import next_tick_s
from grid.peer.queue.plan import Entry, in_order, make_plan
from grid.peer.queue.reserving import LEASE_S
from grid.peer.queue.shared_folders import lacking_here
from grid.peer.queue.starting import Starts, Waiter
from grid.peer.takeover.leader_log import YES
from grid.peer.takeover.replicated_run import ReplicatedRun
from grid.peer.takeover.successors import PAUSE_S_MIN, WIDEN_S
from grid.protocol import codec, limits, queueing, remarks
from grid.protocol.job import JobId, first_leader
from grid.protocol.lifecycle import ASLEEP, BEGUN, WAITING, Phase, Role
from grid.protocol.queueing import QueueNote
from grid.replication.state.events import Noted
from grid.scheduler.obstacles import in_words

if TYPE_CHECKING:
    from grid.peer.hosted_job import HostedJob
    from grid.peer.queue.dormancy import Dormancy
    from grid.peer.queue.placement import Placer
    from grid.peer.wiring import Wiring

AWAKE_JOBS: Final = 8
"""The number of queued jobs that keep their leader, so that they can start at once."""
SWEPT_MAX: Final = 128
"""The number of dormant jobs that are looked at in each `limits.HEARTBEAT_S`."""
INSIST_S: Final = 2.0
"""The time that `grid start` waits for a new leader to enter the job into its queue."""
IDLE_S: Final = 4.0
"""The interval between two rounds while no job waits."""
NEAR_JOBS: Final = 32
"""Most rounds plan only for this many of the first jobs, and for those already requested."""
PAUSE_S_PER_JOB: Final = 0.001
"""The pause after a round for each job that it has planned for. Changes pile up meanwhile."""
PLAN_S_PER_JOB: Final = 0.0003
MATCH_S_PER_JOB: Final = 0.05
"""These two numbers, times the queue's length, are the interval between full plans and the lifetime
of a cached match. With 1,000 jobs, they are 0.3 s and 50 s. The work for each second thus stays the
same however long the queue is.
"""


class _Match(NamedTuple):
    """The machines that fit a job, with the best one first, and the time of that finding."""

    machines: tuple[PeerId, ...]
    at_s: float


class JobQueue:
    """The waiting jobs for which this peer is responsible.

    A job passes through these tables:

    1. `_matches` has it once the machines that fit it were looked for, even if there are none.
    2. `_entries` has it while some machine could start it. This is the queue proper.
    3. `_planned_each_round` has it too while it is new, near the front, or requested somewhere.
    4. `starts.under_way` takes it over when a reservation is granted.

    Independently of these, it is in `starts.waiters` while it is awake, led here and blocked in
    `admit`. A dormant job has no waiter, but keeps its entry.

    Planning for thousands of jobs in every round would be slow, so most rounds cover only the third
    table. `placer` knows which machines fit a job, `_offers` holds their latest offers, and
    `starts` takes a job from its grant to its start.
    """

    def __init__(self, placer: Placer, dormancy: Dormancy) -> None:
        self.starts = Starts(
            placer, dormancy, dormancy.hosted.jobs, dormancy.hosted.nursery, self.request_round
        )
        self._placer = placer
        self._offers = placer.offers
        self._dormancy = dormancy
        self._jobs = dormancy.hosted.jobs
        self._replicas = dormancy.hosted.replicas
        self._entries: dict[JobId, Entry] = {}
        """The jobs that some machine could start. Other jobs wait outside the queue."""
        self._planned_each_round: dict[JobId, None] = {}
        """The jobs for which every round plans. Some may have left the queue."""
        self._matches: dict[JobId, _Match] = {}
        """A cache of the machines that fit each job."""
        self._unswept: list[JobId] = []
        """The dormant jobs that the sweep has yet to look at, in reverse queue order for `pop`."""
        self._next_sweep_s = -math.inf
        self._sweep_began_s = -math.inf
        """The time at which `_unswept` was last filled and sorted."""
        self._searched_s = -math.inf
        """The time at which this peer last connected to more machines, in search of room."""
        self._full_plan_s = -math.inf
        """The time of the last round that planned for the whole queue."""
        self._changed = trio.Event()

    def declare(self, wiring: Wiring) -> None:
        """Register the background task that runs the rounds."""
        wiring.task(self._run)
        wiring.on_up.append(lambda peer, hello: self._placer.forget_failures(peer))

    def request_round(self) -> None:
        """Make the background task run a round soon."""
        self._changed.set()

    def must_queue(self, run: ReplicatedRun) -> bool:
        """Return True if `admit` would wait for a reservation."""
        services, state = self._placer.services, run.replica.job_state
        must_move = queueing.RETURNED_NOTE in state.notes and lacking_here(run.spec, self._placer)
        is_exempt = (state.has_calls and not must_move) or services.is_local_grid
        return run.spec.queues and not is_exempt

    async def admit(self, run: ReplicatedRun) -> None:
        """Return when the job may start here. If it moves, sleeps or ends, this is cancelled."""
        notes = run.replica.job_state.notes
        if self.must_queue(run):
            waiter = self.starts.waiters[run.job] = Waiter(run, trio.Event())
            self.request_round()
            try:
                await waiter.admitted.wait()
            finally:
                del self.starts.waiters[run.job]
            # Record on which machine the job starts. Without a reservation, that is this one.
            start = self.starts.under_way.get(run.job)
            reserved = start and start.machine
            started = _note(queueing.read_note(notes), Phase.STARTING, reserved or self._jobs.me)
            # Only `insist` admits a job that isn't under way.
            resources = "" if start else in_words(queueing.needs_of(run.spec))
            lacks = resources and f"the job was started without {resources}, by grid start"
            await run.log.commit([started, *run.log.remark(remarks.UNRESERVED, lacks)])
        # Backdate the run's start by the part of `--timeout` that the job has already used up.
        if (note := queueing.read_note(notes)).phase is not None:
            run.began_s = time.time() - note.elapsed_s(time.time())

    async def insist(self, run: ReplicatedRun) -> bool:
        """Start a job here if no working machine fits it. Return False for any other job."""
        held = self._jobs.hosted_job(run.job)
        if held is None or run.job in self.starts.under_way:
            return False
        # A job that was woken for this question has yet to reach `admit`.
        with trio.move_on_after(INSIST_S):
            while run.job not in self.starts.waiters and held.life.phase in WAITING:  # noqa: ASYNC110
                await trio.sleep(PAUSE_S_MIN)
        await self._offers.survey()
        self._offers.insist(run.job)
        self.request_round()
        is_stuck = held.life.phase is Phase.AWAITING_MACHINE or self._placer.awaited(held)
        if not is_stuck or (waiter := self.starts.waiters.get(run.job)) is None:
            return False
        run.log.propose([Noted(queueing.INSISTED_NOTE, YES)])
        self._remove(run.job)
        run.queued(Phase.STARTING)
        waiter.admitted.set()
        return True

    @contextmanager
    def detaching(self, job: JobId) -> Iterator[None]:
        """Keep a job awake and led here while `grid submit -d` waits for it. It may start here."""
        self.starts.detaching.append(job)
        try:
            yield
        finally:
            self.starts.detaching.remove(job)

    async def _run(self) -> None:
        while True:
            self._changed = trio.Event()
            is_busy = self._round()
            await trio.sleep(PAUSE_S_PER_JOB * max(1, len(self._planned_each_round)))
            with trio.move_on_at(next_tick_s(limits.HEARTBEAT_S if is_busy else IDLE_S)):
                await self._changed.wait()

    def _round(self) -> bool:
        """Make one round, and return True if any job waits or starts."""
        # 1. Among the open replicas and the next dormant ones, find the jobs that wait in this
        # peer's queue, and match them with machines.
        jobs_to_review = dict.fromkeys(
            [*(replica.job for replica in self._replicas.all()), *self._sweep()]
        )
        queued_here = list(filter(self._review_job, self._hosted(jobs_to_review)))
        queued_here = [held for held in queued_here if not self._start_if_moved_here(held)]
        if queued_here or self._entries or self._matches:
            self._offers.refresh()
        for held in queued_here:
            self._place_in_queue(held)
        # 2. Take the grants first, so that the new plan covers only the jobs that still wait.
        self._take_grants()
        front = self._request_reservations()
        # 3. Keep the front of the queue awake, and let the other waiting jobs sleep.
        for held in self._hosted(front):
            self._dormancy.keep_awake(held)
        for run in self._jobs.runs():
            if isinstance(run, ReplicatedRun) and run.job not in front and self._is_idle(run):
                self._dormancy.put_to_sleep(run)
        any_job_waits = any(held.life.phase in WAITING for held in self._jobs.hosted_jobs())
        return any_job_waits or bool(self.starts.waiters or self.starts.under_way)

    def _hosted(self, jobs: Iterable[JobId]) -> Iterator[HostedJob]:
        return filter(None, map(self._jobs.hosted_job, jobs))

    def _sweep(self) -> list[JobId]:
        """Return the dormant jobs that are due for a look."""
        if trio.current_time() < self._next_sweep_s:
            return []
        self._next_sweep_s = next_tick_s(limits.HEARTBEAT_S)
        # When machines come or go (`resized_s`), this peer may become responsible for other jobs.
        # The sweep then begins again, so that those jobs enter the queue in their proper order.
        if not self._unswept or self._sweep_began_s <= self._offers.resized_s:
            self._sweep_began_s = trio.current_time()
            dormant = [held for held in self._jobs.hosted_jobs() if held.life.role in ASLEEP]
            dormant.sort(key=lambda held: queueing.rank_of(held.spec), reverse=True)
            self._unswept = [held.job for held in dormant]
        return [self._unswept.pop() for _ in range(min(SWEPT_MAX, len(self._unswept)))]

    def _review_job(self, held: HostedJob) -> bool:
        """Return True if the job belongs in this peer's queue. Otherwise remove it from the queue.

        A job that still waits for earlier jobs (its dependencies) isn't queued yet.

        A dormant job is also woken briefly (`Dormancy.check`) if there is news of its dependencies,
        if this replica may be out of date, or if its Raft group needs repair.
        """
        is_mine = self._is_responsible(held)
        has_dependencies = held.life.phase is Phase.AWAITING_DEPENDENCIES
        if held.life.role is Role.DORMANT and (closed := held.closed_replica):
            if is_mine and has_dependencies and self._dormancy.has_news_of_dependencies(held):
                self._dormancy.check(held, is_urgent=True)
            elif self._dormancy.may_be_behind(held) or (
                is_mine and self._replicas.needs_repair(held.spec, closed.members)
            ):
                self._dormancy.check(held, is_urgent=False)
        if is_mine and not has_dependencies and held.job not in self.starts.under_way:
            return True
        self._remove(held.job)
        return False

    def _remove(self, job: JobId) -> None:
        self._entries.pop(job, None)
        self._matches.pop(job, None)

    def _start_if_moved_here(self, held: HostedJob) -> bool:
        """Start a job that was moved here for its reservation. Return False for any other job.

        When a machine grants a reservation for a detached job (`grid submit -d`), the job's
        leadership moves to that machine. There, the job has a waiter and a reservation, but no
        entry in the queue.

        Only this machine's offer is consulted. Asking a machine subscribes to its offers, so if
        every receiver of a job asked all others, each machine would soon send offers to all.
        """
        job = held.job
        placer = self._placer
        is_reserved = placer.services.slots.reservations.is_granted(job)
        if not is_reserved or job not in self.starts.waiters or job in self._entries:
            return False
        self._offers.renew(self._jobs.me)
        # This machine must fit the job, and must not have lately failed to start such a job.
        if self._jobs.me not in placer.preferred(placer.fitting(held.spec, held.notes), held):
            return False
        self.starts.begin(held, self._jobs.me)
        return True

    def _is_responsible(self, held: HostedJob) -> bool:
        """Return True if the job is waiting, and this peer must request its reservation.

        There are three cases: the job is blocked in `admit` here, it is led here but has not got
        that far, or it is dormant or led elsewhere.
        """
        if waiter := self.starts.waiters.get(held.job):
            return not (waiter.run.is_ending or waiter.admitted.is_set())
        # After this machine was off, others may have run or cancelled the job. It stays out of the
        # queue until one of them is heard from (`awaits_other_replicas`).
        if held.life.phase not in WAITING or self._replicas.awaits_other_replicas(held.job):
            return False
        if held.life.role is Role.LEADER:
            # The run is on its way to `admit`, and keeps the entry that it has. It loses that entry
            # if it is ending, or if `why_waiting` names an obstacle such as a failing disk.
            run = self._jobs.running(held.job)
            is_held_up = isinstance(run, ReplicatedRun) and (run.is_ending or run.why_waiting())
            return held.job in self._entries and not is_held_up
        # The job is not led here. One with `--strict` never sleeps, so it is left to its leader.
        if held.spec.options.strict:
            return False
        # `queued_on` is the job's last known leader, or the member with the lowest id if that
        # leader is unreachable. A job that is already queued here also stays during an election.
        is_electing = held.replica is not None and held.replica.leader is None
        is_mine = self._dormancy.queued_on(held) == self._jobs.me
        return is_mine or (is_electing and held.job in self._entries)

    def _place_in_queue(self, held: HostedJob) -> None:
        """Enter a job into the queue with the machines that could start it, if there are any.

        There are four outcomes:

        1. An offer that matters is still awaited. Nothing changes until a later round.
        2. Some machines could start the job. It gets an entry.
        3. Machines are large enough, but all have lately failed to start such a job. It is then
           started here without a reservation (`Starts.begin_unreserved`), unless a member that is
           away may still do better.
        4. No machine fits. The job waits for one, without an entry.
        """
        job = held.job
        spec = held.spec
        any_machine_fits, machines = self._machines_for(held)
        # A missing offer could change whether any machine fits, or where a detached job goes. Only
        # such a job has a `placement`.
        if (spec.placement or not machines) and not self._offers.are_complete:
            # Restart the sweep from the front, so that later jobs don't enter before this one.
            self._unswept.clear()
            return
        if self._may_still_run(held):
            return
        if machines:
            rank = queueing.rank_of(spec)
            needs = queueing.reserved_for(spec)
            if job not in self._entries:
                self._planned_each_round[job] = None
            self._entries[job] = Entry(rank, job, spec.owner, needs, machines)
            # For a waiter, `_request_reservations` records this phase, and only if the job can't
            # start at once.
            if job not in self.starts.waiters:
                self._record_wait(held, Phase.QUEUED)
            return
        self._entries.pop(job, None)
        if any_machine_fits and not self._placer.has_absent_member(spec):
            self.starts.begin_unreserved(held)
        if job not in self.starts.under_way:
            self._record_wait(held, Phase.QUEUED if any_machine_fits else Phase.AWAITING_MACHINE)

    def _may_still_run(self, held: HostedJob) -> bool:
        """Return True if the job's script may have survived an election on another machine.

        The job must then not be placed again yet. That machine's offer will show whether it still
        has the job's reservation, and is awaited for up to `LEASE_S`.
        """
        if held.life.phase not in BEGUN or trio.current_time() > held.life.role_since_s + LEASE_S:
            return False
        machine = PeerId(queueing.read_note(held.notes).machine)
        is_present = machine == self._offers.jobs.me or bool(self._offers.mesh.hello(machine))
        return is_present and machine not in self._offers.latest

    def _machines_for(self, held: HostedJob) -> tuple[bool, tuple[PeerId, ...]]:
        """Return whether any machine fits the job, and those that could start it."""
        now_s = trio.current_time()
        match = self._matches.pop(held.job, None)
        # A match is stale if it was made before machines last came or went (`resized_s`), or if it
        # has reached an age that grows with the queue.
        cutoff_s = max(self._offers.resized_s, now_s - MATCH_S_PER_JOB * len(self._matches))
        if match is None or match.at_s <= cutoff_s:
            fitting = self._placer.fitting(held.spec, held.notes)
            match = _Match(self._placer.preferred(fitting, held), now_s)
            # `preferred` leaves out machines that have recently failed to start such a job. They
            # soon get another chance, so such a match is not cached.
            if len(match.machines) < len(fitting):
                return True, match.machines
        self._matches[held.job] = match
        return bool(match.machines), match.machines

    def _take_grants(self) -> None:
        """Start each job that has a reservation, on the best machine that has granted one."""
        offers = self._offers.latest
        granted = [JobId(job) for offer in offers.values() for job in offer.granted]
        for held in self._hosted(granted):
            job, replica = held.job, held.replica
            if job not in self._entries or self.starts.budget <= 0:
                continue
            # If the replica still hears another leader, which may only just have gone, `Starts`
            # would give the start up at once. The grant is left for a later round.
            if replica and replica.leader != self._jobs.me and replica.loop.hears_leader():
                continue
            # The entry may be old, and the machine may have lost its right to the job since.
            self._matches.pop(job, None)
            self._place_in_queue(held)
            machines = self._entries[job].machines if job in self._entries else ()
            granting = [peer for peer in machines if peer in offers and job in offers[peer].granted]
            if granting:
                self._remove(job)
                # A job that has just moved here must not move on.
                machine = self._jobs.me if self._jobs.me in granting else granting[0]
                self.starts.begin(held, machine)

    def _request_reservations(self) -> list[JobId]:
        """Ask the machines for reservations, and return the jobs at the front of the queue.

        `make_plan` decides which machine is asked for which jobs. `starts.budget` is the number of
        further jobs that may be starting at once.
        """
        queue = in_order(self._entries_to_plan())
        plan = make_plan(queue, self._offers.latest, self.starts.budget, self._offers.insisted)
        # Jobs that are starting must stay in the requests, or they would lose their reservations.
        for job, start in self.starts.under_way.items():
            if start.machine is not None:
                plan.requests[start.machine].insert(0, job)
        self._offers.request(plan.requests)
        requested = (job for jobs in plan.requests.values() for job in jobs if job in self._entries)
        self._planned_each_round = dict.fromkeys(
            [*(entry.job for entry in queue[:NEAR_JOBS]), *requested]
        )
        # An awake job that the plan could not place has to wait, which its log must record.
        for held in self._hosted(self.starts.waiters):
            if held.job in self._entries and held.job not in plan.placed:
                self._record_wait(held, Phase.QUEUED)
        return [entry.job for entry in queue[:AWAKE_JOBS]]

    def _entries_to_plan(self) -> list[Entry]:
        """Return the entries for which this round plans.

        These are normally the jobs in `_planned_each_round`. The whole queue is taken when few of
        those are left, and at intervals (`PLAN_S_PER_JOB`), so that a job far back can use a
        machine that fits no earlier one.
        """
        now_s = trio.current_time()
        jobs = self._planned_each_round
        is_running_out = len(jobs) < min(len(self._entries), NEAR_JOBS // 2)
        if is_running_out or now_s >= self._full_plan_s + PLAN_S_PER_JOB * len(self._entries):
            self._full_plan_s, jobs = now_s, dict.fromkeys([*self._entries, *self._matches])
        for job in jobs:
            if not self._jobs.hosts(job):
                self._remove(job)
        return [self._entries[job] for job in jobs if job in self._entries]

    def _record_wait(self, held: HostedJob, phase: Phase) -> None:
        """Record why a job waits, and end it if it has waited too long for a machine.

        Only the job's leader can write to its log or end it. A dormant job is woken for that only
        if it has a `--timeout`. A script that never waits starts here instead.
        """
        if held.spec.placement and held.spec.placement.never_waits:
            self._remove(held.job)
            self.starts.begin_unreserved(held)
            return
        # A machine that is not connected yet may have room for the job.
        if trio.current_time() > self._searched_s + WIDEN_S:
            self._searched_s = trio.current_time()
            self._dormancy.hosted.nursery.start_soon(self._placer.candidates.connect_widely)
        note = queueing.read_note(held.notes)
        timeout_s = held.spec.options.timeout_s
        is_overdue = 0 < timeout_s <= note.elapsed_s(time.time())
        # A note from a machine whose clock is far ahead would stop the count of the time limit.
        is_from_future = 0 < timeout_s < note.since_s - time.time()
        is_stale = note.phase is not phase or is_from_future
        if (waiter := self.starts.waiters.get(held.job)) is None:
            # We can't write to the job's log, so only this peer's own view gets the new phase.
            held.queued(phase)
            # Without a time limit, the note can wait until the job wakes for another reason.
            if held.life.role in ASLEEP and timeout_s and (is_overdue or is_stale):
                self._dormancy.check(held, is_urgent=True)
            return
        run = waiter.run
        run.queued(phase)
        machine = self._sole_machine(run, note)
        if is_overdue:
            run.time_out()
        elif is_stale or note.machine != machine:
            run.log.propose([_note(note, phase, machine)])

    def _sole_machine(self, run: ReplicatedRun, note: QueueNote) -> bytes:
        """Return the job's submitter if no other machine could run the job, and otherwise b"".

        A submitter that has been offline then knows that the job can't have run elsewhere meanwhile
        (see `queueing.was_left_to_others`).
        """
        needs = queueing.needs_of(run.spec)
        submitter = first_leader(run.spec)
        offers = self._offers.latest
        others = (offer for peer, offer in offers.items() if peer != submitter)
        if any(offer.slots and offer.total.covers(needs) for offer in others):
            return b""
        # A member that is absent for the moment may fit the job too.
        are_all_here = all(peer in offers for peer in run.replica.members)
        return submitter if are_all_here or note.machine == submitter else b""

    def _is_idle(self, run: ReplicatedRun) -> bool:
        """Return True if the job's leader has nothing to do but wait."""
        held = self._jobs.hosted_job(run.job)
        if held is None or run.job in self.starts.detaching or run.job in self.starts.under_way:
            return False
        if held.life.phase is Phase.AWAITING_DEPENDENCIES:
            return not (run.held_up or self._dormancy.has_news_of_dependencies(held))
        # The log must have the job's current phase before the group is closed.
        is_noted = queueing.read_note(held.notes).phase is held.life.phase
        return is_noted and run.job in self.starts.waiters


def _note(before: QueueNote, phase: Phase, machine: bytes) -> Noted:
    """Return the log entry for a new phase, which carries over the elapsed time of `before`."""
    now_s = time.time()
    note = QueueNote(phase, now_s, before.elapsed_s(now_s), machine)
    return Noted(queueing.NOTE, codec.encode(note))
