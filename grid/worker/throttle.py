"""Runs fewer of a job's tasks at once if they don't fit into this machine's memory together.

Few tasks declare their memory, so a machine first fills all its slots. Suppose that eight tasks
then grow to 3 GB each on a machine that offers 16 GB. The youngest are stopped and queued again,
and the job runs five at a time from then on. The code uses these terms:

    offer   the memory that all workers on this machine may use together
    share   the offer divided by the number of slots
    peak    the most memory that a task of some function has used lately
    large   a task whose peak exceeds the share
    room    the part of the offer that one job's running tasks may plan to use

Each job has a `TaskRunner` on this machine, and each runner has a `Throttle`. After each
measurement of the workers, `balance` works out every job's room, and stops tasks if memory is
short. Before a runner starts tasks, it reads `Throttle.openings`, which is about room / peak minus
the running tasks. `sharing/memory.py` has the formulas, and chooses the tasks to stop. A task that
doesn't fit even alone is killed by `WorkerPool`.

- A job is not limited until memory has run short, and until then starting a task costs nothing.
- Idle workers end before any task is stopped, so their memory counts as free.
- A stopped task returns to the queue without a failure, and another machine may take it.
- Jobs whose large tasks don't fit beside each other take turns.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from itertools import islice
from typing import Final, Protocol

from grid.ipc import wire
from grid.ipc.phrases import format_size
from grid.worker.processes.process import MEMORY_OPTION
from grid.worker.scheduler_link import SchedulerLink
from grid.worker.segment_store import SegmentStore
from grid.worker.sharing import idle, memory
from grid.worker.task_queue import TaskQueue
from grid.worker.worker_handle import WorkerHandle

STAGES_AHEAD_MAX: Final = 16
"""The number of queued stages whose peaks are considered. A job may have thousands."""


class Runner(Protocol):
    """The part of `TaskRunner` that its throttle uses."""

    workers: list[WorkerHandle]
    queue: TaskQueue
    store: SegmentStore
    scheduler: SchedulerLink
    is_exclusive: bool
    runs_commands: bool


class Throttle:
    """The memory of one job's tasks on this machine, and the number of them that may run."""

    def __init__(self, runner: Runner) -> None:
        self.runner = runner
        self.tasks: dict[WorkerHandle, memory.Task] = {}
        """The tasks that were running at the last measurement."""
        self.is_limited = False
        """True once a task was stopped for memory, or the job had to leave room for another."""
        self.share_bytes = 0
        """One slot's share of the machine's offer."""
        self.room_bytes = 0
        """The memory that the job's running tasks may plan to use together."""
        self.must_yield = False
        """True while it is another job's turn to run a large task."""
        self._peaks = memory.Peaks()
        self._sent_notices: set[int] = set()
        """The kinds of notices that `tell` has sent."""

    @property
    def openings(self) -> int:
        """The number of further tasks that may start. It is negative if too many are running."""
        if not self.is_limited:
            return sys.maxsize
        # This is the number of tasks that may run at once.
        width = memory.width(self.room_bytes, self.peak_bytes, self.must_yield)
        return width - len(self._running())

    @property
    def peak_bytes(self) -> int:
        """The memory that the largest of the running and the next queued tasks may need."""
        runner = self.runner
        stages = {*self._running().values(), *islice(runner.queue.stages(), STAGES_AHEAD_MAX)}
        functions = {runner.store.stages[stage].name for stage in stages}
        current = [task.peak_bytes for task in self.tasks.values() if task.function in functions]
        return max([0, *current, *map(self._peaks.of, functions)])

    def _running(self) -> dict[WorkerHandle, int]:
        """Return the stage's number for each worker that is running a task.

        Actors (`is_resident`) and tasks that wait for their own subtasks (`blocked`) are left out.
        """
        return {
            worker: bundle.stage
            for worker in self.runner.workers
            if (bundle := worker.running) and not (worker.blocked or bundle.is_resident)
        }

    def update(self) -> None:
        """Bring `tasks` and the peaks up to date with the workers' measured memory."""
        previous_tasks = self.tasks
        self.tasks = {}
        for worker, stage_number in self._running().items():
            # A worker that is `gone` is being killed, or has closed its channel.
            if worker.gone:
                continue
            stage = self.runner.store.stages[stage_number]
            # The worker began its current work when it left idleness, or when it finished its
            # previous batch of tasks (`idle_since_s`), whichever is later.
            began_s = max(worker.busy_since_s, worker.idle_since_s)
            # The same start time means that the worker is still on the same task.
            if worker in previous_tasks and previous_tasks[worker].began_s == began_s:
                self.tasks[worker] = previous_tasks.pop(worker)
                continue
            # A task that has effects is stopped last, because its rerun may repeat them. A shell
            # command has none as long as it works in a copy of the files. With `--in-place`
            # (`is_exclusive`), every task has effects.
            is_pure = stage.options.pure or self.runner.runs_commands
            # The worker may still hold memory from its previous task, which must not count as this
            # task's peak.
            earlier_task = previous_tasks.get(worker)
            self.tasks[worker] = memory.Task(
                self,
                stage.name,
                began_s,
                # The task's declared memory, or else the share of its cores.
                worker.memory_bytes or self.share_bytes * worker.cpus,
                has_effects=self.runner.is_exclusive or not is_pure,
                inherited_bytes=earlier_task.used_bytes if earlier_task else 0,
            )
        # `previous_tasks` is left with the tasks that have ended or begun to wait. Record the peaks
        # of the ended ones. Only the latest peaks are kept, so the largest is added last.
        for worker, task in sorted(previous_tasks.items(), key=lambda pair: pair[1].peak_bytes):
            if not worker.blocked:
                self._peaks.add(task.function, task.peak_bytes)
        for worker, task in self.tasks.items():
            task.measured(worker.child.charged_bytes, self._peaks.of(task.function))

    def relieve(self, excess_bytes: int) -> bool:
        """Free `excess_bytes` in a job that is over its sandbox's own memory limit.

        Idle workers end first, and then tasks are stopped. Return False if neither is possible.
        """
        self.update()
        # `free` ends idle workers, and returns True if that releases enough. `releasing` is the
        # memory of all workers that are exiting.
        if idle.free(self.runner.workers, excess_bytes):
            return True
        excess_bytes -= idle.releasing(self.runner.workers)
        stopped = memory.to_stop(list(self.tasks.values()), excess_bytes)
        # The sandbox's limit also covers memory outside the workers, such as the script's, so the
        # stopped tasks may still seem to fit into `room_bytes` and start again at once. To prevent
        # that, record a made-up peak at which only the remaining tasks fit.
        for task in stopped:
            self._peaks.add(task.function, self.room_bytes // (len(self.tasks) - len(stopped)))
        self.stop(stopped)
        return bool(stopped)

    def stop(self, stopped: Sequence[memory.Task]) -> None:
        """Stop those of the tasks that are this job's, and tell the user."""
        for worker, task in self.tasks.items():
            if task not in stopped:
                continue
            self.is_limited = True
            if self.openings < 0:
                largest = max(each.used_bytes for each in self.tasks.values())
                text = (
                    "runs fewer tasks at a time, because they don't fit into its memory together: "
                    f"one has reached {format_size(largest)}. The most recently started tasks were "
                    f"stopped, and run again. To avoid such restarts, use {MEMORY_OPTION}"
                )
                self.tell(worker, wire.FEWER_TASKS_FD, text)
            if task.has_effects:
                text = (
                    "has stopped tasks that work in place or have pure=False, to free memory. They "
                    "run again, so their effects may happen twice. "
                    f"To avoid that, use {MEMORY_OPTION}"
                )
                self.tell(worker, wire.STOPPED_TASKS_FD, text)
                self._print(worker, 2, "grid: this task was stopped to free memory, and runs again")
            # This reason blames no task, so the task is queued again.
            worker.end("dropped")

    def tell(self, worker: WorkerHandle, fd: int, text: str) -> None:
        """Send a notice about this machine with a running task's output, once for each `fd`.

        `fd` is not a real descriptor, but the kind of notice, such as `wire.FEWER_TASKS_FD`.
        """
        if fd not in self._sent_notices:
            self._sent_notices.add(fd)
            self._print(worker, fd, f"grid: {worker.child.machine} {text}")

    def _print(self, worker: WorkerHandle, fd: int, line: str) -> None:
        bundle = worker.running
        assert bundle is not None, f"worker {worker.token} has no task"
        self.runner.scheduler.printed(wire.Print(bundle.stage, bundle.at, fd), f"{line}\n".encode())


def balance(jobs: Sequence[Throttle], share_bytes: int, total: int, available: int) -> None:
    """Stop tasks if memory is short, and work out the room of each job.

    `share_bytes` is one slot's share of the offer. `total` and `available` are the machine's memory
    in bytes.

    A job's room is the memory that no busy worker uses, plus what its own tasks use, minus the
    claims of its rivals. Jobs are *rivals* if both have large tasks. A limited job with no running
    task *claims* room for one task, because its rivals would otherwise never leave it any.

    Suppose that jobs A and B have tasks of 10 GB on an offer of 16 GB. While A runs one, B is
    limited and waits, so it claims 10 GB. That leaves A a room of 6 GB, and A must yield. When its
    task ends, A starts no other, and B gets its turn.
    """
    jobs_that_were_running = [job for job in jobs if job.tasks]
    for job in jobs:
        job.share_bytes = share_bytes
        job.update()
    workers = [worker for job in jobs for worker in job.runner.workers]
    sizes = {worker: worker.child.charged_bytes for worker in workers}
    # A lower offer takes effect once the workers that started under the higher one have ended.
    offer = max((worker.child.offer_bytes for worker in workers), default=share_bytes)
    # `room` is what all workers may plan to use, and `excess` is what they must release now. The
    # next line reduces `room` to the part that no busy worker uses.
    room, excess = memory.budget(offer, sum(sizes.values()), total, available)
    room -= sum(size for worker, size in sizes.items() if not (worker.idle or worker.gone))
    # Divide that room among the jobs.
    large_jobs = [job for job in jobs if job.peak_bytes > share_bytes]
    claims = {job: job.peak_bytes for job in large_jobs if job.is_limited and not job.tasks}
    for job in jobs:
        # Only a job that has just been running gives way to claims. If waiting jobs gave way to
        # each other's claims, none of them would start.
        rivals = [other for other in large_jobs if other is not job and job in large_jobs]
        claimed_bytes = (
            sum(claims.get(other, 0) for other in rivals) if job in jobs_that_were_running else 0
        )
        job.room_bytes = room - claimed_bytes + sum(task.used_bytes for task in job.tasks.values())
        job.is_limited |= claimed_bytes > 0
        job.must_yield = claimed_bytes > 0 or any(other.tasks for other in rivals)
    # Release the excess by ending idle workers, and stop tasks only if that is not enough.
    if not idle.free(workers, excess):
        tasks = [task for job in jobs for task in job.tasks.values()]
        stopped = memory.to_stop(tasks, excess - idle.releasing(workers))
        for job in jobs:
            job.stop(stopped)
