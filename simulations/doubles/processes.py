"""Simulates the worker pool and its child processes in virtual time, without any real process.

A simulated child is a trio task in the pool's nursery. It exchanges the frames (messages) of
`grid.ipc.wire` with its peer, and every frame is encoded and decoded as on a socket.

- A child receives a frame at once, because a real child has a reader thread.
- The peer reads a child's frames by iterating over `frames`.
- A killed child dies immediately, and its exit is reported like that of a real process.
"""

from __future__ import annotations

import os
import random
import shutil
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

import msgspec
import trio

from grid.ipc import frames, wire
from grid.ipc.attempts import Cause
from grid.worker.processes.channel import ChildGone
from grid.worker.processes.environment import python_minor
from grid.worker.processes.fork_server import ForkServer, WorkerStartError
from grid.worker.processes.pool import with_root
from grid.worker.processes.spares import Spares

START_S = (0.003, 0.03)
"""The time to fork a process on an idle machine and on a busy one."""

Main = Callable[["SimChild", wire.Setup], Awaitable[int]]


class Died(Exception):
    """Raised to end the simulated process with this exit status."""

    def __init__(self, status: int) -> None:
        super().__init__(status)
        self.status = status


class SimChild:
    """One child process, with both the peer's interface to it (see `Child`) and its own side.

    The class has many attributes because it holds both ends of each pipe.
    """

    def __init__(
        self,
        role: str,
        rng: random.Random,
        slowness: Callable[[], float],
        broken: Callable[[Exception], None],
    ) -> None:
        self.role = role
        self.job = ""
        """The id of the child's job, in hex."""
        self.name = ""
        """The name of that job."""
        self.devices: tuple[str, ...] = ()
        self.cuda_devices: list[str] = []
        """The GPUs that the child may use."""
        self.rng = rng
        self.slowness = slowness
        self.pid = 0
        self.python = python_minor()
        self.exited = trio.Event()
        self.status: int | None = None
        self.why = self.missed = ""
        self.has_lost_events = False
        self.cause = Cause.ERROR
        self.root = ""
        self.memory_bytes_max = self.used_bytes = self.shared_bytes = self.charged_bytes = 0
        self.cell = (-1, 0)
        self.begun = -1
        self.recalled = (0, 0)
        self.task = (-1, -1, 0)
        self.closed = False
        self.stdout = self.stderr = -1
        self.inbox: Callable[[Any, bytes], None] = self._early
        self.broken = broken
        self.paused = False
        self._waiting: list[tuple[Any, bytes]] = []
        self._said: deque[tuple[Any, bytes]] = deque()
        self._news = trio.Event()
        self._resumed = trio.Event()
        self._scope = trio.CancelScope()

    # ---- the peer's side ----

    async def send(self, message: wire.ToChild, *bodies: wire.Buffer) -> None:
        """See `Child.send`."""
        self.post(message, *bodies)
        await trio.lowlevel.checkpoint()

    def post(self, message: wire.ToChild, *bodies: wire.Buffer) -> None:
        """See `Child.post`."""
        if self.exited.is_set() or self.closed:
            raise ChildGone
        body = b"".join(bodies)
        assert len(body) <= frames.BODY_BYTES_MAX
        try:
            self.inbox(
                wire.to_child_decoder.decode(frames.encode(message)[frames.PREFIX.size :]), body
            )
        # Report the error separately, because callers would mistake it for the child's exit.
        except Exception as error:
            self.broken(error)

    def _early(self, message: Any, body: bytes) -> None:
        self._waiting.append((message, body))

    def take_in(self, inbox: Callable[[Any, bytes], None]) -> None:
        """Pass all frames for the child to `inbox`, starting with those that already wait."""
        self.inbox = inbox
        waiting, self._waiting = self._waiting, []
        for message, body in waiting:
            inbox(message, body)

    @property
    def frames(self) -> SimChild:
        """See `Child.frames`."""
        return self

    def __aiter__(self) -> SimChild:
        return self

    async def __anext__(self) -> tuple[Any, bytes]:
        while True:
            if self._said:
                return self._said.popleft()
            if self.exited.is_set() or self.closed:
                self.close()
                raise StopAsyncIteration
            self._news = trio.Event()
            await self._news.wait()

    def progress(self) -> tuple[int, int]:
        """See `Child.progress`."""
        return self.cell

    def position(self) -> tuple[int, int]:
        """See `Child.position`."""
        return self.begun, self.cell[0]

    def recall(self, kept: int, last: int) -> None:
        """See `Child.recall`."""
        self.recalled = kept, last

    def running(self) -> tuple[int, int]:
        """See `Child.running`."""
        return self.task[:2]

    def rss_bytes(self) -> int:
        """Return 0, because a simulated child uses no memory."""
        return 0

    def limit_memory(self, size: int) -> None:
        """Do nothing, because a simulated child uses no memory."""

    def descendants(self) -> None:
        """Return None, because a simulated job runs no commands."""

    async def stack(self) -> list[Any]:
        """Return no threads, because a simulated child has none."""
        return []

    def has_descendants(self) -> bool:
        return False

    def last_stack(self) -> list[Any]:
        """Return no threads, because a simulated child has none."""
        return []

    def abort(self) -> None:
        """See `Child.abort`."""
        self.kill("timeout")

    def kill(self, reason: str = "killed") -> None:
        """See `Child.kill`."""
        if not self.exited.is_set():
            self.why = self.why or reason
            self.die(-9)

    def terminate(self, grace_s: float = 0.0) -> None:
        """Exit with 0 at SIGTERM, as Lightning does. That status must not count as a result."""
        self.why = self.why or "stopped"
        self.die(0)

    def pause(self) -> None:
        """Stop the child, as SIGSTOP does."""
        self.paused = True

    def resume(self) -> None:
        """Continue the child, as SIGCONT does."""
        self.paused = False
        self._resumed.set()
        self._resumed = trio.Event()

    def close(self) -> None:
        """See `Child.close`."""
        self.closed = True
        self._news.set()

    # ---- its own side ----

    def say(self, message: wire.FromChild, body: bytes = b"") -> None:
        """Send a frame to the peer."""
        if not self.exited.is_set():
            self._said.append(
                (wire.from_child_decoder.decode(frames.encode(message)[frames.PREFIX.size :]), body)
            )
            self._news.set()

    def write(self, fd: int, data: bytes) -> None:
        """Write to the child's stdout (1) or stderr (2), which are pipes from the peer."""
        pipe = self.stdout if fd == 1 else self.stderr
        if pipe >= 0 and not self.exited.is_set():
            try:
                assert os.write(pipe, data) == len(data)
            # The peer has closed the pipe, which would end a real process too.
            except BrokenPipeError:
                self.die(1)

    async def work(self, seconds: float) -> None:
        """Spend `seconds` of virtual time, scaled by the machine's slowness."""
        await trio.sleep(seconds * self.slowness())
        await self.gate()

    async def gate(self) -> None:
        """Wait while the child is paused."""
        while self.paused:
            await self._resumed.wait()

    def die(self, status: int) -> None:
        """End the simulated process with this exit status."""
        if self.exited.is_set():
            return
        self.status = status
        for pipe in (self.stdout, self.stderr):
            if pipe >= 0:
                os.close(pipe)
        self.stdout = self.stderr = -1
        self.exited.set()
        self._news.set()
        self._scope.cancel()

    async def run(self, main: Main, setup: wire.Setup) -> None:
        """Run the simulated process until it ends."""
        status = -9
        try:
            with self._scope:
                try:
                    status = await main(self, setup)
                except Died as death:
                    status = death.status
        finally:
            self.die(status)


