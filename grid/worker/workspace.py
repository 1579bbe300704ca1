"""What every peer that takes part in a job sets up for it: folder, code, environment, input files,
processes and a `TaskRunner`.

Each workspace has a folder of its own, apart from the job's log and records: those may come and go
meanwhile, and an earlier workspace of the job may still be closing. The job's archive is laid out
in it, and no name leads out of that. Nothing of the archive runs in the peer itself. Closing the
workspace ends every process of the job.
"""

from __future__ import annotations

import itertools
import logging
import math
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import trio

from dht.core.identity import PeerId
from dht.supervision import Nursery
from grid.ipc import patterns, secrets, wire
from grid.protocol.errors import RefusedError
from grid.protocol.job import JobId, JobSpec, first_leader
from grid.protocol.limits import HEARTBEAT_S
from grid.protocol.policy import Refusal
from grid.protocol.sealing import unseal
from grid.storage import payload as payloads
from grid.storage import trees
from grid.storage.exchange import Exchange
from grid.storage.job_blobs import JobData, Quota
from grid.storage.loans import Loans
from grid.worker.archive import below, unpack
from grid.worker.processes.enclosure import Enclosure
from grid.worker.processes.watch import Limits
from grid.worker.runner import TaskRunner
from grid.worker.sandbox import visible
from grid.worker.sandbox.sandbox import Sandbox
from grid.worker.scheduler_link import SchedulerLink
from grid.worker.segment_store import HeldSegment
from grid.worker.segments import Segment
from grid.worker.slots import Slots

if TYPE_CHECKING:
    from grid.storage.blobs.fetch import Fetcher
    from grid.storage.blobs.store import BlobStore
    from grid.worker.processes.environment import Environment
    from grid.worker.processes.fork_server import ForkServer
    from grid.worker.processes.pool import JobProcesses


log = logging.getLogger(__name__)

STAT_S_MAX = 10.0
"""A shared folder's server may be down. The sandbox then doesn't start, which the job is told."""


@dataclass(frozen=True)
class Services:
    """What a peer offers to its jobs."""

    me: PeerId
    name: str
    jobs: Path
    workspaces: Path
    environments: Path
    store: BlobStore
    fetcher: Fetcher | None
    slots: Slots
    nursery: Nursery
    """The peer's: for what outlives the job that began it."""
    worker_bytes_max: int = 0
    """Memory of a worker whose stage does not say how much it needs; 0: no limit."""
    count_slots: Callable[[], Awaitable[int]] | None = None  # of the whole grid
    files: Callable[[JobId, Exchange, bytes], Awaitable[str]] | None = None
    """Answers a job's requests about grid://, given its spool folder."""
    refusal: Callable[[JobSpec], Refusal | None] = lambda spec: None
    """Why this peer doesn't run a job."""
    trusts: Callable[[JobSpec], bool] = lambda spec: False
    """Whether a job may read this peer's secrets."""
    installing: dict[JobId, str] = field(default_factory=dict)
    """The names of the jobs whose packages are being installed here."""
    sandbox: Sandbox | None = None
    limits: Limits = field(default=Limits(""))
    allows_network: bool = False
    relinked: Callable[[bytes, int, int], None] = lambda blob, before_ns, after_ns: None
    """See `Loans`."""
    _numbers: Iterator[int] = field(default_factory=itertools.count)
    _stats: trio.CapacityLimiter = field(default_factory=lambda: trio.CapacityLimiter(1))

    def new_folder(self) -> Path:
        """Return a name for a workspace's folder that no other one has."""
        return self.workspaces / str(next(self._numbers))

    async def enclosure(
        self, network: bool = False, trusted: bool = False, readable: tuple[str, ...] = ()
    ) -> Enclosure | None:
        """Return the sandbox for a new workspace, if this machine has one."""
        if self.sandbox is None:
            return None
        if network and trusted:  # without the network, a database's password is of no honest use
            kept = secrets.folder(self.jobs.parent)
            # so that the job sees those that are added while it waits
            kept.mkdir(mode=0o700, exist_ok=True)
            readable += (str(kept),)
        inodes: tuple[tuple[int, int], ...] = ()
        with trio.move_on_after(STAT_S_MAX):
            inodes = await trio.to_thread.run_sync(
                self.sandbox.inodes, abandon_on_cancel=True, limiter=self._stats
            )
        return Enclosure(
            self.sandbox, self.new_folder(), network, readable, limits=self.limits, inodes=inodes
        )

    async def usual_enclosures(self) -> list[Enclosure | None]:
        """Return one of each kind of sandbox that submitted jobs get here."""
        found = [await self.enclosure()]
        if self.allows_network:
            found += [
                await self.enclosure(network=True, trusted=trusted) for trusted in (True, False)
            ]
        return found


