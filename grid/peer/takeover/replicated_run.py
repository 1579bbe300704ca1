"""Runs a submitted job on its leader, and hands the job over if this machine can't run it.

Raft elects a job's leader by the state of its log, and knows nothing about Python versions,
packages or policies. Excluding unsuitable replicas from elections would not work, because a replica
never votes for a candidate whose log is behind its own. If an unsuitable replica had the longest
log, the group might be unable to elect anyone.

Any replica may therefore become the leader. If the leader can't start the job, or its policy
forbids the job, the leader *waits*. It leads the log, answers questions, obeys `grid cancel` and
`--timeout`, and searches for a successor (see `grid.peer.takeover.successors`). It normally resigns
only after another machine has shown that it is ready. A long wait therefore causes no elections. If
this machine becomes able to start the job, it stops waiting and starts the job.

Waiting makes sense only if some machine has been able to start the job. A job whose packages can't
be installed anywhere would otherwise wait forever. The first successful start is therefore recorded
in the log, as the note `STARTABLE`. Without that note, the job fails as soon as all reachable
machines have failed to start it, unless most of its replicas are missing.

A machine can also fail while the script runs, because its disk fills up or breaks, or because its
workers stop starting. The run then stops the script and waits in the same way. A job may cause this
itself on every machine, so each machine gives it up after a few tries. The job fails when its
leader has given it up, all replicas are reachable, and no other machine can start it.

For example, a laptop starts a job and is then switched off. A server without the job's Python wins
the election and waits. When the laptop is back and reports that it is ready, the server resigns in
its favour.

These terms recur below:

- A *note* is a key and a value in the job's log.
- A run is *abandoned* when this peer loses the leadership. That cancels whatever it is awaiting.
- A *helper* is another peer that runs the job's tasks. Its heartbeats *claim* the tasks it holds.
- A machine's *readiness* says whether it can start the job. It finds that out by a trial start.
- A job with `--in-place` works directly in a folder on a shared file system. Machines recognize
  that folder by the job's *marker* in it, which is removed when the job ends.
- Replicas that are cut off from the majority may continue the job in a *branch* (or history), which
  is their own fork of the log. The original history's branch has an empty name.
- If C continues without A and B, the old Raft group {A, B, C} is *unmet* until A or B joins C's
  branch. `minority.unmet(replica, replica.voters)` returns the groups that are unmet now, so it
  means "this is a minority partition". `minority.unmet(replica, ())` also includes the groups whose
  return the log has not recorded yet, so it means "this is one, or was until a moment ago".
"""

from __future__ import annotations

import errno
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Final

import trio

from dht.core.identity import PeerId
from grid.ipc.answers.jobs import Description, Reason
from grid.peer.takeover import in_place, kept_scripts, late_claims, minimum_version
from grid.peer.takeover.detach_wait import DURABLE_S
from grid.peer.takeover.kept_scripts import KeptScripts
from grid.peer.takeover.readiness import PREPARING, READY, REASON_CHARS_MAX, Readiness
from grid.peer.takeover.successors import Candidates, Search
from grid.protocol import codec, queueing
from grid.protocol.errors import NotLeadingError, PeerError, cause_of
from grid.protocol.features import QUEUE
from grid.protocol.job import (
    CANCELLED,
    FAILED,
    RUNNING,
    JobKind,
    JobSpec,
    Outcome,
    first_leader,
    kind_of,
)
from grid.protocol.lifecycle import Event
from grid.protocol.limits import HEARTBEAT_S
from grid.protocol.messages import Claims, Completed, Message, Prepared
from grid.replication import minority
from grid.replication.state.events import JobEvent, Noted, Told
from grid.replication.stop_reason import StopReason
from grid.scheduler.job_run import Execution, JobRun, reason_for
from grid.scheduler.script import Script
from grid.scheduler.summary import logged_progress
from grid.scheduler.waiting import PEERS_MAX, leaderless
from grid.storage.blobs.blob import BlobId, StoreFull
from grid.storage.disk_health import DiskError, blame_disk, has_room
from grid.worker.in_place import marker
from grid.worker.processes.fork_server import WorkerStartError
from grid.worker.stealing.helper import Helper, Term
from grid.worker.tenancy import Tenancy

