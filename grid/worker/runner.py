"""Runs one job's tasks on this machine: a queue, the worker processes, and what the tasks need.

The same serves the leader, whose scheduler queues what the script declares, and helpers, which are
granted ranges.

- Every range that it was given is in the queue, in a fetch, in a worker's bundle, waiting for a
  fresh worker, or reported.
- A worker gets bundles of about GRAIN_S, and a second one in advance only while tasks are short.
- A worker that breaks the protocol is ended. When a worker ends, the task that it ran has failed,
  unless this peer ended it on purpose; the rest of its bundles runs again.
- A task that runs out of memory in a worker that has run other tasks may be the victim of their
  leaks. It keeps its slot and runs again as the first task of a fresh worker. Only a failure there
  counts.
- It never unpickles. The scheduler decides whether a failed task runs again.
"""

from __future__ import annotations

import math
import time
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

import trio

from grid.ipc import wire
from grid.protocol import limits
from grid.protocol.ranges import RangeSet, TaskRange
from grid.storage.payload import Spool
from grid.worker.fetches import Fetches
from grid.worker.processes.fork_server import WorkerStartError
from grid.worker.sandbox.visible import asks_for_gpu
from grid.worker.scheduler_link import SchedulerLink
from grid.worker.segment_store import HeldSegment, HeldStage, SegmentStore
from grid.worker.segments import Segment
from grid.worker.slots import Slots
from grid.worker.task_queue import TaskQueue
from grid.worker.worker_handle import Bundle, WorkerHandle

if TYPE_CHECKING:
    from grid.worker.processes.pool import Child, JobProcesses

ON_PURPOSE = frozenset({"dropped", "idle"})
"""Why this peer ends workers that have done nothing wrong."""