@dataclass
class Workspace:
    """One job on this peer, set up."""

    job: JobId
    folder: Path
    spool: payloads.Spool
    data: JobData
    processes: JobProcesses
    runner: TaskRunner
    setup: wire.Setup


@dataclass(frozen=True)
class Caller:
    """A process of this machine that drives its job itself: workers here import what it does."""

    environment: Environment
    script: str
    workdir: str


@asynccontextmanager
async def open_workspace(
    job: JobId,
    spec: JobSpec,
    services: Services,
    scheduler: SchedulerLink,
    data: JobData,
    epoch: int,
    nursery: trio.Nursery,
    caller: Caller | None = None,
    *,
    leads: bool = False,
    key: bytes = b"",
) -> AsyncIterator[Workspace]:
    """Set a job up here; on exit the workspace's folder and processes are gone.

    leads: its driver runs here, too, so all its inputs lie at their places. key: the job's.
    Raises EnvironmentFailed, WorkerStartError, PeerError (a blob is not to be had), OSError.
    """
    if (refusal := services.refusal(spec)) and (caller is None or services.slots.total):
        raise RefusedError(refusal.reason)
    sealed = unseal(spec, key)
    enclosure, spare = await _enclose(spec, services, caller)
    folder = services.new_folder() if enclosure is None else enclosure.folder
    spool = payloads.Spool(folder / "held", folder / "spool", hostile=enclosure is not None)
    for made in (spool.folder, spool.exchange.folder):
        made.mkdir(parents=True, exist_ok=True)
    data.exchange, data.quota = spool.exchange, Quota(services.name, services.limits.scratch_bytes)
    processes: JobProcesses | None = None
    runner: TaskRunner | None = None
    loans: Loans | None = None
    try:
        environment = (
            caller.environment if caller is not None else await _environment(spec, services, data)
        )
        loans = data.loans = (
            None if enclosure is None else Loans(folder / "lent", services.relinked)
        )
        # Modules that lie in the home itself are imported as on other machines: from the archive.
        if enclosure is not None and any(map(visible.is_personal, environment.path)):
            caller = None
        code = folder / "code"
        await trio.to_thread.run_sync(unpack, await data.path(spec.code.id, spec.code.size), code)
        if enclosure is not None and enclosure.sandbox.has_gpus:
            # all tasks of grid.connect get the GPUs
            is_session = os.path.basename(spec.script) == "session"
            enclosure = replace(
                enclosure, gpu=is_session or visible.asks_for_gpu(spec.options.tags)
            )
        await _inputs(spec, services, data, folder, leads)
        variables = environment.variables()
        if enclosure is not None:
            variables = enclosure.sandbox.variables(variables, environment.python)
        setup = wire.Setup(
            role="worker",
            job=job.hex(),
            job_name=spec.name,
            peer=services.me.hex(),
            seed=spec.seed,
            script=caller.script if caller is not None else str(below(code, spec.script)),
            argv=spec.argv,
            workdir=str(below(code, spec.cwd)),
            spool=str(spool.exchange.folder),
            inputs=str(folder / "inputs") if spec.inputs else "",
            left=spec.left,
            unsent=str(await data.lend(await data.path(spec.unsent.id, spec.unsent.size)))
            if spec.unsent
            else "",
            env=variables | dict(spec.env) | sealed,
            sealed=tuple(sealed),
            epoch=epoch,
            verify=bool(spec.options.verify),
            name=services.name,
            code=str(code),
            away=services.me != first_leader(spec),
            origin=first_leader(spec).hex(),
            home=str(services.jobs.parent),
            lent=str(loans.folder) if loans else "",
        )
        limit = services.worker_bytes_max or None
        processes = await services.slots.pool.open_job(
            setup=setup,
            environment=environment,
            memory_bytes_max=limit,
            enclosure=enclosure,
            spare=spare,
        )

        if services.files is not None:
            data.files = partial(services.files, job, spool.exchange)
            if loans is not None:
                data.files = partial(loans.answer, data.files)
        if services.count_slots is not None:
            data.count_slots = services.count_slots
        runner = TaskRunner(
            services.slots,
            processes,
            spool,
            scheduler,
            nursery,
            partial(fetch_segment, data),
            data.serve,
        )
        runner.has_gpu_sandbox = (
            enclosure is not None and enclosure.sandbox.has_gpus and not enclosure.gpu
        )
        processes.on_exceeded = lambda error: nursery.start_soon(_give_up, error)
        services.slots.runners.append(runner)
        yield Workspace(job, folder, spool, data, processes, runner, setup)
    finally:
        if runner is not None:
            runner.closed = True
            services.slots.runners.remove(runner)
        with trio.CancelScope(shield=True):
            if processes is not None:
                await processes.aclose()
            elif spare is not None:
                spare.close()
            if loans is not None:
                await loans.aclose()
            data.close()
            spool.close()
            await trio.to_thread.run_sync(trees.remove, folder)
        services.slots.fill()