if TYPE_CHECKING:
    from grid.protocol.branches import Branch
    from grid.replication.replica import Replica
    from grid.scheduler.helpers.helpers import Helpers
    from grid.scheduler.recorder import EventRecorder
    from grid.scheduler.scheduler import Scheduler
    from grid.storage.job_output import JobOutput
    from grid.worker.workspace import Services, Workspace

STARTABLE: Final = "startable"
"""The key of a note in the log, whose value is `YES` once a machine was able to start the job."""
FAILING: Final = "failing"
"""The key of a note that a leader commits before it fails the job. Nothing reads the note. Its
commit only proves that the leader still has its voters (see `_weigh_failure`).
"""
YES: Final = b"yes"
NO: Final = b""
DELAY_S: Final = 5.0
"""The longest time that a script waits for a planned handover before it starts here. A script that
has started runs again on the next leader, and repeats its side effects.
"""
CLAIMS_S: Final = 5.0
"""The time that a previous leader which is still connected gets to report its running tasks, if
they must not run twice. It may have been deposed only because it is slow.
"""
REJOIN_S: Final = 20.0
"""Before a job fails in a minority partition, the former voters that are connected again get this
long to rejoin its group. A peer that has refused to join is asked again after ten seconds.
"""
FAILED_ALONE: Final = (
    "the job has failed here without most of the machines that keep it. If it is still running on "
    "those, it will go on when they are back. Reconnect them and see grid jobs before you "
    "submit it again"
)
FAILED_IN_DOUBT: Final = (
    "the job has failed after a time without most of its machines. Some are back, so the script "
    "starts again, and its failed tasks run once more. No action is needed"
)


def note_startable(replica: Replica) -> None:
    """Record in the log, if this peer leads it, that some machine can start the job."""
    if replica.job_state.notes.get(STARTABLE) != YES:
        with suppress(NotLeadingError):
            # Nobody waits for a `patient` event, so it may be batched with later ones.
            replica.propose([Noted(STARTABLE, YES)], patient=True)


def is_placed_script(spec: JobSpec) -> bool:
    """Return True if the job is a script for which the queue chooses a machine."""
    return spec.placement is not None and kind_of(spec) is JobKind.SCRIPT


