"""Runs one job on its leader, from the job's specification to its outcome.

A `JobRun` opens the job's *workspace* (its folder, packages and processes on this machine) and
builds the job's scheduler. It then starts the script in a process called the *driver*, and serves
the script's calls. When the script ends, the run stores the files that the script has left, and
writes the outcome. Optional features take part as *extensions* (see `extension.py`).

A submitted job has a replicated log, and the run writes the job's events to this peer's replica of
that log. If the log already has events, an earlier leader has died or resigned. The script is then
*replayed*: it runs again, and its calls are answered with the recorded results. A job from
`grid.connect` has no log, and exists only on this peer.

- Whatever goes wrong, the job gets exactly one outcome, and that outcome is on disk before it is
  reported. A run that has lost the leadership writes no outcome, because the next leader will.
- This peer reads the script's output from pipes and stores it. The user sees only output that is
  stored.

The methods nest like this:

    run                      turns any error into a failed outcome
      _run                   builds the scheduler, and opens the workspace
        _start               connects the log (`_attach_log`), the extensions and the helpers
        _drive_and_record
          _drive             runs the script, and stores its files (`_keep_files`)
          _write_outcome     waits for copies of those files, and logs the outcome

A *helper* is another peer that runs the job's tasks. Variables named `place` hold the workspace.
Output files are copied to other machines in one of two ways. A small amount goes to all replicas of
the log. The rest is *spread*: each blob goes to only two machines.

A run ends in one of four ways:

- The script exits. `_drive` returns its outcome, and `_drive_and_record` writes it.
- `end` is called, as for a cancellation or a timeout. It stores the reason in `_ending` and cancels
  `_scope`. `_drive_and_record` catches the cancellation, and stores the script's files. Whatever
  outcome is then written, `_finalize` replaces its state and error with those of `_ending`.
- An error is raised, and `run` writes it as a failure.
- `abandon` is called, because the leadership is lost. Nothing is written.

Both `_drive_and_record` and `run` may try to write an outcome, and only the first one counts.
"""

from __future__ import annotations

import contextlib
import logging
import signal
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import msgspec
import trio

from dht.core.identity import BadSignature, PeerId, short_id
from grid.ipc.answers.jobs import Description
from grid.protocol import codec, features
from grid.protocol.branches import Branch
from grid.protocol.codec import CodecError
from grid.protocol.errors import NotLeadingError, PeerError, cause_of, in_one_line
from grid.protocol.job import (
    FAILED,
    FINISHED,
    JobId,
    JobSpec,
    Outcome,
    OutputFile,
    first_leader,
)
from grid.protocol.lifecycle import Event, Phase
from grid.protocol.signed import StageOptions
from grid.replication.state.events import Discarded, Needed
from grid.scheduler.driver import killed, serve_driver, start_again, start_driver
from grid.scheduler.extension import Extension
from grid.scheduler.extension_list import around_run, start_extensions
from grid.scheduler.local_gpus import offer_local_gpus
from grid.scheduler.lost_blobs import LostBlobs
from grid.scheduler.output.driver_output import DriverOutput
from grid.scheduler.output.output_files import KeptOutput, keep_output
from grid.scheduler.output.output_search import warn_of_limits
from grid.scheduler.output.pauses import Pauses
from grid.scheduler.recorder import EventRecorder
from grid.scheduler.replay.reading import Recorded, read_record
from grid.scheduler.replay.replayer import Replayer
from grid.scheduler.scheduler import Scheduler
from grid.scheduler.script import Script
from grid.scheduler.summary import add_time_left, describe, pack_outcome, pack_shown, progress_of
from grid.scheduler.tasks.own_work import OwnWork
from grid.storage import payload as payloads
from grid.storage.blobs.blob import BlobId
from grid.storage.copy_plan import COPY_TIMEOUT_BYTES_PER_S, FILE_COPIES
from grid.storage.disk import write_file
from grid.storage.disk_health import has_room
from grid.storage.job_output import JobOutput
from grid.storage.stored_blobs import Task
from grid.worker.tenancy import Tenancy
from grid.worker.workspace import Caller, Services, Workspace
from grid.worker.workspace_builder import open_workspace

if TYPE_CHECKING:
    from grid.protocol.messages import Inherited, Message
    from grid.replication.replica import Replica
    from grid.scheduler.helpers.helpers import Helpers
    from grid.storage.copies import CopyManager
    from grid.worker.processes.pool import Child

OUTCOME_COPIES_S = 120.0
"""The replicas get this long to copy the script's files, plus a time that grows with their size."""
REPLICATED_BYTES_MAX = 64 << 20
"""If the files that the script's own machine stores at the end total at most this much, they go to
all replicas. Otherwise they are spread, like the tasks' large files.
"""
RECOUNT_S = 1.0
"""The interval at which `_copy_files` checks which replicas can still get a copy."""
RESULT_COPIES_S = 2.0
"""A job that has failed waits this long for the pending copies of its results, so that a later job
finds them even if this machine is gone.
"""
EARLY_MESSAGES_MAX = 10_000
"""This many messages from other peers are held until the workspace is ready. Further ones are
dropped, and their senders repeat them.
"""
LEFT_S = 600.0
"""Storing the files of a job that is ended early is given up after this long without progress."""
LOST_MAX = 10
"""The script can be restarted to recompute blobs that no peer has any more. This is the maximum
number of runs, including the first. Once it is reached, a task that needs a lost blob fails.
"""
KILLED_MAX = 3
"""A job fails when its script has been killed this many times. The usual cause is that the script
needs too much memory.
"""
OUTPUT_LINGER_S = 2.0
"""Output is read for at most this long after the script's end, because a process that the script
left behind may keep the pipes open.
"""
EXIT_TIMEOUT = 124
"""The exit status of a job that exceeds its time limit. It is the same as that of timeout(1)."""

