"""Holds what a job's leader knows and decides about the job during one term of leadership.

A `JobRun` is what the rest of the peer sees of a job that is led here. It has two parts:

- `execution` is the present attempt to run the job on this machine (see `execution.py`).
- `conclusion` decides and writes the job's outcome (see `conclusion.py`).

The order of the steps is in the method `_run` of a subclass: `ReplicatedRun` for a submitted job,
which has a replicated log, and `AttachedJob` for one from `grid.connect`, which exists only on this
peer. Both are in `grid.peer`.

A run ends in one of four ways:

- The script exits, and `_run` returns its outcome.
- `end` is called, as for a cancellation or a timeout. It cancels `_run`, which stores the script's
  files on its way out. Whatever outcome is then written gets the state and error given to `end`.
- An error is raised, and `run` writes it as a failure.
- `abandon` is called, because the leadership is lost. Nothing is written.
"""

from __future__ import annotations

import contextlib
import logging
from collections import deque
from collections.abc import AsyncIterator, Callable
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

import trio

from dht.core.identity import BadSignature, PeerId, short_id
from grid.ipc.answers.jobs import Description
from grid.protocol import remarks
from grid.protocol.codec import CodecError
from grid.protocol.errors import PeerError, cause_of, in_one_line
from grid.protocol.job import (
    CANCELLED,
    FAILED,
    JobId,
    JobSpec,
    Outcome,
)
from grid.protocol.lifecycle import Event, Phase
from grid.replication.state.events import Needed
from grid.scheduler.conclusion import Conclusion, Ending, WeighFailure
from grid.scheduler.execution import Execution
from grid.scheduler.extension_list import around_run
from grid.scheduler.job_life import JobLife
from grid.scheduler.scheduler import Scheduler
from grid.scheduler.script import Script
from grid.scheduler.summary import add_time_left, describe, progress_of
from grid.storage.stored_blobs import Task
from grid.worker.workspace import Services, Workspace

if TYPE_CHECKING:
    from grid.protocol.messages import Inherited, Message
    from grid.replication.replica import Replica
    from grid.scheduler.helpers.helpers import Helpers
    from grid.storage.copies import CopyManager

EARLY_MESSAGES_MAX = 10_000
"""This many messages from other peers are held until the workspace is ready. Further ones are
dropped, and their senders repeat them.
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


class Links(NamedTuple):
    """A run's ties to the other peers."""

    copies: CopyManager
    connect: Callable[[JobRun, Workspace, trio.Nursery], Helpers]
    """Returns the object that hands the job's tasks to other peers, once the workspace is open."""
    announce: Callable[[JobRun], None]