class ReplicatedRun(JobRun):
    """The run of a job during one epoch (Raft term) in which this peer leads the job's log.

    `JobRun` runs the script, and this class overrides its hooks. Start reading at `_run`, which
    calls `_attempt` to run the job here, and `_wait` while this machine can't. During an attempt,
    `JobRun` calls the hooks in this order:

    1. `_workspace` supplies the job's folder, packages and processes. The open workspace is called
       `place`. Its owner is a `Tenancy`, which can keep it open beyond this run.
    2. `_before_start` commits what must be in the log before the script starts.
    3. `_drive` runs the script. Its process is `_execution.driver`, which is None until then.
    4. `_weigh_failure` decides whether a failure of the job is final.
    5. `_bequeath` passes running processes on, if the run was abandoned.
    """

    replica: Replica
    search: Search | None = None
    """The search for a successor while the job waits, and None otherwise."""
    held_up = ""
    """The reason why the job's dependencies, their files or its folder are unreachable, or ""."""
    _own_readiness: Prepared | None = None
    """This machine's readiness while the job waits, or None if its policy refuses the job."""
    _was_running = False
    """True if, before this run began, an earlier leader had announced the job as running."""
    _has_timer = False
    """True once `_start_timer` has started to enforce `--timeout`."""
    _may_start: trio.Event | None = None
    """The event that `delayed_start` sets at its end, or None if no delay was requested."""
    _error_code = ""
    """The error code of the outcome if the job fails for lack of a machine."""
    _exit_code: int | None = None
    """The exit status of the script, if it has failed here for lack of disk space."""
    _has_attempted = False
    """True if a failed attempt in this epoch has written to the log and handed out tasks."""

    def __init__(
        self,
        replica: Replica,
        epoch: int,
        output: JobOutput,
        services: Services,
        connect: Callable[[JobRun, Workspace, trio.Nursery], Helpers],
        readiness: Readiness,
        candidates: Candidates,
        await_turn: Callable[[ReplicatedRun], Awaitable[None]],
        helper: Helper,
        kept: KeptScripts,
    ) -> None:
        """`await_turn` waits for the job's dependencies and its queue, and may pass the job on."""
        super().__init__(replica.job, replica.spec, services, connect, epoch, replica, output)
        self.readiness = readiness
        self.candidates = candidates
        """This peer's jobs, connections (`mesh`) and access rules, for finding a successor."""
        self._await_turn = await_turn
        self._helper = helper
        """The part of this peer that runs tasks for other leaders."""
        self._kept = kept
        """The scripts that are still running here although this peer has lost their leadership."""
        self.term = Term(services.me, replica.branch.name, epoch)

    def advance(self, event: Event) -> None:
        """Apply an event to the job's life cycle, and announce the state if that changes."""
        old_state = self.output.state
        self.output.advance(event)
        if self.output.state != old_state:
            self.announce()

    async def _run(self) -> Outcome:
        """Wait for the job's turn, then alternate attempts and waits until it has an outcome."""
        self._was_running = self.output.state == RUNNING
        if self.replica.is_cancelled:
            self.end(CANCELLED, None, "")
            # `end` has cancelled this call, which takes effect at the checkpoint.
            await trio.lowlevel.checkpoint()
        await self._await_turn(self)
        async with trio.open_nursery() as nursery:
            outcome = None
            while outcome is None:
                # The job must wait if this machine's policy forbids it. It must also wait if its
                # last start here has failed, or its trial start is unfinished (`is_in_doubt`). A
                # failed `_attempt` thus leads to `_wait` in the next iteration.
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
                    outcome = await self._wait()
                    if outcome is None:
                        # A waiting job gives up its place on this machine, so it queues again.
                        await self._await_turn(self)
                outcome = outcome or await self._attempt()
            nursery.cancel_scope.cancel()
        return outcome

    def _start_timer(self, nursery: trio.Nursery) -> None:
        """Start enforcing `--timeout` at once, so that it also applies while the job waits.

        `JobRun` starts the timer only after the script has started.
        """
        if (timeout_s := self.spec.options.timeout_s) and not self._has_timer:
            self._has_timer = True
            nursery.start_soon(self._time_out, timeout_s, time.time() - self.began_s)

    @property
    def _is_startable(self) -> bool:
        """True if some machine is known to have started the job."""
        state = self.replica.job_state
        # A leader of an older release doesn't write the note. If the note is missing, an earlier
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
        driver = self._execution.driver
        return self.is_ending or (driver is not None and driver.exited.is_set())

    async def _attempt(self) -> Outcome | None:
        """Run the job and return its outcome, or return None if this machine failed to run it.

        The kind of failure decides whether the attempt has proved the job to be startable, and
        whether it counts towards the few tries after which this machine gives the job up:

            failure                               proves it startable    counts as a try
            the `--in-place` folder is away       yes                    no
            the setup, before the script          no                     no
            the workers can't start               no                     yes
            the disk, while the script runs       yes                    unless it stays full
        """
        was_startable = self._is_startable
        try:
            await self._await_folder()
            return await super()._run()
        except Exception as error:
            if (
                self.is_ending
                or self.output.outcome is not None
                or not self._is_machines_fault(error)
            ):
                raise
            reason = reason_for(self.job, error)
            cause = cause_of(error)
        self.readiness.failed(self.job, reason)
        had_script = self._execution.driver is not None
        if isinstance(cause, marker.Interruption):
            # The folder of a job with `--in-place` is unavailable for now, which is not the job's
            # fault.
            await self._undo_start(is_startable=True)
            if had_script:
                self._tell_stopped(reason)
        elif not had_script:
            # The setup has failed, for example the installation of the job's packages.
            await self._undo_start(is_startable=was_startable)
        elif isinstance(cause, WorkerStartError):
            # A script without workers doesn't prove that the job can start. `interrupted` counts
            # the attempt as a try.
            self.readiness.interrupted(self.job)
            await self._undo_start(is_startable=was_startable)
        else:
            # The disk has failed or filled up while the script ran. If it is still full without
            # the job's workspace, the job didn't fill it, and the attempt is not counted.
            if has_room(self._services.store):
                self.readiness.interrupted(self.job)
            await self._undo_start(is_startable=True)
            self._error_code = DiskError.code
            self._tell_stopped(reason)
        self._execution = Execution()
        return None

    async def _before_start(self) -> None:
        """Remove replicas that are too old, and record in which term a queued script starts."""
        lines = await minimum_version.enforce(self.replica, self.copies, self.candidates)
        # "floor" is the key under which the log remembers that the user has been told.
        events = self.notice("floor", lines)
        if is_placed_script(self.spec) and self.script is None:
            events.append(Noted(kept_scripts.NOTE, codec.encode(self.term)))
        if events:
            await self.commit(events)

    def _replicas_have(self, feature: str) -> bool:
        """Return True if every connected replica supports this feature of the protocol."""
        hellos = map(self.candidates.mesh.hello, self.replica.members)
        return all(feature in hello.features for hello in hellos if hello is not None)

    async def _await_folder(self) -> None:
        """In a minority partition, wait while another leader uses the folder of `--in-place`."""
        folder_marker = self._services.marker(self.job, self.spec)
        if folder_marker is not None and minority.unmet(self.replica, self.replica.voters):
            self.held_up = in_place.OTHER_LEADER
            try:
                await in_place.await_other_leaders(folder_marker, self._services.me)
            finally:
                self.held_up = ""

    def _is_machines_fault(self, error: Exception) -> bool:
        """Return True if the job might avoid this error on another machine."""
        cause = cause_of(error)
        if self._execution.driver is None or isinstance(cause, WorkerStartError):
            return True
        return self._can_move and (
            isinstance(cause, DiskError | StoreFull | OSError)
            or isinstance(cause.__cause__, StoreFull)
        )

    def _tell_stopped(self, reason: str) -> None:
        """Say on the job's stderr why the script has stopped, once for each machine."""
        text = (
            f"the script was stopped on {self._services.name}: {reason}. "
            "It starts again on a machine that can run it (see: grid explain)"
        )
        with suppress(NotLeadingError):
            self.replica.propose(self.notice(f"stopped:{self._services.me.hex()}", [text]))

    def notice(self, key: str, lines: Iterable[str]) -> list[JobEvent]:
        """Return the event that adds lines to the job's stderr while no script runs.

        There is none if the log already has a notice with this `key`.
        """
        state = self.replica.job_state
        data = "".join(f"grid: {line}\n" for line in lines).encode(errors="backslashreplace")
        # `output_length[2]` is the length of stderr so far, where the lines are appended.
        return [Told(key, state.output_length[2], data)] if data and key not in state.told else []

    async def _undo_start(self, *, is_startable: bool) -> None:
        """Undo a failed attempt if it has opened the workspace, and set the note `STARTABLE`."""
        if self.place is None:
            return
        if self._recorder is not None:
            # The recorder writes the attempt's results and output to the log. Stop it.
            self._recorder.lose()
        self._has_attempted = True
        self._execution = Execution()
        # Once this note is committed, all earlier events are committed too. We must wait for that,
        # because the job's outcome records the length of the script's output. That length is read
        # from the committed part of the log.
        await self.commit([Noted(STARTABLE, YES if is_startable else NO)])

    async def _drive(
        self, place: Workspace, scheduler: Scheduler, nursery: trio.Nursery
    ) -> Outcome:
        """Run the script. Raises DiskError if it or a task has failed because of this disk."""
        note_startable(self.replica)
        if self._may_start is not None:
            with trio.move_on_after(DELAY_S):
                await self._may_start.wait()
        # Tasks of an earlier leader may still be running. Their machines get time to *claim*
        # (report) them, so that they are not started again. A job with `--in-place` has a lease on
        # a shared folder, and checks the other machines' leases there instead of waiting for late
        # claims.
        await self._await_previous_leader(scheduler)
        if place.lease is not None:
            await in_place.take_folder(self.replica, scheduler, place.lease, nursery)
        elif self.helpers is not None:
            stages = self.replica.job_state.stages
            voters = partial(self._other_voters, scheduler)
            await late_claims.await_claims(stages.values(), self.helpers, voters)
        if not self._can_move:
            return await super()._drive(place, scheduler, nursery)
        # A full or broken disk looks like an ordinary error of a task or the script. `blame` takes
        # the error's text, examines the disk, and returns a DiskError if the disk explains it.
        # Raising that error fails only this attempt, so the job can move to another machine.
        blame = partial(blame_disk, place.folder, self._services.store)
        place.runner.supervisor.blame_machine = blame
        outcome = await super()._drive(place, scheduler, nursery)
        if outcome.state == FAILED and (written := self._execution.written) is not None:
            failure = f"{outcome.error}\n{written.last_stderr.decode(errors='replace')}"
            if error := blame(failure):
                self._discard_files(outcome.files)
                self._exit_code = outcome.exit_code
                raise error
        return outcome

    def _other_voters(self, scheduler: Scheduler) -> list[PeerId]:
        """Return the connected voters, apart from the previous leader, which is probably gone."""
        # `granted.leaders` lists the job's earlier leaders as (peer, epoch), the latest last.
        previous = [peer for peer, _ in scheduler.granted.leaders[-1:]]
        # `mesh.hello` is None for a peer that is not connected.
        connected = filter(self.candidates.mesh.hello, self.replica.voters)
        return [peer for peer in connected if peer not in (scheduler.me, *previous)]

    async def _await_previous_leader(self, scheduler: Scheduler) -> None:
        """Give the previous leader time to report running tasks that must not run twice."""
        # The tasks of a pure stage may safely run twice.
        if all(stage.opened.options.pure for stage in self.replica.job_state.stages.values()):
            return
        with trio.move_on_after(CLAIMS_S):
            # This loop runs once for the previous leader, or not at all if there was none. The wait
            # ends when that peer's claims arrive. It also ends if the peer disconnects, and is
            # skipped if its release predates the feature `QUEUE`.
            for peer in (PeerId(peer) for peer, _ in scheduler.granted.leaders[-1:]):
                mesh = self.candidates.mesh
                claims = scheduler.claims
                while mesh.supports(peer, QUEUE) and peer not in claims.holders():  # noqa: ASYNC110
                    await trio.sleep(HEARTBEAT_S / 10)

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
        is_machines_fault = self._execution.driver is None or (
            isinstance(error, DiskError) and self._can_move
        )
        if is_machines_fault and self.place is not None:
            # This machine's limits are too tight even to start the job, or its disk is too small,
            # so another machine should try.
            self.place.runner.fail(error)
        else:
            super()._exceeded(error)

    # ---- processes that outlive a run ----

    def _workspace(self, scheduler: Scheduler) -> Tenancy:
        """Reuse the workspace of a script that has survived an election, or make a new one."""
        if (kept := self._kept.by_job.pop(self.job, None)) is None:
            return super()._workspace(scheduler)
        self._execution.script = kept.script
        kept.script.tenancy.place.runner.scheduler = scheduler
        return kept.script.tenancy

    def _bequeath(self, tenancy: Tenancy) -> None:
        """Keep useful processes running when this peer loses the leadership.

        A script that has submitted no tasks may continue (see `kept_scripts.py`). Any other script
        is killed, but this peer finishes its running tasks as a helper of the next leader.
        """
        scheduler = self.scheduler
        script = self.script
        is_over = self.is_ending or self.output.outcome or self._services.refusal(self.spec)
        if is_over or script is None or scheduler is None or tenancy.place.runner.closed:
            return
        # This run is ending, so it can no longer handle an exceeded resource limit.
        tenancy.place.processes.on_exceeded = tenancy.place.runner.fail
        # `next_stage` is 0 until the script opens its first stage.
        if not scheduler.ledger.next_stage:
            if self._may_keep(script):
                self._kept.keep(self.replica, script, self.began_s)
        elif scheduler.own_work and not in_place.always_starts_afresh(self.spec):
            # `own_work` holds the tasks that run on this machine. They pass to `remote`, the
            # helper's side of the job, which offers their results to the next leader.
            remote = self._helper.inherit(self.spec, self.term, tenancy)
            scheduler.own_work.pass_to(remote, scheduler.results_outlast_term)
            script.driver.kill("ended")

    def _may_keep(self, script: Script) -> bool:
        """Return True if the script's process may keep running after this leadership ends.

        With `--strict` it never may, because the majority could start it elsewhere meanwhile.
        """
        replica = self.replica
        # A leader that has resigned in this epoch has given the job up on purpose.
        if self.spec.options.strict or replica.resigned_term == self.epoch:
            return False
        # The replica has failed, or its disk is refusing writes.
        if replica.stuck or replica.stop_reason in (StopReason.FAILED, StopReason.BROKEN):
            return False
        # A script that has failed without the majority is not kept, because its exit status must
        # not become the outcome of another history. `status` is None while the script runs.
        has_failed_alone = script.driver.status and minority.unmet(replica, ())
        # Only a script that the queue has placed has a reservation that brings the job back here.
        # It is independent until it asks the scheduler for something, such as running a task.
        return is_placed_script(self.spec) and script.is_independent and not has_failed_alone

    # ---- failing without the majority ----

    async def _weigh_failure(self, recorder: EventRecorder) -> Branch | None:
        """Return the branch if the job has failed in a minority partition, and otherwise None.

        A machine that is cut off often lacks the rest of the network too, so its failure may say
        nothing about the job (see `grid.replication.minority`). There are three cases:

        - The job had its majority all along. The failure is final, and None is returned.
        - The majority is still missing. The branch is returned, so that the failure can yield to a
          history that is still running.
        - Machines have come back since tasks failed without them. The script starts again, and this
          call is cancelled.
        """
        replica = self.replica
        # Remember whether we were in a minority at the time of the failure, and with which voters
        # (`present`). Machines may return during the waits.
        was_alone = bool(minority.unmet(replica, ()))
        present_before = minority.present(replica)
        # Raft's leader lease says only that the voters were there a moment ago. A commit shows that
        # they have outlasted the failure, and brings all failed tasks into `job_state`.
        await recorder.drain()
        await self.commit([Noted(FAILING, YES)])
        # A new branch may not end the job until it is confirmed (see `grid.replication.recovery`).
        while replica.job_state.provisional is not None:
            await replica.progress.park()
        await self._await_missing_voters()
        if replica.is_cancelled:
            return None
        unmet_groups = minority.unmet(replica, replica.voters)
        has_regained = was_alone and minority.has_regained(replica, unmet_groups, present_before)
        if has_regained or replica.job_state.notes.get(minority.IN_DOUBT):
            # Machines have returned, just now or since some tasks failed. Reopen the failed tasks,
            # and force an election, because a script starts only once in each epoch.
            recorder.tell("in-doubt", FAILED_IN_DOUBT)
            await recorder.drain()
            await self.commit(minority.second_attempt(replica))
            replica.resign()
            await trio.sleep_forever()
        if not unmet_groups:
            return None
        if replica.branch.name:
            recorder.tell("alone", FAILED_ALONE)
        # This is `replica.branch` in the form in which other peers are told of it.
        return replica.standing_branch

    async def commit(self, events: Sequence[JobEvent]) -> None:
        """Wait until `events` are committed. If the leadership ends first, the run is abandoned."""
        with suppress(NotLeadingError):
            await self.replica.committed(self.replica.propose(events))

    async def _await_missing_voters(self) -> None:
        """Wait for a while if a voter that this history has left behind is connected.

        It may just have given up its own history for this one.
        """
        replica = self.replica
        mesh = self.candidates.mesh
        with trio.move_on_after(REJOIN_S):
            while not replica.is_cancelled:
                left_behind = {
                    peer for group in minority.unmet(replica, replica.voters) for peer in group
                }
                if left_behind.difference(replica.voters).isdisjoint(mesh.connected()):
                    return
                # Nothing wakes this loop when a connection ends.
                with trio.move_on_after(HEARTBEAT_S):
                    await replica.progress.park()

    # ---- waiting ----

    async def _wait(self) -> Outcome | None:
        """Return None once this machine can start the job, or a failed outcome if no machine can.

        If another machine takes over, the run is abandoned, which cancels this call. Each round
        checks this machine and asks the others. It then prefers, in this order: to start here, to
        hand over to a ready voter, and to try a voter that can't be asked.
        """
        replica = self.replica
        search = self.search = Search(self.candidates, replica)
        self.advance(Event.START_FAILED)
        while True:
            readiness = self.readiness.check(self.job, self.spec, self.key)
            self._own_readiness = None if self._services.refusal(self.spec) else readiness
            if readiness == READY and not self._has_attempted:
                # `recruit` is a peer that the search has asked to add as a voter.
                self.search = replica.recruit = None
                self.advance(Event.ADMITTED)
                return None
            await search.ask()
            if search.ready_voters:
                await self.hand_over(search.ready_voters)
            elif readiness == READY:
                # The script has already started once in this epoch. The log and the peers that run
                # tasks expect only one start per epoch, so we force a new election. The winner
                # either starts the job or hands it back to this machine.
                replica.resign([self._services.me])
            # `is_exhausted` means that all eligible peers were asked, and none is ready or
            # preparing.
            elif readiness != PREPARING and search.is_exhausted:
                if search.untested_voters:
                    # Untested voters run an older release, so they can't be asked whether they are
                    # ready. If such a voter becomes the leader and can't start the job, the job
                    # fails. These voters are therefore the last resort.
                    await self.hand_over(search.untested_voters)
                elif self._should_fail and (reasons := search.explain(self._own_readiness)):
                    return Outcome(
                        FAILED,
                        self._exit_code,
                        self._failure(search, reasons),
                        code=self._error_code,
                    )
                else:
                    # Connect to more members of the grid, to ask them in the next round.
                    await search.widen()
            await search.pause()

    @property
    def _should_fail(self) -> bool:
        """True if the job should fail rather than wait, given that no machine can start it now.

        The first case that applies decides:

        1. The file server of `--in-place` doesn't answer: wait.
        2. A queued job has never started, and its absent submitter may have the only copy of its
           files: wait.
        3. No machine has ever started the job, or its marker is gone: fail, unless this is a
           minority partition.
        4. The job has run before: fail only if this machine has given it up, and no replica is
           absent.
        """
        me = self._services.me
        mesh = self.candidates.mesh
        answers = [self._own_readiness, *(self.search.answers.values() if self.search else ())]
        reasons = [answer.reason for answer in answers if answer]
        # Case 1. The file server may come back.
        if any(map(marker.reports_timeout, reasons)):
            return False
        # Case 2. A queued job may lose its submitter before it has either started or been copied.
        submitter = first_leader(self.spec)
        store = self._services.store
        is_submitter_away = submitter != me and mesh.hello(submitter) is None
        has_files = all(store.has(BlobId(blob)) for blob, _ in self.replica.info.blobs)
        if (
            queueing.queues(self.spec)
            and is_submitter_away
            and not (has_files or self._is_startable)
        ):
            return False
        if not self._is_startable or any(map(marker.reports_removal, reasons)):
            # Case 3. The machines that are missing may be the only ones with the job's files. They
            # may also have finished the job, which removes its marker.
            return not minority.unmet(self.replica, self.replica.voters)
        # Case 4. `mesh.hello` is None for a peer that is not connected.
        return self.readiness.has_given_up(self.job) and all(
            peer == me or mesh.hello(peer) for peer in self.replica.members
        )

    async def await_copies(self) -> None:
        """On the job's first leader, wait until other replicas have the job's files.

        `grid submit -d` waits for those copies too, and only this leader learns of them.
        """
        if self.epoch == 1 and not self.replica.branch.name:
            blobs = dict(self.replica.info.blobs)
            voters = self.replica.voters
            await self.copies.durable(blobs, self.copies.willing(voters, blobs), DURABLE_S)

    async def hand_over(self, voters: list[PeerId]) -> None:
        """Resign in favour of those `voters` that have the whole log. There may be none.

        Voters are the members of the job's Raft group that can be elected.
        """
        replica = self.replica
        raft = self.replica.raft
        await self.await_copies()
        caught_up_peers = {
            node.peer
            for node, progress in raft.progress.items()
            if progress.match == raft.log.last_index
        }
        if successors := [peer for peer in voters if peer in caught_up_peers]:
            replica.resign(successors)

    def _failure(self, search: Search, reasons: list[Reason]) -> str:
        """Return the error message for a job that no machine could start.

        If all machines gave the same reason, the message states it only once. A full disk is
        always named with its machine.
        """
        # `_error_code` is set only after a failure of the disk.
        if (
            self._own_readiness is not None
            and not self._error_code
            and all(answer in (None, self._own_readiness) for answer in search.answers.values())
        ):
            return self._own_readiness.reason
        return "; ".join(reason.text for reason in reasons)

    # ---- helpers (the peers that run the job's tasks) ----

    def hold(self, peer: PeerId, message: Message) -> None:
        """Queue a helper's message until the job's workspace (its folder, packages and processes on
        this machine) is ready.
        """
        # A helper's heartbeats (`Claims`) and results (`Completed`) are dropped while the job
        # waits. Helpers keep resending them, so they would pile up in the queue.
        if self.search is None or not isinstance(message, Claims | Completed):
            super().hold(peer, message)

    # ---- reporting ----

    def why_waiting(self) -> list[Reason]:
        """Return the reasons for `grid explain` if the job is waiting for a machine, else []."""
        if self.replica.stuck:
            why = f"the disk of {self._services.name} is full or failing: free some space on it"
            return leaderless(why, self.replica.job_state)
        if self.is_ending:
            return []
        if self.search is None:
            return [Reason("dependency", self.held_up)] if self.held_up else []
        if self._own_readiness is not None and marker.reports_removal(self._own_readiness.reason):
            return leaderless(in_place.ENDED_ELSEWHERE, None)
        return leaderless(
            "the job waits for a machine that can run it", self.replica.job_state
        ) + self.search.explain(self._own_readiness)

    def describe(self, stages_max: int | None = None) -> Description:
        """Return the job's description. While no script runs, its progress is read from its log."""
        description = super().describe(stages_max)
        if self.search is not None or self.scheduler is None:
            logged = logged_progress(self.replica.job_state)
            description.stages, description.peers = logged.stages, logged.peers
        if self.spec.in_place and self.helpers is not None and self.helpers.reasons:
            unfit = list(self.helpers.reasons.items())[:PEERS_MAX]
            description.left_out = {peer.hex(): why[:REASON_CHARS_MAX] for peer, why in unfit}
        hosted_job = self.candidates.jobs.hosted.get(self.job)
        if (
            hosted_job
            and not self.is_ending
            and (dependencies := hosted_job.pending_dependencies())
        ):
            description.waits_for = [dependency.label for dependency in dependencies]
        return description
