"""Builds and runs one attempt at a job on its leader.

An attempt takes three steps, which the job's run calls in this order:

1. `opened` builds the scheduler, and opens the job's *workspace*: its folder, packages and
   processes on this machine.
2. `connect` joins the scheduler to the workspace, the job's log, the extensions and the *helpers*,
   which are the other peers that run the job's tasks.
3. `run_script` starts the script in a process called the *driver*, serves its calls until it exits,
   and stores the files that it has left.

If the log already has events, an earlier leader has died or resigned. The script is then
*replayed*: it runs again, and its calls are answered with the recorded results.
"""

from __future__ import annotations

import contextlib
import signal
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

import trio

from dht.core.identity import PeerId
from grid.ipc import blame, wire
from grid.ipc.answers.jobs import IDLE_REMARK
from grid.ipc.attempts import SCRIPT, Cause, may_repeat
from grid.ipc.masking import secret_forms
from grid.platform import capacity, shutdown
from grid.protocol import queueing
from grid.protocol.errors import PeerError
from grid.protocol.job import (
    CANCELLED,
    FAILED,
    FINISHED,
    Outcome,
    first_leader,
)
from grid.protocol.lifecycle import Event
from grid.protocol.signed import StageOptions
from grid.protocol.traits import Trait
from grid.replication.state.events import Discarded
from grid.scheduler.driver import killed, serve_driver, start_driver
from grid.scheduler.extension import Extension, Run
from grid.scheduler.extension_list import start_extensions
from grid.scheduler.job_life import JobLife
from grid.scheduler.local_gpus import offer_local_gpus
from grid.scheduler.lost_blobs import LostBlobs
from grid.scheduler.one_machine import OneMachine
from grid.scheduler.output.driver_output import DriverOutput
from grid.scheduler.output.output_search import warn_of_limits
from grid.scheduler.output.pauses import Pauses
from grid.scheduler.recorder import EventRecorder
from grid.scheduler.replay.reading import Recorded, read_record
from grid.scheduler.replay.replayer import Replayer
from grid.scheduler.resigning import restart_script
from grid.scheduler.scheduler import Scheduler
from grid.scheduler.script import Script
from grid.scheduler.script_files import ScriptFiles
from grid.storage import payload as payloads
from grid.storage.stored_blobs import Task
from grid.worker.tenancy import Tenancy
from grid.worker.workspace import Caller, Services, Workspace
from grid.worker.workspace_builder import has_plain_tasks, open_workspace

if TYPE_CHECKING:
    from grid.protocol.messages import Inherited
    from grid.replication.replica import Replica
    from grid.scheduler.helpers.helpers import Helpers
    from grid.storage.job_blobs import JobData

OUTPUT_LINGER_S = 2.0
"""Output is read for at most this long after the script's end, because a process that the script
left behind may keep the pipes open.
"""
PROGRESS_S: Final = 0.2
"""The commands that follow a job are woken for its tasks' progress at most once in this time."""


