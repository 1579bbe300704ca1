"""Sets up everything that a job needs on one machine, and removes it afterwards.

Every peer that runs a job's script or its tasks calls `open_workspace`. That function chooses a
sandbox, installs the packages, places the files, starts the processes, and yields a `Workspace`.

- Each workspace gets a new folder, because a previous workspace of the same job may still be
  open. The job's log and records are stored elsewhere, because they have a different lifetime.
- Paths from the job are untrusted, and none of them may lead outside that folder.
- A job with `--in-place` works in the user's shared folder instead, and only while this machine has
  a *folder lease*. That is a file which it keeps touching, in a folder called the job's *marker*.
  Its `code/` holds only what the grid generates. It is kept so that the files in the sandbox's
  `/tmp` and home come back as in any other job.
- The job's code never runs in the peer's own process.
- Closing the workspace kills all of the job's processes on this machine.
- Large input files may begin as *stubs*: placeholders that are downloaded (filled) when first
  opened.

The main subfolders of a workspace's folder are:

    code/          the job's initial files, from which each process makes its own copy
    work/          those copies, one for each process
    inputs/        the input files, unless they must be in work/.inputs (see `_place_inputs`)
    spool/         files that the job's processes write for the peer
    held/          arguments and results that the peer holds, and that the processes may read
    lent/          hard links to the blobs that the job has requested
    git/           the stand-in for the program `git`
    placeholders/  the table of stubs
"""

from __future__ import annotations

import json
import logging
import math
import os
from collections.abc import AsyncIterator, Hashable, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager
from dataclasses import replace
from functools import cached_property, partial
from pathlib import Path
from typing import TYPE_CHECKING, TypeAlias

import msgspec
import trio

from dht.core.identity import short_id
from grid.ipc import dotenv_templates, exposure_flags, patterns, wire
from grid.ipc.phrases import command
from grid.ipc.shares import unshared
from grid.platform import executables, notifications, open_filter, resources
from grid.platform.stubs import Table, can_exist_in
from grid.protocol.env_encryption import decrypt_env
from grid.protocol.errors import PeerError, RefusedError, in_one_line
from grid.protocol.job import JobId, JobKind, JobSpec, first_leader, grace_of, kind_of
from grid.protocol.job_needs import release_in
from grid.protocol.limits import HEARTBEAT_S
from grid.protocol.reports import trace
from grid.protocol.traits import Trait
from grid.storage import payload as payloads
from grid.storage import trees
from grid.storage.blobs.blob import StoreFull
from grid.storage.filling import Filler
from grid.storage.hard_links import HardLinks
from grid.storage.job_blobs import JobData, Quota
from grid.worker import (
    gpu_devices,
    idle_shell,
    job_tmpdir,
    model_cache,
    owner_caches,
    shell_calls,
    thread_limits,
)
from grid.worker.git import installation as git
from grid.worker.in_place.lease import FolderLease
from grid.worker.processes.fork_server import WorkerStartError
from grid.worker.processes.placeholder_folders import PlaceholderFolders
from grid.worker.processes.sandbox_spec import SandboxSpec
from grid.worker.processes.spares import Kind
from grid.worker.processes.uv_command import uv_program
from grid.worker.runner import TaskRunner
from grid.worker.sandbox import network as network_settings
from grid.worker.sandbox import visible
from grid.worker.scheduler_link import SchedulerLink
from grid.worker.segment_store import HeldSegment
from grid.worker.sharing.turns import Party
from grid.worker.tarball import add_links, below, unpack
from grid.worker.workspace import Caller, Services, Workspace

if TYPE_CHECKING:
    from grid.protocol.messages import Inherited
    from grid.worker.processes.environment import Environment
    from grid.worker.processes.fork_server import ForkServer
    from grid.worker.processes.installer import Installer
    from grid.worker.processes.pool import JobProcesses


log = logging.getLogger(__name__)

