"""On a job's leader, says where the job's program runs."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from dht.core.identity import PeerId, short_id
from grid.ipc.control_client import ControlError
from grid.protocol.job import JobId
from grid.protocol.messages import Locate, Located

if TYPE_CHECKING:
    from grid.peer.job_registry import JobRegistry
    from grid.peer.wiring import Wiring
    from grid.scheduler.scheduler import Scheduler
    from grid.storage.stored_blobs import Task

NOT_RUNNING: Final = "not-running"
"""The code of the error for a program that may yet start, or start again."""


def not_running(job: bytes, task: Task | None = None) -> ControlError:
    """Return the error for a job, or one of its tasks, that doesn't run at present."""
    what = f"task {task[0]}:{task[1]} of job" if task else "job"
    id_ = short_id(job)
    return ControlError(NOT_RUNNING, f"{what} {id_} isn't running", f"see: grid status {id_}")


@dataclass
class Locating:
    """Answers for the jobs that this peer leads."""

    jobs: JobRegistry

    def declare(self, wiring: Wiring) -> None:
        """Handle the questions of users' machines."""
        wiring.request(Locate, self.locate)

    def locate(self, peer: PeerId, request: Locate) -> Located:
        """Return the machine of the job's script, its only command, or the task asked for.

        Raises ControlError.
        """
        job, task = request.job, request.task
        run = self.jobs.running(JobId(job))
        if run is None or (scheduler := run.scheduler) is None or run.place is None:
            raise not_running(job, task)
        if task is None and not run.spec.is_batch:
            return Located(self.jobs.me, None)
        if task is None and scheduler.commands and scheduler.commands.total > 1:
            raise ControlError(
                "usage",
                f"job {short_id(job)} has {scheduler.commands.total:,} commands",
                f"choose one, as with --task 0:0. To list them: grid tasks {short_id(job)}",
            )
        if task and scheduler.commands and (task[0] or task[1] >= scheduler.commands.total):
            text = f"job {short_id(job)} has no task {task[0]}:{task[1]}"
            raise ControlError("usage", text, f"to list its tasks: grid tasks {short_id(job)}")
        if task is not None and scheduler.is_over(*task):
            text = f"task {task[0]}:{task[1]} of job {short_id(job)} has ended"
            raise ControlError("task-ended", text, f"choose another: grid tasks {short_id(job)}")
        task = task or (0, 0)
        if (host := _holder(scheduler, task)) is None:
            raise not_running(job, request.task)
        return Located(host, task)


def _holder(scheduler: Scheduler, task: Task) -> PeerId | None:
    if scheduler.runner.worker_of(task) is not None:
        return scheduler.me
    stage, index = task
    claims = scheduler.claims
    # A new leader's own helper may still be running the task, and then this peer has a claim too.
    return next((peer for peer in claims.holders() if index in claims.held(peer, stage)), None)
