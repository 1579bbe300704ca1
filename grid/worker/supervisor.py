"""Starts one job's worker processes, handles their messages, and recovers from their deaths.

This code runs in the peer. A job's `TaskRunner` decides which tasks a worker gets, and sends them
in batches called bundles. The supervisor handles everything that comes back. It passes results and
failures to the job's scheduler, and it returns unfinished tasks to the runner's queue.

A bundle holds the tasks [lo, hi) of one stage. Its worker reports them in order, and `Bundle.at` is
the first task that is not reported yet. For example, a worker has reported [0, 40) of the bundle
[0, 100), and crashes in task 45. Task 45 fails. The results of [40, 45) died with the worker, so
those tasks are queued again, along with [46, 100).

To *retire* a worker means to kill it without blaming its task. A task is *dropped* if it was
cancelled or has finished elsewhere, and is then never queued again. `slots.fill()` starts waiting
tasks, so it follows each event that frees capacity or queues a task.

- Workers run untrusted code, so a worker that violates the protocol is killed.
- When a worker dies, its running task counts as failed. If this peer killed the worker through no
  fault of that task, the task is queued again instead. In both cases, the worker's other tasks are
  queued again.
- Earlier tasks may leak memory in a worker, and so make a later task run out of memory. That later
  task keeps its slot (its share of the machine's capacity) and is rerun as the first task of a
  fresh worker. It counts as failed only if it fails there too.
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Protocol

import trio

from grid.ipc import wire
from grid.ipc.attempts import COMMAND, Cause, may_repeat
from grid.ipc.ranges import TaskRange
from grid.protocol import limits
from grid.storage.payload import Spool
from grid.worker import recall
from grid.worker.checkpoints import CheckpointCourier
from grid.worker.processes.fork_server import WorkerStartError
from grid.worker.scheduler_link import SchedulerLink
from grid.worker.segment_store import SegmentStore, forget_tasks
from grid.worker.sharing.gpus import Claim, Lease
from grid.worker.sharing.turns import Party
from grid.worker.slots import Slots
from grid.worker.task_queue import TaskQueue
from grid.worker.tracing import WorkerTracer
from grid.worker.worker_handle import PLAIN, Bundle, WorkerHandle, WorkerKind

if TYPE_CHECKING:
    from grid.worker.processes.pool import Child, JobProcesses

ServeRequest = Callable[
    [Callable[[wire.ToChild], None], wire.Message, bytes, tuple[int, int] | None], Awaitable[None]
]
"""A function that answers a task's request to the peer. It takes four arguments:

1. A function that sends the reply.
2. The request.
3. The request's body.
4. The task's (stage, index).
"""

ASKED_MAX = 16
"""The most `wire.Need` requests of a worker that are kept, to be repeated to a new leader. Each
asks for the use of one optional protocol feature.
"""
ON_PURPOSE = frozenset({"dropped", "idle", "unwatched"})
"""If a worker is killed for one of these reasons (`Child.why`), its task is not to blame.

The reason "dropped" is also given when this peer interrupts a task that is still wanted. Only
`Bundle.dropped` says which tasks must not be queued again.
"""


class SupervisedRunner(Protocol):
    """The part of `TaskRunner` that its supervisor uses."""

    slots: Slots
    party: Party
    """The job, as it competes with other jobs for this machine."""
    scheduler: SchedulerLink
    queue: TaskQueue
    store: SegmentStore
    spool: Spool
    tracer: WorkerTracer
    checkpoints: CheckpointCourier
    closed: bool
    runs_commands: bool
    is_shell: bool
    separates_gpu_tasks: bool

    def task_begins(self) -> None: ...
    def put_back(self, work: TaskRange) -> None: ...
    def rerun(self, work: TaskRange, worker: WorkerHandle | None) -> None: ...
    def give_up(self, error: WorkerStartError) -> None: ...
    def fail(self, error: Exception) -> None: ...


async def _after_exit(worker: WorkerHandle, report: Callable[[], None]) -> None:
    """Call `report` once the worker's process has exited."""
    await worker.child.exited.wait()
    report()