async def _give_up(error: Exception) -> None:
    """Close the workspace, once the leader has heard how its tasks died."""
    await trio.sleep(HEARTBEAT_S)
    raise error


async def fetch_segment(data: JobData, held: HeldSegment) -> None:
    """Get a segment's bytes and what its tasks read, or leave `held.body` None."""
    try:
        if held.body is None:
            path = await data.path(held.blob, held.segment.size, held.holders)
            held.body = payloads.whole_file(str(await data.lend(path)), owned=False)
        if data.inputs is not None:
            for ref in held.segment.refs:
                await data.inputs.prefetch(ref)
    except Exception as error:  # the ranges go back to the leader
        log.debug("job %s: a segment can't be fetched: %s", data.job.hex()[:8], error)


async def _enclose(
    spec: JobSpec, services: Services, caller: Caller | None
) -> tuple[Enclosure | None, ForkServer | None]:
    """Return the job's sandbox, and the fork server that waits in it if there is one."""
    from grid.worker.processes.environment import python_minor

    enclosure = await services.enclosure(
        spec.options.network, services.trusts(spec), () if caller is None else (caller.workdir,)
    )
    is_bare = (
        enclosure is not None
        and caller is None
        and spec.lock is None
        and spec.python == python_minor()
    )
    spare = services.slots.pool.spares.take(enclosure) if is_bare else None
    return enclosure if spare is None else spare.enclosure, spare


async def _environment(spec: JobSpec, services: Services, data: JobData) -> Environment:
    from grid.worker.processes import environment
    from grid.worker.processes.installer import Installer

    if spec.lock is None and spec.python == environment.python_minor():
        return environment.Environment.bare()
    lock = (await data.read(spec.lock)).decode() if spec.lock is not None else ""
    builds = services.allows_network or services.trusts(spec)
    installer = (
        Installer(services.sandbox, services.limits, builds)
        if services.sandbox is not None
        else None
    )
    services.installing[data.job] = spec.name
    try:
        return await environment.ensure(
            lock, spec.python, services.environments, services.nursery, installer
        )
    finally:
        services.installing.pop(data.job, None)


async def _inputs(
    spec: JobSpec, services: Services, data: JobData, folder: Path, leads: bool
) -> None:
    if spec.inputs is None:
        return
    from grid.storage.blobs.inputs import InputTree

    data.manifest = await data.path(spec.inputs.id, spec.inputs.size)
    data.inputs = await InputTree.open(services.store, data, data.manifest, folder / "inputs")
    data.inputs.room_bytes = min(
        services.limits.scratch_bytes or math.inf, services.store.quota_bytes
    )
    place = partial(_place, folder / "code", os.path.dirname(spec.script))
    await data.inputs.lay_out(place, fetch=leads or spec.lay_out)


def _place(code: Path, script_folder: str, name: str) -> Path | None:
    """Return where the job's folders have the input of this name, if they do."""
    plain = patterns.plain_name(name)
    place = os.path.normpath(os.path.join(script_folder, plain))
    return (
        None
        if plain.startswith(("/", patterns.STDLIB)) or place.startswith("../")
        else below(code, place)
    )


__all__ = ["Segment", "Services", "Workspace", "open_workspace"]
