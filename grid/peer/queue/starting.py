"""Starts a queued job after a machine has set resources aside for it (a *reservation*).

Each job has a Raft group that stores its log, and the group's leader runs the job. While the job
waits in the queue, its group may be closed to save resources (*dormant*), or led by another
machine. A reservation therefore isn't enough, and `Starts._start` takes these steps:

1. This peer wakes the group, and becomes its leader (`_become_leader`).
2. The reserved machine shows that it can start the job, by installing the job's packages and
   starting a worker. That is called a *trial* (`_prepare`).
3. The leadership of a detached job (`grid submit -d`) may move to that machine (`_move`), whose own
   queue finds the reservation and starts the job. Any other job starts here, and that machine
   steals its first task.
4. The reservation is kept until the job's tasks have taken its place, or the job has ended
   (`_keep_reservation`).

For example, a laptop has queued a detached script, and a server grants a reservation. The laptop
becomes the job's leader, waits for the server's trial, and hands the leadership over. The server
then takes the same steps itself, with nothing to move, and runs the script.

Each step may be given up, and the job then has its old place in the queue. A reservation lasts only
while some peer keeps requesting it. This peer does so while the job is in `Starts.under_way`, so
returning from `_start` releases the reservation.

Two objects stand for a job. A `HostedJob` is this peer's replica of it. A `ReplicatedRun` exists
while this peer leads the job, and is `abandoned` when the leadership is lost. A *batch job*
(`JobKind.COMMANDS`) runs shell commands instead of a Python script.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, NamedTuple

import trio

from dht.core.backoff import Backoff
from dht.core.identity import PeerId
from dht.supervision import Nursery
from grid.peer.asking import try_request
from grid.peer.takeover.leader_log import STARTABLE, YES, note_startable
from grid.peer.takeover.readiness import PREPARING, READY, trial_key
from grid.peer.takeover.replicated_run import ReplicatedRun
from grid.peer.takeover.successors import ANSWER_S, PAUSE_S_MIN, RECRUIT_S, SILENT_S
from grid.protocol import limits, queueing
from grid.protocol.job import JobId, JobSpec, first_leader
from grid.protocol.lifecycle import BEGUN, Phase
from grid.protocol.messages import Prepare, Prepared
from grid.scheduler.obstacles import in_words

if TYPE_CHECKING:
    from grid.peer.hosted_job import HostedJob
    from grid.peer.job_registry import JobRegistry
    from grid.peer.queue.dormancy import Dormancy
    from grid.peer.queue.placement import Placer

STARTING_MAX: Final = 8
"""The number of jobs that this peer starts at a time."""
STARTING_S: Final = 10.0
"""A start that takes longer, as an installation of packages does, stops counting towards
`STARTING_MAX`. It is also the time that a new leader gets to take over a reservation.
"""
ELECTION_S: Final = 30.0
"""A reservation waits this long for its job's next leader, who may first have to form a new Raft
group without the old majority (see `grid.replication.recovery`).
"""
RETRIAL_S: Final = 2.0
"""A machine repeats its last failure until its new trial has ended, which gets this much time."""
UNUSED_S: Final = 300.0
"""A batch job loses a reservation that none of its commands has used within this time."""
UNRESERVED: Final = (
    "warning: no machine that has the resources for the job can start it, so its script runs on "
    "{} without them. See: grid explain"
)


class Waiter(NamedTuple):
    """A run that waits in the queue, and the event that lets it start."""

    run: ReplicatedRun
    admitted: trio.Event


class Start(NamedTuple):
    """A job that has left the queue, and still needs its reservation."""

    hosted: HostedJob
    machine: PeerId | None
    """The machine with the reservation, or None if the job starts without one."""
    since_s: float


@dataclass
class Starts:
    """The jobs that this peer is starting, and the scripts that run here on a reservation."""

    placer: Placer
    """Knows the machines' offers of resources, and which machines suit a job."""
    dormancy: Dormancy
    jobs: JobRegistry
    nursery: Nursery
    on_change: Callable[[], None]
    """Tells the queue that a start has ended."""
    waiters: dict[JobId, Waiter] = field(default_factory=dict, init=False)
    """The runs that this peer leads, and that wait in `JobQueue.admit` for leave to start."""
    under_way: dict[JobId, Start] = field(default_factory=dict, init=False)
    """The jobs that are in `_start`. `JobQueue` keeps requesting their reservations."""
    detaching: list[JobId] = field(default_factory=list, init=False)
    """The jobs that must not move yet, because `grid submit -d` is still waiting here until other
    machines have copies of their files.
    """

    @property
    def budget(self) -> int:
        """The number of further jobs that may begin to start.

        Only recent starts count against the limit, and only until their job is running (`BEGUN`).
        """
        since_s = trio.current_time() - STARTING_S
        recent = [start.hosted for start in self.under_way.values() if start.since_s > since_s]
        return STARTING_MAX - sum(hosted.life.phase not in BEGUN for hosted in recent)

    def begin(self, hosted: HostedJob, machine: PeerId | None) -> None:
        """Start a job for which `machine` has granted a reservation."""
        start = self.under_way[hosted.job] = Start(hosted, machine, trio.current_time())
        self.nursery.start_soon(self._start, start)

    def begin_unreserved(self, hosted: HostedJob) -> None:
        """Start a job here, after all machines with enough resources have failed to prepare it.

        The job then runs, or fails with their reasons. A script never runs without its resources,
        however, so it keeps waiting once some machine is known to be able to start it. Jobs that
        need the same software and sandbox (an equal `trial_key`) are started one at a time.
        """
        if _needs_reservation(hosted.spec) and hosted.notes.get(STARTABLE) == YES:
            return
        others = [start.hosted.spec for start in self.under_way.values() if start.machine is None]
        is_next = _never_waits(hosted.spec) or trial_key(hosted.spec) not in map(trial_key, others)
        if self.budget > 0 and is_next:
            self.begin(hosted, None)

    async def _can_start_here(self, run: ReplicatedRun) -> bool:
        """Run a trial on this machine, and return True if it succeeds or the run is over."""
        pause = _pauses()
        while not _is_over(run):
            if (answer := run.readiness.check(run.job, run.spec, run.key)) != PREPARING:
                return answer == READY
            await pause()
        return True

    def moves_to(self, machine: PeerId, spec: JobSpec) -> bool:
        """Return True if a job whose reservation is on `machine` must be led there."""
        placer = self.placer
        # `spec.placement` is set only if the queue may choose the machine that leads the job.
        if spec.placement is None or machine == placer.services.me:
            return False
        if not spec.is_batch:
            return True
        # A batch job's commands can run there without its leader, so the job moves only to a
        # machine that is likely to stay available. That excludes the submitter's machine, and any
        # with a `reluctance` above 0, such as another owner's machine or one that is leaving.
        is_steady = machine != first_leader(spec) and not placer.neighbours.reluctance(
            machine, spec
        )
        # But a leader runs commands too, so it mustn't stay where the job's links lead nowhere.
        must_leave = bool(placer.capacities.missing_targets(placer.services.me, spec))
        return placer.candidates.may_run(machine, spec) and (is_steady or must_leave)

    async def _start(self, start: Start) -> None:
        """Take the steps that this module's docstring lists. Returning frees the reservation."""
        hosted, machine, _ = start
        try:
            # Step 1: become the job's leader.
            if (waiter := await self._become_leader(hosted)) is None:
                return
            run = waiter.run
            run.queued(Phase.STARTING)
            # Steps 2 and 3: have the machine prepare, and move the job there if it must be led
            # there. A job without a reservation skips both, and its user may get a warning.
            if machine is None and _needs_reservation(run.spec):
                if await self._can_start_here(run):
                    note_startable(run.replica)
                    return
            elif machine is None:
                # The warning says that the script runs here. It is left out if a start here has
                # failed too, or is still being tried (`is_in_doubt`).
                lacks_resources = run.spec.is_script and not _never_waits(run.spec)
                if lacks_resources and not run.readiness.is_in_doubt(run.job):
                    text = UNRESERVED.format(self.placer.services.name)
                    if notice := run.log.notice("unreserved", [text]):
                        await run.log.commit(notice)
            elif not await self._prepare(run, machine):
                return
            elif self.moves_to(machine, run.spec):
                await self._move(hosted, run, machine)
                return
            # The job starts here: this lets `JobQueue.admit` return.
            waiter.admitted.set()
            # Step 4: keep the reservation.
            may_lapse = machine is not None and run.spec.is_batch
            with trio.move_on_after(UNUSED_S if may_lapse else math.inf):
                await self._keep_reservation(run, machine)
        finally:
            del self.under_way[hosted.job]
            self.on_change()

    async def _become_leader(self, hosted: HostedJob) -> Waiter | None:
        """Return the job's waiting run here, or None if this peer doesn't become its leader."""
        me = self.placer.services.me
        pause = _pauses()
        with trio.move_on_after(ELECTION_S):
            # Once this peer wins the election, a new run enters `waiters`. An abandoned run in
            # there is left over from an earlier term.
            while hosted.job not in self.waiters or self.waiters[hosted.job].run.abandoned:
                replica = hosted.replica
                has_leader = replica and replica.leader != me and replica.loop.hears_leader()
                if has_leader or not self._is_pending(hosted):
                    return None
                self.dormancy.wake(hosted)
                await pause()
            return self.waiters[hosted.job]
        return None

    def _is_pending(self, hosted: HostedJob) -> bool:
        """Return True if this peer still has the job, and it has neither begun nor ended."""
        is_hosted = self.jobs.hosted_job(hosted.job) is hosted
        return is_hosted and hosted.life.phase not in (*BEGUN, Phase.ENDED)

    def _is_led_and_reserved(self, run: ReplicatedRun, machine: PeerId) -> bool:
        """Return True while the job is led here, and the machine has its reservation."""
        # A machine's offer lists, in `granted`, the jobs for which it holds reservations.
        offer = self.placer.offers.latest.get(machine)
        return offer is not None and run.job in offer.granted and not _is_over(run)

    async def _prepare(self, run: ReplicatedRun, machine: PeerId) -> bool:
        """Return True once `machine` has shown that it can start the job.

        Return False if the leadership or the reservation is lost. Also return False if the machine
        reports a failure or is silent for `SILENT_S`, and pass it over for similar jobs for a
        while.
        """
        pause = _pauses()
        heard_s = trio.current_time()
        stale_until_s = heard_s + RETRIAL_S * self.placer.has_failed_before(machine, run.spec)
        while self._is_led_and_reserved(run, machine):
            answer = await self._ask_if_ready(run, machine)
            if answer == READY:
                return self._is_led_and_reserved(run, machine)
            if answer == PREPARING or trio.current_time() < stale_until_s:
                heard_s = trio.current_time()
            elif answer is not None or trio.current_time() > heard_s + SILENT_S:
                self.placer.note_unable(machine, run.spec, answer.reason if answer else "")
                return False
            await pause()
        return False

    async def _ask_if_ready(self, run: ReplicatedRun, machine: PeerId) -> Prepared | None:
        """Return `READY`, `PREPARING` or the machine's failure, or None if it doesn't answer."""
        if machine != self.placer.services.me:
            # `run.key` decrypts the job's environment variables.
            request = Prepare(run.job, run.key)
            return await try_request(run.candidates.mesh, machine, request, ANSWER_S, Prepared)
        # This machine needs no trial, because the real start tests the same things. If the job has
        # already failed to start here (`is_in_doubt`), a trial must succeed first.
        # `readiness.check` runs that trial here.
        is_in_doubt = run.readiness.is_in_doubt(run.job)
        return run.readiness.check(run.job, run.spec, run.key) if is_in_doubt else READY

    async def _move(self, hosted: HostedJob, run: ReplicatedRun, machine: PeerId) -> None:
        """Make `machine` the job's leader, and return once it has started the job."""
        replica = run.replica
        pause = _pauses()
        old_note = queueing.read_note(hosted.notes)
        # 1. Wait until `grid submit -d` is done with the job, and other replicas have its files.
        while run.job in self.detaching and self._is_led_and_reserved(run, machine):
            await pause()
        while self._is_led_and_reserved(run, machine):
            # The copies of a run that has lost its leadership are never reported.
            with trio.move_on_after(limits.HEARTBEAT_S):
                await run.log.await_copies()
                break
        # 2. Transfer the leadership. Success sets `run.abandoned`, which ends the loop.
        deadline_s = trio.current_time() + RECRUIT_S
        pause = _pauses()
        while self._is_led_and_reserved(run, machine):
            if trio.current_time() > deadline_s:
                self.placer.note_unable(machine, run.spec)
                break
            if machine in replica.voters:
                await run.log.hand_over([machine])
            else:
                # Only a voter can lead. Name the machine as the group's next member, and wake the
                # background task that adds members.
                replica.recruit = machine
                replica.upkeep.unpark_all()
            await pause()
        replica.recruit = None
        # 3. Returning would release the reservation, so wait until the new leader has taken it
        # over. The job's log has a *note* with its state in the queue, which that leader then
        # rewrites with the phase `STARTING`.
        with trio.move_on_after(STARTING_S):
            while run.abandoned and replica.leader in (None, machine):
                note = queueing.read_note(hosted.notes)
                if replica.closed.is_set() or (note != old_note and note.phase is Phase.STARTING):
                    return
                await pause()

    async def _keep_reservation(self, run: ReplicatedRun, machine: PeerId | None) -> None:
        """Return when the job no longer needs its reservation.

        That is normally when its script has submitted tasks, when one of its commands has a slot,
        or when it ends. The reservation is also given up if the machine can't run the job, or if
        this peer loses the leadership.

        A script that has not used the grid yet (`is_independent`) is an exception. Its process
        keeps running through an election, so its reservation must last too (see
        `grid.peer.takeover.kept_scripts`).
        """
        pause = _pauses()
        is_script = not run.spec.is_batch
        while not run.awaits_machine and not _has_slot(run):
            # After an election, a new run on this peer may have adopted the same process.
            next_run = self.jobs.run_of(run.job)
            if isinstance(next_run, ReplicatedRun) and run.script and next_run.script is run.script:
                run = next_run
            if is_script and (script := run.script) and script.is_independent:
                # If another peer wins an election, this reservation makes it move the job back
                # here, even if the script has exited. The reservation ends in three cases:
                # - The script is done, but the group has lost its old majority (`provisional`). It
                #   may then wait for minutes before it records the outcome.
                # - The job has an outcome.
                # - The script's folder and processes (its `tenancy`) are closing.
                is_withheld = run.is_concluding and run.replica.job_state.provisional is not None
                if is_withheld or run.life.outcome or not script.tenancy.is_open:
                    return
            elif _is_over(run) or (
                machine is not None and not self._is_led_and_reserved(run, machine)
            ):
                return
            # A script that has submitted tasks frees its reservation. Otherwise
            # two scripts could deadlock, each holding the machine that the other's tasks need.
            if is_script and run.replica.job_state.has_calls:
                return
            # The machine has reported that it can't run the job's tasks.
            if run.helpers is not None and machine in run.helpers.reasons:
                self.placer.note_unable(machine, run.spec, run.helpers.reasons[machine])
                return
            await pause()


