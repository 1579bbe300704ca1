"""Starts and owns all worker and driver processes on this machine, and limits their memory.

A worker runs a job's tasks, and the driver runs its script. Both are called children here. The
peer has one `WorkerPool`, which has a `JobProcesses` for each job. A job's children are forked by
its fork server, a process that has already imported what they need. Cancelling
`WorkerPool.run` kills them all.

A *spare* is a fork server that was started before any job needed it, so that a job starts sooner.

Memory is limited in two places. `WorkerPool._watch_memory` kills single children that exceed their
own limit or endanger the machine. A sandbox with limits also has a `Watch`, which enforces them on
the job as a whole, and kills all of its children if one is exceeded.

A sandbox's devices can't change after it starts. If a job's tasks ask for a GPU later, the job
therefore gets a second fork server, in a second sandbox with the same folder. The two sandboxes
share one set of resource limits.
"""

from __future__ import annotations

import contextlib
import functools
import math
import os
import shutil
import signal
import socket
import time
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Final

import msgspec
import trio

from dht.supervision import Supervisor, contained
from grid.ipc import masking, wire
from grid.ipc.advice import objection
from grid.ipc.phrases import command
from grid.platform import capacity, descriptors, executables, nvidia, progress, resources
from grid.platform.host import BOOT_CLOCK
from grid.worker.child import orders
from grid.worker.processes import bytecode, placeholder_folders
from grid.worker.processes.channel import ChildGone, shared_cell
from grid.worker.processes.environment import Environment
from grid.worker.processes.fork_server import (
    CHANNEL_BUFFER_BYTES,
    RETRY_HINT,
    STUCK_HINT,
    ForkServer,
    WorkerStartError,
    while_progressing,
)
from grid.worker.processes.installation import replaced_note
from grid.worker.processes.low_priority import keep_low
from grid.worker.processes.process import Child
from grid.worker.processes.sandbox_spec import SandboxSpec
from grid.worker.processes.shell_server import ShellServer
from grid.worker.processes.spares import Kind, SpareKinds, Spares, without_sandbox
from grid.worker.processes.stacks import StackFile
from grid.worker.processes.watch import POLL_S, LimitError, Watch, next_poll, shrink
from grid.worker.sandbox import overlay, visible
from grid.worker.sharing import memory

__all__ = ["Child", "ChildGone", "JobProcesses", "WorkerPool", "WorkerStartError"]

RECOUNT_S_MAX: Final = 5.0
"""The time for which an exact measurement of a child is trusted (see `Child.recount`)."""
GROWTH_BYTES_MIN: Final = 1 << 20
"""Children that have grown by more than this since the last measurement are measured again soon."""
AVAILABLE_SHARE_MIN: Final = 0.04
"""The fraction of the machine's memory that must stay available. If stopping tasks doesn't free
that much, the pool kills the largest child, because the kernel might otherwise kill the peer.
"""
RELIEF_S: Final = 1.0
"""The pause between two kills for lack of memory, which lets the first one take effect."""
FILLS_MAX: Final = 1 << 14
"""The limit on a job's threads that wait for stubs. Beyond it, its processes are killed.

A stub is a placeholder for a file that is downloaded (filled) when a process first opens it.
"""
FORKS_MAX: Final = 4
"""The number of a job's forks that may be under way. Each has descriptors in transit, and the
kernel counts those of all of a user's processes against the sender's limit on open files.
"""
MISSED_CHARS_MAX: Final = 4096
"""A child's message about an unsent file is cut to this length, because it isn't trusted."""
STRICT_JOBS_MAX: Final = 256
GUEST_LOOK_S: Final = 0.25
"""The interval at which a shell beside a task checks whether that task has ended."""

GpuVariables = Callable[[tuple[str, ...], bool], dict[str, str]]
"""Returns the variables which assign GPUs to a new process. It takes the process's leased devices,
and whether the process is for tasks that have asked for a GPU.
"""