COPY_SHARE = 0.25
"""The script's process may fill this share of the job's room with its own copies of input files,
and so may all workers together.
"""
QUERY_MODULES = (
    "grid.data.sql.query",
    "grid.data.sql.language.checker",
    "grid.data.sql.language.parsing",
    "grid.data.sql.language.translate",
)
"""The modules that a spare fork server imports for `grid sql`. Arrow and DataFusion are not among
them, because they start threads.
"""
_Variables: TypeAlias = dict[str, str]
"""Environment variables by name."""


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
    inherited: Inherited | None = None,
) -> AsyncIterator[Workspace]:
    """Set up a job on this machine. On exit, kill its processes and delete its folder.

    The job may open any file in its folder, so all its inputs are downloaded first, unless they can
    be fetched on demand. `leads` is True if the job's script runs here too. `key` decrypts the
    job's secret variables. `inherited` names the files that come from the job's dependencies.
    `epoch` is the leader's term, or 0 for a trial, in which neither the script nor a task will run.
    A trial only tests whether the job could start here. `caller` is the user's own process, if that
    runs the script through `grid.connect`. `data` gives access to the job's blobs.

    Raises RefusedError if this peer refuses the job or can't load its compiled code,
    EnvironmentFailed if the packages can't be installed, WorkerStartError if the job's processes or
    its program can't start, FolderError if this machine can't work in the folder of a job with
    `--in-place`, PeerError if a file can't be downloaded, and OSError if the disk fails.
    """
    await check_runnable(job, spec, services, caller)
    is_trial = epoch == 0
    marker = services.marker(job, spec)
    if inherited is not None:
        spec = msgspec.structs.replace(spec, inputs=inherited.inputs, lay_out=True)
    if is_bare := _is_bare(job, spec, services):
        spec = msgspec.structs.replace(spec, lock=None, wheels=(), argv=())
    decrypted = decrypt_env(spec, key)
    sandbox_spec, spare = await _choose_sandbox(spec, services, caller)
    builder = _Builder(job, spec, services, data, sandbox_spec, spare)
    # The job's blobs stay pinned (safe from deletion) until its last workspace here has closed.
    services.pin_users.append(data.owner)
    try:
        environment = await builder.prepare_packages(caller)
        # Workers normally import modules from the caller's own folders. The sandbox hides private
        # places, such as the user's home, and any folder that contains one, unless the machine's
        # owner has shared it. If the caller imports from such a folder, we go on as if there were
        # no caller. The workers then use the copies in the job's code tarball, as on other
        # machines.
        if sandbox_spec is not None and any(map(visible.is_personal, environment.path)):
            caller = None
        await builder.place_files(leads, inherited, decrypted)
        variables = await builder.prepare_variables(environment, decrypted)
        setup = await builder.setup_message(epoch, caller, variables, decrypted)
        processes = await builder.start_processes(setup, environment)
        if marker and not is_trial:
            builder.lease = FolderLease(marker, services.me, leads)
            await builder.lease.take(services.folder_leases_of(job))
            nursery.start_soon(builder.lease.keep, processes.expire_after)
        # A trial is not registered among the job's workspaces.
        open_workspaces = [] if is_trial else services.workspaces_of(job)
        runner = builder.start_runner(processes, scheduler, nursery)
        # Without the packages no task may run here, even if `grid set` gives this machine slots.
        if not is_bare:
            services.slots.runners.append(runner)
        workspace = Workspace(
            job,
            builder.folder,
            builder.spool,
            data,
            processes,
            runner,
            setup,
            builder.stubs,
            builder.lease,
            spec,
            open_workspaces,
        )
        with _registered(workspace, services, is_trial):
            yield workspace
    finally:
        await builder.aclose()


def _is_bare(job: JobId, spec: JobSpec, services: Services) -> bool:
    """Return whether the job can do without its packages and its program on this machine.

    The script that leads a shell needs neither. Only the job's first start has to try them, so that
    a shell which can start nowhere fails instead of waiting. Nor does the script of other commands,
    unless this machine is alone and may yet get slots.
    """
    runs_elsewhere = not services.slots.total and any(each != services.me for each in spec.replicas)
    is_unused = bool(spec.is_batch and spec.lock and runs_elsewhere)
    return services.has_calls(job) if services.only_leads(spec) else is_unused


@contextmanager
def _registered(workspace: Workspace, services: Services, is_trial: bool) -> Iterator[None]:
    """Count `workspace` among its job's, and as the newest of them, while the block runs."""
    workspace.family.append(workspace)
    if not is_trial:
        services.open[workspace.job] = workspace
    try:
        yield
    finally:
        if not is_trial:
            workspace.family.remove(workspace)
            if workspace.family:
                services.open[workspace.job] = workspace.family[-1]
            else:
                del services.open[workspace.job]