class SimProcesses:
    """One job's processes: the interface of `grid.worker.processes.pool.JobProcesses`."""

    def __init__(self, pool: SimPool, setup: wire.Setup, nursery: trio.Nursery) -> None:
        self.children: list[SimChild] = []
        self._pool = pool
        self._setup = setup
        self._nursery = nursery
        self._closed = False

    async def start_worker(self, gpu: bool = False, devices: tuple[str, ...] = ()) -> SimChild:
        """See `JobProcesses.start_worker`."""
        child = await self._start("worker", self._setup, -1, -1)
        child.devices = devices
        if devices:
            self._pool.leased()
        return child

    async def require(self, programs: object) -> None:
        """Do nothing, because every simulated machine has the programs of all commands."""

    async def start_driver(
        self,
        setup: wire.Setup,
        *,
        stdin: int | None,
        stdout: int,
        stderr: int,
        devices: tuple[str, ...] = (),
        memory_bytes_max: int | None = None,
    ) -> SimChild:
        """See `JobProcesses.start_driver`."""
        child = await self._start("driver", setup, os.dup(stdout), os.dup(stderr))
        child.devices = devices
        return child

    async def _start(self, role: str, setup: wire.Setup, stdout: int, stderr: int) -> SimChild:
        pool = self._pool
        pool.before(role)
        child = SimChild(role, random.Random(pool.rng.random()), pool.slowness, pool.broken)
        child.stdout, child.stderr = stdout, stderr
        try:
            await trio.sleep(pool.rng.uniform(*START_S))
            if self._closed:
                raise WorkerStartError("the job's processes are closed")
        except BaseException:
            child.die(-9)
            raise
        pool.started += 1
        child.pid, child.job, child.name = pool.started, setup.job, setup.job_name
        self.children.append(child)
        if role == "driver":
            setup = with_root(setup, f"driver-{child.pid}")
            if setup.base_snapshot:
                shutil.copytree(setup.base_snapshot, setup.code)
            child.root = setup.code
        self._nursery.start_soon(self._run, child, msgspec.structs.replace(setup, role=role))
        return child

    async def _run(self, child: SimChild, setup: wire.Setup) -> None:
        try:
            await child.run(self._pool.mains[child.role], setup)
        # A real process would end with a traceback, for example on input that it can't read.
        except Exception as error:
            self._pool.broken(error)
        finally:
            self.children.remove(child)

    async def aclose(self) -> None:
        """See `JobProcesses.aclose`."""
        self._closed = True
        for child in list(self.children):
            child.kill("closed")
        self._pool.forget(self)
        await trio.lowlevel.checkpoint()


