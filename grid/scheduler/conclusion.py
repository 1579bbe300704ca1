"""Decides a job's outcome on its leader, and writes it.

Whatever goes wrong, the job gets exactly one outcome, and that outcome is on disk before it is
reported. A run may try to write several, and only the first one counts. A run that has lost the
leadership writes none, because the next leader will.
"""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

import msgspec
import trio

from dht.core.identity import short_id
from grid.ipc.answers.jobs import Description
from grid.protocol import codec
from grid.protocol.branches import Branch
from grid.protocol.errors import NotLeadingError, in_one_line
from grid.protocol.job import (
    FAILED,
    FINISHED,
    Outcome,
)
from grid.scheduler.execution import Execution
from grid.scheduler.extension import Run
from grid.scheduler.job_life import JobLife
from grid.scheduler.output.output_files import KeptOutput
from grid.scheduler.recorder import EventRecorder
from grid.scheduler.summary import pack_outcome, pack_shown, progress_of
from grid.storage import payload as payloads
from grid.storage.disk import write_file
from grid.storage.disk_health import has_room
from grid.worker.workspace import Services, Workspace

if TYPE_CHECKING:
    pass

RESULT_COPIES_S = 2.0
"""A job that has failed waits this long for the pending copies of its results, so that a later job
finds them even if this machine is gone.
"""
LEFT_S = 600.0
"""Storing the files of a job that is ended early is given up after this long without progress."""

log = logging.getLogger(__name__)

WeighFailure = Callable[[EventRecorder], Awaitable[Branch | None]]
"""Returns the log's branch if the job is failing in a minority partition, for
`Outcome.alone_in`.
"""


class Ending(NamedTuple):
    """The outcome of a job that was ended from outside. It overrides the script's own outcome."""

    state: str
    exit_code: int | None
    why: str
    """The error message for the user."""
    code: str
    """The kind of error for programs, such as "timeout" or "disk"."""