class Execution:
    """The parts of one attempt. Each is None until its step has built it.

    If the attempt fails, the run discards this object with all its parts, and may then try again.
    """

    nursery: trio.Nursery
    """The nursery for the attempt's background work, within the block of `opened`."""
    _tenancy: Tenancy

    def __init__(self, run: Run, services: Services, life: JobLife) -> None:
        self._run = run
        self._services = services
        self._life = life
        self.files = ScriptFiles(run, services)
        self.scheduler: Scheduler | None = None
        self.place: Workspace | None = None
        """The job's workspace, once it is connected."""
        self.helpers: Helpers | None = None
        self.extensions: Sequence[Extension] = ()
        self.script: Script | None = None
        self.script_output: DriverOutput | None = None
        self.lost_blobs: LostBlobs | None = None
        self.served = trio.Event()
        """Set once the script has exited, and its output is recorded."""
        self._recorded: Recorded | None = None
        """The calls and results of earlier leaders, or None if there are none to replay."""

    @property
    def recorder(self) -> EventRecorder | None:
        """The writer of the job's log, or None if there is no log or it is not attached yet."""
        recorder = self.scheduler.recorder if self.scheduler is not None else None
        return recorder if isinstance(recorder, EventRecorder) else None

    # ---- opening ----

    @contextlib.asynccontextmanager
    async def opened(
        self,
        surviving_script: Callable[[], Script | None] = lambda: None,
        caller: Caller | None = None,
        inherited: Inherited | None = None,
    ) -> AsyncIterator[Tenancy]:
        """Build the scheduler, begin to open the workspace, and keep it for the time of a block.

        `surviving_script` returns a script that is still running from an earlier term, whose
        workspace is then used. `caller` is the user's own process if it acts as the driver.
        `inherited` has the files that the job gets from those named in `--after`.

        The end of the block kills the workspace's processes, unless it has been passed on.
        """
        run = self._run
        services = self._services
        scheduler = self.scheduler = await self._new_scheduler()

        def open_new(
            data: JobData, nursery: trio.Nursery
        ) -> AbstractAsyncContextManager[Workspace]:
            return open_workspace(
                run.job,
                run.spec,
                services,
                scheduler,
                data,
                run.epoch,
                nursery,
                caller,
                leads=True,
                key=run.key,
                inherited=inherited,
            )

        async with trio.open_nursery() as self.nursery:
            try:
                if run.spec.gpus:
                    await self.find_gpus()
                script = self.script = surviving_script()
                if script is not None:
                    script.tenancy.place.serve(scheduler)
                self._tenancy = script.tenancy if script else Tenancy(run.job, services, open_new)
                async with self._tenancy.enter(self.find):
                    yield self._tenancy
            finally:
                self.nursery.cancel_scope.cancel()
                if services.is_local_grid:
                    # The job's next leader will offer the same GPUs, so withdraw them.
                    services.slots.gpus.devices = ()

    async def _new_scheduler(self) -> Scheduler:
        run = self._run
        options = run.spec.options
        defaults = StageOptions(
            options.retries,
            options.task_timeout_s,
            options.cpus,
            options.memory_bytes,
            options.tags,
            gpus=run.spec.gpus,
        )
        job_state = run.replica.job_state if run.replica is not None else None
        if job_state is not None:
            if queueing.INSISTED_NOTE in job_state.notes and run.spec.is_batch:
                # The user wants the commands to run although no machine has what they need.
                defaults = StageOptions(options.retries, options.task_timeout_s, defaults.cpus)
            self._recorded = await read_record(job_state, run.copies, run.folder)
        return Scheduler(
            run.job,
            self._services.me,
            defaults,
            payloads.Spool(run.folder / "spool"),
            run.printed,
            self._wake_helpers,
            next_stage=job_state.next_stage if job_state is not None else 0,
        )

    async def find_gpus(self) -> None:
        """Prepare for tasks that ask for GPUs. A local grid offers none before this call."""
        if self._services.is_local_grid and (scheduler := self.scheduler) is not None:
            tell = partial(scheduler.recorder.tell, "no-gpus")
            await offer_local_gpus(scheduler, self._services.slots, tell)

    # ---- connecting ----

    def connect(
        self,
        place: Workspace,
        new_helpers: Callable[[Workspace, trio.Nursery], Helpers],
        on_exceeded: Callable[[PeerError], None],
    ) -> Helpers:
        """Connect the scheduler to the workspace, the log, the extensions and the helpers.

        `on_exceeded` is called when the job's processes were killed for exceeding this machine's
        limits.
        """
        run, scheduler, nursery = self._run, self.scheduler, self.nursery
        assert scheduler is not None
        self.place = place
        place.lead(on_exceeded)
        scheduler.use(place)
        if run.replica is not None:
            self._attach_log(run.replica, scheduler, place)
        self.extensions = start_extensions(scheduler, place, nursery, run, self.script_output)
        if self.lost_blobs is not None:
            nursery.start_soon(self.lost_blobs.run)
        helpers = self.helpers = new_helpers(place, nursery)
        self.extensions = [
            *self.extensions,
            Pauses(run, helpers, place, partial(self._root, place)),
        ]
        is_as_is = Trait.AS_IS in run.spec.needs and not place.runner.is_shell
        if is_as_is and run.replica is not None:
            self.extensions.append(OneMachine(run.spec, helpers, run.replica.job_state.notes))
        place.data.discard_with(partial(self._discard, helpers))
        for extension in self.extensions:
            helpers.add_handlers(extension.messages)
            for background_task in extension.tasks:
                nursery.start_soon(background_task)
        nursery.start_soon(helpers.run)
        nursery.start_soon(self._report_progress, scheduler)
        return helpers

    def _attach_log(
        self,
        replica: Replica,
        scheduler: Scheduler,
        place: Workspace,
    ) -> None:
        """Connect everything that needs the job's log.

        That is, in order: the recorder that writes events, the replay of what earlier leaders have
        recorded, the logging of the script's output, and the recovery of lost blobs.
        """
        run, nursery = self._run, self.nursery
        copies = run.copies
        recorder = EventRecorder(
            run.job,
            self._services.me,
            replica,
            self._services.store,
            place.spool,
            # The recorder calls these to get copies of results and of output files.
            copies.made,
            copies.spread,
        )
        nursery.start_soon(recorder.run)
        # Log this peer as the leader of its epoch, and get the list of the earlier leaders.
        leaders = recorder.succeed(first_leader(run.spec), run.epoch)
        # The *exposure* is a set of flags that say what the tasks could reach outside the job. It
        # is logged so that a later job with `--reuse` can judge their results.
        recorder.exposure.begin(run.epoch, replica.job_state.notes)
        scheduler.record_to(recorder, replica.job_state, leaders)
        if (recorded := self._recorded) is not None:
            # The replay calls this before it uses a result that was computed beside other files
            # than the script has written this time (see `replay/changed_files.py`).
            require = partial(run.record_need, Trait.FILE_FINGERPRINTS)
            scheduler.start_replay(
                Replayer(recorded, scheduler, recorder, copies, nursery, place.data.counts, require)
            )
            place.prepare_replay()
        self.script_output = DriverOutput(
            recorder,
            replica.job_state,
            self._life.output,
            run.disk_failed,
            secret_forms(place.setup.env, place.setup.sealed),
        )
        lost_blobs = self.lost_blobs = LostBlobs(
            replica.job_state,
            scheduler.ledger,
            copies,
            self._start_again,
            place.data.counts,
            recorder.try_flush,
        )
        place.data.log_to(partial(recorder.stored, self._services.me), lost_blobs.recover)
        nursery.start_soon(scheduler.keep_own_work(place.data).run)

    def _discard(self, helpers: Helpers, freed: Mapping[bytes, Sequence[Task]]) -> list[bytes]:
        """Tell all peers to delete the blobs of a `grid.discard`, and return the affected blobs.

        `freed` maps each blob to the tasks that stored it. The job's input files are never deleted.
        Each deletion is recorded in the job's log. Without that record, a new leader would assume
        that the blobs were lost. It would then rerun the tasks that stored them.
        """
        holders = self._run.copies.discard(freed)
        helpers.discard(holders)
        # Each item is (stage, task index, blob).
        if deletions := tuple((*task, blob) for blob in holders for task in freed[blob]):
            helpers.scheduler.recorder.record(Discarded(deletions))
        return list(holders)

    async def find(self, blob: bytes) -> list[PeerId]:
        """Return the other peers that may have a blob of the job, the most likely ones first."""
        peers = [*self.helpers.holders(blob)] if self.helpers is not None else []
        peers += self._run.copies.sources(blob)
        if self._run.replica is not None:
            peers += self._run.replica.voters
        return [peer for peer in dict.fromkeys(peers) if peer != self._services.me]

    def finished_files(self, first: int, count: int) -> list[tuple[bytes, int, list[PeerId]]]:
        """Return a part of the list of the finished tasks' large files, as (blob, size, holders).

        The list only grows during one run, and begins with the files of earlier leaders. A file may
        be listed twice, and may since have been removed or overwritten.
        """
        if self.recorder is None:
            return []
        files = self.recorder.files[first : first + count]
        return [(file.blob, file.size, self._run.copies.holders(file.blob)) for file in files]

    async def _report_progress(self, scheduler: Scheduler) -> None:
        while True:
            await scheduler.progress.park()
            self._life.output.changed()
            await trio.sleep(PROGRESS_S)

    def _wake_helpers(self) -> None:
        if self.helpers is not None:
            self.helpers.wake_idle_peers()

    # ---- the script ----

    async def run_script(self, place: Workspace, on_progress: Callable[[], object]) -> Outcome:
        """Start the script, serve it until it exits, store its files, and return its outcome.

        `on_progress` is called while the files are being stored.
        """
        scheduler, recorder, lost_blobs = self.scheduler, self.recorder, self.lost_blobs
        assert scheduler and recorder and lost_blobs  # noqa: PT018
        script = await self._start_script(place, scheduler)
        driver = script.driver
        self.nursery.start_soon(warn_of_limits, place, script.root, driver.exited, recorder.tell)
        driver_error = await self._serve(script, place, scheduler)
        self.served.set()
        if script.is_stopped or shutdown.has_begun:
            # Whoever has stopped the script goes on to end the job or the leadership. At a
            # shutdown, the system has signalled the script, and the peer is about to exit.
            await trio.sleep_forever()
        if driver.missed:
            return Outcome(FAILED, 1, driver.missed)
        if driver.has_lost_events:
            why = f"{self._services.name} has lost track of the files that the script opened"
            await self._start_again(Cause.KILLED, f"{why}; it is being restarted automatically")
            return Outcome(FAILED, 1, f"{why}: raise its fs.inotify.max_queued_events")
        if how := killed(driver, self._services.name):
            why = f"the script's process was ended by SIGKILL {how}"
            await self._start_again(
                Cause.KILLED, f"{why}; the script is being restarted automatically"
            )
            return Outcome(
                FAILED,
                128 + signal.SIGKILL,
                f"{why}; it had already been killed {SCRIPT[Cause.KILLED] - 1} times. "
                "If it ran out of memory, make it use less, or run it on a machine that has more",
                code="killed",
            )
        if driver.status and self.script_output is not None:
            for extension in self.extensions:
                extension.script_failed(driver.status, self.script_output.last_stderr)
        # An extension can fail a job whose script has succeeded, by returning a reason.
        objections = [why for extension in self.extensions if (why := await extension.conclude())]
        status = driver.status if driver.status is not None else 1
        # A negative status is a signal, which is reported as 128 + its number, as in a shell.
        exit_code = status if status >= 0 else 128 - status
        last_words = self.script_output.last_stderr if self.script_output else b""
        is_unfinished = bool(driver_error or objections) or blame.is_on_grid(exit_code, last_words)
        kept = await self.files.store(script, recorder, on_progress, is_unfinished=is_unfinished)
        files, error = kept.files, kept.error
        error = await self.files.check_spread(lost_blobs) or error
        # A broken protocol is reported first, and then lost files. The extensions' objections count
        # only if the script has exited with 0.
        if driver_error:
            return Outcome(FAILED, exit_code, driver_error, files=files)
        if error := error or ("" if exit_code else "; ".join(objections)):
            return Outcome(FAILED, exit_code or 1, error, files=files)
        if exit_code and kept.is_of_idle_shell(self._run.job):
            return Outcome(CANCELLED, exit_code, files=files, code=IDLE_REMARK)
        return Outcome(
            FINISHED if exit_code == 0 else FAILED, exit_code, files=files, signal=max(0, -status)
        )

    async def _start_script(self, place: Workspace, scheduler: Scheduler) -> Script:
        """Start the script's process, unless one has survived from an earlier term."""
        slots = self._services.slots
        # Cores that are reserved for this job count as free.
        free_slots = slots.free + slots.reservations.held_by(self._run.job).cpus
        # Start up to two workers now, so that they are ready for the script's first call.
        count = min(2, free_slots)
        # An import beside the script's own saves time only if it has a core to itself.
        spare_cores = capacity.cpus() - 1
        imports_early = has_plain_tasks(self._run.spec) and spare_cores > 0
        for _ in range(
            (min(count, spare_cores) if imports_early else count) - len(place.runner.workers)
        ):
            place.runner.start_worker(wire.ImportEarly(slots.threads) if imports_early else None)
        if scheduler.replayer is not None:
            await scheduler.replayer.prepare(place.setup.replay)
        for extension in self.extensions:
            await extension.prepare()
        if self.script is None:
            self.script = Script(self._tenancy, *await start_driver(place, self._run.spec))
        return self.script

    async def _serve(self, script: Script, place: Workspace, scheduler: Scheduler) -> str:
        """Copy the script's output into the log, and answer its calls until it exits.

        Return the result of `serve_driver`.
        """
        driver, driver_output = script.driver, self.script_output
        assert driver_output is not None
        script.write_to(driver_output)
        async with trio.open_nursery() as output_nursery:
            for fd in (1, 2):
                output_nursery.start_soon(driver_output.copy, fd)
            for extension in self.extensions:
                extension.script_started()
            if self._run.spec.gpus and (observer := place.runner.slots.gpus.observer):
                self.nursery.start_soon(observer.script_started, place.job)
            driver_error = await serve_driver(
                driver, scheduler, place, self.nursery, self.extensions, script
            )
            await driver.exited.wait()
            self._life.advance(Event.SCRIPT_EXITED)
            if scheduler.replayer is not None and not driver_error:
                # Tell the user of the recorded results that the script did not get again.
                scheduler.replayer.end()
            output_nursery.cancel_scope.deadline = trio.current_time() + OUTPUT_LINGER_S
        return driver_error

    async def _start_again(self, cause: Cause, notice: str = "") -> None:
        """Have the script start again, which cancels this call, or return if it may not.

        The user is shown the `notice`, unless it is empty.
        """
        replica, recorder = self._run.replica, self.recorder
        assert replica and recorder  # noqa: PT018
        # `told` has the key of each notice in the job's log, and each restart adds one below.
        times = 1 + sum(key.startswith(cause) for key in replica.job_state.told)
        if may_repeat(SCRIPT, cause, times):
            recorder.tell(f"{cause} {times}", notice)
            await recorder.try_flush()
            await restart_script(replica)

    def script_root(self) -> Path | None:
        """Return the script's own copy of the job's folder, or None if the script isn't running."""
        script = self.script
        if script is None or not script.driver.root or script.driver.exited.is_set():
            return None
        return script.root

    def _root(self, place: Workspace) -> Path:
        return self.script.root if self.script else Path(place.setup.code)
