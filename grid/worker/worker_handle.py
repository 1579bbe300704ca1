"""One worker process as its runner sees it: the bundles of tasks that it was given and has not
reported yet.

Rules: bundles are answered in the order in which they were given. A blocked worker, whose task
waits for calls of its own, uses no slot, and what it has not begun is asked back.
"""

from __future__ import annotations

import errno
import os
import signal
from typing import TYPE_CHECKING

import msgspec

from grid.ipc import wire
from grid.protocol.ranges import RangeSet
from grid.storage import payload as payloads
from grid.storage.payload import FileSlice, Payload, SharedFile, Spool
from grid.worker.processes.channel import ChildGone
from grid.worker.segment_store import HeldSegment, HeldStage

if TYPE_CHECKING:
    from grid.worker.processes.pool import Child


class Bundle(msgspec.Struct):
    """Tasks [lo, hi) given to a worker; [lo, at) are reported."""

    number: int
    stage: int
    lo: int
    hi: int
    at: int
    dropped: RangeSet | None = None
    """Of [lo, hi): settled elsewhere or cancelled, not to be run again."""


class WorkerHandle:
    """A worker process of one job."""

    def __init__(self, child: Child, token: int, gpu: bool = False) -> None:
        self.child = child
        self.gpu = gpu
        """It runs in the job's second sandbox, the one with the GPUs."""
        self.token = token
        """Names it in messages between peers."""
        self.bundles: dict[int, Bundle] = {}
        self.blocked = False
        self.gone = False
        self.retired = False
        """It was ended because of the state of its process. No task is to blame for its end."""
        self.has_nested_calls = False
        """Its tasks have made calls of their own."""
        self.cpus = 1
        self.memory_bytes = 0
        """What its task may use; 0: the peer's default."""
        self.lent: dict[int, SharedFile] = {}
        """Shared memory that it maps, by bundle."""
        self._functions: set[int] = set()
        self._first_task: tuple[int, int] | None = None
        """The bundle's number and the index of the first task that it was given."""

    @property
    def idle(self) -> bool:
        """Whether it has nothing to run."""
        return not self.bundles and not self.blocked and not self.gone

    @property
    def running(self) -> Bundle | None:
        """The bundle it works on."""
        return next(iter(self.bundles.values()), None)

    @property
    def slots(self) -> int:
        """How many slots it uses."""
        return 0 if self.blocked or not self.bundles else self.cpus

    def post(self, message: wire.ToChild, body: bytes = b"") -> None:
        """Send without waiting. Its credit and its few bundles bound what is under way."""
        try:
            self.child.post(message, body)
        except ChildGone:
            return  # the end of its frames tells

    def end(self, why: str) -> None:
        """Kill it. What it had is dealt with when its frames have ended."""
        self.gone = True
        self.child.kill(why)

    def retire(self) -> None:
        """Kill it, and have the tasks that it has not reported run again without a failure."""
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
    ) -> None:
        """Give it a bundle, whose tasks take `cpus` slots and may start `threads` threads.

        `checks_late` is passed on in `wire.Run`.
        """
        function, options = stage.function, stage.options
        if not self.bundles:
            self.cpus = cpus
            if self.memory_bytes != options.memory_bytes:
                self.memory_bytes = options.memory_bytes
                self.child.limit_memory(self.memory_bytes)
        self.child.reused = self._first_task is not None or bundle.hi - bundle.lo > 1
        self._first_task = self._first_task or (bundle.number, bundle.lo)
        self.bundles[bundle.number] = bundle
        if function.number not in self._functions:
            self._functions.add(function.number)
            assert function.body is not None
            self.post(wire.Function(function.number), payloads.read(function.body))
        path, data, shared = self._arguments(bundle, held, spool)
        attempt, timed = stage.attempts.get(bundle.lo, 0), bool(options.task_timeout_s)
        place = (
            bundle.number,
            bundle.stage,
            function.number,
            held.segment.first,
            bundle.lo,
            bundle.hi,
        )
        probe = stage.probed is not None and stage.probed.touches(bundle.lo, bundle.hi)
        self.post(
            wire.Run(
                *place,
                attempt,
                path,
                timed,
                shared,
                threads=threads,
                probe=probe,
                checks_late=checks_late,
            ),
            data,
        )

    def _arguments(
        self, bundle: Bundle, held: HeldSegment, spool: Spool
    ) -> tuple[str, bytes, bool]:
        """Return how it gets a segment: a path or bytes, and whether the file is shared memory."""
        body = held.body
        assert body is not None
        if not isinstance(body, FileSlice):
            return "", body, False
        if not body.whole:
            if body.length <= wire.INLINE_BYTES_MAX:
                return "", payloads.read(body), False
            body = held.body = spool.own(body)  # once: each run of a part of it would need a copy
        # the driver's memory can't be opened from another sandbox
        if self.gpu and isinstance(body.file, SharedFile):
            body = held.body = spool.own(body)
        if not isinstance(body.file, SharedFile):
            return body.file.path, b"", False
        body.file.lent += 1
        self.lent[bundle.number] = body.file
        self.child.shared_bytes += body.length
        return body.file.name, b"", True

    def forget(self, function: int) -> None:
        """No stage has the function of this number any more."""
        if function in self._functions:
            self._functions.remove(function)
            self.post(wire.Forget(function))

    def close(self, bundle: Bundle) -> None:
        """It has answered the bundle, or is gone."""
        del self.bundles[bundle.number]

    def unmapped(self, number: int, clean: bool) -> None:
        """It is through with shared memory. clean: it doesn't map it any more."""
        file = self.lent.pop(number, None)
        if file is None:
            return
        if clean:
            self.child.shared_bytes -= file.size
        file.give_back(clean)

    def wait(self, blocked: bool) -> None:
        """Its task began or ended a wait for calls of its own."""
        self.blocked = blocked
        if blocked:
            for number in list(self.bundles)[1:]:
                self.post(wire.Revoke(number))

    def adopt(self, spool: Spool, path: str) -> Payload | None:
        """Return the file that it named as a body. If there is none, end it and return None."""
        try:
            return spool.take(path)
        except OSError:
            self.end("broke the protocol")
            return None

    def may_blame_leak(
        self, bundle: Bundle, index: int, failure: wire.Failed | None = None
    ) -> bool:
        """Return True if a task may have run out of memory because earlier tasks left theirs
        behind.

        `failure` is what the task raised; None means that the worker died while it ran the task.
        """
        if (bundle.number, index) == self._first_task:
            return False
        # Allocations are refused only to tasks that name a size. C code often crashes when that
        # happens.
        if failure is not None:
            is_refusal = (
                failure.type_name.endswith("MemoryError")
                or os.strerror(errno.ENOMEM) in failure.message
            )
            return is_refusal and self.memory_bytes > 0
        if self.child.why:
            return self.child.why == "memory"
        # the kernel's OOM killer gives no reason
        return self.memory_bytes > 0 or self.child.status == -signal.SIGKILL

    def death(self, bundle: Bundle, index: int) -> wire.Failed:
        """Return the failure of the task that it ran when it ended."""
        status, why = self.child.status, self.child.why
        how = why or (
            f"signal {-status}" if status is not None and status < 0 else f"exit status {status}"
        )
        kind, message = {
            "timeout": (wire.TIMEOUT, "the task ran longer than its time limit"),
            "memory": (wire.MEMORY, "the task used more memory than its limit"),
        }.get(why, (wire.DIED, f"the worker process died while it ran the task ({how})"))
        return wire.Failed(bundle.number, index, kind, "", message, "", 0, False)
