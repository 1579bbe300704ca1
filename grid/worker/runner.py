"""Runs one job's tasks on this machine, by handing queued tasks to the job's worker processes.

A peer (the daemon on one machine) has one `TaskRunner` for each job that it takes part in. On the
job's leader (the peer that runs the script), the scheduler fills the runner's queue with the calls
that the script makes. On any other peer, the queue is filled with tasks that the peer was given.
The runner works the same way in both cases.

Tasks are tracked as ranges [lo, hi) within a stage, which is one `map` or the submitted calls of
one function. The machine's capacity is counted in slots, and a running task normally takes one.
When `Slots` offers a free slot, the runner takes a range from the queue and gives it to a worker.
The range is then called a bundle, and should run for about `limits.GRAIN_S` seconds. The pickled
arguments of consecutive tasks are stored together in a segment. If a range's segment is on another
machine, the range waits in `Fetches` until the segment has been downloaded. `supervisor.py` starts
the workers and handles their results and their deaths.

- Every unreported range is in one of four places: the queue, `Fetches`, a worker's bundle, or the
  supervisor's list of reruns. A rerun is a task that waits for a fresh worker to run it again.
- A worker receives a second bundle in advance only while its tasks are short.
- The runner never unpickles anything, because the daemon must not run a job's code.
- The scheduler, not the runner, decides whether a failed task is retried.
"""

from __future__ import annotations

import math
import time
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

import trio

from grid.ipc import wire
from grid.ipc.ranges import RangeSet, TaskRange
from grid.protocol import limits
from grid.storage.payload import Spool
from grid.worker.fetches import Fetches
from grid.worker.processes.fork_server import WorkerStartError
from grid.worker.sandbox.visible import asks_for_gpu
from grid.worker.scheduler_link import SchedulerLink
from grid.worker.segment_store import HeldSegment, HeldStage, SegmentStore
from grid.worker.segments import Segment
from grid.worker.slots import Slots
from grid.worker.supervisor import ServeRequest, WorkerSupervisor
from grid.worker.task_queue import TaskQueue
from grid.worker.worker_handle import Bundle, WorkerHandle

if TYPE_CHECKING:
    from grid.worker.processes.pool import JobProcesses


