"""Builds the scheduler, the store and the workers of the embedded grid, and serves the script.

`grid.peer.embedded` is the program that runs this, and lists its rules.
"""

from __future__ import annotations

import contextlib
import functools
import os
import secrets
import shutil
import signal
import socket
import sys
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec
import trio

from dht.core.identity import PeerId
from grid.ipc import wire
from grid.ipc.temporary import TemporaryFolder
from grid.ipc.units import too_little_memory
from grid.platform import capacity, descriptors, resources
from grid.protocol.job import JobId
from grid.protocol.signed import StageOptions
from grid.protocol.traits import Trait
from grid.scheduler.driver import serve_driver, shared_bytes
from grid.scheduler.extension import Extension
from grid.scheduler.extension_list import start_extensions
from grid.scheduler.local_gpus import offer_local_gpus
from grid.scheduler.scheduler import Scheduler
from grid.scheduler.tasks.dispatcher import HelperHooks, Post, allow_feature
from grid.storage import payload as payloads
from grid.storage.blobs.store import BlobStore
from grid.storage.job_blobs import JobData
from grid.worker import gpu_devices
from grid.worker.processes.fork_server import ForkServer
from grid.worker.processes.pool import ChildGone, WorkerPool, WorkerStartError
from grid.worker.processes.process import Child
from grid.worker.runner import TaskRunner
from grid.worker.sharing.turns import Party
from grid.worker.slots import Slots
from grid.worker.workspace import Workspace
from grid.worker.workspace_builder import fetch_segment

if TYPE_CHECKING:
    from grid.peer.shell_calls.shell import Shell

STORE_SHARE = 0.9
"""The fraction of the disk's free space that the script's stored data may occupy."""
PRESTARTED = 2
"""The number of workers that start early, while the script is still pickling its first task."""


class EveryTag(frozenset[str]):
    """A set of machine tags that satisfies every requirement of a task.

    By running the script here, the user has already chosen this machine for all tasks.
    """

    def issuperset(self, other: Iterable[object]) -> bool:
        """Return True for any set of required tags."""
        return True


class OnlyRunner(TaskRunner):
    """A task runner that has no other machine to pass tasks to when its workers can't start."""

    def __init__(self, driver: Child, *arguments: Any) -> None:
        """`arguments` are those of `TaskRunner`."""
        super().__init__(*arguments)
        self._driver = driver

    def give_up(self, error: WorkerStartError) -> None:
        """Stop running tasks, and make the script's calls raise an error that explains why."""
        self.closed = True
        with contextlib.suppress(ChildGone):
            self._driver.post(
                wire.Broken(
                    f"{error}; to run tasks in the script's own process, set GRID_IN_PROCESS=1"
                )
            )


async def run(
    connection: socket.socket, origin: dict[str, Any], options: dict[str, Any], server: ForkServer
) -> None:
    """Serve the driver until it disconnects.

    `options` are those of the script's header, and `server` is the workers' fork server.
    """
    origin["seed"] = options.get("seed", secrets.randbits(63))
    shell = None
    if origin["shell"]:
        from grid.peer.shell_calls.shell import Shell

        shell = Shell(origin)
    with TemporaryFolder(shell.setup.spool if shell else "") as folder:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_end_on_signal, nursery.cancel_scope)
            nursery.start_soon(server.run)
            await _serve(connection, origin, options, server, folder, nursery, shell)
            nursery.cancel_scope.cancel()


async def _serve(
    connection: socket.socket,
    origin: dict[str, Any],
    options: dict[str, Any],
    server: ForkServer,
    folder: Path,
    nursery: trio.Nursery,
    shell: Shell | None,
) -> None:
    """Build a store, a scheduler and workers in `folder`, and serve the driver's calls."""
    # 1. Set up storage and slots. `spool` is the folder in which processes pass large payloads.
    job = JobId(secrets.token_bytes(32))
    store = BlobStore(folder / "blobs", int(shutil.disk_usage(folder).free * STORE_SHARE))
    slots = await _start_slots(nursery, shell.setup.slots if shell else capacity.cpus())
    # In a shell, the processes pass files to the host too, which takes them only from its spool.
    spool = payloads.Spool(folder / "spool", folder.parent if shell else None)
    spool.folder.mkdir()

    async def count_slots() -> tuple[int, str]:
        return slots.total, ""

    def gpu_variables(leased: tuple[str, ...], _asked: bool) -> dict[str, str]:
        # Tasks that ask for no GPU keep the script's own variables, as its subprocesses would.
        return gpu_devices.variables(slots.gpus, leased, sees_all=False) if leased else {}

    # `data` answers the processes' requests for blobs, which they pass as files in `exchange`.
    data = JobData(job, store, count_slots=count_slots)
    data.exchange = spool.exchange
    setup = _setup(job, origin, options, spool)
    # 2. Create the scheduler. There is no peer, so its id is all zeros.
    scheduler = Scheduler(
        job,
        PeerId(bytes(20)),
        _defaults(options),
        spool,
        functools.partial(_print, origin["terminal"]),
    )
    # A shell without GPUs sends the calls that ask for one elsewhere, and says so itself.
    await _offer_gpus_on_demand(scheduler, slots, nursery, (lambda _: None) if shell else _tell)
    if shell is not None:
        setup = shell.join(setup, scheduler, data, nursery)
    # 3. Prepare workers that use the script's own Python. The driver is not our child process, but
    # `Child` provides the messaging over its socket.
    driver = Child("driver", connection, None)
    nursery.start_soon(driver.write)
    try:
        processes = await slots.pool.open_job(
            setup=setup, environment=server.environment, spare=server, gpu_variables=gpu_variables
        )
    except WorkerStartError as error:
        with contextlib.suppress(ChildGone):
            driver.post(wire.Broken(str(error)))
        return

    # 4. Create the runner, which feeds the scheduler's tasks to the workers. A `Party` identifies a
    # job that competes with others for slots. There are no others here, so it stays blank.
    fetch = functools.partial(fetch_segment, data)
    runner = scheduler.runner = OnlyRunner(
        driver, slots, processes, spool, scheduler, nursery, fetch, data.serve, Party()
    )
    workspace = Workspace(job, folder, spool, data, processes, runner, setup)
    # Extensions are optional features of a job. Their `tasks` are coroutines, not grid tasks.
    extensions = start_extensions(scheduler, workspace, nursery)
    for extension in extensions:
        for background_task in extension.tasks:
            nursery.start_soon(background_task)
    slots.runners.append(runner)
    for _ in range(min(PRESTARTED, slots.total)):
        runner.start_worker()
    await _serve_script(driver, scheduler, workspace, nursery, extensions)
    runner.closed = True
    await processes.aclose()