class _Builder:
    """The steps of `open_workspace`, in their order. `aclose` undoes those that were taken."""

    def __init__(
        self,
        job: JobId,
        spec: JobSpec,
        services: Services,
        data: JobData,
        sandbox_spec: SandboxSpec | None,
        spare: ForkServer | None,
    ) -> None:
        """Create the workspace's folder, and connect the job's `data` to it.

        `sandbox_spec` is None for a job without a sandbox. `spare` is a prestarted fork server (the
        process from which workers are forked), if one suits the job.
        """
        self._job = job
        self._spec = spec
        self._services = services
        self._data = data
        self._kind = kind_of(spec)
        self._sandbox_spec = sandbox_spec
        self._spare = spare
        self._processes: JobProcesses | None = None
        self._placeholders: PlaceholderFolders | None = None
        self._runner: TaskRunner | None = None
        self._links: HardLinks | None = None
        self._leases = ExitStack()
        """What protects the job's cache, environment and `$TMPDIR` from removal."""
        self._tmpdir = ""
        self.lease: FolderLease | None = None
        folder = self.folder = (
            services.new_folder() if sandbox_spec is None else sandbox_spec.folder
        )
        self._code = folder / "code"
        self._models = model_cache.folder_in(folder) if Trait.MODELS in spec.needs else None
        # The peer must not trust the files in `spool/` if they come from a sandbox.
        self.spool = payloads.Spool(
            folder / "held", folder / "spool", hostile=sandbox_spec is not None
        )
        for subfolder in (self.spool.folder, self.spool.exchange.folder):
            subfolder.mkdir(parents=True, exist_ok=True)
        data.exchange = self.spool.exchange
        data.quota = Quota(services.name, services.limits.scratch_bytes)
        data.lane = services.lane(job)
        # `--reuse` needs this to judge whether a result may depend on something outside the job.
        data.exposure |= _exposure(spec, sandbox_spec)

    def use_cache(self) -> None:
        """Protect the owner's cache from eviction, if the job has it."""
        caches = self._services.caches
        if caches and self._sandbox_spec and (cache := self._sandbox_spec.cache):
            self._leases.enter_context(caches.using(cache))

    def hold(self, environment: Environment) -> None:
        """Protect the environment from eviction until the job ends, and while a spare has it."""
        is_unusual = environment.lease is not None or Trait.SHELLS in self._spec.needs
        if is_unusual and self._services.trusts(self._spec):
            if self._kind is JobKind.QUERY:
                environment = replace(environment, preloaded=QUERY_MODULES)
            latest = {Kind(self._sandbox_spec, _software(self._spec)): environment}
            self._leases.callback(self._services.slots.pool.spares.expect, latest)
        else:
            self._leases.callback(environment.release)

    async def prepare_packages(self, caller: Caller | None) -> Environment:
        """Return the environment of the job's processes, and keep it from being removed."""
        from grid.worker import private_sqlglot

        spec, services = self._spec, self._services
        self.use_cache()
        environment = (
            caller.environment
            if caller
            else await _prepare_environment(spec, services, self._data, self.folder)
        )
        self.hold(environment)
        # A process that has called `grid.connect` fetches sqlglot itself when it runs a query. Its
        # workers find that copy, unless they are in a sandbox.
        if self._sandbox_spec or not caller:
            environment = await private_sqlglot.provide(environment, self._job, spec, services)
        return environment

    async def place_files(
        self, leads: bool, inherited: Inherited | None, decrypted: _Variables
    ) -> None:
        """Unpack the job's code, and place its input files where the script expects them."""
        spec = self._spec
        data = self._data
        # Models get links even without a sandbox. ONNX Runtime requires the real files of a model
        # to share a folder, as they do in Hugging Face's own cache.
        if self._sandbox_spec is not None or self._models is not None:
            self._links = data.links = HardLinks(self.folder / "lent", self._services.relinked)
        tarball = await data.path(spec.code.id, spec.code.size)
        has_links = await trio.to_thread.run_sync(unpack, tarball, self._code)
        # No link exists yet that could lead out of the folder.
        for name in dict.fromkeys(decrypted.get(dotenv_templates.FILES, "").splitlines()):
            template = below(self._code, name)
            await trio.to_thread.run_sync(dotenv_templates.fill, template, decrypted)
        if inherited is not None:
            layout = await data.read(inherited.layout)
            await trio.to_thread.run_sync(_apply_layout, self._code, layout)
        if spec.inputs is not None:
            data.manifest = await data.path(spec.inputs.id, spec.inputs.size)
            await self._place_inputs(data.manifest, leads=leads, replaces=inherited is not None)
        if has_links:
            await trio.to_thread.run_sync(add_links, tarball, self._code)

    async def _place_inputs(self, manifest: Path, *, leads: bool, replaces: bool) -> None:
        """Put the input files among the code, as stubs if they are large and that is possible.

        `manifest` lists the files. With `replaces`, they take the place of code files with the same
        names, as the files from a job's dependencies do.
        """
        from grid.storage.blobs.inputs import InputTree

        services = self._services
        data = self._data
        # Without stubs, each process hard-links large inputs into its copy in `work/`. A hard link
        # can't cross the sandbox's mounts, so the inputs must then lie in `work/` too. The job can
        # write there, so they must not be links to the store's blobs. With stubs, `inputs/` is
        # mounted read-only, and such links are safe (`inputs.links`).
        is_writable = self._sandbox_spec is not None and self.stubs is None
        folder = self.folder / ("work/.inputs" if is_writable else "inputs")
        inputs = data.inputs = await InputTree.open(services.store, data, manifest, folder)
        inputs.room_bytes = min(
            services.limits.scratch_bytes or math.inf, services.store.quota_bytes
        )
        inputs.has_commands = self._kind is JobKind.COMMANDS
        inputs.links = self.stubs is not None
        is_large = await trio.to_thread.run_sync(lambda: inputs.is_large)
        if is_large and self.stubs is not None:
            # Download nothing yet, and create a stub for each file that needs one.
            await inputs.defer(self.stubs)
        # The tasks of `grid sql` ask for each of their files, and never look into the folder.
        if leads or inputs.is_deferred or self._kind is not JobKind.QUERY:
            place = partial(_input_place, os.path.dirname(self._spec.script))
            await inputs.lay_out(self._code, place, replaces=replaces)

    async def prepare_variables(
        self, environment: Environment, decrypted: _Variables
    ) -> _Variables:
        """Return the environment variables of the job's processes, and fill the model cache."""
        spec = self._spec
        set_by_job = dict(spec.env) | decrypted
        # Nobody watches a notebook that a job executes, so it gets no progress bars.
        variables = environment.variables() | {"GRID_PROGRESS": "0"}
        if self._sandbox_spec is not None:
            variables = self._sandbox_spec.sandbox.variables(variables, environment.python)
            if self._sandbox_spec.cache is not None:
                variables |= owner_caches.variables(self._sandbox_spec.cache)
            self._tmpdir = variables["TMPDIR"]
        elif self._kind in (JobKind.SCRIPT, JobKind.COMMANDS) and "TMPDIR" not in set_by_job:
            parent = variables.get("TMPDIR", "/tmp")
            self._tmpdir = self._leases.enter_context(job_tmpdir.held(self._job, parent))
            if self._tmpdir:
                variables["TMPDIR"] = self._tmpdir
        if spec.options.network:
            variables |= network_settings.variables(self._services.trusts(spec), set_by_job)
        if self._models is not None:
            await model_cache.fill(self._models, self._data, self._services.name)
            cache = self._sandbox_spec.cache if self._sandbox_spec else Path.home() / ".cache"
            keeps = Trait.CACHE in spec.needs
            if keeps and cache:
                self._leases.enter_context(model_cache.with_kept_downloads(self.folder, cache))
            variables |= model_cache.variables(
                self._models, spec.options.network, keeps_downloads=keeps
            )
        if Trait.SHELLS in spec.needs:
            # `grid.worker.child.shell.installers` reads these.
            variables["GRID_UV"] = uv_program()
            # A job that names no release may have a leader or helpers that serve no such calls.
            if release_in(spec.needs):
                variables["GRID_SHELL_SCHEDULER"] = json.dumps(shell_calls.scheduler_files())
            if self._sandbox_spec is not None and not spec.options.network:
                variables["GRID_OFFLINE_SHELL"] = short_id(self._job)
        elif Trait.PYTHON in spec.needs:
            # `grid.worker.child.programs` reads the first two.
            variables["GRID_UV"] = uv_program()
            variables["GRID_SHELL_SCHEDULER"] = json.dumps(shell_calls.scheduler_files())
            variables["GRID_SLOTS"] = str(max(spec.options.cpus, 1))
        variables |= set_by_job
        # A job with `--in-place` works in the real repository.
        if spec.checkout and not spec.in_place:
            variables |= git.install(
                spec,
                self.folder,
                environment.python,
                variables,
                has_sandbox=self._sandbox_spec is not None,
            )
            self._data.exposure_marks |= git.marks(self.folder)
        if spec.is_batch:
            return thread_limits.added_to(variables, spec, self._services.slots.total)
        return variables

    async def setup_message(
        self, epoch: int, caller: Caller | None, variables: _Variables, decrypted: _Variables
    ) -> wire.Setup:
        """Return the first message to each of the job's processes."""
        spec = self._spec
        services = self._services
        data = self._data
        copy_bytes = self._copy_bytes()
        slots = max(services.slots.total, 1)
        if caller is not None:
            script = caller.script
        elif spec.in_place and os.path.isabs(spec.script):
            script = spec.script
        else:
            script = str(below(self._code, spec.script))
        workdir = spec.in_place.path if spec.in_place else str(below(self._code, spec.cwd))
        # This file lists what the submitter did not upload, so that errors can name the cause.
        # The job's processes must be able to read it, even in a sandbox.
        unsent = ""
        if spec.unsent:
            unsent = str(await data.expose(await data.path(spec.unsent.id, spec.unsent.size)))
        ports_of_other_programs = None
        has_guards = self._kind in (JobKind.SCRIPT, JobKind.COMMANDS)
        if self._sandbox_spec is None and has_guards and not spec.options.network:
            ports_of_other_programs = await trio.to_thread.run_sync(resources.listening_ports)
        return wire.Setup(
            role="worker",
            job=self._job.hex(),
            job_name=spec.name,
            peer=services.me.hex(),
            seed=spec.seed,
            script=script,
            argv=spec.argv,
            workdir=workdir,
            spool=str(self.spool.exchange.folder),
            inputs=str(data.inputs.folder) if data.inputs else "",
            unsent=unsent,
            env=variables,
            sealed=tuple(name for name in decrypted if name not in spec.inherited),
            traces=True,
            epoch=epoch,
            verify=bool(spec.options.verify),
            name=services.name,
            code=str(self._code),
            is_remote=services.me != first_leader(spec),
            origin=first_leader(spec).hex(),
            home=str(services.jobs.parent),
            loans_folder=str(self._links.folder) if self._links else "",
            models=str(self._models or ""),
            limits_calls=not spec.options.verify,
            notes_reads=not spec.options.verify,
            fills_placeholders=self.stubs is not None,
            placeholders=self.stubs.folder if self.stubs else "",
            script_copy_bytes=copy_bytes,
            worker_copy_bytes=copy_bytes // slots,
            slots=slots,
            watchers_max=notifications.spare_instances(),
            defers_inputs=data.inputs is not None and data.inputs.is_deferred,
            in_place=spec.in_place is not None,
            kind=self._kind,
            keeps_records=Trait.RECORDS in spec.needs,
            stdin_path=spec.stdin_path,
            foreign_ports=ports_of_other_programs,
            is_resumable=Trait.RESUMABLE in spec.needs,
            counts_work=has_plain_tasks(spec),
            grace_s=grace_of(spec),
            is_shell=Trait.SHELLS in spec.needs,
            tmpdir=self._tmpdir,
            is_strict=spec.options.network
            or any(share.endswith(":rw") for share in services.shares_for(spec)),
            machine_tmpdir="" if self._sandbox_spec else os.path.dirname(self._tmpdir),
        )

    def _copy_bytes(self) -> int:
        """Return `COPY_SHARE` of the room that the job has on this machine."""
        if self._data.inputs is None:
            return 0
        free_bytes = self._services.store.disk.available_bytes(self.folder)
        return int(COPY_SHARE * min(self._data.inputs.room_bytes, free_bytes))

    async def start_processes(self, setup: wire.Setup, environment: Environment) -> JobProcesses:
        """Start the job's fork server, and check that the program of its commands exists."""
        services = self._services
        all_see_gpus = self._all_see_gpus

        # The callback must not refer to `self`. It outlives the job, and would keep the job's data
        # in memory.
        def gpu_variables(leased: tuple[str, ...], asked: bool) -> _Variables:
            return gpu_devices.variables(services.slots.gpus, leased, asked or all_see_gpus)

        self._processes = await services.slots.pool.open_job(
            setup=setup,
            environment=environment,
            memory_bytes_max=services.worker_bytes_max or None,
            # The limits may have changed while the job's packages were being installed.
            sandbox_spec=self._sandbox_spec
            and replace(self._sandbox_spec, gpu=all_see_gpus, limits=services.limits),
            spare=self._spare,
            gpu_variables=gpu_variables,
        )
        if setup.unsent:
            self._placeholders = self._processes.placeholders = PlaceholderFolders(
                services.slots.pool.spare_placeholders,
                self._spec.owner,
                self.folder,
                inherits=bool(self._spec.after),
            )
        if self._kind is JobKind.COMMANDS:
            await self._processes.require(self._spec.argv)
        return self._processes

    def start_runner(
        self, processes: JobProcesses, scheduler: SchedulerLink, nursery: trio.Nursery
    ) -> TaskRunner:
        """Serve the requests of the job's processes, and return the runner of its tasks."""
        spec = self._spec
        services = self._services
        data = self._data
        if services.files is not None:
            data.files = partial(services.files, self._job, self.spool.exchange)
            if self._links is not None:
                data.files = partial(self._links.answer, data.files)
        runner = self._runner = TaskRunner(
            services.slots,
            processes,
            self.spool,
            scheduler,
            nursery,
            partial(fetch_segment, data),
            data.serve,
            Party.of(self._job, spec),
            partial(_stores_results, services, spec),
            Trait.RESUMABLE in spec.needs,
            grace_of(spec),
        )
        if earlier_workspace := services.open.get(self._job):
            # The leader's answers name a worker or a request, but not its workspace. The workspaces
            # therefore share the counters, so that no number is used twice.
            runner.supervisor.tokens = earlier_workspace.runner.supervisor.tokens
            runner.checkpoints.ids = earlier_workspace.runner.checkpoints.ids
        runner.tracer.open(
            data.lane, earlier_workspace.runner.tracer if earlier_workspace else None
        )
        # A task that works in a shared folder must never run on two machines at once.
        runner.is_exclusive = spec.in_place is not None
        runner.runs_commands = self._kind is JobKind.COMMANDS
        runner.is_shell = Trait.SHELLS in spec.needs
        if spec.idle_s:
            nursery.start_soon(idle_shell.watch, runner, spec.idle_s)
        if runner.is_shell:
            runner.on_command = lambda worker: nursery.start_soon(shell_calls.serve, runner, worker)
        runner.separates_gpu_tasks = not self._all_see_gpus
        processes.relieve = runner.throttle.relieve
        processes.on_exceeded = lambda error: nursery.start_soon(_close_with, error)
        if self.stubs is not None:
            filler = Filler(data, self.folder, self.stubs, runner.running)
            processes.fill = partial(_fill_stub, filler, nursery)
        return runner

    @cached_property
    def stubs(self) -> Table | None:
        """The table of the job's stubs, or None if this machine can't fetch on demand."""
        # Stubs need a sandbox that can pause a process's `open` until the file has arrived.
        can_pause = self._sandbox_spec is not None and open_filter.is_supported()
        # A resumable program's folder is moved, which neither stubs nor overlays would survive.
        is_copied = not self._spec.in_place and Trait.RESUMABLE not in self._spec.needs
        if not (is_copied and can_pause and can_exist_in(self.folder)):
            return None
        folder = self.folder / "placeholders"
        folder.mkdir(exist_ok=True)
        return Table(str(folder))

    @cached_property
    def _all_see_gpus(self) -> bool:
        """True if all processes have the GPUs, as with a GPU tag or in a `grid.connect` session."""
        return visible.asks_for_gpu(self._services.slots.tags) and (
            self._kind is JobKind.SESSION or visible.asks_for_gpu(self._spec.options.tags)
        )

    async def aclose(self) -> None:
        """Kill the job's processes and delete its folder, even if the caller is cancelled."""
        runner = self._runner
        slots = self._services.slots
        if runner is not None:
            runner.closed = True
            runner.tracer.close()
            if runner in slots.runners:
                slots.runners.remove(runner)
        with trio.CancelScope(shield=True):
            if self._processes is not None:
                await self._processes.aclose()
            elif self._spare is not None:
                self._spare.close()
            if self.lease is not None:
                await self.lease.give_back()
            if runner is not None:
                slots.gpus.release(runner.supervisor.leases)
            if self._links is not None:
                await self._links.aclose()
            self._services.pin_users.remove(self._data.owner)
            if self._data.owner not in self._services.pin_users:
                self._data.close()
            self.spool.close()
            self._leases.close()
            # The marks vanish with the folder, but some results may not have been reported yet.
            self._data.current_exposure()
            if self._placeholders is not None:
                await trio.to_thread.run_sync(self._placeholders.keep_spares)
            await trio.to_thread.run_sync(trees.remove, self.folder)
        slots.fill()


