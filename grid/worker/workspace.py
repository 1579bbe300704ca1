"""A job's `Workspace` on one machine, and the peer's `Services` that all workspaces share.

A workspace consists of a folder with the job's code and input files, a Python environment with its
packages, its sandboxed processes, and a `TaskRunner` that feeds them tasks. `workspace_builder.py`
creates and removes it.

A job usually has one workspace on a machine. After a change of leader, it may also have *retired*
ones, which only finish their running tasks (see `stealing/helper.py`).

A *share* is a folder that this machine shows to jobs with `--share`, usually from a file server. A
job with `--in-place` works directly in a share. Each machine then needs a *folder lease*, a
permission to work there that expires, so that a machine that is cut off stops writing.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec
import trio

from dht.core.callbacks import Clock, NameOf
from dht.core.identity import PeerId, short_id
from dht.supervision import Nursery
from grid.ipc import secrets, wire
from grid.ipc.shares import for_owner
from grid.platform.stubs import Table
from grid.protocol.errors import PeerError
from grid.protocol.job import JobId, JobSpec, OutputFile
from grid.protocol.policy import Refusal
from grid.protocol.reports.lane_recorder import LaneRecorder
from grid.protocol.traits import Trait
from grid.storage import payload as payloads
from grid.storage.exchange import Exchange
from grid.storage.job_blobs import JobData
from grid.worker.in_place.lease import FolderLease
from grid.worker.in_place.marker import Marker
from grid.worker.processes.sandbox_spec import SandboxSpec
from grid.worker.processes.watch import Limits
from grid.worker.runner import TaskRunner
from grid.worker.sandbox import network as network_settings
from grid.worker.sandbox.sandbox import Sandbox
from grid.worker.sandbox.shares import Share, unanswered
from grid.worker.scheduler_link import SchedulerLink
from grid.worker.slots import Slots

if TYPE_CHECKING:
    from grid.storage.blobs.fetch import Fetcher
    from grid.storage.blobs.store import BlobStore
    from grid.worker.owner_caches import OwnerCaches
    from grid.worker.processes.environment import Environment
    from grid.worker.processes.members import Members
    from grid.worker.processes.pool import JobProcesses


STAT_S_MAX = 10.0
"""The time limit for looking up the paths that the sandbox shows.