log = logging.getLogger(__name__)


def reason_for(job: JobId, error: Exception) -> str:
    """Return the text that users see for an error of a job. An unexpected error is also logged."""
    cause = cause_of(error)
    if isinstance(cause, PeerError | OSError):
        return str(cause)
    log.error(
        "job %s had an unexpected error. Unless the error names a problem of the job or of this "
        "machine, report it as a bug of peergrid",
        short_id(job),
        exc_info=error,
    )
    return in_one_line(error)


async def _copy_files(blobs: Mapping[bytes, int], copies: CopyManager, replica: Replica) -> None:
    """Wait until the script's files are on most of the voters that have room for them.

    The voters are looked up again and again, because one may leave or refuse during the wait.
    """
    with trio.move_on_after(OUTCOME_COPIES_S + sum(blobs.values()) / COPY_TIMEOUT_BYTES_PER_S):
        while not await copies.durable(blobs, copies.willing(replica.voters, blobs), RECOUNT_S):
            pass


class _Ending(NamedTuple):
    """The outcome of a job that was ended from outside. It overrides the script's own outcome."""

    state: str
    exit_code: int | None
    why: str
    """The error message for the user."""
    code: str
    """The kind of error for programs, such as "timeout" or "disk"."""


@dataclass(slots=True)
class Execution:
    """The components that are built during one attempt to start a job.

    Each component is None until it has been built. If the attempt fails, the `JobRun` discards all
    components at once, and may then try again.
    """

    scheduler: Scheduler | None = None
    place: Workspace | None = None
    written: DriverOutput | None = None
    """The recorder of the script's stdout and stderr."""
    extensions: Sequence[Extension] = ()
    lost_blobs: LostBlobs | None = None
    """The component that has tasks run again if no machine has a blob that they stored."""
    helpers: Helpers | None = None
    tenancy: Tenancy | None = None
    """The object that holds the workspace open. It can outlive this run, so that running processes
    survive a change of leader.
    """
    script: Script | None = None
    kept: KeptOutput | None = None
    """The script's output files, once they are stored."""
    spread: dict[bytes, None] = field(default_factory=dict)
    """The blobs of `kept` that go to two machines, and not to all replicas."""

    @property
    def driver(self) -> Child | None:
        """The script's process."""
        return self.script.driver if self.script else None


