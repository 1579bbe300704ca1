"""The peer's record of one worker process: its state and its unfinished tasks.

`TaskRunner` sends tasks to a worker through a `WorkerHandle`, in batches called bundles.
`WorkerSupervisor` updates the handle as the worker's messages arrive.

- A worker runs and reports its bundles in the order in which it received them.
- A task may make grid calls of its own. While it waits for them, its worker is *blocked*. A blocked
  worker uses no slot (a unit of the machine's capacity), so that those calls can run. The worker is
  also asked to give back any bundle that it has not started.
"""

from __future__ import annotations

import errno
import os
import signal
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec
import trio

from grid.ipc import wire
from grid.ipc.attempts import Cause
from grid.ipc.phrases import format_limit
from grid.ipc.ranges import RangeSet
from grid.protocol.reports.stacks import traceback_text
from grid.protocol.reports.trace import OUT_OF_MEMORY
from grid.storage import payload as payloads
from grid.storage.payload import FileSlice, Payload, SharedFile, Spool
from grid.worker.processes.channel import ChildGone
from grid.worker.processes.process import MEMORY_OPTION
from grid.worker.segment_store import HeldSegment, HeldStage
from grid.worker.sharing.gpus import Lease

if TYPE_CHECKING:
    from grid.worker.processes.pool import Child

ABORT_S: Final = 1.0
"""The time that a worker gets to write its stack and die, when its task has run out of time."""
BY_STATUS: dict[int | None, Cause] = {
    -signal.SIGILL: Cause.ILLEGAL_INSTRUCTION,
    -signal.SIGABRT: Cause.ABORTED,
    -signal.SIGKILL: Cause.ABORTED,
}
"""The causes that the exit status of a worker shows, if this peer has not killed it."""


class Bundle(msgspec.Struct):
    """The tasks [lo, hi) that a worker has received. It has reported the results of [lo, at).

    All tasks belong to one stage.
    """

    number: int
    stage: int
    lo: int
    hi: int
    at: int
    arrived_s: float
    """The time on the monotonic clock at which this machine learned of the tasks."""
    dropped: RangeSet | None = None
    """The tasks that finished elsewhere or were cancelled, and so must not be queued again."""
    is_resident: bool = False
    """True if the task keeps its memory for as long as others need it, as an actor does."""
    attempt: int = 0
    """The number of earlier runs of each of the tasks."""
    began_s: float | None = None
    """The time at which the bundle was sent, if its worker was idle."""
    expected_s: float = 0.0
    """The estimated run time of a bundle of several tasks, or 0."""
    slow_us: int = 0
    """The run time from which the worker describes a successful task for the job's trace."""


class WorkerKind(NamedTuple):
    """The properties of a worker that are fixed at its start, and that a task's needs decide."""

    gpus: float = 0.0
    """The number of GPUs that are leased to the worker."""
    has_gpu_access: bool = False
    """True if the worker has access to GPUs that the job's other processes lack. If the job is
    sandboxed, the worker runs in a second sandbox, which has the devices.
    """
    gpu_bytes: int = 0
    """The memory that the worker has asked for on each of its GPUs."""


PLAIN: Final = WorkerKind()