Shares are checked separately, but another path, such as a folder on PATH, may be on a file server
that is down too. In that case the sandbox later fails to start, and the job reports that error.
"""
LANES_KEPT_MAX = 64
"""The number of jobs whose lane (this machine's part of the job's trace) stays in memory after they
have left this machine, so that their leaders can still collect it.
"""


@dataclass
class Services:
    """The resources and settings of this peer that all of its jobs use.

    `grid set` replaces `worker_bytes_max`, `limits`, `shares` and `sandbox` while jobs run.
    """

    me: PeerId
    name: str
    jobs: Path
    workspaces: Path
    environments: Path
    """`jobs`, `workspaces` and `environments` are folders in the peer's home."""
    store: BlobStore
    fetcher: Fetcher | None
    """The object that downloads blobs from other peers."""
    slots: Slots
    nursery: Nursery
    """The peer's own nursery, for background work that may outlive the job that started it."""
    worker_bytes_max: int = 0
    """One slot's share of the machine's `--memory`, or 0 if that is not set."""
    count_slots: Callable[[], Awaitable[tuple[int, str]]] | None = None
    """A function that returns the number of slots (tasks that can run at once) in the whole
    grid, and a warning for the user if that number may be too low.
    """
    files: Callable[[JobId, Exchange, bytes], Awaitable[str]] | None = None
    """A function that answers a job's request to `grid://`, the grid's shared file system. Its
    `Exchange` argument is the folder through which the peer and the job's processes pass large
    messages.
    """
    refusal: Callable[[JobSpec], Refusal | None] = lambda spec: None
    """A function that returns the reason why this peer refuses a job, or None if it accepts it."""
    needs: Callable[[JobSpec], tuple[str, ...]] = lambda spec: spec.needs
    """A function that returns the protocol features that a job is known to need so far."""
    trusts: Callable[[JobSpec], bool] = lambda spec: False
    """A function that returns True if a job may read this peer's secrets."""
    members: Callable[[JobId, JobSpec], Members | None] = lambda job, spec: None
    """A function that returns an object which fetches a job's packages from other members of the
    grid, or None. That object is used if the package index fails.
    """
    is_live: Callable[[JobId], bool] = lambda job: False
    """A function that returns True if a job has been announced, and has not ended."""
    has_calls: Callable[[JobId], bool] = lambda job: False
    """A function that returns True if this peer's replica of a job shows that it has tasks."""
    installing: dict[JobId, str] = field(default_factory=dict)
    """The names of the jobs whose packages are being installed here."""
    sandbox: Sandbox | None = None
    caches: OwnerCaches | None = None
    shares: tuple[Share, ...] = ()
    """The shares. A job with `--in-place` needs one even if there is no sandbox."""
    limits: Limits = field(default=Limits(""))
    allows_network: bool = False
    is_local_grid: bool = False
    """True if the peer belongs to a local grid, which runs one job on one machine."""
    relinked: Callable[[bytes, int, int], None] = lambda blob, before_ns, after_ns: None
    """A callback that is called when a hard link to a blob is added or removed. Either action
    changes the file's ctime. Without the callback, the `grid://` file system would take that change
    as a sign of damage (see `HardLinks`).
    """
    wall_s: Clock = time.time
    started_s: float = 0.0
    """The Unix time at which this peer started."""
    name_of: NameOf = short_id
    """A function that returns a machine's name for a message to the user."""
    lanes: dict[JobId, LaneRecorder] = field(default_factory=dict)
    """This machine's part of the traces of its recent jobs, with the most recent job last."""
    open: dict[JobId, Workspace] = field(default_factory=dict)
    """The newest workspace of each job that runs here."""
    pin_users: list[str] = field(default_factory=list)
    """Each workspace adds the name under which it protects blobs from deletion (`JobData.owner`). A
    job's workspaces share that name, so only the last one to close releases the blobs.
    """
    _latest_owner: bytes = b""
    """The sandboxes that are started ahead get this owner's shares."""
    _folder_numbers: Iterator[int] = field(default_factory=itertools.count)
    _stat_limiter: trio.CapacityLimiter = field(default_factory=lambda: trio.CapacityLimiter(1))

    def lane(self, job: JobId) -> LaneRecorder:
        """Return the recorder of this machine's part of a job's trace."""
        # Move the job's lane to the end. Then drop the oldest lanes beyond the limit, except those
        # to which a runner still writes.
        self.lanes[job] = lane = self.lanes.pop(job, None) or LaneRecorder(self.wall_s)
        in_use = [runner.tracer.lane for runner in self.slots.runners]
        for old_job in list(self.lanes)[:-LANES_KEPT_MAX]:
            if self.lanes[old_job] not in in_use:
                del self.lanes[old_job]
        return lane

    def may_help(self, job: JobId, spec: JobSpec) -> bool:
        """Return True if a job has not ended, and this machine accepts it and has slots."""
        return self.is_live(job) and self.slots.total > 0 and not self.refusal(spec)

    def only_leads(self, spec: JobSpec) -> bool:
        """Return True if the job is a shell, and this machine has no slots in which to run it."""
        return Trait.SHELLS in spec.needs and not self.slots.total

    def marker(self, job: JobId, spec: JobSpec) -> Marker | None:
        """Return the marker of a job with `--in-place`, or None for any other job.

        The marker is a folder on the shared file system that holds the job's folder leases.
        """
        return Marker(job, spec.in_place, self.shares, spec.owner) if spec.in_place else None

    def shares_for(self, spec: JobSpec) -> tuple[str, ...]:
        """Return the plain forms of the shares that a job gets here."""
        return for_owner((share.text for share in self.shares), spec.owner)

    def workspaces_of(self, job: JobId) -> list[Workspace]:
        """Return the job's open workspaces, oldest first."""
        return self.open[job].family if job in self.open else []

    def folder_leases_of(self, job: JobId) -> list[str]:
        """Return the ids of the folder leases under which the job's processes run here."""
        return [workspace.lease.id for workspace in self.workspaces_of(job) if workspace.lease]

    def new_folder(self) -> Path:
        """Return an unused path for a workspace's folder, without creating the folder."""
        return self.workspaces / str(next(self._folder_numbers))

    async def unanswered_shares(self) -> tuple[str, ...]:
        """Return the paths of the shares whose file servers are silent."""
        if not self.shares:
            return ()
        return await trio.to_thread.run_sync(unanswered, self.shares, abandon_on_cancel=True)

    async def sandbox_spec(
        self, owner: bytes, network: bool, trusted: bool, readable: tuple[str, ...] = ()
    ) -> SandboxSpec | None:
        """Return the sandbox settings for a new workspace, or None if this peer has no sandbox.

        `network` allows network access, and `readable` lists additional paths that the job may
        read. A job with the network may also read this machine's certificates, and if it is
        `trusted`, this peer's secrets. Only a trusted job may leave setgid files in a share, and
        sees the personal folders on PATH.
        """
        if self.sandbox is None:
            return None
        self._latest_owner = owner
        sandbox = self.sandbox.for_job(trusted, owner)
        # A job without network access has no legitimate use for secrets such as passwords.
        if network and trusted:
            # `jobs.parent` is the peer's home.
            secrets_folder = secrets.folder(self.jobs.parent)
            # Create the folder even if it is empty, so that the job sees secrets that are added
            # later.
            secrets_folder.mkdir(mode=0o700, exist_ok=True)
            readable += (str(secrets_folder),)
        # A sandbox may be started ahead of its job. `identities` records which files its mounted
        # paths lead to now, so that it isn't used once one has been replaced. Shares whose file
        # server doesn't answer are left out, because looking at them would hang.
        silent_shares = await self.unanswered_shares()
        identities: tuple[object, ...] = ()
        with trio.move_on_after(STAT_S_MAX):
            in_thread = partial(
                trio.to_thread.run_sync, abandon_on_cancel=True, limiter=self._stat_limiter
            )
            certificates: tuple[str, ...] = ()
            if network:
                certificates = await in_thread(network_settings.certificate_files, trusted)
            readable += certificates
            identities = await in_thread(sandbox.identities, certificates, silent_shares)
        return SandboxSpec(
            sandbox,
            self.new_folder(),
            network,
            readable,
            limits=self.limits,
            identities=identities,
            unanswered=silent_shares,
            allows_setgid=trusted and sandbox.has_writable_shares,
        )

    async def usual_sandbox_specs(self) -> list[SandboxSpec | None]:
        """Return the settings of the kinds of sandbox that submitted jobs usually get here."""
        spec_of = partial(self.sandbox_spec, self._latest_owner)
        specs = [await spec_of(network=False, trusted=True)]
        if self.sandbox is not None and self.allows_network:
            specs += [await spec_of(network=True, trusted=trusted) for trusted in (True, False)]
        return specs


