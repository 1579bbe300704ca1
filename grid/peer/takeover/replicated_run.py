"""Takes a submitted job from its admission to its outcome, on the peer that leads its log.

`_run` has the whole path:

1. The job waits for its dependencies and for its turn in the queue (`grid.peer.queue.admission`).
2. `_attempt` opens the job's workspace, connects it, and runs the script.
3. If this machine fails to do that, the job waits for one that can (`machine_wait.py`), and then
   goes back to step 1.

A run is *abandoned* when this peer loses the leadership. That cancels whatever it is awaiting.
Processes that have done long work may outlive it (`kept_scripts.py`).
"""

from __future__ import annotations

import errno
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Final, Protocol

import trio
from msgspec import UNSET

from dht.core.identity import PeerId
from grid.ipc.answers.jobs import Description, Reason
from grid.ipc.attempts import Cause
from grid.peer.takeover import in_place, kept_scripts, late_claims, older_replicas, orderly_stop
from grid.peer.takeover.attempts import Attempts
from grid.peer.takeover.kept_scripts import KeptScripts
from grid.peer.takeover.leader_log import NO, STARTABLE, YES, LeaderLog, note_startable
from grid.peer.takeover.machine_wait import FailedAttempts, MachineWait
from grid.peer.takeover.minority_failures import MinorityFailures
from grid.peer.takeover.readiness import REASON_CHARS_MAX, Readiness
from grid.peer.takeover.successors import Candidates
from grid.protocol import codec, queueing
from grid.protocol.errors import PeerError, cause_of
from grid.protocol.job import (
    CANCELLED,
    FAILED,
    RUNNING,
    JobId,
    Outcome,
)
from grid.protocol.lifecycle import Event, Phase
from grid.protocol.messages import Claims, Completed, Message
from grid.replication import minority
from grid.replication.state.events import Noted
from grid.scheduler.job_run import JobRun, Links
from grid.scheduler.output import snapshots
from grid.scheduler.summary import logged_progress
from grid.scheduler.waiting import PEERS_MAX, leaderless
from grid.storage.blobs.blob import StoreFull
from grid.storage.disk_health import DiskError, blame_disk, has_room
from grid.worker.in_place import marker
from grid.worker.processes.fork_server import WorkerStartError
from grid.worker.stealing.helper import Term

if TYPE_CHECKING:
    from grid.replication.replica import Replica
    from grid.scheduler.job_life import JobLife
    from grid.worker.workspace import Services, Workspace

DELAY_S: Final = 5.0
"""The longest time that a script waits for a planned handover before it starts here. A script that
has started runs again on the next leader, and repeats its side effects.
"""


class Admitter(Protocol):
    """The part of `grid.peer.queue.admission.JobAdmission` that a run uses."""

    async def await_turn(self, run: ReplicatedRun) -> None:
        """Wait for the job's dependencies and its queue. The job may be passed on meanwhile."""

    async def review(self, run: ReplicatedRun, outcome: Outcome) -> None:
        """Return unless the script has failed, and goes back to the queue for that."""

    def obstacle(self, job: JobId) -> str:
        """Return why the job's dependencies or their files are unreachable, or ""."""