@dataclass(eq=False)
class WorkerHandle:
    """A worker process of one job."""

    child: Child
    token: int
    """The number that identifies this worker in messages between peers."""
    kind: WorkerKind = PLAIN
    lease: Lease | None = None

    def __post_init__(self) -> None:
        self.offered: tuple[str, ...] = ()
        """The GPUs that the machine offered when the worker was started. A worker without a lease
        is outdated once the offer changes.
        """
        self.bundles: dict[int, Bundle] = {}
        """The unfinished bundles by number, oldest first."""
        self.busy_since_s = 0.0
        """The time on trio's clock at which the worker last went from no bundle to one."""
        self.idle_since_s = trio.current_time()
        """The time on trio's clock at which the worker started, or last finished a bundle."""
        self.recalled = (0, 0)
        """The first and the last number of the bundles that the worker was last asked to give back
        (see `recall.py`).
        """
        self.sees_gpus = False
        """True if the worker's tasks may use a GPU, with or without a lease."""
        self.blocked = False
        self.keeps_memory = False
        """True if the worker's memory stays reserved while it is blocked, as an actor's does."""
        self.gone = False
        """True once the worker is being killed or has closed its channel."""
        self.is_disowned = False
        """True if the worker's remaining messages are ignored (see `disown`)."""
        self.retired = False
        """True if the worker was killed because its process was unfit for further use. The death is
        then not counted as the failure of a task.
        """
        self.has_nested_calls = False
        """True once one of the worker's tasks has made grid calls of its own."""
        self.only_asked: list[wire.Need] = []
        """The current task's requests to use optional protocol features, if they are the only
        reason for `has_nested_calls`. Unlike real calls, they can be repeated to a new leader.
        """
        self.cpus = 1
        self.memory_bytes = 0
        """The memory limit of the current task. Zero means that the peer's default applies."""
        self.mapped_files: dict[int, SharedFile] = {}
        """The shared memory that the worker has mapped, by bundle number."""
        self._functions: set[int] = set()
        """The numbers of the functions that the worker has received."""
        self._first_task: tuple[int, int] | None = None
        """The bundle number and the index of the first task that the worker received."""
        self._overdue: tuple[int, int] | None = None
        """The bundle number and the index of the task that has run out of time."""
        self._aborted_s = 0.0

    @property
    def idle(self) -> bool:
        """True if the worker is alive and has nothing to run."""
        return not self.bundles and not self.blocked and not self.gone

    @property
    def depends_on_leader(self) -> bool:
        """True if the worker has made calls, which a new leader would know nothing of."""
        return self.has_nested_calls and not self.only_asked

    @property
    def has_worked(self) -> bool:
        """True if the worker has ever received a task."""
        return self._first_task is not None

    @property
    def held_bytes(self) -> int:
        """The worker's memory as last measured, or more if its running task has declared more."""
        declared = self.memory_bytes if (self.slots or self.keeps_memory) and not self.gone else 0
        return max(declared, self.child.charged_bytes)

    @property
    def running(self) -> Bundle | None:
        """The bundle that the worker is running, which is the oldest one that it has."""
        return next(iter(self.bundles.values()), None)

    @property
    def slots(self) -> int:
        """The number of slots that the worker uses."""
        return 0 if self.blocked or not self.bundles else self.cpus

    def post(self, message: wire.ToChild, body: bytes = b"") -> None:
        """Send a message to the worker without waiting.

        The send buffer stays small for two reasons. First, a worker has only a few bundles at a
        time. Second, if its tasks make grid calls, flow control limits how many of those calls'
        results the worker receives at once.
        """
        try:
            self.child.post(message, body)
        except ChildGone:
            # The supervisor learns of the worker's death when its channel closes.
            return

    def end(self, why: str) -> None:
        """Kill the worker. The supervisor deals with its tasks once its channel has closed."""
        self.gone = True
        self.child.kill(why)

    def disown(self) -> None:
        """Kill the worker, and ignore even the messages that it has already sent."""
        self.is_disowned = True
        self.end("dropped")

    def time_out(self, bundle: Bundle, index: int) -> None:
        """Stop a task that has run out of time. Call this repeatedly for as long as the task runs.

        The worker is first told to write its stack and die. If it doesn't, it is killed.
        """
        if self._overdue != (bundle.number, index):
            self._overdue, self._aborted_s = (bundle.number, index), trio.current_time()
            self.child.abort()
        elif trio.current_time() - self._aborted_s > ABORT_S:
            self.end("timeout")

    def retire(self) -> None:
        """Kill the worker, and let its unreported tasks run again without counting a failure."""
        self.retired = True
        self.end("retired")

    def run(
        self,
        bundle: Bundle,
        stage: HeldStage,
        held: HeldSegment,
        spool: Spool,
        cpus: int,
        threads: int,
        checks_late: bool,
        stores_results: bool,
    ) -> None:
        """Send the worker a bundle, preceded by the stage's function if the worker lacks it.

        `held` is the segment (the pickled arguments of consecutive tasks) that contains the
        bundle's arguments. Each task takes `cpus` slots and may start `threads` threads.
        `checks_late` and `stores_results` are passed on in `wire.Run`, which explains them.
        """
        function = stage.function
        options = stage.options
        if not self.bundles:
            self.cpus = cpus
            if self.memory_bytes != options.memory_bytes:
                self.memory_bytes = options.memory_bytes
                self.child.limit_memory(self.memory_bytes)
        self._first_task = self._first_task or (bundle.number, bundle.lo)
        self.bundles[bundle.number] = bundle
        if function.number not in self._functions:
            self._functions.add(function.number)
            assert function.body is not None, f"stage {stage.index} has no function yet"
            self.post(wire.Function(function.number), payloads.read(function.body))
        path, data, shared = self._arguments(bundle, held, spool)
        bundle.attempt = stage.attempts.get(bundle.lo, 0)
        timed = bool(options.task_timeout_s)
        # `probed` has the tasks whose results differed between machines under `--verify`. With
        # `probe`, the worker looks for the cause.
        probe = stage.probed is not None and stage.probed.touches(bundle.lo, bundle.hi)
        self.post(
            wire.Run(
                bundle.number,
                bundle.stage,
                function.number,
                held.segment.first,
                bundle.lo,
                bundle.hi,
                bundle.attempt,
                path,
                timed,
                shared,
                threads=threads,
                probe=probe,
                checks_late=checks_late,
                stores_results=stores_results,
                seed=options.seed,
                expected_us=int(bundle.expected_s * 1e6),
                slow_us=bundle.slow_us,
            ),
            data,
        )

    def _arguments(
        self, bundle: Bundle, held: HeldSegment, spool: Spool
    ) -> tuple[str, bytes, bool]:
        """Choose how to pass a bundle's arguments, and return (path, data, is_shared_memory).

        Either the path names a file with the arguments, or the path is empty and the data has them.
        """
        body = held.body
        assert body is not None, f"the arguments of stage {bundle.stage} were not fetched"
        if not isinstance(body, FileSlice):
            return "", body, False
        if not body.whole:
            if body.length <= wire.INLINE_BYTES_MAX:
                return "", payloads.read(body), False
            # The arguments are only a part of a file, but the worker needs a whole file, so copy
            # them. The copy is kept for later bundles from the same segment.
            body = held.body = spool.own(body)
        # The script's shared memory can't be opened from the GPU sandbox, so copy it to a file.
        if self.kind.has_gpu_access and isinstance(body.file, SharedFile):
            body = held.body = spool.own(body)
        if not isinstance(body.file, SharedFile):
            return body.file.path, b"", False
        # The worker maps the shared memory until `unmapped`. `shared_bytes` keeps those bytes from
        # counting against its memory limit.
        body.file.readers += 1
        self.mapped_files[bundle.number] = body.file
        self.child.shared_bytes += body.length
        return body.file.name, b"", True

    def forget(self, function: int) -> None:
        """Tell the worker to discard the function with this number. No stage uses it any more."""
        if function in self._functions:
            self._functions.remove(function)
            self.post(wire.Forget(function))

    def close(self, bundle: Bundle) -> None:
        """Remove a bundle, because the worker has reported all of its tasks or has died."""
        if bundle.number == next(iter(self.bundles)):
            self.idle_since_s = trio.current_time()
        del self.bundles[bundle.number]

    def unmapped(self, number: int, clean: bool) -> None:
        """Release the shared memory that held the arguments of bundle `number`.

        `clean` is True if the worker has really unmapped the memory, so that it can be reused.
        """
        file = self.mapped_files.pop(number, None)
        if file is None:
            return
        if clean:
            self.child.shared_bytes -= file.size
        file.give_back(clean)

    def wait(self, blocked: bool) -> None:
        """Record that the running task has started or stopped waiting for calls of its own."""
        self.blocked = blocked
        if blocked:
            for number in list(self.bundles)[1:]:
                self.post(wire.Revoke(number))

    def adopt(self, spool: Spool, path: str) -> Payload | None:
        """Take ownership of a file that the worker has written as the body of a message.

        If the file can't be taken, the worker has violated the protocol: kill it and return None.
        """
        try:
            return spool.take(path)
        except OSError:
            self.end("broke the protocol")
            return None

    def may_blame_leak(
        self, bundle: Bundle, index: int, failure: wire.Failed | None = None
    ) -> bool:
        """Return True if a task may have run out of memory because earlier tasks leaked memory.

        `failure` is the error that the task raised, or None if the worker died while running it.
        """
        # A worker's first task has inherited no leak, and an overdue one was killed for its time.
        if (bundle.number, index) in (self._first_task, self._overdue):
            return False
        # The kernel refuses an allocation only if the task declares a memory limit. After such a
        # refusal, Python code raises an error, but C code often crashes. If a task with a limit
        # crashes, the cause may therefore be leaked memory.
        if failure is not None:
            is_refusal = (
                failure.type_name.endswith("MemoryError")
                or os.strerror(errno.ENOMEM) in failure.message
            )
            return is_refusal and self.memory_bytes > 0
        # `why` is the reason for which this peer has killed the process, or "" if it has not.
        if self.child.why:
            return self.child.why == "memory"
        # An unexplained SIGKILL may have come from the kernel's out-of-memory killer.
        return self.memory_bytes > 0 or self.child.status == -signal.SIGKILL

    def with_limit(self, failure: wire.Failed) -> wire.Failed:
        """Add the declared limit to the note of a task that was refused an allocation."""
        if not (self.memory_bytes and failure.type_name.endswith("MemoryError")):
            return failure
        text = (
            f"{failure.traceback.rstrip()}, which had asked for {format_limit(self.memory_bytes)} "
            f"of memory. Ask for more with {MEMORY_OPTION}\n"
        )
        return msgspec.structs.replace(failure, traceback=text)

    def death(self, bundle: Bundle, index: int) -> wire.Failed:
        """Build the failure message for the task that the worker was running when it died."""
        if self._overdue == (bundle.number, index):
            message = "the task ran longer than its time limit"
            stack = traceback_text(self.child.last_stack(), f"TaskTimeout: {message}")
            return wire.Failed(
                bundle.number, index, wire.TIMEOUT, "", message, stack, 0, final=False
            )
        if missed := self.child.missed:
            return wire.Failed(bundle.number, index, wire.UNSENT, "", missed, "", 0, final=False)
        status = self.child.status
        why = self.child.why
        how = why or (
            f"signal {-status}" if status is not None and status < 0 else f"exit status {status}"
        )
        kind = wire.DIED
        message = f"the worker process died while it ran the task ({how})"
        if why == "memory":
            kind = wire.MEMORY
            message = f"{OUT_OF_MEMORY}: {self.child.explain_memory()}"
        cause = self.child.cause if why else BY_STATUS.get(status, Cause.ERROR)
        return wire.Failed(bundle.number, index, kind, "", message, "", 0, final=False, cause=cause)