def has_plain_tasks(spec: JobSpec) -> bool:
    """Return True for a script with `--as-is` whose options ask nothing special of its tasks."""
    options = spec.options
    has_needs = spec.gpus or options.tags or options.memory_bytes or options.cpus > 1
    is_checked = options.verify or options.task_timeout_s or options.retries
    is_as_is = Trait.AS_IS in spec.needs and spec.is_script
    return is_as_is and not has_needs and not is_checked


async def check_runnable(
    job: JobId, spec: JobSpec, services: Services, caller: Caller | None = None
) -> None:
    """Raise RefusedError if this peer refuses the job, or lacks its platform or shared folders.

    Raise FolderError if it can't use the folder of a job with `--in-place`.
    """
    # A `grid.connect` caller runs its script itself, so a peer without slots runs none of its code.
    if (refusal := services.refusal(spec)) and (caller is None or services.slots.total):
        raise RefusedError(refusal.reason)
    mismatches = [executables.why_foreign(each, "the job's code") for each in spec.platforms]
    if mismatches and all(mismatches):
        raise RefusedError(mismatches[0])
    for folder in unshared(spec.linked, services.shares_for(spec)):
        if services.sandbox or not await trio.Path(folder).exists():
            raise RefusedError(
                f"the job needs the shared folder {folder}: type there "
                f"{command('grid', 'set', '--share', folder)}, "
                f"or submit with {command('--without', folder)}"
            )
    if marker := services.marker(job, spec):
        await marker.holders()