class WorkerPool:
    """The owner of all jobs' processes on this machine."""

    def __init__(self, *, keeps_spares: bool = True) -> None:
        self.offer_bytes = capacity.memory_bytes()
        """The memory that all workers together may use. A peer with `--memory` assigns it."""
        self.spares = Spares(self.start_server, keeps_spares)
        self._compiled = False
        """True once the first sandbox has made us compile missing bytecode in the background."""
        self._recounted_s = 0.0
        """The time at which the children's exact measurements were last discarded."""
        self._in_thread = functools.partial(
            trio.to_thread.run_sync, abandon_on_cancel=True, limiter=trio.CapacityLimiter(4)
        )
        self._jobs: set[JobProcesses] = set()
        self.spare_placeholders = placeholder_folders.Spares()
        self.strict_jobs: deque[str] = deque(maxlen=STRICT_JOBS_MAX)
        """The jobs that have lost events here (see `grid.worker.child.placeholders`)."""
        self._nursery: trio.Nursery | None = None
        self._parts: Supervisor
        """Runs the pool's background tasks. `run` creates it."""

    async def run(
        self,
        on_measured: Callable[[int, int], int] = lambda total, available: 0,
        spare_kinds: SpareKinds = without_sandbox,
        *,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Run the pool until cancelled, and then kill all of its processes.

        `on_measured` is called after each measurement of the children, with the machine's total and
        available memory. It returns the bytes that it is about to free (see `Slots.measured`).
        """
        async with trio.open_nursery() as self._nursery:
            try:
                self._parts = Supervisor(self._nursery)
                self._parts.keep(self.spares.run, spare_kinds)
                self._parts.keep(self._watch_memory, on_measured)
                task_status.started()
                await trio.sleep_forever()
            finally:
                self._nursery.cancel_scope.cancel()

    async def open_job(
        self,
        *,
        setup: wire.Setup,
        environment: Environment | None = None,
        memory_bytes_max: int | None = None,
        sandbox_spec: SandboxSpec | None = None,
        spare: ForkServer | None = None,
        gpu_variables: GpuVariables = lambda leased, asked: {},
    ) -> JobProcesses:
        """Start a job's fork server, and return the object that starts the job's processes.

        `setup` is the first message to each worker. Without an `environment`, the job has only the
        standard library. `memory_bytes_max` is one slot's share of the machine's `--memory`.
        `sandbox_spec` describes the sandbox, and `spare` is a fork server that is already running
        in that sandbox.

        Raises WorkerStartError if the fork server can't start.
        """
        if self._nursery is None:
            raise WorkerStartError("the worker pool is not running")
        environment = environment or Environment.bare()
        # Without a sandbox, the pool's own spare will do for a job without packages.
        if sandbox_spec is None and spare is None and environment == Environment.bare():
            spare = self.spares.take(Kind(None))
        # A running sandbox can't gain or lose access to GPUs.
        has_gpu = bool(sandbox_spec and sandbox_spec.gpu)
        if spare is not None and (has_gpu or spare.environment != environment):
            spare.close()
            await spare.gone.wait()
            spare = None
        job = JobProcesses(
            self, setup, environment, memory_bytes_max or 0, sandbox_spec, spare, gpu_variables
        )
        self._jobs.add(job)
        # Enforce the limits from the start, because a job's packages can run code while its fork
        # server is starting.
        self._parts.start_soon(job.watch)
        try:
            await self._nursery.start(job.run)
        except BaseException:
            self._jobs.discard(job)
            raise
        return job

    def reconfigure(self, offer_bytes: int, share_bytes: int, keeps_spares: bool) -> None:
        """Follow a change of the machine's settings. See `JobProcesses.allow_memory`."""
        self.spares.renew(keeps_spares)
        self.offer_bytes = offer_bytes or capacity.memory_bytes()
        for job in self._jobs:
            job.allow_memory(offer_bytes, share_bytes)

    def children(self) -> list[Child]:
        """Return the running children of all jobs."""
        return [child for job in self._jobs for child in job.children]

    def sites_of(self, job: str) -> list[str]:
        """Return the folders of a running job's packages."""
        return [site for each in self._jobs if each.job == job for site in each.environment.sites]

    def start_server(
        self, environment: Environment, sandbox_spec: SandboxSpec | None = None
    ) -> ForkServer:
        """Start a fork server, which runs in the pool's nursery. Raises WorkerStartError."""
        server = ForkServer.start(environment, sandbox_spec)
        self._parts.start_soon(server.run)
        if sandbox_spec is not None and not self._compiled:
            self._compiled = True
            self._parts.start_soon(bytecode.compile_missing)
        return server

    def forget(self, job: JobProcesses) -> None:
        """Remove a job whose processes have all exited."""
        self._jobs.discard(job)
        self.spares.job_ended.set()

    async def _watch_memory(self, on_measured: Callable[[int, int], int]) -> None:
        """Kill each child that exceeds its memory limit.

        If the machine itself runs short of memory, and `on_measured` can't make room, kill the
        largest child.

        Each round has these steps:

        1. Measure all children cheaply, which counts shared pages several times. Measure those
           exactly that then seem to be over a limit, and kill the ones that really are.
        2. Compute `room_bytes`, the distance to the nearest overall limit. It only sets the time
           of the next round, and 0 means as soon as possible.
        3. Let `on_measured` stop tasks. The memory that it is about to free counts as available.
        4. If too little is available even so, kill one child.
        """
        # A container or a batch system may allow less than the machine has.
        total_bytes = min(resources.machine_bytes()[0], capacity.memory_bytes())
        killed_at_s = -RELIEF_S
        room_bytes = 0
        used_bytes = 0
        while True:
            # The less room is left below the limits, the sooner the next measurement comes.
            await next_poll(room_bytes)
            began_s = trio.current_time()
            children = self.children()
            for child in children:
                child.measure()
                child.limit_guest()
            await self._recount(children, total_bytes)
            for child in children:
                if child.exceeds():
                    child.kill("memory")
            now = trio.current_time()
            children = self.children()
            # `charged_bytes` is the part of a child's measured memory that counts against limits.
            # `machine_bytes` returns the machine's total and available memory.
            previous_bytes = used_bytes
            used_bytes = sum(child.charged_bytes for child in children)
            available_bytes = min(resources.machine_bytes()[1], total_bytes - used_bytes)
            room_bytes = min(available_bytes, self.offer_bytes - used_bytes)
            # Setting `room_bytes` to 0 brings the next round forward. The job's trace needs many
            # samples of memory that grows. A task with a declared limit (`memory_bytes_max`) needs
            # them too, because `room_bytes` doesn't reflect that limit.
            if used_bytes - previous_bytes > GROWTH_BYTES_MIN or any(
                each.memory_bytes_max for each in children
            ):
                room_bytes = 0
            releasing_bytes = on_measured(total_bytes, available_bytes)
            available_bytes += releasing_bytes
            if (
                children
                and available_bytes < AVAILABLE_SHARE_MIN * total_bytes
                and now - killed_at_s > RELIEF_S
            ):
                killed_at_s = now
                # Spare the driver if possible. Tasks can run again, but the job depends on it.
                largest = max(children, key=lambda each: (each.role != "driver", each.used_bytes))
                largest.kill("memory")
            # Wait 20 times as long as the measurement took, up to `RELIEF_S`, which keeps its cost
            # near 5 %. Don't wait while memory is being freed, since other tasks may keep growing.
            if not releasing_bytes:
                await trio.sleep(max(0.0, min(20 * (now - began_s), RELIEF_S) - POLL_S))

    async def _recount(self, children: list[Child], total_bytes: int) -> None:
        """Measure those children exactly that seem to be over a limit, alone or together.

        The exact measurement is slow. It finds `overcount_bytes`, the shared pages that the cheap
        one counts too often. That correction is kept for up to `RECOUNT_S_MAX`.
        """
        if trio.current_time() - self._recounted_s > RECOUNT_S_MAX:
            self._recounted_s = trio.current_time()
            for child in children:
                child.overcount_bytes = 0
        used_bytes = sum(child.charged_bytes for child in children)
        # `memory.AVAILABLE_SHARE_MIN` is the level at which tasks are stopped. It is reached before
        # this module's `AVAILABLE_SHARE_MIN`, at which a child is killed.
        is_short = used_bytes > min(
            self.offer_bytes, (1 - memory.AVAILABLE_SHARE_MIN) * total_bytes
        )
        async with trio.open_nursery() as nursery:
            for child in children:
                if is_short or child.exceeds():
                    nursery.start_soon(self._in_thread, child.recount)


class JobProcesses:
    """The processes of one job on this machine. Create it with `WorkerPool.open_job`."""

    def __init__(
        self,
        pool: WorkerPool,
        setup: wire.Setup,
        environment: Environment,
        share_bytes: int,
        sandbox_spec: SandboxSpec | None,
        spare: ForkServer | None,
        gpu_variables: GpuVariables,
    ) -> None:
        self._sandbox_spec = sandbox_spec
        self._spare = spare
        self.job = setup.job
        self.environment = environment
        self.children: list[Child] = []
        """The job's running workers, its driver, and the shell servers beside them."""
        self._children_to_close: list[Child] = []
        """The children whose sockets may still be open, including those that have exited."""
        self._pool = pool
        self.setup = setup
        self._gpu_variables = gpu_variables
        self.on_exceeded: Callable[[LimitError], None] = lambda error: None
        """Called when the job is killed for exceeding a limit. No process starts after that.

        `open_workspace` assigns it, and `Workspace.lead` replaces it.
        """
        self.relieve: Callable[[int], bool] = lambda size: False
        """A callback that frees this many bytes of the job's memory (see `Throttle.relieve`).

        `open_workspace` assigns it, because the runner is built on this object.
        """
        self.fill: Callable[[Path, bool], Awaitable[None]] | None = None
        """A callback that fills a stub, or closes the workspace (see `Filler.fill`).

        `open_workspace` assigns it, because the filler needs the runner.
        """
        self._pending_fills = 0
        self._expiry: orders.Expire | None = None
        """The latest deadline from `expire_after`. A new fork server must be told of it too."""
        self._exceeded = ""
        """The message about the limit that the job has exceeded, or ""."""
        self._watch = (
            Watch(sandbox_spec.limits, self, sandbox_spec.folder, lambda size: self.relieve(size))
            if sandbox_spec and sandbox_spec.limits
            else None
        )
        self._watch_scope = trio.CancelScope()
        self._started_children = 0
        self._removals = trio.CapacityLimiter(1)
        """Lets one thread at a time delete the folders of workers that have exited."""
        # This is one slot's share of the machine's `--memory`, or 0 without that option.
        self._memory_bytes_max = share_bytes
        self._servers: dict[bool, ForkServer] = {}
        """The job's normal fork server (key False), and its GPU server (key True) if it has one."""
        self._server_lock = trio.Lock()
        self._guest_lock = trio.Lock()
        self.placeholders: placeholder_folders.PlaceholderFolders | None = None
        """`open_workspace` assigns this if the job has a listing of unsent files."""
        self._forks = trio.CapacityLimiter(FORKS_MAX)
        self._worker_starts = trio.CapacityLimiter(capacity.cpus())
        """If more workers than cores started at once, all would be ready only with the last."""
        self._closing = trio.Event()
        self._closed = trio.Event()
        self._nursery: trio.Nursery | None = None

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Start the fork server, and clean up after `aclose`. The pool runs this method."""
        try:
            await self._ready_server()
            # An unexpected error here ends only this job's processes, and the job sees them exit.
            with contained("the communication with a job's processes"):
                async with trio.open_nursery() as self._nursery:
                    task_status.started()
                    try:
                        await self._closing.wait()
                    finally:
                        # Set `_closing` before the nursery closes. Otherwise `_on_exit` could try
                        # to start a trio task in the closed nursery.
                        self._closing.set()
                    self._nursery.cancel_scope.cancel()
        finally:
            self._closing.set()
            for server in list(self._servers.values()):
                server.close()
                with trio.CancelScope(shield=True):
                    await server.gone.wait()
            for child in self._children_to_close:
                child.close()
                child.printed = lambda message, data: None
            # The callbacks are reset because their references would otherwise keep all of the job's
            # data in memory.
            self.relieve = lambda size: False
            self.on_exceeded = lambda error: None
            self.fill = None
            self._watch_scope.cancel()
            self._pool.forget(self)
            self._closed.set()

    async def watch(self) -> None:
        """Enforce the sandbox's limits until the job's processes are gone. The pool runs this."""

        def exceeded(error: LimitError) -> None:
            self._exceeded = str(error)
            for child in self.children:
                child.kill(self._exceeded, error.cause)
            self.on_exceeded(error)

        if self._watch is not None:
            with self._watch_scope:
                await self._watch.run(exceeded)
        if self._exceeded:
            await self._closed.wait()
            # The job may have made the peer itself grow, so return freed memory to the system.
            await shrink()

    @property
    def pids(self) -> list[int]:
        """The process id of each running fork server. For a server in a sandbox, this is the id of
        the process that runs the sandbox.
        """
        return [server.pid for server in self._servers.values() if not server.gone.is_set()]

    def allow_memory(self, offer_bytes: int, share_bytes: int) -> None:
        """Set the memory that the machine offers the job, and one slot's share. Zero means none.

        A lower limit applies only to new workers, because it could kill what is already running.
        """
        self._memory_bytes_max = share_bytes
        if self._watch is not None:
            self._watch.raise_memory(offer_bytes)
        for child in self.children:
            if child.role == "worker":
                child.offer_bytes = max(child.offer_bytes, self._pool.offer_bytes)

    def expire_after(self, seconds: float) -> None:
        """Have the fork servers kill the job's processes then, unless this is called again."""
        self._expiry = orders.Expire(time.clock_gettime(BOOT_CLOCK) + seconds)
        for server in self._servers.values():
            server.send(self._expiry)

    async def require(self, programs: tuple[str, ...]) -> None:
        """Raise WorkerStartError unless the job's processes can run each of these programs.

        The first entry may name a platform instead, such as "compiled for Linux x86_64". Only that
        platform is checked then.
        """
        if programs and programs[0].startswith(executables.PLATFORM_MARK):
            if why := executables.why_foreign(programs[0]):
                raise WorkerStartError(why)
            return
        path = self.setup.env.get("PATH", os.defpath)
        if missing := await (await self._ready_server()).missing(programs, path):
            raise WorkerStartError(await trio.to_thread.run_sync(_why_missing, missing[0], path))

    async def start_worker(self, gpu: bool = False, devices: tuple[str, ...] = ()) -> Child:
        """Fork a worker, and return it once it is ready. Raises WorkerStartError.

        `gpu` gives the worker access to GPUs that the job's other processes lack. In a sandboxed
        job, it selects the GPU sandbox, which starts with its first worker. If `devices` are given,
        the worker's tasks see only those GPUs.
        """
        async with self._worker_starts:
            return await self._start("worker", self.setup, {}, self._memory_bytes_max, gpu, devices)

    async def start_driver(
        self,
        setup: wire.Setup,
        *,
        stdin: int | None,
        stdout: int,
        stderr: int,
        devices: tuple[str, ...] = (),
    ) -> Child:
        """Fork the driver with these standard streams, which the caller must still close.

        `devices` are the GPUs that are reserved for it. Raises WorkerStartError if it can't start.
        """
        fds = {"stdout": stdout, "stderr": stderr} | ({} if stdin is None else {"stdin": stdin})
        return await self._start("driver", setup, fds, 0, bool(devices), devices)

    async def shell_beside(self, child: Child, is_running: Callable[[], object]) -> ShellServer:
        """Return the shell server for a child's folder and GPUs. Raises WorkerStartError.

        If there is none, it is started, and lives until the child exits or `is_running` says no.
        """

        async def evict(guest: Child) -> None:
            while is_running() and not (child.exited.is_set() or guest.exited.is_set()):
                with trio.move_on_after(GUEST_LOOK_S):
                    await guest.exited.wait()
            guest.kill()
            guest.close()

        async with self._guest_lock:
            if child.shell is None and (child.guest is None or child.guest.closed):
                child.guest = await child.start_guest()
                assert self._nursery is not None
                self._nursery.start_soon(evict, child.guest)
        server = (child.guest or child).shell
        assert server is not None
        return server

    async def aclose(self) -> None:
        """Kill all the job's processes and wait until they are gone. Idempotent."""
        self._closing.set()
        await self._closed.wait()

    async def _ready_server(self, gpu: bool = False) -> ForkServer:
        """Return the job's fork server, starting a new one if there is none or it has died."""
        async with self._server_lock:
            if self._exceeded:
                raise WorkerStartError(self._exceeded)
            if gpu in self._servers and not self._servers[gpu].gone.is_set():
                return self._servers[gpu]
            if self._closing.is_set():
                raise WorkerStartError("the job's processes are closed")
            # A spare is a fork server that was started in advance. Only the first call of this
            # method can get the spare. That call never asks for the GPU sandbox, so the spare is of
            # the right kind.
            if self._spare is not None:
                self._servers[gpu], self._spare = self._spare, None
                # If the spare has died in the meantime, fall through and start a new server.
                with contextlib.suppress(WorkerStartError):
                    return await self._prepare_server(self._servers[gpu])
            sandbox_spec = self._sandbox_spec
            if gpu and sandbox_spec:
                sandbox_spec = replace(sandbox_spec, gpu=True)
            if sandbox_spec is not None and sandbox_spec.gpu:
                await trio.to_thread.run_sync(nvidia.create_devices, abandon_on_cancel=True)
                if self._closing.is_set():
                    raise WorkerStartError("the job's processes are closed")
            self._servers[gpu] = self._pool.start_server(self.environment, sandbox_spec)
            return await self._prepare_server(self._servers[gpu])

    async def _prepare_server(self, server: ForkServer) -> ForkServer:
        """Wait until the server is ready, and apply the kernel's resource limits to it."""
        await server.wait_ready()
        server.on_fill = functools.partial(self._on_fill, server)
        if self._expiry is not None:
            server.send(self._expiry)
        if self._watch is not None:
            await self._watch.confine()
        return server

    def _on_fill(self, server: ForkServer, report: orders.Fill) -> None:
        """Download the file that a paused process is opening, and then let the process continue."""

        async def answer(fill: Callable[[Path, bool], Awaitable[None]]) -> None:
            await fill(Path(os.fsdecode(report.path)), report.keeps_inode)
            self._pending_fills -= 1
            server.send(orders.Filled(report.number))

        self._pending_fills += 1
        if (
            self._nursery
            and self.fill
            and self._pending_fills <= FILLS_MAX
            and not self._closing.is_set()
        ):
            self._nursery.start_soon(answer, self.fill)
        else:
            # Nobody will download the file, so the process would stay paused for ever.
            server.close()

    async def _start(
        self,
        role: str,
        setup: wire.Setup,
        fds: Mapping[str, int],
        share_bytes: int,
        gpu: bool = False,
        devices: tuple[str, ...] = (),
    ) -> Child:
        """Fork a worker or a driver, and return it once it is ready. Raises WorkerStartError.

        `fds` has its standard streams by name. See `start_worker` for `gpu` and `devices`.
        """
        # Choose the GPUs, the fork server and the child's folder. Without a sandbox, the normal
        # fork server can reach the GPUs too.
        setup = msgspec.structs.replace(
            setup,
            role=role,
            pinned=self._gpu_variables(devices, gpu),
            is_strict=setup.is_strict or self.job in self._pool.strict_jobs,
        )
        server = await self._ready_server(gpu and self._sandbox_spec is not None)
        self._started_children += 1
        setup = with_root(setup, f"{role}-{self._started_children}")
        child = await self._fork(server, role, setup, fds, share_bytes)
        child.start_guest = functools.partial(self._fork, server, "shell", setup, {}, 0)
        return child

    async def _fork(
        self,
        server: ForkServer,
        role: str,
        setup: wire.Setup,
        fds: Mapping[str, int],
        share_bytes: int,
    ) -> Child:
        """Have `server` fork a child, and return it once it is ready. Raises WorkerStartError."""
        assert self._nursery is not None, f"a {role} was started before its job was opened"
        async with self._forks, _open_child(role, fds) as (child, child_fds, pipes):
            if role == "shell" or (role == "worker" and setup.is_shell):
                child.shell = ShellServer()
                child_fds["stdin"] = child.shell.far_end.fileno()
            if len(self._pool.children()) >= descriptors.children_max():
                raise WorkerStartError(
                    f"the limit of {descriptors.limit()} open files allows no further {role}: "
                    f"{descriptors.ADVICE}"
                )
            if role != "shell":
                await self._prepare_folder(server, setup)
                child.stack_file = StackFile(setup, self.setup.code)
                child_fds["stack"] = child.stack_file.fd
            number, pid = await server.fork(
                role,
                child_fds,
                share_bytes,
                functools.partial(self._on_exit, child),
            )
            # The job was closed during the fork. The new child is killed with its fork server.
            if self._closing.is_set():
                raise WorkerStartError("the job's processes are closed")
            # `setup.code` is the child's own folder by now, and `self.setup.code` is the original.
            child.root = setup.code
            child.machine = setup.name
            child.cuda_devices = [*filter(None, setup.pinned.get(nvidia.VISIBLE, "").split(","))]
            child.share_bytes = share_bytes
            terminate = functools.partial(server.terminate, number)
            child.on_fork(pid, functools.partial(server.kill, number), terminate)
            # Drop the closed ones, so that the list doesn't grow with every worker that ever ran.
            self._children_to_close = [
                other for other in self._children_to_close if not other.closed
            ] + [child]
            # The exit may have been reported during the fork. Nothing would then remove the child.
            if not child.exited.is_set():
                self.children.append(child)
            child.masked_stderr = masking.MaskedStream(
                masking.secret_forms(setup.env, setup.sealed)
            )
            for pipe in pipes:
                self._nursery.start_soon(child.drain, pipe)
            pipes.clear()  # `drain` owns the pipes, so `_open_child` must not close them.
            self._nursery.start_soon(child.write)
            # The driver keeps the normal priority, because all machines may be waiting for it.
            if role != "driver":
                keep_low(self._nursery, pid, child.exited)
                child.offer_bytes = self._pool.offer_bytes
        try:
            await self._handshake(
                child, msgspec.structs.replace(setup, role=role, sandbox=server.sandbox_info)
            )
        except BaseException:
            child.kill("start")
            child.close()
            raise
        return child

    async def _prepare_folder(self, server: ForkServer, setup: wire.Setup) -> None:
        """Begin a new child's copy of the job's folder, as an overlay where that is possible."""
        has_overlay = overlay.is_possible(setup)
        layers: list[str] = []
        if (folders := self.placeholders) is not None:
            file_bytes_max = self._watch.file_bytes_max if self._watch else math.inf
            await folders.prepare(setup, file_bytes_max, has_overlay=has_overlay)
            with contextlib.suppress(OSError):
                layers = await folders.layers(setup) if has_overlay else []
        if has_overlay:
            await overlay.mount(server.pid, setup, layers)

    async def _handshake(self, child: Child, setup: wire.Setup) -> None:
        """Send the setup, and wait for the child's `Ready` message. Raises WorkerStartError."""
        output = bytearray()
        child.printed = lambda message, data: output.extend(data)

        async def greet() -> None:
            with contextlib.suppress(ChildGone):
                child.post(setup)
                async for message, _ in child.frames:
                    if isinstance(message, wire.Ready):
                        child.python = message.python
                        return

        if not await while_progressing(child.pid, greet):
            raise WorkerStartError(
                f"a {child.role} of the job did not start: it {progress.STUCK}. {STUCK_HINT}"
            )
        # `greet` also returns if the child exits. Only `Ready` sets the version.
        if child.python:
            return
        lines = output.decode(errors="replace").strip().splitlines()
        last = f": {lines[-1]}" if lines else ""
        raise WorkerStartError(
            f"a {child.role} of the job exited during startup{last}"
            + (replaced_note() or f". {RETRY_HINT}")
        )

    def _on_exit(self, child: Child, report: orders.Exited | None) -> None:
        with contextlib.suppress(ValueError):
            self.children.remove(child)
        status = report.status if report else None
        if report and report.missed:
            child.missed = report.missed[:MISSED_CHARS_MAX]
            child.why = child.why or "unsent"
        elif report and report.has_lost_events:
            child.has_lost_events = True
            child.why = child.why or "unwatched"
            self._pool.strict_jobs.append(self.job)
        # `why` is empty unless the peer has killed the child. Any other SIGKILL may come from the
        # memory limit of the job's cgroup, and `take_oom_kill` tells whether it does.
        is_unexplained = child.role == "worker" and status == -signal.SIGKILL and not child.why
        if is_unexplained and self._watch is not None and self._watch.take_oom_kill():
            child.why = "memory"
        child.on_exit(status)
        if (
            child.role == "worker"
            and child.root
            and self._nursery is not None
            and not self._closing.is_set()
        ):
            # Delete the worker's folder. Closing the job does not wait for this thread, because the
            # job's other processes could keep the deletion from finishing by adding files.
            in_thread = functools.partial(
                trio.to_thread.run_sync, abandon_on_cancel=True, limiter=self._removals
            )
            self._nursery.start_soon(in_thread, overlay.remove, child.root)


def _why_missing(program: str, path: str) -> str:
    """Explain why a job can't run a program, given the job's PATH."""
    # The PATH of a job that this machine doesn't trust lacks the personal folders.
    path = os.pathsep.join([path, *visible.personal_on_path()])
    if program_path := shutil.which(program, path=path):
        real_path = os.path.realpath(program_path)
        folder = os.path.dirname(real_path)
        share = command("grid", "set", "--share", real_path if objection(folder) else folder)
        return f"the sandbox hides the program {program}: to show it, type there: {share}"
    advice = ", or is not on the peer's PATH (to send it from conda, add -r environment.yml)"
    return f"the program {program} is not installed{'' if '/' in program else advice}"


def with_root(setup: wire.Setup, name: str) -> wire.Setup:
    """Return a setup that makes a child work in its own copy of the job's files, in `work/<name>`.

    `Setup.code` is the folder in which a child works. It becomes the copy, which the child creates
    from the original folder, `Setup.base_snapshot`. If `code` is "", the child works directly in
    the user's folders, and the setup stays as it is.
    """
    base_snapshot = setup.code
    if not base_snapshot:
        return setup
    code = os.path.join(os.path.dirname(base_snapshot), "work", name)
    script, workdir = (
        code + path.removeprefix(base_snapshot) if path.startswith(base_snapshot) else path
        for path in (setup.script, setup.workdir)
    )
    return msgspec.structs.replace(
        setup, code=code, base_snapshot=base_snapshot, script=script, workdir=workdir
    )


@contextlib.asynccontextmanager
async def _open_child(
    role: str, fds: Mapping[str, int]
) -> AsyncIterator[tuple[Child, dict[str, int], list[int]]]:
    """Create a child's socket.

    All but the driver get a stderr pipe. A worker also gets shared memory to report its progress.

    Yield the `Child`, the descriptors to pass to the process, and a list with the pipe's read end.
    On exit, this function closes the peer's copies of the descriptors that it created for the
    child. It also closes any pipe that is still in the list.
    """
    ours, theirs = socket.socketpair()
    for end in (ours, theirs):
        end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, CHANNEL_BUFFER_BYTES)
    fds_to_close = [theirs.detach()]
    child_fds = {"channel": fds_to_close[0], **fds}
    pipes: list[int] = []
    cell = None
    try:
        if role == "worker":
            cell_fd, cell = shared_cell()
            fds_to_close.append(cell_fd)
            child_fds["progress"] = cell_fd
        if role != "driver":
            stderr_reader, child_fds["stderr"] = os.pipe()
            fds_to_close.append(child_fds["stderr"])
            pipes.append(stderr_reader)
        child = Child(role, ours, cell)
        try:
            yield child, child_fds, pipes
        except BaseException:
            child.close()
            raise
    finally:
        for fd in (*fds_to_close, *pipes):
            os.close(fd)
