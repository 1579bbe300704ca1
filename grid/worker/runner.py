"""Runs one job's tasks on this machine, by handing queued tasks to the job's worker processes.

A peer has one `TaskRunner` for each job that it takes part in. On the job's leader, the scheduler
fills the runner's queue with the calls that the script makes. On any other peer, the queue is
filled with tasks that the peer was given. The runner works the same way in both cases.

Tasks are tracked as ranges [lo, hi) within a stage. The machine's capacity is counted in slots, and
a running task normally takes one. When `Slots` gives the job a turn, the runner takes a range from
the queue and gives it to a worker. The range is then called a bundle, and should run for about
`limits.GRAIN_S` seconds. The pickled arguments of consecutive tasks are stored together in a
segment. If a range's segment is on another machine, the range waits in `Fetches` until the segment
has been downloaded. `supervisor.py` starts the workers and handles their results and their deaths.
A bundle's unreported tasks are [`bundle.at`, `bundle.hi`). A stage's *pace* is its measured time
per task, and its *needs* are the resources that each of its tasks takes.

One `Slots` object serves all jobs on the machine, and drives each runner:

1. `push` queues some tasks and calls `Slots.fill`.
2. `Slots` asks every job for its `demands`, which are its waiting tasks, grouped by their needs.
3. While resources are free, `Slots` picks a demand and calls `feed`, which sends a bundle to an
   idle worker or starts a new worker.
4. If no other tasks compete, `feed_ahead` gives busy workers their next bundle in advance.

For example, a stage has a million tasks of a millisecond each. They are one range in the queue,
from which `_assign` cuts bundles of many tasks. If each took a minute, each bundle would have one.

- Every unreported range is in one of four places: the queue, `Fetches`, a worker's bundle, or the
  supervisor's list of reruns. A rerun is a task that waits for a fresh worker to run it again.
- A worker receives a second bundle in advance only while its tasks are short. If one of them turns
  out to be slow, the tasks behind it return to the queue (see `recall.py`).
- The runner never unpickles anything, because the peer must not run a job's code.
- The scheduler, not the runner, decides whether a failed task is retried.
"""

from __future__ import annotations

import math
import sys
import time
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from operator import attrgetter
from typing import TYPE_CHECKING

import trio
from msgspec.structs import replace

from dht.core.rates import Buckets
from grid.ipc import gpu_memory, wire
from grid.ipc.ranges import RangeSet, StageTasks, TaskRange
from grid.protocol import limits
from grid.protocol.resources import Resources
from grid.storage.payload import Spool
from grid.worker import recall, stopping
from grid.worker.checkpoints import CheckpointCourier
from grid.worker.fetches import Fetches
from grid.worker.pace import LONG_S
from grid.worker.processes.fork_server import WorkerStartError
from grid.worker.program_checkpoints import ProgramCourier
from grid.worker.room import OutputRoom
from grid.worker.sandbox.visible import asks_for_gpu
from grid.worker.scheduler_link import SchedulerLink
from grid.worker.segment_store import HeldSegment, HeldStage, SegmentStore, forget_tasks
from grid.worker.segments import Segment
from grid.worker.sharing.gpus import Claim, Lease
from grid.worker.sharing.turns import Demand, Party
from grid.worker.slots import ONE_SLOT, Slots
from grid.worker.supervisor import ServeRequest, WorkerSupervisor
from grid.worker.task_queue import TaskQueue, by_stage
from grid.worker.throttle import Throttle
from grid.worker.tracing import WorkerTracer
from grid.worker.worker_handle import PLAIN, Bundle, WorkerHandle, WorkerKind

if TYPE_CHECKING:
    from grid.worker.processes.pool import JobProcesses

_BUNDLES = attrgetter("bundles")

OUTLASTED_S = 0.25
"""A dropped task is killed once it has run for this long, even if its stage's tasks are short."""