def _stores_results(services: Services, spec: JobSpec) -> bool:
    """Return whether large results may stay on this machine. That can change as the job runs."""
    # The leader must compare verified results, and can't restart a connected process in order to
    # compute a lost one again.
    if spec.options.verify or kind_of(spec) is JobKind.SESSION or Trait.SHELLS in spec.needs:
        return False
    return Trait.FUTURES in services.needs(spec)


def _exposure(spec: JobSpec, sandbox_spec: SandboxSpec | None) -> int:
    """Return the flags for what a job's tasks can reach on this machine, outside the job."""
    if sandbox_spec is None:
        return exposure_flags.UNSANDBOXED
    shared = exposure_flags.SHARED if sandbox_spec.sandbox.shares or sandbox_spec.cache else 0
    network = exposure_flags.NETWORK if spec.options.network else 0
    return shared | network


async def _close_with(error: Exception) -> None:
    """Raise `error` to close the workspace.

    A short delay comes first. It lets the leader receive the reports of why the tasks were killed.
    """
    await trio.sleep(HEARTBEAT_S)
    raise error


async def _fill_stub(filler: Filler, nursery: trio.Nursery, path: Path, keeps_inode: bool) -> None:
    """Fill a stub. If that fails, close the workspace, so that another machine goes on."""
    try:
        await filler.fill(path, keeps_inode)
    except (PeerError, StoreFull, OSError) as error:
        why = f"the job's file {path.name!r} can't be fetched: {in_one_line(error)}"
        nursery.start_soon(_close_with, WorkerStartError(why))
        await trio.sleep_forever()


