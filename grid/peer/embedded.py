"""The embedded grid: what `python job.py` runs on. One machine, no network, gone with the script.

Started by `grid.api.session.launch` as `python -P -m grid.peer.embedded --fd N`; the protocol
is described there. Rules: it imports neither the DHT nor the transport; its files lie in one
temporary folder, removed at the end; it ends when its socket does. The options of the script's
header that say how tasks run hold here, too; tags don't choose among one machine.
"""

from __future__ import annotations

import argparse
import contextlib
import functools
import json
import os
import secrets
import shutil
import signal
import socket
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import msgspec
import trio

from dht.core.identity import PeerId
from grid.ipc import script_header, wire
from grid.ipc.errors import PackError
from grid.ipc.temporary import TemporaryFolder
from grid.platform import capacity, resources
from grid.protocol.job import JobId
from grid.protocol.signed import StageOptions
from grid.scheduler.driver import serve_driver, shared_bytes
from grid.scheduler.scheduler import Scheduler
from grid.storage import payload as payloads
from grid.storage.blobs.store import BlobStore
from grid.storage.job_blobs import JobData
from grid.worker.processes.environment import Environment
from grid.worker.processes.pool import ChildGone, WorkerPool, WorkerStartError
from grid.worker.processes.process import Child
from grid.worker.runner import TaskRunner
from grid.worker.slots import Slots
from grid.worker.workspace import Workspace, fetch_segment

STORE_SHARE = 0.9
"""The share of the disk's free space that blobs may take; all of it is freed at the end."""
PRESTARTED = 2
"""Workers started before the first task comes, while the script still pickles it."""
EXIT_HEADER = 2
"""Exit status when the header is wrong; stderr has said what."""


class EveryTag(frozenset[str]):
    """The tags of a machine that was chosen by running the script on it: all."""

    def issuperset(self, other: Iterable[object]) -> bool:
        """Return True, whatever is asked for."""
        return True


class OnlyRunner(TaskRunner):
    """The runner of a job that has no other machine to go to."""

    driver: Child

    def give_up(self, error: WorkerStartError) -> None:
        """Have the script's calls raise the reason."""
        self.closed = True
        with contextlib.suppress(ChildGone):
            self.driver.post(
                wire.Broken(
                    f"{error}; to run tasks in the script's own process, set GRID_IN_PROCESS=1"
                )
            )


async def run(connection: socket.socket, origin: dict[str, Any]) -> None:
    """Serve one driver until it goes. Raises PackError: the script's header is wrong."""
    options = script_header.options_of(origin["script"])
    with TemporaryFolder() as folder:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_end_on_signal, nursery.cancel_scope)
            await _serve(connection, origin, options, folder, nursery)
            nursery.cancel_scope.cancel()


async def _serve(
    connection: socket.socket,
    origin: dict[str, Any],
    options: dict[str, Any],
    folder: Path,
    nursery: trio.Nursery,
) -> None:
    job = JobId(secrets.token_bytes(32))
    store = BlobStore(folder / "blobs", int(shutil.disk_usage(folder).free * STORE_SHARE))
    pool = WorkerPool(keeps_spares=False)
    slots = Slots(
        pool,
        int(os.environ.get("GRID_SLOTS") or capacity.cpus()),
        memory_bytes=resources.machine_bytes()[0],
    )
    slots.tags = EveryTag()
    await nursery.start(pool.run)
    nursery.start_soon(slots.watch)
    spool = payloads.Spool(folder / "spool")
    spool.folder.mkdir()
    data = JobData(job, store)
    data.exchange = spool.exchange
    setup = wire.Setup(
        role="worker",
        job=job.hex(),
        job_name=options.get("name") or Path(origin["script"]).name or "session",
        peer=bytes(20).hex(),
        seed=options.get("seed", secrets.randbits(63)),
        script=origin["script"],
        argv=tuple(origin["argv"]),
        workdir=origin["cwd"],
        spool=str(spool.folder),
        name=socket.gethostname().split(".")[0],
        inherited=bytes.fromhex(origin["inherited"]),
        logged=False,
    )
    defaults = StageOptions(
        retries=options.get("retries", 0),
        task_timeout_s=options.get("task-timeout", 0.0),
        cpus=options.get("cpus", 1),
        memory_bytes=options.get("memory", 0),
    )
    scheduler = Scheduler(
        job, PeerId(bytes(20)), defaults, spool, functools.partial(_print, origin["terminal"])
    )
    driver = Child("driver", connection, None)
    nursery.start_soon(driver.write)
    environment = Environment.caller(
        sys.executable, origin["path"], sys.prefix, origin["flags"], origin["started_with"]
    )
    try:
        processes = await pool.open_job(setup=setup, environment=environment)
    except WorkerStartError as error:
        with contextlib.suppress(ChildGone):
            driver.post(wire.Broken(str(error)))
        return

    async def count_slots() -> int:
        return slots.total

    data.count_slots = count_slots

    fetch = functools.partial(fetch_segment, data)
    runner = scheduler.runner = OnlyRunner(
        slots, processes, spool, scheduler, nursery, fetch, data.serve
    )
    runner.driver = driver
    slots.runners.append(runner)
    for _ in range(min(PRESTARTED, slots.total)):
        runner.start_worker()
    # The script was interrupted meanwhile, so its frames end at once.
    with contextlib.suppress(ChildGone):
        driver.post(
            msgspec.structs.replace(
                setup, role="driver", inherited=b"", shared_bytes=shared_bytes()
            )
        )
    place = Workspace(job, folder, spool, data, processes, runner, setup)
    nursery.start_soon(scheduler.watch)
    broken = await serve_driver(driver, scheduler, place, nursery)
    if broken:
        print(f"grid: {broken}", file=sys.stderr)
    runner.closed = True
    await processes.aclose()


def _print(terminal: bool, peer: PeerId, stage: int, index: int, fd: int, data: bytes) -> None:
    """Show a task's prints on stderr. A terminal gets the stdout with the results."""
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


def main() -> None:
    """Entry point."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--fd", type=int, required=True)
    arguments = parser.parse_args()
    origin = json.load(sys.stdin)
    connection = socket.socket(fileno=arguments.fd)
    try:
        trio.run(run, connection, origin)
    except KeyboardInterrupt:
        pass
    except PackError as error:
        print(f"grid: {error.message}" + (f": {error.hint}" if error.hint else ""), file=sys.stderr)
        sys.exit(EXIT_HEADER)


if __name__ == "__main__":
    main()