TOO_MANY_WAITING = (
    f"starts no more workers while {limits.WORKERS_BLOCKED_MAX} tasks and actors are waiting "
    "there. If the job makes no progress, add a machine, nest calls less deeply or use fewer actors"
)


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
        party: Party,
        stores_results: Callable[[], bool] = lambda: False,
        is_resumable: bool = False,
        grace_s: float = limits.STOP_S,
    ) -> None:
        """Create a runner with an empty queue and no workers.

        `fetch` downloads a segment and leaves its `body` None if that fails. `requests` answers the
        requests that tasks send to this peer, such as storing a blob. `stores_results` returns the
        current value for `wire.Run.stores_results`.
        """
        self.slots = slots
        """The machine's capacity. `total` is its number of slots, and `working` is the same, but 0
        while the machine runs no tasks. `offer` adds its memory, GPUs and tags.
        """
        self.party = party
        """The job's owner, id and priority, by which `Slots` shares the machine among jobs."""
        self.scheduler = scheduler
        self.queue = TaskQueue()
        self.store = SegmentStore()
        """Each stage's function, options, pace and segments. The queue has only task numbers.

        `store.stages` maps a stage's number to its `HeldStage`. There, `segments` finds the
        segments of a range, and `held` has their data, by the number of their first task.
        """
        self.separates_gpu_tasks = False
        """True if only the tasks that ask for a GPU may see one, so that they need own workers."""
        self.closed = False
        """True once the job has ended or failed here. No further task starts."""
        self.is_retired = False
        """True if the runner only finishes the tasks that its workers have."""
        self.is_exclusive = False
        """True if a task must never run on two machines at once, as in a job with `--in-place`."""
        self.runs_commands = False
        """True in a job of shell commands. A task's attempt then counts only its failures, because
        a command compares that number with its retries.
        """
        self.is_shell = False
        """True in a job of `grid shell`, whose command never starts again by itself."""
        self.on_command: Callable[[WorkerHandle], None] = lambda worker: None
        """Called when a worker gets a command. In a shell job, it begins to serve the calls."""
        self.shunned: set[Resources] = set()
        """The needs of the queued tasks that this machine must leave to others, as after SIGILL."""
        self._stores_results = stores_results
        self.is_resumable = is_resumable
        """True in a job with `--resumable`, whose commands save a snapshot when they end."""
        self.grace_s = grace_s
        """The time between SIGTERM and SIGKILL that the job asks for its commands."""
        courier = ProgramCourier if is_resumable else CheckpointCourier
        self.checkpoints = courier(spool, nursery)
        """Carries the checkpoints that long tasks save, and from which they resume."""
        self.room = OutputRoom(slots.fill)
        """Holds tasks back if the disk has no room for their output files."""
        self.throttle = Throttle(self)
        """Holds tasks back, or stops them, if memory is short."""
        self.spool = spool
        """The folder through which large payloads pass between this peer and its workers."""
        self.fetches = Fetches(nursery, fetch, lambda works: self.push(works, head=True))
        self.tracer = WorkerTracer(self.store, slots.totals)
        self.supervisor = WorkerSupervisor(self, processes, nursery, requests)
        self.workers = self.supervisor.workers
        """The job's worker processes. A worker's `bundles` are its unfinished ones, of which the
        oldest is `running`. It is `blocked` while its task waits for calls of its own, and `gone`
        once it is dying. `end(reason)` kills it, and the reasons "dropped" and "idle" blame no
        task.
        """
        self._nursery = nursery
        self._last_bundle = 0
        """The number of the latest bundle."""
        self._start_notice_rate = Buckets(limits.STARTS_PER_S, limits.STARTS_BURST)
        """The token bucket that limits how often `task_begins` tells the scheduler."""

    # ---- adding and removing tasks ----

    def push(self, works: list[TaskRange], head: bool = False) -> None:
        """Queue ranges and start them if slots are free.

        If `head` is true and a range's stage is not queued yet, that stage goes to the front of the
        queue.
        """
        for work in () if self.is_retired else works:
            self.queue.push(work, first=head)
        self.slots.fill()

    def put_back(self, work: TaskRange) -> None:
        """Return a range to the queue, without moving its stage behind the other stages."""
        if not self.is_retired:
            self.queue.push(work, first=True)

    def retire(self) -> None:
        """Forget the waiting tasks and queue no more, but let the workers finish theirs.

        This peer's heartbeats stop listing the forgotten tasks, so the leader assigns them again.
        """
        self.is_retired, self.queue = True, TaskQueue()
        for work in list(self.fetches):
            self.fetches.remove(*work)

    def drop(self, stage: int, lo: int, hi: int, lets_load: bool = False) -> None:
        """Discard the tasks [lo, hi) of a stage, which finished elsewhere or were cancelled.

        A bundle that still has other tasks runs on. For a bundle with none left:

        - If its worker has not started it, it is taken back.
        - If it is running and may take long, its worker is killed.
        - If its tasks are known to be short, they may finish. Should one turn out to be long,
          `end_evicted_workers` kills the worker later.

        With `lets_load`, a worker that is still importing the modules of a pure task (one that is
        safe to repeat) is not killed. Suppose that the imports take longer than a task does on
        another machine. Each new worker here would otherwise be killed before it became useful.
        """
        self.queue.remove(stage, lo, hi)
        forget_tasks(self.store.stages[stage].attempts, lo, hi)
        self.fetches.remove(stage, lo, hi)
        self.supervisor.reruns = [
            work for work in self.supervisor.reruns if work.stage != stage or not lo <= work.lo < hi
        ]
        for worker in self.workers:
            running = worker.running
            for bundle in worker.bundles.values():
                if bundle.stage != stage or bundle.at >= hi or lo >= bundle.hi:
                    continue
                # `bundle.dropped` collects the tasks that must not return to the queue.
                if bundle.dropped is None:
                    bundle.dropped = RangeSet()
                bundle.dropped.add(max(lo, bundle.lo), min(hi, bundle.hi))
                if not bundle.dropped.covers(bundle.at, bundle.hi):
                    continue
                if bundle is not running:
                    worker.post(wire.Revoke(bundle.number))
                elif self.may_last(worker) and not (lets_load and self._is_loading(worker, bundle)):
                    worker.end("dropped")

    def _is_loading(self, worker: WorkerHandle, bundle: Bundle) -> bool:
        """Return True if the worker has taken a repeatable bundle, but has begun no task of it."""
        # The worker publishes (its bundle's number, its running task), with -1 for no task.
        has_claimed = worker.child.position() == (bundle.number, -1)
        return has_claimed and self._may_repeat(self.store.stages[bundle.stage])

    def surrender(self) -> list[TaskRange]:
        """Remove and return the waiting tasks that this machine will not run.

        That is all of them if the machine has no slots or rests (runs no tasks, as when paused).
        Otherwise it is the tasks that would not finish before the machine leaves, those whose
        output would not fit on its disk, and those that need a resource that it has stopped
        offering.
        """
        offer = self.offer
        works = [
            work
            for work in (*self.queue.ranges(), *self.fetches)
            if not self.slots.working
            or self.would_outlast(work.stage)
            or not self.room.fits(work.stage)
            or not offer.covers(self.store.stages[work.stage].needs)
        ]
        for work in works:
            self.queue.remove(*work)
            self.fetches.remove(*work)
        return works

    def remove(self, stages: list[int], finished: Iterable[int] = ()) -> list[int]:
        """Remove each of `stages` that has no tasks on this peer, and return the removed stages.

        The `finished` stages get no further tasks, so their functions may be freed too.
        """
        stages_in_use = {
            *self.held(),
            *(bundle.stage for worker in self.workers for bundle in worker.bundles.values()),
        }
        stages = [stage for stage in stages if stage not in stages_in_use]
        for function_number in self.store.remove(stages, set(finished) - stages_in_use):
            for worker in self.workers:
                worker.forget(function_number)
        return stages

    # ---- current state ----

    @property
    def offer(self) -> Resources:
        """The resources that this job can get on this machine, now or by waiting its turn."""
        return self.slots.offer_to(self.party.owner)

    def held(self) -> StageTasks:
        """Return the ranges that this runner has not reported yet, by stage."""
        works = [*self.queue.ranges(), *self.fetches, *self.supervisor.reruns]
        # These tasks have stopped here, but must not run elsewhere yet.
        works += self.checkpoints.held()
        works += [
            TaskRange(bundle.stage, bundle.at, bundle.hi)
            for worker in self.workers
            for bundle in worker.bundles.values()
        ]
        return by_stage([work for work in works if work.lo < work.hi], {})

    def running(self) -> list[tuple[int, int, int]]:
        """Return the stage, number and attempt of the task that each busy worker has begun.

        The leader uses this to count the attempts that are lost with a machine, and to tell the
        restarts of commands. The calls from a shell are left out, since their loss ends no shell.
        """
        runs = []
        for worker in self.workers:
            if (bundle := worker.running) is not None and bundle.at < bundle.hi:
                if self.is_shell and not self.is_command(bundle.stage):
                    continue
                stage, index = worker.child.running()
                # Results are sent in batches, so the worker may be past its first unreported task.
                is_ahead = stage == bundle.stage and bundle.at < index < bundle.hi
                runs.append((bundle.stage, index if is_ahead else bundle.at, bundle.attempt))
        return runs

    def is_command(self, stage: int) -> bool:
        """Return True if a stage's tasks are commands, and not the calls that a shell has made."""
        return self.runs_commands and not self.store.stages[stage].options.pure

    def setup_for_caller(self, shell: WorkerHandle) -> wire.Setup:
        """Return the first message to a process in a shell, which says what that shell has."""
        sees_a_gpu = shell.sees_gpus and bool(self.slots.gpus.devices)
        return replace(
            self.supervisor.processes.setup,
            role="driver",
            slots=shell.cpus,
            shell_task=shell.child.running(),
            tags=tuple(sorted(self.slots.tags)),
            has_gpus=shell.lease is not None or sees_a_gpu,
        )

    def worker_of(self, task: tuple[int, int]) -> WorkerHandle | None:
        """Return the worker that is running the task with this stage and number, if any."""
        busy = (worker for worker in self.workers if worker.running and not worker.gone)
        return next((worker for worker in busy if worker.child.running() == task), None)

    def task_begins(self) -> None:
        """Tell the scheduler at once that a task has begun, unless that happens too often."""
        if self._start_notice_rate.allows(None, trio.current_time()):
            self.scheduler.began()

    @property
    def has_only_copy(self) -> bool:
        """True if the newest snapshot of a program that ran here is on no other machine."""
        return bool(self.checkpoints.stranded)

    @property
    def has_no_backlog(self) -> bool:
        """True if no task is waiting for a worker or for its arguments."""
        return not (self.queue.total or self.fetches or self.supervisor.reruns)

    @property
    def assigned_tasks(self) -> int:
        """The number of tasks that workers have received and have not reported yet."""
        return sum(
            [bundle.hi - bundle.at for worker in self.workers for bundle in worker.bundles.values()]
        )

    @property
    def busy(self) -> int:
        """The number of slots that this job uses, including those reserved for reruns."""
        busy = sum([worker.slots for worker in self.workers if worker.bundles])
        if self.supervisor.reruns:
            busy += sum(self._cpus_of(work.stage) for work in self.supervisor.reruns)
        return busy

    @property
    def stuck(self) -> int:
        """The number of slots whose tasks were expected to be short, but are not."""
        return sum(
            worker.slots
            for worker in self.workers
            if (bundle := worker.running) is not None
            and not self._runs_long(bundle.stage)
            and recall.is_overdue(worker)
        )

    @property
    def in_use(self) -> Resources:
        """The resources that the running tasks and the reruns have taken.

        A task that waits for calls of its own keeps its GPUs, but not its slots or its memory. An
        actor keeps its memory too.
        """
        cpus = 0
        memory_bytes = 0
        gpus = 0.0
        for worker in self.workers:
            if worker.bundles:
                gpus += worker.kind.gpus
                if not worker.blocked:
                    cpus += worker.cpus
                if not worker.blocked or worker.keeps_memory:
                    memory_bytes += worker.memory_bytes
        for work in self.supervisor.reruns:
            cpus += self._cpus_of(work.stage)
            memory_bytes += self.store.stages[work.stage].needs.memory_bytes
        return Resources(cpus, memory_bytes, gpus)

    @property
    def held_s(self) -> float:
        """The longest time for which one of the workers has been busy without a break."""
        now_s = trio.current_time()
        return max(
            (now_s - each.busy_since_s for each in self.workers if each.bundles), default=0.0
        )

    @property
    def width(self) -> int:
        """The number of this job's tasks that the machine runs at once, under its current load.

        The leader offers any tasks beyond this number to other machines. There are two cases:

        - No queued task is held back, since a worker is starting for each. The job might then use
          all slots. With a lower answer, a machine that has just received a task would look full,
          and the leader would stop referring it to others.
        - Tasks are held back, because other jobs have the slots, or because each task needs several
          slots or a GPU. The job then gets only what is running, starting or downloading now.
        """
        starting = self.supervisor.starting.total()
        if self.queue.total <= starting:
            return self.slots.working
        running = sum(1 for worker in self.workers if worker.bundles)
        return running + starting + len(self.fetches)

    @property
    def blocked(self) -> int:
        """The number of workers that are waiting for tasks that their own task has submitted."""
        return sum(worker.blocked for worker in self.workers)

    def remaining_s(self) -> float:
        """Estimate the total run time of the queued tasks, in seconds.

        The result is infinite if a queued stage has no measured task duration yet.
        """
        total = 0.0
        for stage in self.queue.stages():
            per_task_s = self.store.stages[stage].pace.per_task_s
            if per_task_s is None:
                return math.inf
            total += per_task_s * self.queue.count(stage)
        return total

    def expected_s(self) -> float:
        """Do what `remaining_s` does, but also rely on the earlier stages with the same code."""
        stages = map(self.store.stages.__getitem__, self.queue.stages())
        return sum(
            (each.pace.expected_s or math.inf) * self.queue.count(each.index) for each in stages
        )

    def fail(self, error: Exception) -> None:
        """Close the runner and raise `error` in the job's nursery, which ends the job here."""

        async def end() -> None:
            raise error

        if not self.closed:
            self.closed = True
            self._nursery.start_soon(end)

    # ---- giving tasks to workers ----

    def demands(self) -> list[Demand]:
        """Return the waiting tasks that this machine can run, grouped by their needs.

        The groups are in the order of the queue. Tasks that wait for their arguments are included.
        """
        if self.closed or not (self.queue.total or self.fetches):
            return []
        return [
            Demand(self.party, needs, tasks)
            for needs, tasks in self._waiting().items()
            if (needs == ONE_SLOT or self.offer.covers(needs))
            and not (self.shunned and needs in self.shunned)
        ]

    def _waiting(self) -> dict[Resources, int]:
        """Count the tasks that wait for a worker or for their arguments, by their needs."""
        # A job may have thousands of queued stages, which nearly always have the same needs.
        if len(self.store.needs) == 1 and not self.fetches:
            return dict.fromkeys(self.store.needs, self.queue.total)
        counts: dict[Resources, int] = {}
        sizes = [(stage, self.queue.count(stage)) for stage in self.queue.stages()]
        for stage, size in (*((work.stage, work.size) for work in self.fetches), *sizes):
            needs = self.store.stages[stage].needs
            counts[needs] = counts.get(needs, 0) + size
        return counts

    def feed(self, demand: Demand) -> bool:
        """Start a task of `demand`, or prepare for one. Return False if neither is possible.

        If the task must wait for a new worker or for its arguments, `demand.promised` grows.
        Only `Slots` may call this method, and only if the resources for the task are free.

        A *promise* keeps those resources free for a task that can't start yet. `Slots` calls this
        method repeatedly, so each promise is matched with one download or one starting worker:

        - If a worker is idle, it gets tasks at once. If none has its arguments here, we promise one
          task for each range that is being fetched.
        - Otherwise we promise the task to a starting worker. If all of those are spoken for, we
          start another, unless too many workers are waiting for nested calls.
        """
        # Promised tasks and reruns are about to start, so each of them uses up an opening.
        if self.openings <= demand.promised + len(self.supervisor.reruns):
            return False
        kind = self._kind_for(demand.needs)
        supervisor = self.supervisor
        if worker := self._idle_worker(kind):
            if self._assign(worker, demand.needs):
                # A bundle may have taken many tasks, so count the rest again.
                demand.tasks = self._waiting().get(demand.needs, 0)
                return True
            if demand.promised >= len(self.fetches):
                return False
        elif demand.promised >= supervisor.starting[kind]:
            if self.blocked >= limits.WORKERS_BLOCKED_MAX:
                if worker := next((each for each in self.workers if each.running), None):
                    self.throttle.tell(worker, wire.WAITING_TASKS_FD, TOO_MANY_WAITING)
                return False
            # A worker can't start while its GPUs belong to idle workers that have yet to exit.
            demand.awaits_exits = not supervisor.start_worker(kind)
        demand.promised += 1
        return True

    @property
    def openings(self) -> int:
        """The number of further tasks that may start, however many slots are free.

        Memory limits it (see `throttle.py`). So does the size of a script's process pool under
        `--as-is`, which applies to each machine (see `StageOptions.per_machine`).
        """
        # The pools set a limit only if every queued stage belongs to one.
        pools = set()
        for stage in self.queue.stages():
            if (pool := self.store.stages[stage].options.per_machine) is None:
                return self.throttle.openings
            pools.add(pool)
        pool_openings = sum(map(self._room_in, pools)) if pools else sys.maxsize
        return min(pool_openings, self.throttle.openings)

    def _room_in(self, pool: tuple[int, int]) -> int:
        """Return how many more workers may get calls of a pool (see `StageOptions.per_machine`)."""
        stages = self.store.stages
        busy = {
            worker
            for worker in self.workers
            for bundle in worker.bundles.values()
            if stages[bundle.stage].options.per_machine == pool
        }
        _pool_number, workers_max = pool
        return workers_max - len(busy)

    def has_gpus_for(self, demand: Demand) -> bool:
        """Return True if one of the workers has the GPUs for a task, or a new one can get them."""
        kind = self._kind_for(demand.needs)
        return (
            self._idle_worker(kind) is not None
            or self.supervisor.starting[kind] > demand.promised
            or self.slots.gpus.has_room(Claim(self.party, kind.gpus, kind.gpu_bytes))
        )

    def keeps_gpus(self, demand: Demand) -> bool:
        """Return True if the demand's next task gets GPUs without waiting for its turn.

        A worker holds its GPUs for life, as a *lease*. The job may skip the wait in two cases:

        - An idle worker has suitable GPUs, and its turn with them has not ended yet.
        - Some of the job's tasks wait for nested calls, and keep their GPUs meanwhile. If the other
          GPUs were held back for a larger task, that task and these could wait for each other.
        """
        worker = self._idle_worker(self._kind_for(demand.needs))
        if worker is not None and worker.lease is not None:
            until_s = worker.lease.turn_until_s
            if until_s is None or trio.current_time() < until_s:
                return True
        return self.blocked > 0 and self.has_gpus_for(demand)

    def _idle_worker(self, kind: WorkerKind) -> WorkerHandle | None:
        """Return an idle worker of this kind, or None. Kill any on the way that has stale GPUs."""
        for worker in self.workers:
            if not worker.bundles and worker.kind == kind and worker.idle:
                if not self._has_stale_gpus(worker):
                    return worker
                worker.end("idle")
        return None

    def _has_stale_gpus(self, worker: WorkerHandle) -> bool:
        """Return True if the worker may see a GPU that the machine's owner has stopped offering.

        A worker without a lease may see all GPUs, so any change of the offer makes it outdated.
        """
        if worker.lease is None:
            # `offered` has the GPUs that the machine offered when the worker started.
            return worker.offered != self.slots.gpus.devices
        return not self.slots.gpus.offers(worker.lease)

    def _kind_for(self, needs: Resources) -> WorkerKind:
        """Return the kind of worker for these needs. Kinds differ only in their access to GPUs."""
        if not needs.gpus and not needs.tags:
            return PLAIN
        wants_gpu = bool(needs.gpus) or asks_for_gpu(needs.tags)
        gpu_bytes = gpu_memory.need_in(needs.tags)
        return WorkerKind(needs.gpus, self.separates_gpu_tasks and wants_gpu, gpu_bytes)

    def _cpus_of(self, stage: int) -> int:
        return min(self.store.stages[stage].needs.cpus, self.slots.total)

    def feed_ahead(self, needs: Resources) -> None:
        """Give a second bundle to each worker whose tasks are short, so that it never has to wait.

        `Slots` calls this method if only this job's tasks with these needs are waiting.
        """
        if all(map(self._runs_long, self.queue.stages())):
            return
        for worker in self.workers:
            if not self.queue or self.closed:
                return
            # Skip workers that may wait for nested calls, or that are ending or must be replaced.
            if 0 < len(worker.bundles) < limits.BUNDLES_AHEAD and not (
                worker.blocked
                or worker.has_nested_calls
                or worker.gone
                or self._has_stale_gpus(worker)
            ):
                last_bundle = next(reversed(worker.bundles.values()))
                # The new bundle would wait too long behind a large one.
                if last_bundle.expected_s > LONG_S:
                    continue
                is_short = not self._runs_long(last_bundle.stage) and not recall.is_overdue(worker)
                if is_short and self.store.stages[last_bundle.stage].needs == needs:
                    self._assign(worker, needs, ahead=True)

    def _assign(self, worker: WorkerHandle, needs: Resources, ahead: bool = False) -> bool:
        """Give a worker the first queued tasks with these needs, and return True if there were any.

        `ahead` means that the worker is busy, so the new bundle will wait behind its current one.
        """

        def bundle_size(stage: int) -> int:
            """Return the size of a stage's next bundle, or 0 if the worker can't run it now."""
            held_stage = self.store.stages[stage]
            # `body` is the pickled function, which may not have arrived yet.
            if held_stage.function.body is None or held_stage.needs != needs:
                return 0
            if (ahead and self._runs_long(stage)) or self.would_outlast(stage):
                return 0
            # A process pool's calls count against its size, so they are never sent in advance.
            if (pool := held_stage.options.per_machine) and (ahead or self._room_in(pool) <= 0):
                return 0
            # The disk must have room for this task's output, besides that of the busy workers. The
            # sum counts the workers that have a bundle.
            if not self.room.admits(stage, sum(map(bool, map(_BUNDLES, self.workers)))):
                return 0
            # `grain` is the number of tasks for one bundle, going by their measured duration.
            return held_stage.pace.grain(
                self.queue.count(stage),
                self.slots.total,
                self._may_repeat(held_stage),
                is_alone=len(self.slots.runners) == 1,
            )

        # A range whose segment is missing moves to `fetches` and yields no bundle. Take further
        # ranges until the worker has a bundle, or enough downloads are under way.
        bundle_count = 0
        while not bundle_count and len(self.fetches) < limits.PREFETCH_SEGMENTS:
            work = self.queue.take_head(bundle_size)
            if work is None:
                break
            held_stage = self.store.stages[work.stage]
            for segment in held_stage.segments.overlapping(work.lo, work.hi):
                start = max(work.lo, segment.first)
                end = min(work.hi, segment.end)
                # All tasks of a bundle must share one segment and one attempt number (a count of
                # retries), so the range is split further.
                while start < end:
                    piece = TaskRange(work.stage, start, held_stage.same_attempt(start, end))
                    bundle_count += self._send_or_fetch(
                        worker, piece, held_stage, held_stage.held[segment.first]
                    )
                    start = piece.hi
        return bundle_count > 0

    def pieces(self, work: TaskRange) -> list[tuple[Segment, TaskRange]]:
        """Split a range at segment boundaries, and return each segment with its part of the range.

        Tasks whose segment has been released are left out. Those tasks have already finished.
        """
        return [
            (segment, TaskRange(work.stage, max(work.lo, segment.first), min(work.hi, segment.end)))
            for segment in self.store.stages[work.stage].segments.overlapping(work.lo, work.hi)
        ]

    def _send_or_fetch(
        self, worker: WorkerHandle, work: TaskRange, held_stage: HeldStage, segment: HeldSegment
    ) -> int:
        """Give the tasks to a worker and return 1, or start to fetch their segment and return 0."""
        if not segment.ready:
            self.fetches.add(segment, work)
            return 0
        self._last_bundle += 1
        bundle = Bundle(self._last_bundle, work.stage, work.lo, work.hi, work.lo, segment.arrived_s)
        if work.hi - work.lo > 1 or self.runs_commands:
            bundle.expected_s = work.size * (held_stage.pace.per_task_s or 0.0)
        if held_stage.options.task_timeout_s:
            self.slots.timed.set()  # This starts the calls of `check_timeouts`.
        elif held_stage.pace.largest > 1 and self._may_repeat(held_stage):
            # `largest` is the most tasks that one measurement has covered, so these tasks have been
            # short enough to share a bundle. The worker need not report one singly unless it takes
            # `slow_us`, which puts it among the slowest that the job's trace lists.
            bundle.slow_us = self.tracer.lane.slow_us
        cpus = min(held_stage.needs.cpus, self.slots.total)
        # A worker's tasks share the objects that were stored with `grid.put`, and the worker checks
        # that no task has modified one. If the worker postpones that check and then finds a change,
        # the tasks that ran in the meantime must run again. The check may therefore be postponed
        # only for pure tasks (those that are safe to repeat), and only until some worker has found
        # such a change (`was_tainted`).
        checks_late = held_stage.options.pure and not self.supervisor.was_tainted
        if not worker.bundles:
            worker.busy_since_s = bundle.began_s = trio.current_time()
        threads = self.slots.threads * cpus
        stores_results = self._stores_results()
        worker.run(
            bundle, held_stage, segment, self.spool, cpus, threads, checks_late, stores_results
        )
        if self.is_command(work.stage):
            self.on_command(worker)
        if work.hi - work.lo > 1 or len(worker.bundles) > 1:
            # Some task now waits behind another, so `Slots` must start calling `recall_tasks`.
            self.slots.batched.set()
        return 1

    def _may_repeat(self, held_stage: HeldStage) -> bool:
        """Return True if it is harmless to run one of the stage's tasks twice."""
        return held_stage.options.pure and not self.is_exclusive

    def may_last(self, worker: WorkerHandle) -> bool:
        """Return True if the worker is running a task that is not known to be short."""
        if (bundle := worker.running) is None:
            return False
        return self._runs_long(bundle.stage) or self.runs_commands or self._has_proved_long(worker)

    def _runs_long(self, stage: int) -> bool:
        """Return True unless a task of this stage is known to take at most `GRAIN_S`."""
        per_task_s = self.store.stages[stage].pace.per_task_s
        return per_task_s is None or per_task_s > limits.GRAIN_S

    @staticmethod
    def _has_proved_long(worker: WorkerHandle) -> bool:
        """Return True if a worker's task has run for so long that it is evidently not short."""
        index, started_ns = worker.child.progress()
        # `index` is the number of the running task, or -1 for none.
        return index >= 0 and time.monotonic_ns() - started_ns > OUTLASTED_S * 1e9

    def would_outlast(self, stage: int) -> bool:
        """Return True if a task of this stage would end after this machine has left the grid."""
        if self.slots.closes_s == math.inf:
            return False
        per_task_s = self.store.stages[stage].pace.per_task_s
        return per_task_s is not None and trio.current_time() + per_task_s > self.slots.closes_s

    # ---- workers ----

    def end_workers(self, busy_too: bool) -> None:
        """End the idle workers, or all workers. Their tasks return to the queue without blame."""
        if busy_too and self.runs_commands:
            self.stop_commands(keeps_output=False)
        for worker in self.workers:
            if worker.idle or (busy_too and not worker.gone):
                worker.end("dropped")

    def stop_commands(self, *, keeps_output: bool) -> None:
        """Begin to stop the running commands, as the function `stop_commands` describes."""
        self.closed |= keeps_output
        for worker in self.workers:
            if worker.bundles and not worker.gone:
                self._stop_command(worker, keeps_output)

    def _stop_command(self, worker: WorkerHandle, keeps_output: bool) -> None:
        """Begin to stop a worker's command, and kill the worker once that has ended."""
        if (bundle := worker.running) and not self.is_command(bundle.stage):
            worker.end("dropped")
            return
        # It gets no further task, and none is blamed for its exit.
        worker.gone = worker.retired = True
        stop = stopping.OrderlyStop(
            self.slots,
            self.grace_s,
            partial(self.slots.keeps_owner_waiting, worker.lease),
            lambda left_s: worker.post(wire.Stop(keeps_output, left_s)),
            stopping.limit_s(0, self.is_resumable, keeps_output),
        )

        async def end() -> None:
            await stop.wait(lambda: worker.bundles)
            worker.end("dropped")

        self._nursery.start_soon(end)

    def start_worker(self, order: wire.ImportEarly | None = None) -> None:
        """Start a worker without GPUs in the background, before any task needs it."""
        self.supervisor.start_worker(order=order)

    def rerun(self, work: TaskRange, worker: WorkerHandle | None) -> None:
        """Give a task to the fresh worker that was started to run it again.

        `worker` is None if that worker failed to start. The task returns to the queue in that case,
        and also if the slots are draining (starting no more tasks).
        """
        held_stage = self.store.stages[work.stage]
        for segment, piece in self.pieces(work):
            if worker is None or self.slots.draining:
                self.put_back(piece)
            else:
                self._send_or_fetch(worker, piece, held_stage, held_stage.held[segment.first])

    def give_up(self, error: WorkerStartError) -> None:
        """Raise `error` in the job's nursery, because workers have repeatedly failed to start.

        The embedded grid overrides this method, and tells the script instead.
        """
        raise error

    # ---- periodic checks, called by `Slots` ----

    def check_timeouts(self) -> bool:
        """Kill the workers whose task has exceeded its time limit.

        Return True if any worker has a bundle with a time limit, so that the checks must continue.
        """
        now_ns = time.monotonic_ns()
        any_has_timeout = False
        for worker in self.workers:
            for bundle in worker.bundles.values():
                timeout_s = self.store.stages[bundle.stage].options.task_timeout_s
                any_has_timeout |= timeout_s > 0
                if timeout_s and bundle is worker.running:
                    index, started_ns = worker.child.progress()
                    if bundle.at <= index < bundle.hi and now_ns - started_ns > timeout_s * 1e9:
                        worker.time_out(bundle, index)
        return any_has_timeout

    def recall_tasks(self) -> bool:
        """See `WorkerSupervisor.recall_tasks`."""
        return not self.closed and self.supervisor.recall_tasks()

    def end_evicted_workers(self) -> None:
        """Kill the idle workers that may hold memory on a GPU that the owner has taken back, and
        the workers that are stuck in a task which has been dropped. Stop the commands that must
        give a GPU back.
        """
        for worker in self.workers:
            bundle = worker.running
            is_dropped = bundle and bundle.dropped and bundle.dropped.covers(bundle.at, bundle.hi)
            if is_dropped and self._has_proved_long(worker):
                worker.end("dropped")
            if worker.idle and worker.sees_gpus and self._has_stale_gpus(worker):
                worker.end("idle")
            elif worker.lease is not None and bundle and not worker.gone:
                self._review_lease(worker, worker.lease)

    def _review_lease(self, worker: WorkerHandle, lease: Lease) -> None:
        """Deliver a busy worker's warning, and stop its command if that must give a GPU back."""
        self.supervisor.warn_of_gpus(worker, lease.warning)
        lease.warning = ""
        if self.runs_commands and (device := self.slots.gpus.evicts(lease, self.is_resumable)):
            text = f"stops a command, because GPU {device.id} {device.withheld_because}"
            self.throttle.tell(worker, wire.RETURNED_GPU_FD, text)
            self._stop_command(worker, keeps_output=False)


async def stop_commands(runners: Iterable[TaskRunner], *, keeps_output: bool) -> None:
    """Stop the commands of these runners, and wait until their processes are gone.

    With `keeps_output`, their job is being ended. They start no more, and report what the commands
    have left. Otherwise the commands return to their queues.
    """
    batch_runners = [runner for runner in runners if runner.runs_commands]
    for runner in batch_runners:
        runner.stop_commands(keeps_output=keeps_output)
    for runner in batch_runners:
        limit_s = stopping.limit_s(runner.grace_s, runner.is_resumable)
        for worker in [worker for worker in runner.workers if worker.bundles]:
            with trio.move_on_after(limit_s):
                await worker.child.exited.wait()