class JobRun:
    """A job that this peer leads.

    There are two subclasses in `grid.peer`: `ReplicatedRun` for a submitted job, and `AttachedJob`
    for one from `grid.connect`. The methods that do nothing here are hooks for `ReplicatedRun`.
    """

    def __init__(
        self,
        job: JobId,
        spec: JobSpec,
        services: Services,
        connect: Callable[[JobRun, Workspace, trio.Nursery], Helpers],
        epoch: int = 1,
        replica: Replica | None = None,
        output: JobOutput | None = None,
    ) -> None:
        """Prepare the run and create the job's folder.

        `connect` is called once the workspace is open, and returns the object that serves the other
        peers. `replica` is this peer's copy of the job's log, or None if the job has no log.
        `epoch` is 1 for the job's first leader, and is higher for each later leader.
        """
        self.job = job
        self.spec = spec
        self.epoch = epoch
        self.replica = replica
        self.needs = spec.needs
        """The protocol features that the job requires, by its spec or by `record_need`."""
        self.copies: CopyManager
        """The object that keeps copies of the job's blobs on other peers. The peer sets this
        attribute before it calls `run`.
        """
        self.changes_modules = False
        """True once the script has changed an object in one of its modules in place."""
        self.abandoned = False
        """True once another peer leads the job."""
        self.ended = trio.Event()
        """An event that is set once the job's outcome is committed. It is set by the code that
        applies the job's log.
        """
        self.early: deque[tuple[PeerId, Message]] = deque()
        """The messages that arrived before the workspace was ready."""
        self.caller: Caller | None = None
        """The user's own process if it acts as the driver, as with `grid.connect`."""
        self.began_s = spec.created_s
        """The time from which `--timeout` counts. It leaves out the wait for other jobs."""
        self.inherited: Inherited | None = None
        """The files that the job gets from those named in `--after`, once they have ended."""
        self._services = services
        self.folder.mkdir(parents=True, exist_ok=True)
        self.output = output or JobOutput(self.folder, clear=True)
        self._execution = Execution()
        self._connect = connect
        self._scope = trio.CancelScope()
        """The scope around `_run`. Both `end` and `abandon` cancel it."""
        self._ending: _Ending | None = None
        """The reason why the job was ended early, if it was."""
        self._last_progress: Description | None = None
        """The stages and each peer's task count, frozen when the outcome is logged. The scheduler
        may still remove obsolete stages afterwards, but all machines must describe an ended job
        alike.
        """
        self._final_scope = trio.CancelScope()
        """The shielded scope for storing the files and the outcome. Only `abandon` cancels it."""
        self.announce: Callable[[], None] = lambda: None
        """A function that announces the job's current state to the grid. The peer sets this
        attribute before it calls `run`.
        """

    @property
    def scheduler(self) -> Scheduler | None:
        """The job's scheduler, or None until the run has begun to start the job."""
        return self._execution.scheduler

    @property
    def place(self) -> Workspace | None:
        """The job's workspace on this machine, or None until it is open."""
        return self._execution.place

    @property
    def script(self) -> Script | None:
        """The script that this run has started or adopted, if it has."""
        return self._execution.script

    @property
    def helpers(self) -> Helpers | None:
        """The other peers that run the job's tasks, or None until the workspace is open."""
        return self._execution.helpers

    @property
    def extensions(self) -> Sequence[Extension]:
        """The features that take part in the job. There are none until the workspace is open."""
        return self._execution.extensions

    @property
    def key(self) -> bytes:
        """The key that decrypts the job's environment variables. It is empty without a log."""
        return self.replica.key if self.replica is not None else b""

    @property
    def folder(self) -> Path:
        """The folder in which this peer keeps the job's files."""
        return self._services.jobs / self.job.hex()

    @property
    def _output_owner(self) -> str:
        """The name under which the blob store pins the job's output files against deletion."""
        return f"outcome:{self.job.hex()}"

    @property
    def _recorder(self) -> EventRecorder | None:
        """The writer of the job's log, or None if there is no log or it is not attached yet."""
        recorder = self.scheduler.recorder if self.scheduler is not None else None
        return recorder if isinstance(recorder, EventRecorder) else None

    # ---- life ----

    async def run(self) -> None:
        """Run the job and write its outcome. If the run is abandoned, return without an outcome.

        Errors become a failed outcome. If this call is cancelled, a job without a log fails, and a
        job with a log is left to its next leader.
        """
        outcome = Outcome(FAILED, None, "the peer that led the job stopped: run the job again")
        try:
            with self._scope, around_run(self._services, self.job):
                outcome = await self._run()
        # An error must end only this job, and not the whole peer.
        except Exception as error:
            outcome = Outcome(FAILED, None, reason_for(self.job, error))
        # The peer is stopping. No other peer can take over a job that has no log.
        except BaseException:
            if self.replica is None:
                self._write_unreplicated_outcome(outcome)
            raise
        if not self.abandoned:
            await self._write_outcome_or_failure(outcome)

    def abandon(self) -> None:
        """Stop at once without writing an outcome, because another peer leads the job."""
        self.abandoned = True
        if self._recorder is not None:
            # Tell the recorder that the leadership is lost.
            self._recorder.lose()
        self._scope.cancel()
        self._final_scope.cancel()

    def end(self, state: str, exit_code: int | None, why: str, code: str = "failed") -> None:
        """End the job early, because it was cancelled, has run out of time, or can't continue.

        Only the first call has an effect. `why` and `code` become the outcome's error.
        """
        if self._ending is None and self.output.outcome is None:
            self._ending = _Ending(state, exit_code, why, code)
            self._scope.cancel()

    @property
    def is_ending(self) -> bool:
        """True once the job has been ended early, even if its log has no outcome yet."""
        return self._ending is not None

    async def _drive_and_record(
        self, place: Workspace, scheduler: Scheduler, nursery: trio.Nursery
    ) -> Outcome:
        """Run the script, and write the outcome while the workspace is still open.

        The user thus need not wait for the workspace's removal. If the disk is full, this method
        only returns the outcome. Removing the workspace then frees some space, and `run` writes the
        outcome afterwards.
        """
        outcome = Outcome(FAILED, None, "the peer that led the job stopped", code="leader-stopped")
        try:
            outcome = await self._drive(place, scheduler, nursery)
        # This is usually `trio.Cancelled` inside an exception group. If `end` has caused it, the
        # files that the script has written so far are stored before the workspace is removed.
        except BaseException:
            ending = self._ending if self._scope.cancel_called and not self.abandoned else None
            # If `end` was not the cause, there is nothing to store. A job that ran out of disk or
            # hit a limit keeps no files either, and `run` writes its outcome after the workspace
            # has been removed.
            if ending is None or ending.code in ("disk", "limit"):
                raise
            # Start no further tasks on this machine.
            place.runner.closed = True
            # These two values stay only if the deadline interrupts `_keep_files`.
            files: tuple[OutputFile, ...] = ()
            loss_message = (
                f"the script's output files are lost: storing them stalled for {LEFT_S:g} s. "
                "Check the disk of the machine that ran the script"
            )
            with trio.CancelScope(
                deadline=trio.current_time() + LEFT_S, shield=True
            ) as self._final_scope:
                files, loss_message, *_ = await self._keep_files(place)
            if loss_message and self._recorder is not None:
                # `tell` adds a notice to the script's stderr, once per job for each key.
                self._recorder.tell("output-lost", loss_message)
            # Only the files matter here, because `_finalize` takes the rest from `_ending`.
            outcome = Outcome(FAILED, None, files=files)
            await self._write_outcome_or_failure(outcome)
            raise
        if has_room(self._services.store):
            await self._write_outcome_or_failure(outcome)
        elif outcome.state == FAILED and outcome.files and self._ending is None:
            # The script has failed on a full disk. With the code "disk", `_finalize` deletes its
            # files.
            why = outcome.error or (
                "the disk is full: the files that the script left are not kept. "
                "Free some space, and submit the job again"
            )
            self._ending = _Ending(FAILED, outcome.exit_code, why, "disk")
        return outcome

    async def _write_outcome_or_failure(self, outcome: Outcome) -> None:
        """Write `outcome` as the job's outcome. If it can't be written, write a failure instead.

        Later calls do nothing.
        """
        try:
            await self._write_outcome(outcome)
        except Exception as error:
            log.exception(
                "job %s: its outcome can't be recorded. To check the disk: grid doctor",
                short_id(self.job),
            )
            why = (
                f"the job's outcome can't be kept: {in_one_line(error)}. "
                "If the cause is unclear, run `grid doctor` on the machine that led the job"
            )
            await self._write_outcome(Outcome(FAILED, outcome.exit_code, why, code="failed"))

    async def _write_outcome(self, outcome: Outcome) -> None:
        """Write the outcome to this disk, or to a majority of the replicas if the job has a log.

        With a log, the steps are:

        1. If the job fails, note whether this machine is cut off from most replicas. Such a failure
           must not end the job on the other side of the partition. The first call of `_finalize`
           only finds out the state, which `_ending` may override.
        2. Wait for copies of the output files, so that they outlive this machine as the outcome
           does.
        3. Wait briefly for copies that a later job can reuse: the inputs after a success, and
           otherwise the tasks' results.
        4. Log the outcome, and wait until it is applied here.
        """
        recorder = self._recorder
        if self.replica is None:
            self._write_unreplicated_outcome(outcome)
        elif self.output.outcome is None and not self.abandoned:
            with trio.CancelScope(shield=True) as self._final_scope:
                if recorder is None:  # The job ended before its workspace was open.
                    recorder = EventRecorder(
                        self.job,
                        self._services.me,
                        self.replica,
                        self._services.store,
                        payloads.Spool(self.folder / "spool"),
                    )
                if self._finalize(outcome, recorder.length).state == FAILED:
                    alone_in = await self._weigh_failure(recorder)
                    outcome = msgspec.structs.replace(outcome, alone_in=alone_in)
                outcome = self._finalize(outcome, recorder.length)
                if outcome.files:
                    await self._secure_files(outcome.files, self.copies, self.replica)
                if outcome.state == FINISHED:
                    await self.copies.finish_inputs()
                else:
                    # The last results may still be queued, and then no copy is pending yet.
                    await recorder.drain()
                    await self.copies.caught_up(RESULT_COPIES_S)
                if self.scheduler is not None:
                    self._last_progress = progress_of(self.scheduler)
                with contextlib.suppress(NotLeadingError):
                    await recorder.end(pack_outcome(outcome), pack_shown(self.describe()))
                    await self.ended.wait()

    async def _weigh_failure(self, recorder: EventRecorder) -> Branch | None:
        """Return the log's branch if the job is failing in a minority partition, or else None.

        The value becomes `Outcome.alone_in`. The subclass for replicated jobs makes the decision.
        """
        return None

    async def _secure_files(
        self, files: Sequence[OutputFile], copies: CopyManager, replica: Replica
    ) -> None:
        """Wait until the outcome's files are on the disks of enough machines."""
        kept = self._execution.kept or KeptOutput()
        spread = self._execution.spread
        # First wait for the blobs that go to all replicas. `kept.contents` has the blobs with the
        # files' contents, which may be too many for `files` to name.
        refs = (*(file.blob for file in files), *kept.contents)
        blobs = {ref.id: ref.size for ref in refs if ref.id not in spread}
        await _copy_files(blobs, copies, replica)
        # Then wait for the spread ones. `settled` returns the fewest copies that any of them got.
        if await copies.settled(spread) < FILE_COPIES:
            # The copy on this machine may be the only one, even if it is the submitter's, which
            # `settled` doesn't count. Pin it and flush it to disk.
            for blob in map(BlobId, spread):
                if self._services.store.has(blob):
                    await self._services.store.secure(blob, self._output_owner)

    def _write_unreplicated_outcome(self, outcome: Outcome) -> None:
        """Write and announce the outcome of a job without a log. Later calls do nothing."""
        output = self.output
        if output.outcome is not None:
            return
        outcome = self._finalize(outcome, {1: output.stdout.length, 2: output.stderr.length})
        try:
            write_file(self.folder / "outcome", codec.encode(outcome))
        # An outcome that is not on disk could change when the peer restarts, so a failure is
        # reported instead.
        except OSError as error:
            why = (
                f"the job's outcome can't be written: {in_one_line(error)}. "
                "Check the disk of the machine that led the job"
            )
            outcome = Outcome(
                FAILED,
                None,
                why,
                outcome.ended_s,
                (),
                outcome.stdout_bytes,
                outcome.stderr_bytes,
                code="disk",
            )
        output.finish(outcome)
        self.announce()

    def disk_failed(self, error: OSError) -> None:
        """End the job, because its output can't be stored on this machine."""
        self.end(FAILED, None, f"the job's output can't be kept: {error.strerror or error}", "disk")

    def _discard_files(self, files: Sequence[OutputFile]) -> None:
        self._services.store.unpin(self._output_owner)
        for file in files:
            self._services.store.discard(file.blob.id)  # type: ignore[arg-type]

    def _finalize(self, outcome: Outcome, bytes_by_fd: Mapping[int, int]) -> Outcome:
        """Return the outcome to store, with the end time and the lengths of stdout and stderr.

        If the job was ended early, the reason for that replaces the script's own outcome.
        """
        if self._ending is not None:
            state, exit_code, why, code = self._ending
            files = outcome.files
            # Keeping the script's files would only keep the disk full.
            if code == "disk":
                self._discard_files(files)
                files = ()
            alone_in = outcome.alone_in if state == FAILED else None
            outcome = Outcome(state, exit_code, why, files=files, code=code, alone_in=alone_in)
        return msgspec.structs.replace(
            outcome,
            ended_s=time.time(),
            stdout_bytes=bytes_by_fd[1],
            stderr_bytes=bytes_by_fd[2],
            removed=(self._execution.kept or KeptOutput()).removed,
            # A log has a named branch if it was continued after losing its majority.
            recovered=self.replica is not None and bool(self.replica.branch.name),
            code=outcome.code or ("failed" if outcome.error else ""),
        )

    async def _run(self) -> Outcome:
        """Build the scheduler and the workspace, run the script, and return its outcome."""
        spec = self.spec
        options = self.spec.options
        defaults = StageOptions(
            options.retries,
            options.task_timeout_s,
            options.cpus,
            options.memory_bytes,
            options.tags,
            gpus=spec.gpus,
        )
        job_state = self.replica.job_state if self.replica is not None else None
        # This has the calls and results of earlier leaders, or is None if there are none to replay.
        recorded = await read_record(job_state, self.copies, self.folder) if job_state else None
        scheduler = self._execution.scheduler = Scheduler(
            self.job,
            self._services.me,
            defaults,
            payloads.Spool(self.folder / "spool"),
            self._printed,
            self._wake_helpers,
            next_stage=job_state.next_stage if job_state is not None else 0,
        )
        async with trio.open_nursery() as nursery:
            try:
                if spec.gpus:
                    await self.find_gpus()
                # The workspace closes at the end of the `enter` block, which kills its processes,
                # unless `_bequeath` has passed it on to this machine's next role in the job.
                tenancy = self._execution.tenancy = self._workspace(scheduler)
                # The workspace calls this to learn from which peers to download a blob.
                tenancy.find = self.find
                async with tenancy.enter():
                    try:
                        place = await tenancy.opened()
                        await self._before_start()
                        self._start(scheduler, place, recorded, nursery)
                        self.output.advance(Event.SCRIPT_STARTED)
                        self.announce()
                        return await self._drive_and_record(place, scheduler, nursery)
                    finally:
                        if self.abandoned and tenancy.is_open:
                            self._bequeath(tenancy)
            finally:
                nursery.cancel_scope.cancel()
                if self._services.is_local_grid:
                    # The job's next leader will offer the same GPUs.
                    self._services.slots.gpus.devices = ()

    def _workspace(self, scheduler: Scheduler) -> Tenancy:
        """Begin to open the workspace in which the script will run."""
        return Tenancy(
            self.job,
            self._services,
            lambda data, nursery: open_workspace(
                self.job,
                self.spec,
                self._services,
                scheduler,
                data,
                self.epoch,
                nursery,
                self.caller,
                leads=True,
                key=self.key,
                inherited=self.inherited,
            ),
        )

    def _bequeath(self, tenancy: Tenancy) -> None:
        """Keep the workspace of an abandoned run open, if any of its processes should survive.

        This machine may go on to help with the job, or lead it again. This hook does nothing.
        """

    async def _before_start(self) -> None:
        """Wait for what must precede this run's first event and task. The workspace is open."""

    def _start(
        self,
        scheduler: Scheduler,
        place: Workspace,
        recorded: Recorded | None,
        nursery: trio.Nursery,
    ) -> None:
        """Connect the scheduler to the workspace, the log, the extensions and the helpers."""
        execution = self._execution
        execution.place, scheduler.runner, scheduler.spool = place, place.runner, place.spool
        place.processes.on_exceeded = self._exceeded
        # `place.data` manages the job's blobs on this machine. With it, `room` holds tasks back
        # while the disk has no room for their output files.
        place.runner.room.data = place.data
        if self.replica is not None:
            self._attach_log(self.replica, recorded, scheduler, place, nursery)
        execution.extensions = start_extensions(scheduler, place, nursery, self, execution.written)
        if execution.lost_blobs is not None:
            nursery.start_soon(execution.lost_blobs.run)
        helpers = execution.helpers = self._connect(self, place, nursery)
        # This extension pauses the job if its machines run out of room for output files.
        pauses = Pauses(self, helpers, place, partial(self._root, place))
        execution.extensions = [*execution.extensions, pauses]
        place.data.discarded = partial(self._discard, helpers)
        # Each extension brings handlers for other peers' messages, and background trio tasks.
        for extension in execution.extensions:
            helpers.handlers |= extension.messages
            for background_task in extension.tasks:
                nursery.start_soon(background_task)
        nursery.start_soon(helpers.run)
        nursery.start_soon(self._handle_early_messages, helpers)
        nursery.start_soon(self._report_progress)

    def record_need(self, feature: str) -> None:
        """Note in the log that the job uses a feature, ahead of all events that depend on it."""
        if feature not in self.needs and self.scheduler is not None:
            self.needs = *self.needs, feature
            # Despite its name, `again` logs any event that the caller has built.
            self.scheduler.recorder.again(Needed((feature,)))

    def _replicas_have(self, feature: str) -> bool:
        """Return True if all connected replicas have a feature, so that the job may need it."""
        return True

    async def find_gpus(self) -> None:
        """Prepare for tasks that ask for GPUs. A local grid offers none before this call."""
        if self._services.is_local_grid and (scheduler := self.scheduler) is not None:
            tell = partial(scheduler.recorder.tell, "no-gpus")
            await offer_local_gpus(scheduler, self._services.slots, tell)

    def _exceeded(self, error: PeerError) -> None:
        """End the job, whose processes were killed for exceeding this machine's limits."""
        self.end(FAILED, None, str(error), error.code)

    def _attach_log(
        self,
        replica: Replica,
        recorded: Recorded | None,
        scheduler: Scheduler,
        place: Workspace,
        nursery: trio.Nursery,
    ) -> None:
        """Connect everything that needs the job's log.

        That is, in order: the recorder that writes events, the replay of what earlier leaders have
        `recorded`, the logging of the script's output, and the recovery of lost blobs.
        """
        copies = self.copies
        recorder = EventRecorder(
            self.job,
            self._services.me,
            replica,
            self._services.store,
            place.spool,
            # The recorder calls these to get copies of results and of output files.
            copies.made,
            copies.spread,
        )
        # A blob that a task stores here is logged with that task's result.
        place.data.stored = partial(recorder.stored, self._services.me)
        nursery.start_soon(recorder.run)
        # Log this peer as the leader of its epoch, and get the list of the earlier leaders.
        leaders = recorder.succeed(first_leader(self.spec), self.epoch)
        # The *exposure* is a set of flags that say what the tasks could reach outside the job. It
        # is logged so that a later job with `--reuse` can judge their results.
        recorder.exposure.begin(self.epoch, replica.job_state.notes)
        scheduler.exposure = lambda: place.data.exposure
        scheduler.record_to(recorder, replica.job_state, leaders)
        if recorded is not None:
            # The replayed script may write other files than its first run did. Results that don't
            # depend on those files are still valid, but earlier releases can't tell which they are.
            # Before it uses one, the replay calls `require`, which keeps such releases from leading
            # the job. With None, it uses no such result (see `replay/changed_files.py`).
            require = (
                partial(self.record_need, features.FILE_FINGERPRINTS)
                if self._replicas_have(features.FILE_FINGERPRINTS)
                else None
            )
            scheduler.start_replay(
                Replayer(recorded, scheduler, recorder, copies, nursery, place.data.counts, require)
            )
            # The arguments of consecutive tasks are pickled in batches. This file will tell the
            # script where the earlier run's batches ended, so that it can form the same ones.
            place.setup = msgspec.structs.replace(place.setup, replay=place.spool.path("cuts"))
        self._execution.written = DriverOutput(
            recorder, replica.job_state, self.output, self.disk_failed
        )
        # `start_again` resigns the leadership, so that the next leader replays the script. With an
        # empty `why`, the user gets no notice of that.
        restart = partial(start_again, replica, recorder, why="", times_max=LOST_MAX)
        lost_blobs = self._execution.lost_blobs = LostBlobs(
            replica.job_state,
            scheduler.ledger,
            copies,
            restart,
            place.data.counts,
            recorder.flushed,
        )
        place.data.recover = lost_blobs.recover
        # Keep the uncommitted results of this machine's workers, to offer them to the next leader.
        scheduler.own_work = OwnWork(scheduler, place.data)
        nursery.start_soon(scheduler.own_work.run)

    def _discard(self, helpers: Helpers, freed: Mapping[bytes, Sequence[Task]]) -> list[bytes]:
        """Tell all peers to delete the blobs of a `grid.discard`, and return the affected blobs.

        `freed` maps each blob to the tasks that stored it. The job's input files are never deleted.
        Each deletion is recorded in the job's log. Without that record, a new leader would assume
        that the blobs were lost. It would then rerun the tasks that stored them.
        """
        holders = self.copies.discard(freed)
        helpers.discard(holders)
        # Each item is (stage, task index, blob).
        if deletions := tuple((*task, blob) for blob in holders for task in freed[blob]):
            helpers.scheduler.recorder.again(Discarded(deletions))
        return list(holders)

    def hold(self, peer: PeerId, message: Message) -> None:
        """Keep a message from another peer until the workspace is ready."""
        if len(self.early) < EARLY_MESSAGES_MAX:
            self.early.append((peer, message))

    async def _handle_early_messages(self, helpers: Helpers) -> None:
        """Handle the messages that `hold` has kept."""
        while self.early:
            peer, message = self.early.popleft()
            try:
                helpers.handle(peer, message)
            except (PeerError, BadSignature, CodecError) as error:
                log.debug(
                    "job %s: ignoring an invalid early message: %s", short_id(self.job), error
                )

    async def find(self, blob: bytes) -> list[PeerId]:
        """Return the other peers that may have a blob of the job, the most likely ones first."""
        peers = [*self.helpers.holders(blob)] if self.helpers is not None else []
        peers += self.copies.sources(blob)
        if self.replica is not None:
            peers += self.replica.voters
        return [peer for peer in dict.fromkeys(peers) if peer != self._services.me]

    def finished_files(self, first: int, count: int) -> list[tuple[bytes, int, list[PeerId]]]:
        """Return a part of the list of the finished tasks' large files, as (blob, size, holders).

        The list only grows during one run, and begins with the files of earlier leaders. A file may
        be listed twice, and may since have been removed or overwritten.
        """
        if self._recorder is None:
            return []
        files = self._recorder.files[first : first + count]
        return [(file.blob, file.size, self.copies.holders(file.blob)) for file in files]

    def request_retry(self, task: Task, blob: bytes) -> bool:
        """Return True if `task` should be retried, and False if it should fail.

        The task ran on another peer, and could not obtain `blob` there.
        """
        if self.replica is None or self.abandoned or self._execution.lost_blobs is None:
            # This run can't recover the blob. If the job has a log, the job's next run will hand
            # the task out again, so the task must not fail.
            return self.replica is not None
        return self._execution.lost_blobs.request_retry(task, blob)

    async def _report_progress(self) -> None:
        """Wake the commands that follow the job when tasks progress, at most 5 times a second."""
        assert self.scheduler is not None
        while True:
            await self.scheduler.progress.park()
            self.output.changed()
            await trio.sleep(0.2)

    def _wake_helpers(self) -> None:
        """Wake the idle helpers. The scheduler calls this when it has queued tasks."""
        if (helpers := self._execution.helpers) is not None:
            helpers.wake_idle_peers()

    def _printed(self, peer: PeerId, stage: int, index: int, fd: int, data: bytes) -> None:
        """Pass text that task `index` has printed on to the commands that follow the job."""
        self.output.prints.add(peer, stage, index, fd, data)
        self.output.updated.unpark_all()

    # ---- the driver ----

    async def _drive(
        self, place: Workspace, scheduler: Scheduler, nursery: trio.Nursery
    ) -> Outcome:
        """Start the script, serve it until it exits, store its files, and return its outcome."""
        spec = self.spec
        if spec.options.timeout_s:
            # The time under earlier leaders counts too.
            elapsed_s = max(0.0, time.time() - self.began_s) if self.epoch > 1 else 0.0
            nursery.start_soon(self._time_out, spec.options.timeout_s, elapsed_s)
        slots = self._services.slots
        # Cores that are reserved for this job count as free.
        free_slots = slots.free + slots.reservations.held_by(self.job).cpus
        # Start up to two workers now, so that they are ready for the script's first call.
        for _ in range(min(2, free_slots) - len(place.runner.workers)):
            place.runner.start_worker()
        if scheduler.replayer is not None:
            await scheduler.replayer.prepare(place.setup.replay)
        for extension in self.extensions:
            await extension.prepare()
        execution = self._execution
        # There is a script already if this machine led the job in an earlier epoch, and this run
        # has adopted the process that was left running.
        if (script := execution.script) is None:
            assert execution.tenancy is not None
            driver, pipes = await start_driver(place, spec.stdin)
            script = execution.script = Script(execution.tenancy, driver, pipes)
        driver = script.driver
        recorder = self._recorder
        driver_output = execution.written
        assert recorder is not None
        assert driver_output is not None
        script.write_to(driver_output)
        nursery.start_soon(warn_of_limits, place, self._root(place), driver.exited, recorder.tell)
        # Copy stdout and stderr into the log, and answer the script's calls until it exits.
        async with trio.open_nursery() as output_nursery:
            for fd in (1, 2):
                output_nursery.start_soon(driver_output.copy, fd)
            for extension in self.extensions:
                extension.script_started()
            driver_error = await serve_driver(
                driver, scheduler, place, nursery, self.extensions, script
            )
            await driver.exited.wait()
            self.output.advance(Event.SCRIPT_EXITED)
            if scheduler.replayer is not None and not driver_error:
                # Tell the user of the recorded results that the script did not get again.
                scheduler.replayer.end()
            output_nursery.cancel_scope.deadline = trio.current_time() + OUTPUT_LINGER_S
        # If SIGKILL has ended the script, `how` says where, and how much memory it was using.
        if how := killed(driver, self._services.name):
            return await self._restart_killed_script(how)
        # An extension can fail a job whose script has succeeded, by returning a reason.
        objections = [why for extension in self.extensions if (why := extension.conclude())]
        status = driver.status if driver.status is not None else 1
        # A negative status is a signal, which is reported as 128 + its number, as in a shell.
        exit_code = status if status >= 0 else 128 - status
        files, error, *_ = await self._keep_files(place)
        error = await self._check_spread_files() or error
        # A broken protocol is reported first, and then lost files. The extensions' objections count
        # only if the script has exited with 0.
        if driver_error:
            return Outcome(FAILED, exit_code, driver_error, files=files)
        if error := error or ("" if exit_code else "; ".join(objections)):
            return Outcome(FAILED, exit_code or 1, error, files=files)
        return Outcome(
            FINISHED if exit_code == 0 else FAILED, exit_code, files=files, signal=max(0, -status)
        )

    async def _restart_killed_script(self, how: str) -> Outcome:
        """Restart a script that was killed, on another machine if there is one.

        This method returns only if the script has been killed too often. The outcome is then a
        failure.
        """
        why = f"the script's process was ended by SIGKILL {how}"
        assert self.replica is not None
        await start_again(self.replica, self._recorder, "killed", why, KILLED_MAX)
        return Outcome(
            FAILED,
            128 + signal.SIGKILL,
            f"{why}; it had already been killed {KILLED_MAX - 1} times. If it ran out of memory, "
            "make it use less, or run it on a machine that has more",
            code="killed",
        )

    def script_root(self) -> Path | None:
        """Return the script's own copy of the job's folder, or None if the script isn't running."""
        driver = self._execution.driver
        if driver is None or not driver.root or driver.exited.is_set():
            return None
        return Path(driver.root)

    def _root(self, place: Workspace) -> Path:
        """Return the script's own copy of the job's folder, even if the script isn't running.

        Without a process that names its copy, this is the folder that the workspace has set for it.
        """
        driver = self._execution.driver
        return Path(driver.root if driver is not None and driver.root else place.setup.code)

    async def _keep_files(self, place: Workspace) -> KeptOutput:
        """Stop the script, store the files that it has left, and begin to spread the large ones.

        The result begins with the outcome's files, and an error that is "" if all were stored.
        """
        execution = self._execution
        recorder = self._recorder
        store = self._services.store
        if (script := execution.script) is None or recorder is None:
            return KeptOutput()
        script.driver.kill("ended")
        await script.driver.exited.wait()
        root = self._root(place)

        def postpone() -> None:
            """Extend the deadline for storing the files, because there was progress."""
            self._final_scope.deadline = trio.current_time() + LEFT_S

        # Storing moves the files, so it can't be repeated. A second call gets the first's result.
        kept = execution.kept = await script.store_once(
            partial(keep_output, place, root, self._services, self._output_owner, postpone)
        )
        # The script's own blobs go to all replicas if they are small in total. All other blobs,
        # including those that tasks have written, are spread.
        task_blobs = {file.blob for file in recorder.files}
        script_blob_sizes = {
            ref.id: ref.size
            for ref in kept.contents
            if ref.id not in task_blobs and store.has(BlobId(ref.id))
        }
        is_replicated = sum(script_blob_sizes.values()) <= REPLICATED_BYTES_MAX
        for ref in kept.contents:
            if is_replicated and ref.id in script_blob_sizes:
                continue
            self.record_need(features.OUTPUTS)
            execution.spread[ref.id] = None
            self.copies.spread(ref.id, ref.size)
        return kept

    async def _check_spread_files(self) -> str:
        """Wait for the copies of the spread files, and return an error if some are lost for good.

        If a task can write a lost file again, the script restarts and this call doesn't return.
        """
        execution = self._execution
        if execution.lost_blobs is None or execution.kept is None:
            return ""
        await self.copies.settled(execution.spread)
        refs = (ref for ref in execution.kept.contents if ref.id in execution.spread)
        lost = await execution.lost_blobs.restart_or_count_lost(refs)
        if not lost:
            return ""
        return (
            f"{lost:,} of the job's output files are lost, because no machine that has them can be "
            "reached: start those machines, or submit the job again"
        )

    def report_blocked(self, peer: PeerId, reason: str) -> None:
        """Notify the user that a peer can't run the job's tasks. Each reason is reported once."""
        if self._recorder is not None:
            self._recorder.tell(
                f"idle:{reason[:64]}", f"{self._services.name_of(peer)} can't help: {reason}"
            )

    def report_outdated(self, peer: PeerId) -> None:
        """Warn, once for the job, that a helper lacks the feature `MODULE_DIFFS`."""
        if self._recorder is not None:
            self._recorder.tell(
                features.MODULE_OBJECTS,
                f"warning: {self._services.name_of(peer)} runs a release before 0.13.0, whose "
                "tasks may miss the script's changes to objects in its modules. Upgrade it",
            )

    async def _time_out(self, timeout_s: float, elapsed_s: float) -> None:
        """End the job at its time limit, of which `elapsed_s` passed before this run."""
        await trio.sleep(max(0.0, timeout_s - elapsed_s))
        self.time_out()

    def time_out(self) -> None:
        """End the job, because it has used up its `--timeout`."""
        limit = f"its time limit of {self.spec.options.timeout_s:g} s"
        why = f"the job ran longer than {limit}: submit it with a larger --timeout"
        if self.output.life.phase is Phase.AWAITING_MACHINE:
            why = (
                f"the job waited for a machine that can run it for longer than {limit}: "
                "add such a machine, or submit the job with a larger --timeout"
            )
        self.end(FAILED, EXIT_TIMEOUT, why, "timeout")

    # ---- status ----

    @property
    def installing(self) -> bool:
        """True while the job's packages are being installed on this machine."""
        return self.job in self._services.installing

    def describe(self, stages_max: int | None = None) -> Description:
        """Return the job's description. `stages_max` limits it to that many latest stages."""
        description = Description(
            epoch=self.epoch, leader=self._services.me.hex(), needs=[*self.needs]
        )
        description.phase = self.output.life.phase.value
        if self.replica is not None:
            description.needs += self.replica.job_state.needs
            description.replicas = [peer.hex() for peer in self.replica.voters]
            description.branch = self.replica.branch.name.hex()
            description.uncopied_bytes = self.copies.uncopied_bytes
        if self.scheduler is not None:
            final_progress = self._last_progress if stages_max is None else None
            progress = final_progress or progress_of(self.scheduler, stages_max)
            description.stages, description.peers = progress.stages, progress.peers
            if self._last_progress is None and self.output.outcome is None:
                add_time_left(description, self.scheduler)
        for extension in self.extensions:
            extension.describe(description)
        return describe(self.job, self.spec, self.output.state, self.output.outcome, description)