async def _serve_script(
    driver: Child,
    scheduler: Scheduler,
    workspace: Workspace,
    nursery: trio.Nursery,
    extensions: Sequence[Extension],
) -> None:
    """Send the driver its `Setup`, and serve its calls.

    It needs no `inherited` settings, because they came from it. If the script has been interrupted
    meanwhile, `post` raises ChildGone and `serve_driver` returns at once.
    """
    with contextlib.suppress(ChildGone):
        driver.post(
            msgspec.structs.replace(
                workspace.setup, role="driver", inherited=b"", shared_bytes=shared_bytes()
            )
        )
    nursery.start_soon(scheduler.watch)
    problem = await serve_driver(driver, scheduler, workspace, nursery, extensions)
    if problem:
        _tell(problem)


async def _start_slots(nursery: trio.Nursery, cpus: int) -> Slots:
    """Start the pool of worker processes, and return its slots."""
    pool = WorkerPool(keeps_spares=False)
    slots = Slots(
        pool,
        descriptors.fit_slots(int(os.environ.get("GRID_SLOTS") or cpus), _tell),
        memory_bytes=resources.machine_bytes()[0],
    )
    slots.tags = EveryTag()
    await nursery.start(pool.run, slots.measured)
    nursery.start_soon(slots.watch)
    return slots


def _setup(
    job: JobId, origin: dict[str, Any], options: dict[str, Any], spool: payloads.Spool
) -> wire.Setup:
    """Return the first message to a worker. `options` are those of the script's header."""
    return wire.Setup(
        role="worker",
        job=job.hex(),
        job_name=options.get("name") or Path(origin["script"]).name or "session",
        peer=bytes(20).hex(),
        seed=origin["seed"],
        script=origin["script"],
        argv=tuple(origin["argv"]),
        workdir=origin["cwd"],
        spool=str(spool.exchange.folder),
        scratch=str(spool.folder),
        name=socket.gethostname().split(".")[0],
        # The script's process-wide settings, such as its warning filters, for workers to apply.
        inherited=bytes.fromhex(origin["inherited"]),
        # The text that tasks print is not stored.
        logged=False,
        traces=True,
        limits_calls=True,
    )


def _defaults(options: dict[str, Any]) -> StageOptions:
    """Return the options for tasks that the script's header sets."""
    if problem := too_little_memory(options.get("memory"), "the header's memory"):
        _tell(problem)
    return StageOptions(
        retries=options.get("retries", 0),
        task_timeout_s=options.get("task-timeout", 0.0),
        cpus=options.get("cpus", 1),
        memory_bytes=options.get("memory", 0),
        gpus=options.get("gpus", float("gpu-memory" in options)),
    )


async def _offer_gpus_on_demand(
    scheduler: Scheduler, slots: Slots, nursery: trio.Nursery, tell: Callable[[str], None]
) -> None:
    """Offer this machine's GPUs as soon as the script's header or one of its calls asks for one.

    A process sends a `wire.Need` before its first such call, and `hooks.need` answers that request.
    """

    async def answer(request: wire.Need, post: Post) -> None:
        if request.feature == Trait.GPUS:
            await offer_local_gpus(scheduler, slots, tell)
        allow_feature(request, post)

    scheduler.hooks = HelperHooks(need=lambda *request: nursery.start_soon(answer, *request))
    if scheduler.defaults.gpus:
        await offer_local_gpus(scheduler, slots, tell)


def _tell(text: str) -> None:
    print(f"grid: {text}", file=sys.stderr)


def _print(terminal: bool, peer: PeerId, stage: int, index: int, fd: int, data: bytes) -> None:
    """Write a task's printed output to stderr, with `[stage:index]` before each line.

    `stage` is the number of the task's stage, and `index` is the task's number within it. If the
    script runs on a terminal, a task's stdout is skipped here, because the driver shows it when the
    task's result arrives.
    """
    if fd == 1 and terminal:
        return
    for line in data.splitlines():
        with contextlib.suppress(OSError):
            sys.stderr.buffer.write(b"[%d:%d] %s\n" % (stage, index, line))
    sys.stderr.flush()


async def _end_on_signal(scope: trio.CancelScope) -> None:
    with trio.open_signal_receiver(signal.SIGTERM, signal.SIGHUP) as signals:
        async for _ in signals:
            scope.cancel()