class SimPool:
    """A simulated `grid.worker.processes.pool.WorkerPool`.

    `mains` has the main function for each role of process. `broken` is called with the error when a
    child can't handle a frame.
    """

    def __init__(
        self,
        rng: random.Random,
        mains: Mapping[str, Main],
        slowness: Callable[[], float],
        broken: Callable[[Exception], None],
        before: Callable[[str], None],
        leased: Callable[[], None],
    ) -> None:
        self.spares = Spares(ForkServer.start, is_wanted=False)
        """These are never run, so there is no spare."""
        self.broken = broken
        self.rng = rng
        self.mains = mains
        self.slowness = slowness
        self.started = 0
        self.before = before
        """A hook before the steps "workspace", "worker" and "driver". It raises if one fails."""
        self.leased = leased
        """Called when a worker with GPUs has started."""
        self._jobs: list[SimProcesses] = []
        self._nursery: trio.Nursery | None = None

    async def run(
        self, *_: object, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """See `WorkerPool.run`. Simulated processes are not measured, and have no spares."""
        async with trio.open_nursery() as self._nursery:
            try:
                task_status.started()
                await trio.sleep_forever()
            finally:
                for child in self.children():
                    child.kill("closed")
                self._nursery.cancel_scope.cancel()

    def reconfigure(self, memory_bytes: int, worker_bytes_max: int, keeps_spares: bool) -> None:
        """Do nothing, because simulated processes use no memory and start without spares."""

    async def open_job(
        self,
        *,
        setup: wire.Setup,
        environment: Any = None,
        memory_bytes_max: int | None = None,
        sandbox_spec: None = None,
        spare: None = None,
        gpu_variables: object = None,
    ) -> SimProcesses:
        """See `WorkerPool.open_job`."""
        if self._nursery is None:
            raise WorkerStartError("the worker pool is not running")
        self.before("workspace")
        job = SimProcesses(self, setup, self._nursery)
        self._jobs.append(job)
        await trio.sleep(self.rng.uniform(*START_S))
        return job

    def children(self) -> list[SimChild]:
        """Return all children that are alive."""
        return [child for job in self._jobs for child in job.children]

    def forget(self, job: SimProcesses) -> None:
        """Forget the processes of a job that has closed."""
        if job in self._jobs:
            self._jobs.remove(job)