@dataclass(eq=False)
class Workspace:
    """The folder, data and processes of one job on this peer."""

    job: JobId
    folder: Path
    spool: payloads.Spool
    """The folder for arguments and results that are passed as files."""
    data: JobData
    """The job's blobs and input files."""
    processes: JobProcesses
    runner: TaskRunner
    setup: wire.Setup
    """The description of the job that each of its processes gets as its first message."""
    stubs: Table | None = None
    """The placeholders for files that are downloaded when opened, if this machine can do that."""
    lease: FolderLease | None = None
    """This machine's permission to work in the user's folder, for a job with `--in-place`."""
    spec: JobSpec | None = None
    """The job's description. A script that runs without a peer has none."""
    family: list[Workspace] = field(default_factory=list, repr=False)
    """The job's open workspaces here, including this one and those that are retired."""
    snapshot: dict[tuple[Path, tuple[str, int, int, int]], OutputFile] = field(default_factory=dict)
    """The files in the latest snapshot of the running job's output. The key is a process's folder
    with a file's name and metadata, so that an unchanged file is not stored again (see
    `grid.scheduler.output.snapshots`).
    """

    def lead(self, on_exceeded: Callable[[PeerError], None]) -> None:
        """Serve the job's leader, which handles it if the processes exceed this machine's
        limits.
        """
        self.processes.on_exceeded = on_exceeded
        # Tasks are then held back while the disk has no room for their output files.
        self.runner.room.data = self.data

    def serve(self, scheduler: SchedulerLink) -> None:
        """Report the tasks' results to the scheduler of a later term."""
        self.runner.scheduler = scheduler

    def blame_machine_with(self, blame: Callable[[str], Exception | None]) -> None:
        """Have `blame` tell from a task's error whether this machine has caused it."""
        self.runner.supervisor.blame_machine = blame

    def start_no_more_tasks(self) -> None:
        """Start no further tasks on this machine."""
        self.runner.closed = True

    def prepare_replay(self) -> None:
        """Name the file that tells a replayed script where the batches of its arguments ended.

        The script can then form the same batches as in its earlier run.
        """
        self.setup = msgspec.structs.replace(self.setup, replay=self.spool.path("cuts"))


@dataclass(frozen=True)
class Caller:
    """A process on this machine that runs its job's script itself, through `grid.connect`.

    Workers on this machine use the caller's environment, so they import the same modules.
    """

    environment: Environment
    script: str
    workdir: str