class JobRun:
    """A job that this peer leads."""

    def __init__(
        self,
        job: JobId,
        spec: JobSpec,
        services: Services,
        links: Links,
        epoch: int = 1,
        replica: Replica | None = None,
        life: JobLife | None = None,
        weigh_failure: WeighFailure | None = None,
    ) -> None:
        """Prepare the run and create the job's folder.

        `replica` is this peer's copy of the job's log, or None if the job has no log. `epoch` is 1
        for the job's first leader, and is higher for each later leader.
        """
        self.job = job
        self.spec = spec
        self.epoch = epoch
        self.replica = replica
        self.needs = spec.needs
        """The job's needs, by its spec or by `record_need`."""
        self.copies = links.copies
        self.early: deque[tuple[PeerId, Message]] = deque()
        """The messages that arrived before the workspace was ready."""
        self.began_s = spec.created_s
        """The time from which `--timeout` counts. It leaves out the wait for other jobs."""
        self.inherited: Inherited | None = None
        """The files that the job gets from those named in `--after`, once they have ended."""
        self.folder = services.jobs / job.hex()
        self.folder.mkdir(parents=True, exist_ok=True)
        self.life = life or JobLife(self.folder, clear=True)
        self.output = self.life.output
        self.execution = Execution(self, services, self.life)
        self.conclusion = Conclusion(self, services, self.life, weigh_failure)
        self._services = services
        self._links = links
        self._scope = trio.CancelScope()
        """The scope around `_run`. Both `end` and `abandon` cancel it."""

    @property
    def scheduler(self) -> Scheduler | None:
        """The job's scheduler, or None until the run has begun to start the job."""
        return self.execution.scheduler

    @property
    def place(self) -> Workspace | None:
        """The job's workspace on this machine, or None until it is open."""
        return self.execution.place

    @property
    def script(self) -> Script | None:
        """The script that this run has started or adopted, if it has."""
        return self.execution.script

    @property
    def helpers(self) -> Helpers | None:
        """The other peers that run the job's tasks, or None until the workspace is open."""
        return self.execution.helpers

    @property
    def key(self) -> bytes:
        """The key that decrypts the job's environment variables. It is empty without a log."""
        return self.replica.key if self.replica is not None else b""

    @property
    def abandoned(self) -> bool:
        """True once another peer leads the job."""
        return self.conclusion.is_abandoned

    @property
    def is_ending(self) -> bool:
        """True once the job has been ended early, even if its log has no outcome yet."""
        return self.conclusion.ending is not None

    @property
    def is_over(self) -> bool:
        """True once the job has an outcome, or has been ended early."""
        return self.is_ending or self.life.outcome is not None

    def announce(self) -> None:
        """Announce the job's current state to the grid."""
        self._links.announce(self)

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
                self.conclusion.write_unreplicated(outcome, self.execution)
            raise
        if not self.abandoned:
            await self.conclusion.write(outcome, self.execution)

    async def _run(self) -> Outcome:
        """Take the job from its admission to its outcome."""
        raise NotImplementedError

    def _discard_execution(self) -> None:
        self.execution = Execution(self, self._services, self.life)

    def _connect(
        self,
        place: Workspace,
        on_exceeded: Callable[[PeerError], None],
    ) -> None:
        """Connect the open workspace as `Execution.connect` does, and announce that the job
        runs.
        """
        new_helpers = partial(self._links.connect, self)
        helpers = self.execution.connect(place, new_helpers, on_exceeded)
        self.execution.nursery.start_soon(self._handle_early_messages, helpers)
        self.life.advance(Event.SCRIPT_STARTED)
        self.announce()

    @contextlib.asynccontextmanager
    async def _keeping_files(self, place: Workspace) -> AsyncIterator[None]:
        """If `end` interrupts the block, store the script's files before the workspace goes."""
        try:
            yield
        # This is usually `trio.Cancelled` inside an exception group.
        except BaseException:
            await self.conclusion.write_early_end(self.execution, place)
            raise

    def abandon(self) -> None:
        """Stop at once without writing an outcome, because another peer leads the job."""
        self.conclusion.abandon()
        if recorder := self.execution.recorder:
            recorder.lose()
        self._scope.cancel()

    def end(self, state: str, exit_code: int | None, why: str, code: str = "failed") -> None:
        """End the job early, because it was cancelled, has run out of time, or can't continue.

        Only the first call has an effect. `why` and `code` become the outcome's error.
        """
        if self.conclusion.overrule(Ending(state, exit_code, why, code)):
            self._interrupt(is_orderly=state == CANCELLED or code == "timeout")

    def end_shell(self, cause: str) -> None:
        """End a shell job whose terminal is gone. Its user decides whether it starts again."""
        retry = f"To open it again with its latest files, type: grid retry {short_id(self.job)}"
        self.end(FAILED, None, f"the shell has ended, because {cause}. {retry}", "shell-ended")

    def _interrupt(self, *, is_orderly: bool) -> None:
        """Cancel `_run`. If the end `is_orderly`, a subclass may first let programs save."""
        self._scope.cancel()

    def disk_failed(self, error: OSError) -> None:
        """End the job, because its output can't be stored on this machine."""
        self.end(FAILED, None, f"the job's output can't be kept: {error.strerror or error}", "disk")

    def _fail_for_limit(self, error: PeerError) -> None:
        """End the job, whose processes were killed for exceeding this machine's limits."""
        self.end(FAILED, None, str(error), error.code)

    async def _time_out(self, timeout_s: float, elapsed_s: float) -> None:
        """End the job at its time limit, of which `elapsed_s` passed before this run."""
        await trio.sleep(max(0.0, timeout_s - elapsed_s))
        self.time_out()

    def time_out(self) -> None:
        """End the job, because it has used up its `--timeout`."""
        limit = f"its time limit of {self.spec.options.timeout_s:g} s"
        why = f"the job ran longer than {limit}: submit it with a larger --timeout"
        if self.life.phase is Phase.AWAITING_MACHINE:
            why = (
                f"the job waited for a machine that can run it for longer than {limit}: "
                "add such a machine, or submit the job with a larger --timeout"
            )
        self.end(FAILED, EXIT_TIMEOUT, why, "timeout")

    # ---- tasks and helpers ----

    def record_need(self, trait: str) -> None:
        """Note in the log that the job has a trait, ahead of all events that depend on it."""
        if trait not in self.needs and self.scheduler is not None:
            self.needs = *self.needs, trait
            self.scheduler.recorder.record(Needed((trait,)))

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

    def request_retry(self, task: Task, blob: bytes) -> bool:
        """Return True if `task` should be retried, and False if it should fail.

        The task ran on another peer, and could not obtain `blob` there.
        """
        if self.replica is None or self.abandoned or self.execution.lost_blobs is None:
            # This run can't recover the blob. If the job has a log, the job's next run will hand
            # the task out again, so the task must not fail.
            return self.replica is not None
        return self.execution.lost_blobs.request_retry(task, blob)

    def printed(self, peer: PeerId, stage: int, index: int, fd: int, data: bytes) -> None:
        """Pass text that task `index` has printed on to the commands that follow the job."""
        self.output.prints.add(peer, stage, index, fd, data)
        self.output.updated.unpark_all()

    def report_blocked(self, peer: PeerId, reason: str) -> None:
        """Notify the user that a peer can't run the job's tasks. Each reason is reported once."""
        if recorder := self.execution.recorder:
            recorder.tell(
                f"idle:{reason[:64]}", f"{self._services.name_of(peer)} can't help: {reason}"
            )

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
        description.phase = self.life.phase.value
        if self.replica is not None:
            description.needs += self.replica.job_state.needs
            description.replicas = [peer.hex() for peer in self.replica.voters]
            description.branch = self.replica.branch.name.hex()
            description.remarks = remarks.of(self.replica.job_state.notes)
            description.uncopied_bytes = self.copies.uncopied_bytes
        if self.scheduler is not None:
            final_progress = self.conclusion.last_progress if stages_max is None else None
            progress = final_progress or progress_of(self.scheduler, stages_max)
            description.stages, description.peers = progress.stages, progress.peers
            description.statuses = progress.statuses
            if self.conclusion.last_progress is None and self.life.outcome is None:
                add_time_left(description, self.scheduler)
        for extension in self.execution.extensions:
            extension.describe(description)
        return describe(self.job, self.spec, self.life.state, self.life.outcome, description)