@dataclass(eq=False)
class WorkerSupervisor:
    """The worker processes of one job on this machine, from their start to their exit."""

    _runner: SupervisedRunner
    processes: JobProcesses
    _nursery: trio.Nursery
    _serve_request: ServeRequest

    def __post_init__(self) -> None:
        self.workers: list[WorkerHandle] = []
        self.starting: Counter[WorkerKind] = Counter()
        """The number of workers of each kind that are starting."""
        self.leases: list[Lease] = []
        """The GPUs of the workers that are starting or have not exited yet."""
        self.reruns: list[TaskRange] = []
        """The tasks that have run out of memory. Each is waiting for a fresh worker."""
        self.was_tainted = False
        """True once a worker has reported that a task modified an object from `grid.put`. That
        matters because all tasks in a worker share one copy of such an object (see `wire.Tainted`).
        """
        self.blame_machine: Callable[[str], Exception | None] = lambda failure: None
        """A function that returns an error if this machine is the cause of a task's failure, given
        the failure's text. The job then ends on this machine, and the task runs on another one.
        The default blames no machine. The code that sets the job up on this machine replaces it if
        the job can go on elsewhere.
        """
        self._start_failures = 0
        """The workers that have failed to start, or died outside a task, since the last report."""
        self.tokens = itertools.count(1)
        """The source of each new worker's `WorkerHandle.token`."""

    # ---- starting workers ----

    def start_worker(
        self,
        kind: WorkerKind = PLAIN,
        rerun: TaskRange | None = None,
        order: wire.ImportEarly | None = None,
    ) -> bool:
        """Start a worker in the background. If `rerun` is given, the worker runs that task first.

        An `order` becomes its first message. Return False if the worker can't start until other
        workers have given up their GPUs.
        """
        lease = None
        if kind.gpus:
            claim = Claim(self._runner.party, kind.gpus, kind.gpu_bytes)
            lease = self._runner.slots.gpus.take(claim, trio.current_time())
            if lease is None:
                return False
            self.leases.append(lease)
        self.starting[kind] += 1
        self._nursery.start_soon(self._run_worker, kind, lease, rerun, order)
        return True

    def _rerun_in_fresh_worker(self, worker: WorkerHandle, bundle: Bundle, index: int) -> None:
        """Arrange for a task that ran out of memory in `worker` to run again in a new process."""
        if worker.lease is not None:
            # A new worker can't have these GPUs before the old one has exited. The task waits for
            # its turn in the queue, from which it normally goes to that new worker.
            self._requeue(bundle, index, index + 1)
        elif bundle.dropped is None or not bundle.dropped.covers(index, index + 1):
            self.reruns.append(work := TaskRange(bundle.stage, index, index + 1))
            self.start_worker(worker.kind, work)

    def _start_rerun(self, work: TaskRange | None, worker: WorkerHandle | None) -> None:
        """Hand a waiting rerun back to the runner. `worker` is None if it failed to start."""
        # The task is missing from the list if it was dropped (cancelled, or finished elsewhere)
        # while its worker was starting.
        if work is not None and work in self.reruns:
            self.reruns.remove(work)
            self._runner.rerun(work, worker)

    async def _run_worker(
        self,
        kind: WorkerKind,
        lease: Lease | None,
        rerun: TaskRange | None,
        order: wire.ImportEarly | None,
    ) -> None:
        """Start a worker and serve it until it exits. Give up after too many failed starts."""
        child: Child | None = None
        # The machine's GPUs may change later. The runner compares them to find outdated workers.
        offered = self._runner.slots.gpus.devices
        try:
            child = await self.processes.start_worker(
                kind.has_gpu_access, lease.devices if lease else ()
            )
        except WorkerStartError as error:
            self._start_failures += 1
            if not may_repeat(COMMAND, Cause.KILLED, self._start_failures):
                self._runner.give_up(error)
            await trio.sleep(limits.WORKER_RESTART_S)
        finally:
            self.starting[kind] -= 1
        if child is None:
            self._start_rerun(rerun, None)
        else:
            worker = WorkerHandle(child, next(self.tokens), kind, lease)
            worker.offered = offered
            worker.sees_gpus = kind.has_gpu_access or not self._runner.separates_gpu_tasks
            if order is not None:
                worker.post(order)
            await self.serve_worker(worker, rerun)
        # If this method is cancelled instead, the process may still be running. The lease then
        # stays until the job's workspace has ended all of its processes.
        if lease is not None:
            self.leases.remove(lease)
            self._runner.slots.gpus.release([lease])
        self._runner.slots.fill()

    async def serve_worker(self, worker: WorkerHandle, rerun: TaskRange | None) -> None:
        """Handle a worker's messages until its channel closes, then clean up after it."""
        child = worker.child
        if worker.lease is not None:
            worker.lease.worker = worker
        child.printed = lambda message, data: self._runner.scheduler.printed(message, data)
        self.workers.append(worker)
        self._runner.tracer.started(worker)
        self._start_rerun(rerun, worker)
        self._runner.slots.fill()
        try:
            async for message, data in child.frames:
                if worker.lease is not None:
                    await self._check_gpu_use(worker, worker.lease, message)
                # A disowned worker was killed, and even what it had already sent must not count.
                if not worker.is_disowned:
                    self._handle(worker, message, data)
        finally:
            worker.gone = True
        # Let the process exit by itself first, so that we can report its real exit status.
        with trio.move_on_after(limits.WORKER_EXIT_S):
            await child.exited.wait()
        worker.end("closed its channel")
        await child.exited.wait()
        self.workers.remove(worker)
        self._handle_exit(worker)
        # If a requeued task has an unsent checkpoint, send it so that the next run begins there.
        self._runner.checkpoints.stop(worker, lambda: None, None)

    async def _check_gpu_use(
        self, worker: WorkerHandle, lease: Lease, report: wire.Message
    ) -> None:
        """Warn of a worker's GPUs before the job can end, as when a task has left them unused."""
        if bundle := worker.running:
            # The grid's own check of a worker has no use for the job's GPU.
            if self._runner.store.stages[bundle.stage].name == wire.CHECK_STAGE:
                return
            self.warn_of_gpus(worker, lease.warning)
            lease.warning = ""
        observer = self._runner.slots.gpus.observer
        # A task that fails has not got as far as its GPU, and the user has its error to read.
        if isinstance(report, wire.Slow) and report.error:
            lease.is_watched = False
        elif isinstance(report, wire.Done) and observer:
            program_s = report.elapsed_us / 1e6 if self._runner.runs_commands else None
            self.warn_of_gpus(worker, await observer.verdict(lease, program_s))

    def warn_of_gpus(self, worker: WorkerHandle, warning: str) -> None:
        """Pass a warning about a busy worker's lease on to its job, unless it is empty."""
        # A shell needn't use its GPU at once, and has a time limit for being idle instead.
        if warning and (bundle := worker.running) and not self._runner.is_shell:
            notice = wire.Print(bundle.stage, bundle.at, wire.UNUSED_GPU_FD)
            self._runner.scheduler.printed(notice, f"grid: {warning}\n".encode())

    # ---- messages from workers ----

    def _handle(self, worker: WorkerHandle, message: wire.Message, data: bytes) -> None:
        """Act on one message from a worker. `data` is the message's body."""
        match message:
            case wire.Done():
                self._done(worker, message, data)
            case wire.Failed():
                self._failed(worker, message, data)
            case wire.Slow():
                # This describes a single task for the job's trace, while it runs or when it ends.
                self._runner.tracer.slow(worker, message)
                # The scheduler hears at once that a task is running.
                if not message.has_ended:
                    self._runner.task_begins()
            case wire.Waiting():
                # The task begins or ends a wait for its nested calls, during which it uses no slot.
                # An actor keeps its memory reserved meanwhile.
                worker.keeps_memory = message.blocked and message.keeps_memory
                if message.keeps_memory and worker.running:
                    worker.running.is_resident = True
                worker.wait(message.blocked)
                self._runner.slots.fill()
            case wire.Returned():
                self._returned(worker, message)
            case wire.Unmapped(bundle=number, clean=clean):
                # The worker has finished with the shared memory that held a bundle's arguments.
                worker.unmapped(number, clean)
            case wire.Print():
                self._runner.scheduler.printed(message, data)
            case wire.Unlink():
                self._runner.spool.unlink(message.path)
            case wire.Tainted():
                self.was_tainted = True
                worker.retire()
            case wire.Outdated():
                # Earlier tasks have left state in the process that the next one must not see.
                worker.retire()
            case wire.ResumeTask():
                self._runner.checkpoints.resume(worker, message)
            case wire.SaveTask():
                self._runner.checkpoints.save(worker, message, data)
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
                # This peer answers these requests for blobs, files and slots.
                self._nursery.start_soon(
                    self._serve_request, worker.post, message, data, worker.child.running()
                )
            case _:
                # Every other message is about nested calls (the task's own use of `grid.map` and
                # the like), and is relayed to the leader. A new leader would know nothing of such
                # calls, so their worker is killed when the leader changes. `wire.Need` is the
                # exception: it only asks to use a protocol feature, and can be repeated to a new
                # leader. We keep these requests in `only_asked` until the task makes a real call.
                # `depends_on_leader` is true once it has.
                if isinstance(message, wire.Need) and not worker.depends_on_leader:
                    worker.only_asked = [message, *worker.only_asked][:ASKED_MAX]
                else:
                    worker.only_asked = []
                worker.has_nested_calls = True
                # A page of arguments may arrive as a file. If `adopt` can't take the file over, it
                # kills the worker and returns None.
                body = (
                    worker.adopt(self._runner.spool, message.path)
                    if isinstance(message, wire.Page) and message.path
                    else data
                )
                if body is not None:
                    self._runner.scheduler.relay(worker, message, body)

    def _done(self, worker: WorkerHandle, message: wire.Done, data: bytes) -> None:
        """Pass results to the scheduler. The results must start at the bundle's first task that has
        not been reported yet.
        """
        bundle = worker.bundles.get(message.bundle)
        if bundle is None or message.lo != bundle.at or not bundle.at < message.hi <= bundle.hi:
            worker.end("broke the protocol")
            return
        # Large results arrive as a file. If that can't be taken over, `adopt` kills the worker.
        body = worker.adopt(self._runner.spool, message.path) if message.path else data
        if body is None:
            return
        self._progress(worker, bundle, message.hi, message)
        self._runner.checkpoints.finished(worker, bundle.stage, message.lo, message.hi)
        self._runner.scheduler.result(
            bundle.stage, message.lo, message.hi, body, message.elapsed_us
        )
        if message.final:  # This is the bundle's last report.
            self._runner.slots.fill()
        # The trace comes last, so that neither the caller nor the worker waits for it.
        self._runner.tracer.reported(worker, bundle, message.lo, message)

    def _failed(self, worker: WorkerHandle, message: wire.Failed, data: bytes) -> None:
        """Pass a task's failure to the scheduler, or rerun the task if a leak may be the cause."""
        bundle = worker.bundles.get(message.bundle)
        if bundle is None or message.index != bundle.at or bundle.at >= bundle.hi:
            worker.end("broke the protocol")
            return
        # `noted` adds a note that names the task to the failure.
        message = self._runner.tracer.noted(worker, bundle, message)
        self._progress(worker, bundle, message.index + 1, message)
        self._runner.tracer.reported(worker, bundle, message.index, message)
        if not worker.may_blame_leak(bundle, message.index, message):
            # `with_limit` adds the task's memory limit to the text of a MemoryError.
            self._fail(worker, bundle.stage, worker.with_limit(message), data)
        # A retired worker is already being killed, but it ran this task before the signal arrived.
        # It may have been retired because an earlier task also ran out of memory. Its slot has then
        # passed to the rerun of that earlier task. This task therefore goes back to the queue
        # instead of being rerun at once.
        elif worker.retired:
            self._requeue(bundle, message.index, message.index + 1)
        else:
            worker.retire()
            self._rerun_in_fresh_worker(worker, bundle, message.index)
        if message.final:
            self._runner.slots.fill()

    def _fail(self, worker: WorkerHandle, stage: int, failure: wire.Failed, data: bytes) -> None:
        """Report a failure once the task's last checkpoint has been saved for its retry."""
        if error := self.blame_machine(f"{failure.message}\n{failure.traceback}"):
            self._runner.fail(error)  # This ends the job on this machine, and fails no task.
            return
        report: Callable[[], None] = partial(self._runner.scheduler.failure, stage, failure, data)
        if self._runner.store.stages[stage].options.retries and worker.child.has_descendants():
            # The task's programs must not go on beside its retry. Nothing tells them from those of
            # earlier tasks, so the worker ends with all of them.
            worker.retire()
            report = partial(self._nursery.start_soon, _after_exit, worker, report)
        self._runner.checkpoints.stop(worker, report, (stage, failure.index))

    def _returned(self, worker: WorkerHandle, message: wire.Returned) -> None:
        """Queue the tasks that a worker has handed back without starting them."""
        # A negative `lo` means that the worker hands back the whole bundle, so the shared memory
        # with the bundle's arguments can be reused at once. A worker that keeps a part of the
        # bundle still maps that memory, and sends `wire.Unmapped` when it has finished.
        if message.lo < 0:
            worker.unmapped(message.bundle, clean=True)
        if (bundle := worker.bundles.get(message.bundle)) is not None:
            self._requeue_from(worker, bundle, message.lo)
            self._runner.slots.fill()

    def recall_tasks(self) -> bool:
        """Take back and queue the unstarted tasks that wait behind a slow one. See `recall.py`.

        Return True if any worker had waiting tasks, so that the checks must continue.
        """
        workers = [worker for worker in self.workers if recall.has_waiting_tasks(worker)]
        queued_before = self._runner.queue.total
        for worker in workers:
            for bundle, first in recall.advance(worker):
                self._requeue_from(worker, bundle, first)
        if self._runner.queue.total > queued_before:
            self._runner.slots.fill()
        return bool(workers)

    def _requeue_from(self, worker: WorkerHandle, bundle: Bundle, first: int) -> None:
        """Move the unreported tasks from `first` on out of a bundle, and into the queue."""
        lo = max(first, bundle.at)
        hi = bundle.hi
        bundle.hi = min(lo, hi)
        if bundle.at == bundle.hi:
            worker.close(bundle)
        self._requeue(bundle, lo, hi)

    def _progress(
        self, worker: WorkerHandle, bundle: Bundle, at: int, report: wire.Done | wire.Failed
    ) -> None:
        """Record that the bundle's tasks before index `at` are reported, and how long they took."""
        stage = self._runner.store.stages[bundle.stage]
        elapsed_s = max(0, report.elapsed_us) / 1e6
        stage.pace.record(at - bundle.at, elapsed_s)
        # An idle worker's first report shows a bundle's overhead: the time not spent in tasks.
        if bundle.began_s is not None and bundle.at == bundle.lo:
            stage.pace.record_cost(trio.current_time() - bundle.began_s - elapsed_s)
        # `attempts` has the attempt number of each task that is being retried.
        if stage.attempts:
            forget_tasks(stage.attempts, bundle.at, at)
        self._start_failures = 0
        bundle.at = at
        # If the worker has sent the leader nothing but `wire.Need` (see `_handle`), it has its
        # answers by the bundle's end. It then stops counting as a worker with nested calls.
        if worker.only_asked and report.final:
            worker.only_asked = []
            worker.has_nested_calls = False
            self._runner.scheduler.relay_closed(worker)
        if report.final:
            worker.close(bundle)
        if worker.lease is not None:
            worker.lease.worked(trio.current_time())

    def _requeue(self, bundle: Bundle, lo: int, hi: int) -> None:
        """Queue the tasks [lo, hi) of a bundle again, except those that have been dropped."""
        if lo < hi:
            for part in bundle.dropped.gaps(lo, hi) if bundle.dropped else [(lo, hi)]:
                self._runner.put_back(TaskRange(bundle.stage, *part))

    def _count_attempt(self, bundle: Bundle | None, index: int) -> None:
        """Give the next run of an interrupted task a higher attempt number, without a failure."""
        if bundle is not None and bundle.at <= index < bundle.hi and not bundle.dropped:
            self._runner.store.stages[bundle.stage].attempts[index] = bundle.attempt + 1

    def _handle_exit(self, worker: WorkerHandle) -> None:
        """Fail the task that a dead worker was running, if it is to blame, and queue the rest.

        What happens to the running task depends on how the worker ended:

        - We killed it for a reason in `ON_PURPOSE`, or retired it: the task is queued again.
        - It may have run out of memory that earlier tasks leaked: the task gets a fresh worker.
        - It crashed, timed out or was killed for any other reason: the task fails.

        Tasks that had finished but were not reported have lost their results, and run again too.
        """
        for number in list(worker.mapped_files):
            # Release the shared memory that holds the bundle's arguments. `clean=False` prevents
            # its reuse, because processes that the worker forked may still map it.
            worker.unmapped(number, clean=False)
        runner = self._runner
        if worker.has_nested_calls:
            runner.scheduler.relay_closed(worker)
        # The worker writes the index of each task to shared memory before it starts that task.
        index, _ = worker.child.progress()
        counts_as_failure = not worker.retired and worker.child.why not in ON_PURPOSE
        bundles = list(worker.bundles.values())
        # `culprit` is the bundle of the running task, if that task is blamed for the death.
        culprit = next(
            (bundle for bundle in bundles if counts_as_failure and bundle.at <= index < bundle.hi),
            None,
        )
        # Don't queue the tasks again if the runner is closed. The same applies if the worker was
        # killed to give its task back to the job's leader. This peer's heartbeats then stop listing
        # the tasks, so the leader reassigns them.
        if runner.closed or worker.child.why == "given back":
            runner.tracer.ended(worker)
            return
        tracer = runner.tracer
        death = tracer.noted(worker, culprit, worker.death(culprit, index)) if culprit else None
        tracer.ended(worker, death)
        # An interrupted task's next run is a new attempt. The tasks of a command job are exempt:
        # they compare their attempt number with their allowed retries, so an interruption would use
        # one up.
        if not counts_as_failure and not runner.runs_commands and worker.child.why == "dropped":
            self._count_attempt(worker.running, index)
        for bundle in bundles:
            worker.close(bundle)
            if bundle is culprit:
                self._requeue(bundle, bundle.at, index)
                self._requeue(bundle, index + 1, bundle.hi)
            else:
                self._requeue(bundle, bundle.at, bundle.hi)
        if bundles and runner.runs_commands and not counts_as_failure:
            # The command may start again before the next heartbeat, which would hide its restart.
            runner.scheduler.began()
        if culprit is not None and worker.may_blame_leak(culprit, index):
            self._rerun_in_fresh_worker(worker, culprit, index)
        elif culprit is not None and death is not None:
            self._fail(worker, culprit.stage, death, b"")
        # The worker died outside any task. If that keeps happening, the first task that was sent to
        # the worker must eventually fail. Otherwise the job would start new workers forever.
        elif bundles and counts_as_failure:
            self._start_failures += 1
            if not may_repeat(COMMAND, Cause.KILLED, self._start_failures):
                first = bundles[0]
                runner.queue.remove(first.stage, first.at, first.at + 1)
                self._fail(worker, first.stage, worker.death(first, first.at), b"")