def _pauses() -> Callable[[], Awaitable[None]]:
    """Return a function that sleeps between two polls, briefly at first."""
    backoff = Backoff(PAUSE_S_MIN / 4, limits.HEARTBEAT_S / 2)

    async def pause() -> None:
        await trio.sleep(backoff.take())

    return pause


def _needs_reservation(spec: JobSpec) -> bool:
    """Return True for a queued script that has asked for more than a core, and must have it."""
    is_required = spec.placement is not None and not spec.placement.is_preference
    return spec.is_script and is_required and bool(in_words(queueing.needs_of(spec)))


def _never_waits(spec: JobSpec) -> bool:
    return spec.placement is not None and spec.placement.never_waits


def _is_over(run: ReplicatedRun) -> bool:
    """Return True if the run has lost its leadership, or the job is ending or has ended."""
    return run.abandoned or run.is_concluding or run.life.outcome is not None


def _has_slot(run: ReplicatedRun) -> bool:
    """Return True while one of the job's tasks runs here, or another machine has taken one."""
    # These are None until the run has opened its workspace (`place`) on this machine.
    if run.scheduler is None or run.place is None or run.helpers is None:
        return False
    # `claims` counts the tasks that each other machine (*helper*) holds. A helper gets tasks before
    # it knows whether it can run the job, so it counts only once it is set up.
    claims = run.scheduler.claims
    helpers = filter(run.helpers.is_set_up, claims.peers())
    return bool(run.place.runner.busy or any(map(claims.total, helpers)))