class TaskRunner:
    """The queue and the worker processes of one job on this machine."""

    def __init__(
        self,
        slots: Slots,
        processes: JobProcesses,
        spool: Spool,
        scheduler: SchedulerLink,
        nursery: trio.Nursery,
        fetch: Callable[[HeldSegment], Awaitable[None]],
        requests: ServeRequest,
    ) -> None:
        """Create a runner with an empty queue and no workers.

        `fetch` downloads a segment and leaves its `body` None if that fails. `requests` answers the
        requests that tasks send to this peer, such as storing a blob.
        """
        self.slots = slots
        self.scheduler = scheduler
        self.queue = TaskQueue()
        self.store = SegmentStore()
        self.has_gpu_sandbox = False
        """True if tasks that ask for a GPU run in a second sandbox, which has its own workers."""
        self.closed = False
        self.spool = spool
        self.fetches = Fetches(nursery, fetch, self._fetched)
        self.supervisor = WorkerSupervisor(self, processes, nursery, requests)
        self.workers = self.supervisor.workers
        self._nursery = nursery
        self._last_bundle = 0

    # ---- adding and removing tasks ----

    def push(self, works: list[TaskRange], head: bool = False) -> None:
        """Queue ranges and start them if slots are free.

        If `head` is true and a range's stage is not queued yet, that stage goes to the front of the
        queue.
        """
        for work in works:
            self.queue.push(work, first=head)
        self.slots.fill()

    def put_back(self, work: TaskRange) -> None:
        """Return a range to the queue, without moving its stage behind the other stages."""
        self.queue.push(work, first=True)

    def drop(self, stage: int, lo: int, hi: int) -> None:
        """Discard the tasks [lo, hi) of a stage, because they finished elsewhere or were cancelled.

        This can leave a bundle with no tasks to run. Such a bundle is taken back if its worker has
        not started it. If the worker is already running the bundle, the worker is killed, unless
        the tasks are known to be short.
        """
        self.queue.remove(stage, lo, hi)
        self.store.stages[stage].forget_attempts(lo, hi)
        self.fetches.remove(stage, lo, hi)
        self.supervisor.reruns = [
            work for work in self.supervisor.reruns if work.stage != stage or not lo <= work.lo < hi
        ]
        for worker in self.workers:
            running = worker.running
            for bundle in worker.bundles.values():
                if bundle.stage != stage or bundle.at >= hi or lo >= bundle.hi:
                    continue
                if bundle.dropped is None:
                    bundle.dropped = RangeSet()
                bundle.dropped.add(max(lo, bundle.lo), min(hi, bundle.hi))
                if not bundle.dropped.covers(bundle.at, bundle.hi):
                    continue
                if bundle is not running:
                    worker.post(wire.Revoke(bundle.number))
                elif self._runs_long(stage):
                    worker.end("dropped")

    def remove(self, stages: list[int]) -> list[int]:
        """Remove each of `stages` that has no tasks on this peer, and return the removed stages."""
        busy = {
            *self.held(),
            *(bundle.stage for worker in self.workers for bundle in worker.bundles.values()),
        }
        stages = [stage for stage in stages if stage not in busy]
        for function in self.store.remove(stages):
            for worker in self.workers:
                worker.forget(function)
        return stages

    # ---- current state ----

    def held(self) -> dict[int, RangeSet]:
        """Return the ranges that this runner has not reported yet, by stage."""
        works = [*self.queue.ranges(), *self.fetches, *self.supervisor.reruns]
        works += [
            TaskRange(each.stage, each.at, each.hi)
            for worker in self.workers
            for each in worker.bundles.values()
        ]
        table: dict[int, RangeSet] = {}
        for work in works:
            if work.lo < work.hi:
                table.setdefault(work.stage, RangeSet()).add(work.lo, work.hi)
        return table

    @property
    def has_no_backlog(self) -> bool:
        """True if no task is waiting for a worker or for its arguments."""
        return not self.queue and not self.fetches and not self.supervisor.reruns

    @property
    def assigned_tasks(self) -> int:
        """The number of tasks that workers have received and have not reported yet."""
        return sum(
            bundle.hi - bundle.at for worker in self.workers for bundle in worker.bundles.values()
        )

    @property
    def busy(self) -> int:
        """The number of slots that this job uses, including those reserved for reruns."""
        busy = sum([worker.slots for worker in self.workers if worker.bundles])
        if self.supervisor.reruns:
            busy += sum(self._cpus_of(work.stage) for work in self.supervisor.reruns)
        return busy

    @property
    def memory_bytes(self) -> int:
        """The total memory that the running tasks and the reruns have requested."""
        reserved = sum(
            self.store.stages[work.stage].options.memory_bytes for work in self.supervisor.reruns
        )
        return reserved + sum(worker.memory_bytes for worker in self.workers if worker.slots)

    @property
    def blocked(self) -> int:
        """The number of workers that are waiting for nested tasks (tasks submitted by their own
        task).
        """
        return sum(worker.blocked for worker in self.workers)

    def remaining_s(self) -> float:
        """Estimate the total run time of the queued tasks, in seconds.

        The result is infinite if a queued stage has no measured task duration yet.
        """
        total = 0.0
        for index in self.queue.stages():
            pace = self.store.stages[index].pace.per_task_s
            if pace is None:
                return math.inf
            total += pace * self.queue.count(index)
        return total

    def fail(self, error: Exception) -> None:
        """Close the runner and raise `error` in the job's nursery, which ends the job on this
        peer.
        """

        async def end() -> None:
            raise error

        if not self.closed:
            self.closed = True
            self._nursery.start_soon(end)

    # ---- giving tasks to workers ----

    def feed(self, free: int) -> int:
        """Give a bundle to an idle worker, and return how many of the `free` slots it takes.

        If no worker is idle, start new workers and return 0. Only `Slots` may call this method.
        """
        if self.closed or not self.queue:
            return 0
        for gpu, count in self._queued_by_sandbox().items():
            for worker in self.workers:
                if worker.idle and worker.gpu == gpu:
                    self._assign(worker, free)
                    if worker.slots:
                        return worker.slots
                    break
            else:
                while (
                    self.supervisor.starting[gpu] < min(free, count)
                    and self.blocked < limits.WORKERS_BLOCKED_MAX
                ):
                    self.supervisor.start_worker(gpu)
        return 0

    def _queued_by_sandbox(self) -> dict[bool, int]:
        """Count the queued tasks that need a GPU worker (key True) and the others (key False).

        The dict is ordered so that its first entry includes the task at the head of the queue.
        """
        if not self.has_gpu_sandbox:
            return {False: self.queue.total}
        counts: dict[bool, int] = {}
        for stage in self.queue.stages():
            gpu = self._needs_gpu_worker(stage)
            counts[gpu] = counts.get(gpu, 0) + self.queue.count(stage)
        return counts

    def _needs_gpu_worker(self, stage: int) -> bool:
        return self.has_gpu_sandbox and asks_for_gpu(
            self.slots.tags.intersection(self.store.stages[stage].options.tags)
        )

    def _cpus_of(self, stage: int) -> int:
        return min(self.store.stages[stage].options.cpus, self.slots.total)

    def feed_ahead(self) -> None:
        """Give a second bundle to each worker whose tasks are short, so that it never has to wait.

        `Slots` calls this method after it has shared out the free slots.
        """
        for worker in self.workers:
            if not self.queue or self.closed:
                return
            if 0 < len(worker.bundles) < limits.BUNDLES_AHEAD and not (
                worker.blocked or worker.has_nested_calls or worker.gone
            ):
                last = next(reversed(worker.bundles.values()))
                if not self._runs_long(last.stage):
                    self._assign(worker, worker.slots, ahead=True)

    def _assign(self, worker: WorkerHandle, free: int, ahead: bool = False) -> None:
        """Give a worker the first queued tasks that it can run within `free` slots.

        `ahead` means that the worker is busy, so the new bundle will wait behind its current one.
        """
        slots = self.slots

        def count_of(stage: int) -> int:
            """Return the size of the next bundle of a stage, or 0 if the worker can't run it
            now.
            """
            known = self.store.stages[stage]
            options = known.options
            if known.function.body is None or min(options.cpus, slots.total) > free:
                return 0
            if not options.fits(slots.tags, slots.memory_bytes):
                return 0
            if worker.gpu != self._needs_gpu_worker(stage):
                return 0
            if ahead and (options.memory_bytes != worker.memory_bytes or self._runs_long(stage)):
                return 0
            if not ahead and not slots.room_for(options.memory_bytes):
                return 0
            return known.pace.grain(self.queue.count(stage), slots.total)

        given = 0
        while not given and len(self.fetches) < limits.PREFETCH_SEGMENTS:
            work = self.queue.take_head(count_of)
            if work is None:
                return
            stage = self.store.stages[work.stage]
            for segment in stage.segments.overlapping(work.lo, work.hi):
                at, end = max(work.lo, segment.first), min(work.hi, segment.end)
                # All tasks of a bundle must share one segment and one attempt number (a count of
                # retries), so the range is split further.
                while at < end:
                    same = TaskRange(work.stage, at, stage.same_attempt(at, end))
                    given += self._give(worker, same, stage, stage.held[segment.first])
                    at = same.hi

    def pieces(self, work: TaskRange) -> list[tuple[Segment, TaskRange]]:
        """Split a range at segment boundaries, and return each segment with its part of the range.

        Tasks whose segment has been released are left out. Those tasks have already finished.
        """
        return [
            (segment, TaskRange(work.stage, max(work.lo, segment.first), min(work.hi, segment.end)))
            for segment in self.store.stages[work.stage].segments.overlapping(work.lo, work.hi)
        ]

    def _give(
        self, worker: WorkerHandle, work: TaskRange, stage: HeldStage, held: HeldSegment
    ) -> int:
        """Give the tasks to a worker and return 1, or start to fetch their segment and return 0."""
        if not held.ready:
            self.fetches.add(held, work)
            return 0
        self._last_bundle += 1
        bundle = Bundle(self._last_bundle, work.stage, work.lo, work.hi, work.lo)
        if stage.options.task_timeout_s:
            self.slots.timed.set()
        cpus = self._cpus_of(work.stage)
        # A worker's tasks share the objects that were stored with `grid.put`, and the worker checks
        # that no task has modified one. If the worker postpones that check and then finds a change,
        # the tasks that ran in the meantime must run again. The check may therefore be postponed
        # only for pure tasks (those that are safe to repeat).
        checks_late = stage.options.pure and not self.supervisor.was_tainted
        worker.run(bundle, stage, held, self.spool, cpus, self.slots.threads * cpus, checks_late)
        return 1

    def _fetched(self, works: list[TaskRange]) -> None:
        """Queue ranges again after their arguments have been downloaded."""
        for work in works:
            self.put_back(work)
        self.slots.fill()

    def _runs_long(self, stage: int) -> bool:
        """Return True unless a task of this stage is known to take at most `GRAIN_S`."""
        pace = self.store.stages[stage].pace.per_task_s
        return pace is None or pace > limits.GRAIN_S

    # ---- workers ----

    def start_worker(self) -> None:
        """Start a worker without GPUs in the background, before any task needs it."""
        self.supervisor.start_worker()

    def rerun(self, work: TaskRange, worker: WorkerHandle | None) -> None:
        """Give a task to the fresh worker that was started to run it again.

        `worker` is None if that worker failed to start. The task returns to the queue in that case,
        and also if the slots are draining (starting no more tasks).
        """
        stage = self.store.stages[work.stage]
        for segment, piece in self.pieces(work):
            if worker is None or self.slots.draining:
                self.put_back(piece)
            else:
                self._give(worker, piece, stage, stage.held[segment.first])

    def give_up(self, error: WorkerStartError) -> None:
        """Raise `error` in the job's nursery, because workers have repeatedly failed to start."""
        raise error

    # ---- periodic checks, called by `Slots` ----

    def check_timeouts(self) -> bool:
        """Kill the workers whose task has exceeded its time limit.

        Return True if any worker has a bundle with a time limit, so that the checks must continue.
        """
        now_ns = time.monotonic_ns()
        timed = False
        for worker in self.workers:
            for bundle in worker.bundles.values():
                timeout_s = self.store.stages[bundle.stage].options.task_timeout_s
                timed |= timeout_s > 0
                if timeout_s and bundle is worker.running:
                    index, started_ns = worker.child.progress()
                    if bundle.at <= index < bundle.hi and now_ns - started_ns > timeout_s * 1e9:
                        worker.end("timeout")
        return timed

    def end_idle_workers(self, now_s: float) -> None:
        """Kill the idle workers if the job has had nothing to do here for `WORKER_IDLE_S`."""
        if self.has_no_backlog and now_s - self.supervisor.last_progress_s >= limits.WORKER_IDLE_S:
            for worker in self.workers:
                if worker.idle:
                    worker.end("idle")