class ReplicatedRun(JobRun):
    """The run of a job during one epoch (Raft term) in which this peer leads the job's log."""

    replica: Replica

    def __init__(
        self,
        replica: Replica,
        epoch: int,
        life: JobLife,
        services: Services,
        links: Links,
        readiness: Readiness,
        candidates: Candidates,
        admission: Admitter,
        kept: KeptScripts,
    ) -> None:
        self.log = LeaderLog(replica, links.copies, epoch)
        weigh_failure = MinorityFailures(self.log, candidates.mesh).weigh
        super().__init__(
            replica.job, replica.spec, services, links, epoch, replica, life, weigh_failure
        )
        self.readiness = readiness
        self.candidates = candidates
        self._admission = admission
        self._kept = kept
        self._wait: MachineWait | None = None
        self._failed = FailedAttempts()
        self._was_running = life.state == RUNNING
        """True if an earlier leader had announced the job as running."""
        self._started_s: float | None = None
        """The time that this run has written to `queueing.STARTED_NOTE`, perhaps uncommitted."""
        self._attempts: Attempts | None = None
        self._has_timer = False
        self._awaits_folder = False
        self._may_start: trio.Event | None = None
        """The event that `delayed_start` sets at its end, or None if no delay was requested."""

    @property
    def awaits_machine(self) -> bool:
        """True while the job has failed to start here, and waits for a machine that can run it."""
        return self._wait is not None

    @property
    def held_up(self) -> str:
        """The reason why the job's dependencies, their files or its folder are unreachable."""
        return in_place.OTHER_LEADER if self._awaits_folder else self._admission.obstacle(self.job)

    def dependencies_ended(self) -> None:
        """Record that the jobs of `--after` have ended."""
        self._advance(Event.DEPENDENCIES_ENDED)

    def queued(self, phase: Phase) -> None:
        """Record the queue's decision, which is one of the phases in `queueing.EVENTS`."""
        self._advance(queueing.EVENTS[phase])

    def _advance(self, event: Event) -> None:
        """Apply an event to the job's life cycle, and announce the state if that changes."""
        old_state = self.life.state
        self.life.advance(event)
        if self.life.state != old_state:
            self.announce()

    async def _run(self) -> Outcome:
        """Wait for the job's turn, then alternate attempts and waits until it has an outcome."""
        if self.replica.is_cancelled:
            self.end(CANCELLED, None, "")
            # `end` has cancelled this call, which takes effect at the checkpoint.
            await trio.lowlevel.checkpoint()
        await self._admission.await_turn(self)
        async with trio.open_nursery() as nursery:
            outcome = None
            while outcome is None:
                # The job must wait if this machine's policy forbids it. It must also wait if its
                # last start here has failed, or its trial start is unfinished (`is_in_doubt`). A
                # failed `_attempt` thus leads to a wait in the next iteration.
                is_refused = self._services.refusal(self.spec)
                must_wait = is_refused or self.readiness.is_in_doubt(self.job)
                # The queue's note records how much of `--timeout` the job has already used up.
                has_used_timeout = queueing.read_note(self.replica.job_state.notes).counted_s > 0
                # In these cases, time counts towards `--timeout` before the script starts here. An
                # epoch above 1 means that this peer has taken the job over.
                if must_wait or has_used_timeout or self.epoch > 1:
                    self._start_timer(nursery)
                if must_wait:
                    # A script from this peer's earlier leadership may still be running.
                    await self._kept.kill(self.job)
                    outcome = await self._await_machine()
                    if outcome is None:
                        # A waiting job gives up its place on this machine, so it queues again.
                        await self._admission.await_turn(self)
                outcome = outcome or await self._attempt()
            nursery.cancel_scope.cancel()
        return outcome

    async def _await_machine(self) -> Outcome | None:
        """Return None once this machine can start the job, or a failure if no machine can."""
        self._wait = MachineWait(
            self.log,
            self._services,
            self.readiness,
            self.candidates,
            self._failed,
            self._is_startable,
        )
        self._advance(Event.START_FAILED)
        if (failure := await self._wait.run()) is None:
            self._wait = None
            self._advance(Event.ADMITTED)
        return failure

    def _start_timer(self, nursery: trio.Nursery) -> None:
        """Start enforcing `--timeout` at once, so that it also applies while the job waits.

        Otherwise it is started together with the script.
        """
        if (timeout_s := self.spec.options.timeout_s) and not self._has_timer:
            self._has_timer = True
            nursery.start_soon(self._time_out, timeout_s, time.time() - self.began_s)

    def _is_startable(self) -> bool:
        """Return True if some machine is known to have started the job."""
        state = self.replica.job_state
        # A log that an early release has stored lacks the note. If it is missing, an earlier
        # announcement that the job was running therefore counts as proof. So does an entry in
        # `tallies`, which has one for each peer that has run tasks of the job.
        return (
            bool(state.tallies)
            or state.notes.get(STARTABLE, YES if self._was_running else NO) == YES
        )

    # ---- starting ----

    @contextmanager
    def delayed_start(self) -> Iterator[None]:
        """Keep the script from starting during a `with` block, but for at most `DELAY_S`."""
        self._may_start = may_start = trio.Event()
        try:
            yield
        finally:
            may_start.set()

    @property
    def is_concluding(self) -> bool:
        """True once the script has exited or the job was ended, so that moving it gains nothing."""
        script = self.script
        return self.is_ending or (script is not None and script.driver.exited.is_set())

    async def _attempt(self) -> Outcome | None:
        """Run the job and return its outcome, or return None if this machine failed to run it."""
        was_startable = self._is_startable()
        admitted_s = time.time()
        try:
            await self._await_folder()
            surviving_script = partial(self._kept.adopt, self.job)
            async with self.execution.opened(surviving_script, inherited=self.inherited) as tenancy:
                try:
                    place = await tenancy.opened()
                    await self._prepare_log()
                    self._note_start(admitted_s)
                    self._connect(place, self._exceeded)
                    async with self._keeping_files(place):
                        await self._await_earlier_work(place)
                        outcome = await self._run_script(place)
                        await self._admission.review(self, outcome)
                    await self.conclusion.write_if_room(outcome, self.execution)
                    return outcome
                finally:
                    if self.abandoned:
                        self._kept.bequeath(self, self.replica)
        except Exception as error:
            if self.is_over or not self._is_machines_fault(cause_of(error)):
                raise
            await self._give_up_attempt(error, was_startable)
        return None

    async def _await_folder(self) -> None:
        """In a minority partition, wait while another leader uses the folder of `--in-place`."""
        folder_marker = self._services.marker(self.job, self.spec)
        if folder_marker is not None and minority.unmet(self.replica, self.replica.voters):
            self._awaits_folder = True
            try:
                await in_place.await_other_leaders(folder_marker, self._services.me)
            finally:
                self._awaits_folder = False

    async def _prepare_log(self) -> None:
        """Remove replicas that are too old, and record in which term a queued script starts."""
        lines = await older_replicas.remove(self.replica, self.copies, self.candidates)
        events = self.log.notice(key=self.replica.needs.own_name, lines=lines)
        if self.spec.is_placed_script and self.script is None:
            term = Term(self._services.me, self.replica.branch.name, self.epoch)
            events.append(Noted(kept_scripts.NOTE, codec.encode(term)))
        if events:
            await self.log.commit(events)

    def _note_start(self, admitted_s: float) -> None:
        """Record when the job has left the queue, unless it has run before.

        If a leader of an earlier release has started the job, that time stays unknown.
        """
        is_noted = self._started_s or queueing.started_s(self.replica.job_state.notes)
        if not (is_noted or self._was_running):
            self._started_s = admitted_s
            note = codec.encode(queueing.StartedNote(admitted_s))
            self.log.propose([Noted(queueing.STARTED_NOTE, note)], patient=True)

    async def _await_earlier_work(self, place: Workspace) -> None:
        """Wait for a planned handover, and for the tasks that an earlier leader has left
        running.
        """
        replica, helpers, mesh = self.replica, self.helpers, self.candidates.mesh
        assert helpers is not None
        note_startable(replica)
        if self._may_start is not None:
            with trio.move_on_after(DELAY_S):
                await self._may_start.wait()
        # Tasks of an earlier leader may still be running. Their machines get time to *claim*
        # (report) them, so that they are not started again. A job with `--in-place` has a lease on
        # a shared folder, and checks the other machines' leases there instead of waiting for late
        # claims.
        await late_claims.await_previous_leader(replica, helpers.scheduler, mesh)
        if place.lease is not None:
            nursery = self.execution.nursery
            await in_place.take_folder(replica, helpers.scheduler, place.lease, nursery)
        else:
            await late_claims.await_claims(replica, helpers, mesh)

    async def _run_script(self, place: Workspace) -> Outcome:
        """Run the script. Raises DiskError if it or a task has failed because of this disk."""
        execution = self.execution
        if timeout_s := self.spec.options.timeout_s:
            # If earlier time counts too, the timer of `_start_timer` is running and fires first.
            execution.nursery.start_soon(self._time_out, timeout_s, 0.0)

        async def has_written() -> bool:
            return self.script is not None and await snapshots.has_files(place, self.script.root)

        if self.spec.is_script and (recorder := execution.recorder):
            state, mesh = self.replica.job_state, self.candidates.mesh
            self._attempts = Attempts(state, recorder, self._services, mesh)
            self._attempts.begin(is_adopted=self.script is not None)
            execution.nursery.start_soon(self._attempts.keep_current, has_written)
        if not self._can_move:
            return await execution.run_script(place, self.conclusion.postpone)
        # A full or broken disk looks like an ordinary error of a task or the script. `blame` takes
        # the error's text, examines the disk, and returns a DiskError if the disk explains it.
        # Raising that error fails only this attempt, so the job can move to another machine.
        blame = partial(blame_disk, place.folder, self._services.store)
        place.blame_machine_with(blame)
        outcome = await execution.run_script(place, self.conclusion.postpone)
        if outcome.state == FAILED and (written := execution.script_output) is not None:
            failure = f"{outcome.error}\n{written.last_stderr.decode(errors='replace')}"
            if error := blame(failure):
                execution.files.discard(outcome.files)
                self._failed.exit_code = outcome.exit_code
                raise error
        return outcome

    # ---- stopping in order ----

    def _interrupt(self, *, is_orderly: bool) -> None:
        async def stop_and_cancel() -> None:
            await orderly_stop.stop_job(self, self._services, self.candidates.mesh)
            self._scope.cancel()

        if is_orderly and orderly_stop.running_script(self):
            self._services.nursery.start_soon(stop_and_cancel)
        else:
            self._scope.cancel()

    async def stop_script(self, cause: Cause) -> bool:
        """Stop a script without calls in order, because this machine gives the job up.

        If True is returned, the run stands still. The caller then hands the leadership over, or
        calls `restart_if_stopped`.
        """
        if self.is_ending or not orderly_stop.running_script(self):
            return False
        is_stopped = await orderly_stop.stop_script(self, self._services)
        if is_stopped:
            self._services.slots.reservations.take_back(self.job)
            self._services.slots.fill()
        await self.note_end(cause)
        return is_stopped

    def restart_if_stopped(self) -> None:
        """Have the script start again, if `stop_script` has signalled it and the run goes on."""
        if self.script and self.script.is_stopped and not (self.abandoned or self.is_ending):
            self.replica.resign()

    async def note_end(self, why: str) -> None:
        """Record why the script is going to start again, in the form of `Restart.why`."""
        if self._attempts is not None:
            await self._attempts.end(why)

    # ---- failures of this machine ----

    async def _give_up_attempt(self, error: Exception, was_startable: bool) -> None:
        """Record that this machine has failed to run the job, and discard the attempt.

        The fault decides whether the attempt has proved the job to be startable, and whether it
        counts towards the few tries after which this machine gives the job up:

            fault                      proves it startable    counts as a try
            the folder is away         yes                    no
            the set-up has failed      no                     no
            the workers have failed    no                     yes
            the disk has failed        yes                    unless it stays full

        If the disk is still full without the job's workspace, the job didn't fill it.
        """
        reason, fault = self.readiness.failed(self.job, error), cause_of(error)
        had_script = self.script is not None
        is_folder_away = isinstance(fault, marker.Interruption)
        is_disk = had_script and not isinstance(fault, WorkerStartError)
        is_proof = is_disk or (is_folder_away and not had_script)
        if had_script and (not is_disk or has_room(self._services.store)):
            self.readiness.interrupted(self.job)
        await self._undo_start(is_startable=was_startable or is_proof)
        if is_disk:
            self._failed.error_code = DiskError.code
        if is_proof and had_script:
            self._tell_stopped(reason)
        self._discard_execution()

    def _is_machines_fault(self, error: BaseException) -> bool:
        """Return True if `error` shows a fault of this machine, and not of the job."""
        if self.script is None or isinstance(error, WorkerStartError):
            return True
        is_disk = isinstance(error, DiskError | StoreFull | OSError)
        return self._can_move and (is_disk or isinstance(error.__cause__, StoreFull))

    def _tell_stopped(self, reason: str) -> None:
        """Say on the job's stderr why the script has stopped, once for each machine."""
        text = (
            f"the script was stopped on {self._services.name}: {reason}. "
            "It starts again on a machine that can run it (see: grid explain)"
        )
        self.log.propose(self.log.notice(f"stopped:{self._services.me.hex()}", [text]))

    async def _undo_start(self, *, is_startable: bool) -> None:
        """Undo a failed attempt if it has opened the workspace, and set the note `STARTABLE`."""
        if self.place is None:
            return
        if recorder := self.execution.recorder:
            recorder.lose()
        self._failed.has_used_log = True
        self._discard_execution()
        # Once this note is committed, all earlier events are committed too. We must wait for that,
        # because the job's outcome records the length of the script's output. That length is read
        # from the committed part of the log.
        await self.log.commit([Noted(STARTABLE, YES if is_startable else NO)])

    @property
    def _can_move(self) -> bool:
        """True if another machine could take the job over after a failure of this one's disk.

        It is False with `grid submit --local`, whose peers share one disk and whose user is
        waiting.
        """
        return not self._services.is_local_grid

    def disk_failed(self, error: OSError) -> None:
        """Stop the script, so that a machine with a working disk continues the job."""
        # EFBIG means that the output has exceeded its limit, which is the same on every machine.
        if error.errno == errno.EFBIG or not self._can_move:
            super().disk_failed(error)
        elif self.place is not None:
            why = f"the disk can't keep the job's data: {error.strerror or error}"
            self.place.runner.fail(DiskError(why))

    def _exceeded(self, error: PeerError) -> None:
        """Handle an exceeded resource limit, by failing either this attempt or the whole job."""
        is_machines_fault = self.script is None or (isinstance(error, DiskError) and self._can_move)
        if is_machines_fault and self.place is not None:
            # This machine's limits are too tight even to start the job, or its disk is too small,
            # so another machine should try.
            self.place.runner.fail(error)
        else:
            self._fail_for_limit(error)

    # ---- helpers (the peers that run the job's tasks) ----

    def hold(self, peer: PeerId, message: Message) -> None:
        """Queue a helper's message until the job's workspace (its folder, packages and processes on
        this machine) is ready.
        """
        # A helper's heartbeats (`Claims`) and results (`Completed`) are dropped while the job
        # waits. Helpers keep resending them, so they would pile up in the queue.
        if self._wait is None or not isinstance(message, Claims | Completed):
            super().hold(peer, message)

    # ---- reporting ----

    def why_waiting(self) -> list[Reason]:
        """Return the reasons for `grid explain` if the job is waiting for a machine, else []."""
        if self.replica.stuck:
            why = f"the disk of {self._services.name} is full or failing: free some space on it"
            return leaderless(why, self.replica.job_state)
        if self.is_ending:
            return []
        if self._wait is not None:
            return self._wait.reasons()
        return [Reason("dependency", self.held_up)] if self.held_up else []

    def describe(self, stages_max: int | None = None) -> Description:
        """Return the job's description. While no script runs, its progress is read from its log."""
        description = super().describe(stages_max)
        noted_s = queueing.started_s(self.replica.job_state.notes)
        description.started_s = noted_s or self._started_s or UNSET
        if self.awaits_machine or self.scheduler is None:
            logged = logged_progress(self.replica.job_state)
            description.stages, description.peers = logged.stages, logged.peers
            description.statuses = logged.statuses
        if self.spec.in_place and self.helpers is not None and self.helpers.reasons:
            unfit = list(self.helpers.reasons.items())[:PEERS_MAX]
            description.left_out = {peer.hex(): why[:REASON_CHARS_MAX] for peer, why in unfit}
        hosted_job = self.candidates.jobs.hosted_job(self.job)
        if (
            hosted_job
            and not self.is_ending
            and (dependencies := hosted_job.pending_dependencies())
        ):
            description.waits_for = [dependency.label for dependency in dependencies]
        return description