@dataclass(eq=False)
class Conclusion:
    """The end of one run."""

    _run: Run
    _services: Services
    _life: JobLife
    _weigh_failure: WeighFailure | None

    def __post_init__(self) -> None:
        self.ending: Ending | None = None
        """The reason why the job was ended early, if it was. Only `overrule` sets it."""
        self.is_abandoned = False
        """True once another peer leads the job. Only `abandon` sets it."""
        self.committed = trio.Event()
        """An event that is set once the job's log has applied the outcome."""
        self.last_progress: Description | None = None
        """The stages and each peer's task count, frozen when the outcome is logged. The scheduler
        may still remove obsolete stages afterwards, but all machines must describe an ended job
        alike.
        """
        self._scope = trio.CancelScope()
        """The shielded scope for storing the files and the outcome. Only `abandon` cancels it."""

    def overrule(self, ending: Ending) -> bool:
        """Have `ending` replace the script's own outcome. Return False if it comes too late."""
        if self.ending is not None or self._life.outcome is not None:
            return False
        self.ending = ending
        return True

    def abandon(self) -> None:
        """Write no outcome, and stop any work on one."""
        self.is_abandoned = True
        self._scope.cancel()

    def postpone(self) -> None:
        """Extend the deadline for storing the files, because there was progress."""
        self._scope.deadline = trio.current_time() + LEFT_S

    async def write_early_end(self, execution: Execution, place: Workspace) -> None:
        """If the job was ended early, store the files that it has left so far, and write that.

        A job that ran out of disk or hit a limit keeps no files. Its outcome is written only after
        the workspace has been removed.
        """
        if self.ending is None or self.is_abandoned or self.ending.code in ("disk", "limit"):
            return
        place.start_no_more_tasks()
        script, recorder = execution.script, execution.recorder
        kept = KeptOutput()
        if script is not None and recorder is not None:
            # This value stays only if the deadline interrupts the storing.
            kept = KeptOutput(
                error=f"the script's output files are lost: storing them stalled for {LEFT_S:g} s. "
                "Check the disk of the machine that ran the script"
            )
            # At its time limit, a script has had the chance to save its work.
            is_unfinished = self.ending.state == FAILED and self.ending.code != "timeout"
            with trio.CancelScope(shield=True) as self._scope:
                self.postpone()
                kept = await execution.files.store(
                    script, recorder, self.postpone, is_unfinished=is_unfinished
                )
            if kept.error:
                recorder.tell("output-lost", kept.error)
        # Only the files matter here, because `_finalize` takes the rest from `ending`.
        await self.write(Outcome(FAILED, None, files=kept.files), execution)

    async def write_if_room(self, outcome: Outcome, execution: Execution) -> None:
        """Write the script's outcome while the workspace is still open, unless the disk is full.

        The user thus need not wait for the workspace's removal. On a full disk, that removal frees
        some space, and the run writes the outcome afterwards.
        """
        if has_room(self._services.store):
            await self.write(outcome, execution)
        elif outcome.state == FAILED and outcome.files:
            # The script has failed on a full disk. With the code "disk", `_finalize` deletes its
            # files.
            why = outcome.error or (
                "the disk is full: the files that the script left are not kept. "
                "Free some space, and submit the job again"
            )
            self.overrule(Ending(FAILED, outcome.exit_code, why, "disk"))

    async def write(self, outcome: Outcome, execution: Execution) -> None:
        """Write `outcome` as the job's outcome. If it can't be written, write a failure instead.

        Later calls do nothing.
        """
        try:
            await self._write(outcome, execution)
        except Exception as error:
            log.exception(
                "job %s: its outcome can't be recorded. To check the disk: grid doctor",
                short_id(self._run.job),
            )
            why = (
                f"the job's outcome can't be kept: {in_one_line(error)}. "
                "If the cause is unclear, run `grid doctor` on the machine that led the job"
            )
            await self._write(Outcome(FAILED, outcome.exit_code, why, code="failed"), execution)

    async def _write(self, outcome: Outcome, execution: Execution) -> None:
        """Write the outcome to this disk, or to a majority of the replicas if the job has a log.

        With a log, the steps are:

        1. If the job fails, note whether this machine is cut off from most replicas. Such a failure
           must not end the job on the other side of the partition. The first call of `_finalize`
           only finds out the state, which `ending` may override.
        2. Wait for copies of the output files, so that they outlive this machine as the outcome
           does.
        3. Wait briefly for copies that a later job can reuse: the inputs after a success, and
           otherwise the tasks' results.
        4. Log the outcome, and wait until it is applied here.
        """
        run = self._run
        if run.replica is None:
            self.write_unreplicated(outcome, execution)
            return
        if self._life.outcome is not None or self.is_abandoned:
            return
        with trio.CancelScope(shield=True) as self._scope:
            # There is no recorder yet if the job has ended before its workspace was open.
            recorder = execution.recorder or EventRecorder(
                run.job,
                self._services.me,
                run.replica,
                self._services.store,
                payloads.Spool(run.folder / "spool"),
            )
            state = self._finalize(outcome, execution, recorder.length).state
            if state == FAILED and self._weigh_failure is not None:
                alone_in = await self._weigh_failure(recorder)
                outcome = msgspec.structs.replace(outcome, alone_in=alone_in)
            outcome = self._finalize(outcome, execution, recorder.length)
            if outcome.files:
                await execution.files.secure(outcome.files, run.replica)
            if outcome.state == FINISHED:
                await run.copies.finish_inputs()
            else:
                # The last results may still be queued, and then no copy is pending yet.
                await recorder.drain()
                await run.copies.caught_up(RESULT_COPIES_S)
            if execution.scheduler is not None:
                self.last_progress = progress_of(execution.scheduler)
            with contextlib.suppress(NotLeadingError):
                await recorder.end(pack_outcome(outcome), pack_shown(run.describe()))
                await self.committed.wait()

    def write_unreplicated(self, outcome: Outcome, execution: Execution) -> None:
        """Write and announce the outcome of a job without a log. Later calls do nothing."""
        output = self._life.output
        if self._life.outcome is not None:
            return
        outcome = self._finalize(
            outcome, execution, {1: output.stdout.length, 2: output.stderr.length}
        )
        try:
            write_file(self._run.folder / "outcome", codec.encode(outcome))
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
        self._life.finish(outcome)
        self._run.announce()

    def _finalize(
        self, outcome: Outcome, execution: Execution, bytes_by_fd: Mapping[int, int]
    ) -> Outcome:
        """Return the outcome to store, with the end time and the lengths of stdout and stderr.

        If the job was ended early, the reason for that replaces the script's own outcome.
        """
        if self.ending is not None:
            state, exit_code, why, code = self.ending
            files = outcome.files
            # Keeping the script's files would only keep the disk full.
            if code == "disk":
                execution.files.discard(files)
                files = ()
            alone_in = outcome.alone_in if state == FAILED else None
            outcome = Outcome(state, exit_code, why, files=files, code=code, alone_in=alone_in)
        return msgspec.structs.replace(
            outcome,
            ended_s=time.time(),
            stdout_bytes=bytes_by_fd[1],
            stderr_bytes=bytes_by_fd[2],
            removed=execution.files.kept.removed,
            receipts=execution.files.kept.receipts,
            bases=execution.files.kept.bases,
            # A log has a named branch if it was continued after losing its majority.
            recovered=self._run.replica is not None and bool(self._run.replica.branch.name),
            code=outcome.code or ("failed" if outcome.error else ""),
        )