async def fetch_segment(data: JobData, held: HeldSegment) -> None:
    """Download a segment (the pickled arguments of some tasks) and those tasks' input files.

    If the segment itself can't be downloaded, `held.body` stays None. Errors are only logged,
    except that a segment that doesn't fit on this disk raises. Otherwise this peer would take and
    drop that segment's tasks forever.
    """
    try:
        if held.body is None:
            path = await data.path(held.blob, held.segment.size, held.holders)
            held.body = payloads.whole_file(str(await data.expose(path)), owned=False)
        # A segment may name hundreds of files, of which this peer's tasks open only a few.
        if data.inputs is not None and not data.inputs.is_deferred:
            for ref in held.segment.refs:
                await data.inputs.prefetch(ref)
    # Logging the error is enough. This peer drops tasks whose arguments are missing, and the leader
    # then assigns them again.
    except Exception as error:
        if held.body is None and isinstance(error.__cause__, StoreFull):
            raise
        log.debug("job %s: a segment can't be fetched: %s", short_id(data.job), error)


async def _choose_sandbox(
    spec: JobSpec, services: Services, caller: Caller | None
) -> tuple[SandboxSpec | None, ForkServer | None]:
    """Return the job's sandbox settings, and a prestarted fork server if a suitable one exists.

    A fork server is the process from which a job's workers are forked.
    """
    readable = () if caller is None else (caller.workdir,)
    sandbox_spec = await services.sandbox_spec(
        spec.owner, spec.options.network, services.trusts(spec), readable
    )
    # A cache could make honest machines disagree about a result.
    has_cache = Trait.CACHE in spec.needs and not spec.options.verify
    cache = services.caches.path_of(spec.owner) if has_cache and services.caches else None
    lent: tuple[str, ...] = ()
    if sandbox_spec and (Trait.SHELLS in spec.needs or Trait.PYTHON in spec.needs):
        python, *packages = shell_calls.scheduler_files()
        lent = uv_program(), *visible.program(python), *packages
    sandbox_spec = sandbox_spec and sandbox_spec.extended(cache, lent)
    spares = services.slots.pool.spares
    spare = None if caller else spares.take(Kind(sandbox_spec, _software(spec)))
    return sandbox_spec if spare is None else spare.sandbox_spec, spare