class TaskRunner:
    """One job's tasks on this machine."""

    def __init__(
        self,
        slots: Slots,
        processes: JobProcesses,
        spool: Spool,
        scheduler: SchedulerLink,
        nursery: trio.Nursery,
        fetch: Callable[[HeldSegment], Awaitable[None]],
        requests: Callable[
            [Callable[[wire.ToChild], None], wire.Message, bytes, tuple[int, int] | None],
            Awaitable[None],
        ],
    ) -> None:
        """fetch: gets a segment's bytes, if it can. requests: answers what tasks ask this peer."""
        self.slots = slots
        self.scheduler = scheduler
        self.queue = TaskQueue()
        self.store = SegmentStore()
        self.workers: list[WorkerHandle] = []
        self.has_gpu_sandbox = False
        """Tasks that ask for a GPU run in a second sandbox, with workers of their own."""
        self.closed = False
        self.spool = spool
        self._processes = processes
        self._nursery = nursery
        self.fetches = Fetches(nursery, fetch, self._fetched)
        self._requests = requests
        self._idle_since_s = trio.current_time()
        self._start_failures = 0
        self._last_bundle = 0
        self._last_token = 0
        self.starting = {False: 0, True: 0}
        """The number of workers that are being started, without GPUs (False) and with them
        (True).
        """
        self._reruns: list[TaskRange] = []
        """Single tasks that wait for the fresh worker that is being started for each."""
        self._was_tainted = False
        """A worker has sent `wire.Tainted`, so this job's tasks do change stored objects."""

    # ---- ranges that come and go ----

    def push(self, works: list[TaskRange], head: bool = False) -> None:
        """Queue ranges. head: see `TaskQueue.push`."""
        for work in works:
            self.queue.push(work, first=head)
        self.slots.fill()

    def put_back(self, work: TaskRange) -> None:
        """Queue a range that was here before."""
        self.queue.push(work, first=True)

    def drop(self, stage: int, lo: int, hi: int) -> None:
        """Forget tasks that are settled or cancelled. End workers that run long on them."""
        self.queue.remove(stage, lo, hi)
        self.store.stages[stage].forget_attempts(lo, hi)
        self.fetches.remove(stage, lo, hi)
        self._reruns = [
            work for work in self._reruns if work.stage != stage or not lo <= work.lo < hi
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
        """Forget those of these stages of which no task is here, and return them."""
        busy = {
            *self.held(),
            *(bundle.stage for worker in self.workers for bundle in worker.bundles.values()),
        }
        stages = [stage for stage in stages if stage not in busy]
        for function in self.store.remove(stages):
            for worker in self.workers:
                worker.forget(function)
        return stages

    # ---- what is here ----

    def held(self) -> dict[int, RangeSet]:
        """Return every range that is here and not reported, by stage."""
        works = [*self.queue.ranges(), *self.fetches, *self._reruns]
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
    def quiet(self) -> bool:
        """Whether nothing here waits for a worker."""
        return not self.queue and not self.fetches and not self._reruns

    @property
    def in_hand(self) -> int:
        """How many tasks its workers have and have not reported."""
        return sum(
            bundle.hi - bundle.at for worker in self.workers for bundle in worker.bundles.values()
        )

    @property
    def busy(self) -> int:
        """How many slots it uses."""
        busy = sum([worker.slots for worker in self.workers if worker.bundles])
        return (
            busy + sum(self._cpus_of(work.stage) for work in self._reruns) if self._reruns else busy
        )

    @property
    def memory_bytes(self) -> int:
        """What its running tasks may use, as far as their stages say."""
        reserved = sum(self.store.stages[work.stage].options.memory_bytes for work in self._reruns)
        return reserved + sum(worker.memory_bytes for worker in self.workers if worker.slots)

    @property
    def blocked(self) -> int:
        """How many workers wait for calls that their tasks have made."""
        return sum(worker.blocked for worker in self.workers)

    def remaining_s(self) -> float:
        """Return the queue's work in seconds; infinite while a stage's pace is unknown."""
        total = 0.0
        for index in self.queue.stages():
            pace = self.store.stages[index].pace.per_task_s
            if pace is None:
                return math.inf
            total += pace * self.queue.count(index)
        return total

    def fail(self, error: Exception) -> None:
        """End the job's place here with this error, in its own nursery."""

        async def end() -> None:
            raise error

        if not self.closed:
            self.closed = True
            self._nursery.start_soon(end)

    # ---- giving tasks to workers ----

    def feed(self, free: int) -> int:
        """Use up to `free` slots and return how many were taken. Called by `Slots` alone."""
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
                    self.starting[gpu] < min(free, count)
                    and self.blocked < limits.WORKERS_BLOCKED_MAX
                ):
                    self.start_worker(gpu)
        return 0

    def _queued_by_sandbox(self) -> dict[bool, int]:
        """Return how many queued tasks need a worker without and with GPUs, in the queue's
        order.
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
        """Give workers with short tasks a second bundle. Called by `Slots` when none is free."""
        for worker in self.workers:
            if not self.queue or self.closed:
                return
            if 0 < len(worker.bundles) < limits.BUNDLES_AHEAD and not (
                worker.blocked or worker.nests or worker.gone
            ):
                last = next(reversed(worker.bundles.values()))
                if not self._runs_long(last.stage):
                    self._assign(worker, worker.slots, ahead=True)

    def _assign(self, worker: WorkerHandle, free: int, ahead: bool = False) -> None:
        """Give a worker a bundle for `free` slots. ahead: behind the one that it runs."""
        slots = self.slots

        def count_of(stage: int) -> int:
            known = self.store.stages[stage]
            options = known.options
            if known.function.body is None or min(options.cpus, slots.total) > free:
                return 0
            if not options.fits(
                slots.tags, slots.memory_bytes
            ) or worker.gpu != self._needs_gpu_worker(stage):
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
                while at < end:
                    same = TaskRange(work.stage, at, stage.same_attempt(at, end))
                    given += self._give(worker, same, stage, stage.held[segment.first])
                    at = same.hi

    def pieces(self, work: TaskRange) -> list[tuple[Segment, TaskRange]]:
        """Cut a range at its segments. What is settled has none."""
        return [
            (segment, TaskRange(work.stage, max(work.lo, segment.first), min(work.hi, segment.end)))
            for segment in self.store.stages[work.stage].segments.overlapping(work.lo, work.hi)
        ]

    def _give(
        self, worker: WorkerHandle, work: TaskRange, stage: HeldStage, held: HeldSegment
    ) -> int:
        """Give a worker these tasks and return 1, or fetch their segment first and return 0."""
        if not held.ready:
            self.fetches.add(held, work)
            return 0
        self._last_bundle += 1
        bundle = Bundle(self._last_bundle, work.stage, work.lo, work.hi, work.lo)
        if stage.options.task_timeout_s:
            self.slots.timed.set()
        cpus = self._cpus_of(work.stage)
        # a late check may make tasks run twice
        checks_late = stage.options.pure and not self._was_tainted
        worker.run(bundle, stage, held, self.spool, cpus, self.slots.threads * cpus, checks_late)
        return 1

    def _fetched(self, works: list[TaskRange]) -> None:
        """Their arguments are here."""
        for work in works:
            self.put_back(work)
        self.slots.fill()

    def _runs_long(self, stage: int) -> bool:
        pace = self.store.stages[stage].pace.per_task_s
        return pace is None or pace > limits.GRAIN_S

    # ---- workers ----

    def start_worker(self, gpu: bool = False, rerun: TaskRange | None = None) -> None:
        """Start one more worker process, which gets tasks when it is ready, `rerun` first."""
        self.starting[gpu] += 1
        self._nursery.start_soon(self._run_worker, gpu, rerun)

    def _rerun_in_fresh_worker(self, bundle: Bundle, index: int) -> None:
        if bundle.dropped is None or not bundle.dropped.covers(index, index + 1):
            self._reruns.append(work := TaskRange(bundle.stage, index, index + 1))
            self.start_worker(self._needs_gpu_worker(bundle.stage), work)

    def _start_rerun(self, work: TaskRange | None, worker: WorkerHandle | None) -> None:
        """Give a task to the worker that was started for it, or queue it if that is not
        possible.
        """
        if work is None or work not in self._reruns:  # it was dropped meanwhile
            return
        self._reruns.remove(work)
        stage = self.store.stages[work.stage]
        for segment, piece in self.pieces(work):
            if worker is None or self.slots.draining:
                self.put_back(piece)
            else:
                self._give(worker, piece, stage, stage.held[segment.first])

    def give_up(self, error: WorkerStartError) -> None:
        """Workers fail to start again and again: raise that in the nursery."""
        raise error

    async def _run_worker(self, gpu: bool, rerun: TaskRange | None) -> None:
        child: Child | None = None
        try:
            child = await (
                self._processes.start_gpu_worker() if gpu else self._processes.start_worker()
            )
        except WorkerStartError as error:
            self._start_failures += 1
            if self._start_failures > limits.RETRIES_LOST_MAX:
                self.give_up(error)
            await trio.sleep(limits.WORKER_RESTART_S)
        finally:
            self.starting[gpu] -= 1
        if child is None:
            self._start_rerun(rerun, None)
        else:
            await self._serve_worker(child, gpu, rerun)
        self.slots.fill()

    async def _serve_worker(self, child: Child, gpu: bool, rerun: TaskRange | None) -> None:
        self._last_token += 1
        worker = WorkerHandle(child, self._last_token, gpu)
        child.printed = self.scheduler.printed
        self.workers.append(worker)
        self._start_rerun(rerun, worker)
        self.slots.fill()
        try:
            async for message, data in child.frames:
                self._handle(worker, message, data)
        finally:
            worker.gone = True
        with trio.move_on_after(limits.WORKER_EXIT_S):
            await child.exited.wait()
        worker.end("closed its channel")
        await child.exited.wait()
        self.workers.remove(worker)
        self._ended(worker)

    def _handle(self, worker: WorkerHandle, message: wire.Message, data: bytes) -> None:
        match message:
            case wire.Done():
                self._done(worker, message, data)
            case wire.Failed():
                self._failed(worker, message, data)
            case wire.Waiting():
                worker.wait(message.blocked)
                self.slots.fill()
            case wire.Returned():
                self._returned(worker, message)
            case wire.Unmapped(bundle=number, clean=clean):
                worker.unmapped(number, clean)
            case wire.Print():
                self.scheduler.printed(message, data)
            case wire.Unlink():
                self.spool.unlink(message.path)
            case wire.Tainted():
                self._was_tainted = True
                worker.retire()
            case wire.Ready():
                pass
            case (
                wire.Put()
                | wire.Fetch()
                | wire.OpenInput()
                | wire.ListInputs()
                | wire.CountSlots()
                | wire.Files()
            ):
                self._nursery.start_soon(
                    self._requests, worker.post, message, data, worker.child.running()
                )
            case _:
                worker.nests = True
                body = (
                    worker.adopt(self.spool, message.path)
                    if isinstance(message, wire.Page) and message.path
                    else data
                )
                if body is not None:
                    self.scheduler.relay(worker, message, body)

    def _done(self, worker: WorkerHandle, message: wire.Done, data: bytes) -> None:
        bundle = worker.bundles.get(message.bundle)
        if bundle is None or message.lo != bundle.at or not bundle.at < message.hi <= bundle.hi:
            worker.end("broke the protocol")
            return
        body = worker.adopt(self.spool, message.path) if message.path else data
        if body is None:
            return
        self._progress(worker, bundle, message.hi, message.elapsed_us, message.final)
        self.scheduler.result(bundle.stage, message.lo, message.hi, body, message.elapsed_us)
        if message.final:
            self.slots.fill()

    def _failed(self, worker: WorkerHandle, message: wire.Failed, data: bytes) -> None:
        bundle = worker.bundles.get(message.bundle)
        if bundle is None or message.index != bundle.at or bundle.at >= bundle.hi:
            worker.end("broke the protocol")
            return
        self._progress(worker, bundle, message.index + 1, message.elapsed_us, message.final)
        if not worker.may_blame_leak(bundle, message.index, message):
            self.scheduler.failure(bundle.stage, message, data)
        # it went on before the kill arrived, and this task has no slot of its own to keep
        elif worker.retired:
            self._requeue(bundle, message.index, message.index + 1)
        else:
            worker.retire()
            self._rerun_in_fresh_worker(bundle, message.index)
        if message.final:
            self.slots.fill()

    def _returned(self, worker: WorkerHandle, message: wire.Returned) -> None:
        if message.lo < 0:  # else it works on the rest, and tells itself when it is through
            worker.unmapped(message.bundle, clean=True)
        bundle = worker.bundles.get(message.bundle)
        if bundle is None:
            return
        lo, hi = max(message.lo, bundle.at), bundle.hi
        bundle.hi = min(lo, hi)
        if bundle.at == bundle.hi:
            worker.close(bundle)
        elif message.lo >= 0:  # so that no more of them are handed out than it is worth
            self.store.stages[bundle.stage].pace.record(
                bundle.hi - bundle.at, max(0, message.elapsed_us) / 1e6
            )
        self._requeue(bundle, lo, hi)
        self.slots.fill()

    def _progress(
        self, worker: WorkerHandle, bundle: Bundle, at: int, elapsed_us: int, final: bool
    ) -> None:
        stage = self.store.stages[bundle.stage]
        stage.pace.record(at - bundle.at, max(0, elapsed_us) / 1e6)
        if stage.attempts:
            stage.forget_attempts(bundle.at, at)
        self._start_failures = 0
        bundle.at = at
        if final:
            worker.close(bundle)
        self._idle_since_s = trio.current_time()

    def _requeue(self, bundle: Bundle, lo: int, hi: int) -> None:
        if lo < hi:
            for part in bundle.dropped.gaps(lo, hi) if bundle.dropped else [(lo, hi)]:
                self.put_back(TaskRange(bundle.stage, *part))

    def _ended(self, worker: WorkerHandle) -> None:
        """A worker is gone: its task has failed unless we ended it, the rest runs again."""
        for number in list(worker.lent):
            worker.unmapped(number, clean=False)  # what it forked may live on for a moment
        if worker.nests:
            self.scheduler.relay_closed(worker)
        # nobody claims its tasks any more, and they run elsewhere
        if self.closed or worker.child.why == "given back":
            return
        index, _ = worker.child.progress()
        blamed = not worker.retired and worker.child.why not in ON_PURPOSE
        bundles = list(worker.bundles.values())
        culprit = next(
            (bundle for bundle in bundles if blamed and bundle.at <= index < bundle.hi), None
        )
        for bundle in bundles:
            worker.close(bundle)
            if bundle is culprit:
                self._requeue(bundle, bundle.at, index)
                self._requeue(bundle, index + 1, bundle.hi)
            else:
                self._requeue(bundle, bundle.at, bundle.hi)
        if culprit is not None and worker.may_blame_leak(culprit, index):
            self._rerun_in_fresh_worker(culprit, index)
        elif culprit is not None:
            self.scheduler.failure(culprit.stage, worker.death(culprit, index), b"")
        # it dies before it begins: sooner or later its first task has to fail
        elif bundles and blamed:
            self._start_failures += 1
            if self._start_failures > limits.RETRIES_LOST_MAX:
                first = bundles[0]
                self.queue.remove(first.stage, first.at, first.at + 1)
                self.scheduler.failure(first.stage, worker.death(first, first.at), b"")

    # ---- watching, called by `Slots` ----

    def check_timeouts(self) -> bool:
        """End workers whose task runs too long. Return whether any task here has a limit."""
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

    def rest(self, now_s: float) -> None:
        """End workers that have had nothing to do for a while."""
        if self.quiet and now_s - self._idle_since_s >= limits.WORKER_IDLE_S:
            for worker in self.workers:
                if worker.idle:
                    worker.end("idle")