def _software(spec: JobSpec) -> Hashable:
    """Return all that determines a job's environment, or None for the peer's own Python alone."""
    from grid.worker.processes.environment import python_minor

    is_bare = spec.lock is None and spec.python == python_minor()
    # A script must not get a spare that has imported `QUERY_MODULES`.
    is_query = kind_of(spec) is JobKind.QUERY
    return None if is_bare else (spec.python, spec.lock, spec.wheels, is_query)


async def _prepare_environment(
    spec: JobSpec, services: Services, data: JobData, folder: Path
) -> Environment:
    """Return the job's Python environment, installing its packages first if necessary."""
    from grid.worker.processes import environment
    from grid.worker.processes.members import OWN_PACKAGE

    if _software(spec) is None:
        return environment.Environment.bare()
    fallback_peers = services.members(data.job, spec)
    services.installing[data.job] = spec.name
    data.lane.begin(trace.INSTALL)
    try:
        job_env = await install_packages(spec, services, data)
        # The job's processes need one compiled package for the grid's own code, `OWN_PACKAGE`
        # (msgspec). Another Python than the peer's needs its own copy. For conda's Python, which
        # must not run outside the sandbox, the lock (the list of package versions) includes it.
        if job_env.is_conda:
            return job_env
        has_own_package = spec.python == environment.python_minor() or (
            await trio.Path(job_env.sites[0], OWN_PACKAGE).exists()
        )
        if has_own_package or fallback_peers is None:
            return job_env
        # A copy from another member must stay out of the environment, which other jobs share.
        site = folder / "site-packages"
        await fallback_peers.unpack_own_package(os.readlink(job_env.python), site)
        return replace(job_env, sites=(*job_env.sites, str(site)))
    finally:
        data.lane.end(trace.INSTALL)
        services.installing.pop(data.job, None)


def installer_for(job: JobId, spec: JobSpec, services: Services) -> Installer:
    """Return an installer with the rights that this machine gives to a job."""
    from grid.worker.processes.installer import Installer

    may_build = services.allows_network or services.trusts(spec)
    sandbox = services.sandbox and services.sandbox.for_job(services.trusts(spec), spec.owner)
    return Installer(sandbox, services.limits, may_build, services.members(job, spec))


async def install_packages(spec: JobSpec, services: Services, data: JobData) -> Environment:
    """Return the cached environment with the job's packages, and build it if there is none."""
    from grid.worker.processes import environment
    from grid.worker.processes.wheels import Wheel

    lock = (await data.read(spec.lock)).decode() if spec.lock is not None else ""
    installer = installer_for(data.job, spec, services)
    wheels = [
        Wheel(each.name, partial(data.copy, each.blob), each.blob.id.hex()) for each in spec.wheels
    ]
    # A change of leader closes a workspace that is still opening, but must not restart its build.
    is_needed = partial(services.may_help, data.job, spec)
    installed = await environment.ensure(
        lock, spec.python, services.environments, services.nursery, installer, wheels, is_needed
    )
    services.slots.reservations.note_installed(spec.lock)
    installed.label(spec.lock.id if spec.lock else b"")
    return installed


def _input_place(script_folder: str, name: str) -> str:
    """Return an input file's name in the job's folder, or "" if it belongs outside."""
    plain = patterns.plain_name(name)
    place = os.path.normpath(os.path.join(script_folder.lstrip("/"), plain))
    is_outside = plain.startswith(("/", patterns.STDLIB)) or f"{place}/".startswith("../")
    return "" if is_outside else place


def _apply_layout(code: Path, layout: bytes) -> None:
    """Apply an `Inherited.layout` to `code`. Raises ValueError, RefusedError or OSError."""
    removed, folders = json.loads(layout)
    for name in removed:
        if not os.path.lexists(path := below(code, name)):
            # The user's unsent file of that name must not appear either.
            mark = below(code, f"{patterns.MARKS}/{name}/{patterns.REMOVAL_MARK}")
            mark.mkdir(parents=True, exist_ok=True)
        trees.remove(path)
    for name in folders:
        below(code, name).mkdir(parents=True, exist_ok=True)
