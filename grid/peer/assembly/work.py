"""Builds the parts of a peer that run tasks, whichever peer leads their job."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import trio

from grid.filesystem.service import FileService
from grid.ipc import temporary
from grid.peer.assembly.connections import Connections
from grid.peer.assembly.local import Local
from grid.peer.commands.file_commands import KnownMembers, open_files
from grid.peer.home import Home
from grid.peer.offered import worker_bytes_of
from grid.peer.policy.shares import sandbox_of, shares_of
from grid.peer.wheels.exchange import WheelExchange
from grid.peer.wiring import Wiring
from grid.platform import mount_table
from grid.storage import trees
from grid.worker.owner_caches import OwnerCaches
from grid.worker.processes.watch import Limits
from grid.worker.stealing.helper import Helper
from grid.worker.workspace import Services

LOCAL_BYTES_MIN: Final = 2 << 30
"""The free space that a local disk needs in order to get the workspaces of a home on NFS."""


@contextmanager
def local_workspaces(home: Home, scratch_bytes: int) -> Iterator[None]:
    """Keep the workspaces on a local disk that has room, if the home doesn't suit them.

    Programs expect more of their temporary folder than NFS gives. For example, they remove folders
    whose files are still open. They also rename temporary files into their working folder, so the
    whole workspace has to move.

    A space in the home's path breaks scripts with an unquoted `cd $SLURM_SUBMIT_DIR`. Such a home
    may have been chosen for its large disk, so the workspaces don't move to a much smaller one.
    """
    path = os.path.realpath(home.path)
    place = ""
    if mount_table.is_remote(path):
        place = temporary.local_disk(max(scratch_bytes, LOCAL_BYTES_MIN))
    elif " " in f"{path}{home.path}":
        place = temporary.local_disk(shutil.disk_usage(path).free // 2)
    if not place:
        yield
        return
    trees.remove(home.workspaces)
    with temporary.TemporaryFolder(place) as folder:
        home.workspaces = folder / home.workspaces.name
        yield


class Work:
    """The worker processes, and what they need: files, packages and other peers' tasks.

    `start` creates these parts, because the file system has to be read from the disk first.
    """

    files: FileService
    services: Services
    wheels: WheelExchange
    helper: Helper

    async def start(
        self, local: Local, net: Connections, limits: Limits, nursery: trio.Nursery
    ) -> None:
        """Start the file system and the pool of processes, which may use at most `limits`."""
        home = local.home
        options = local.profile.options
        jobs = local.jobs
        slots = local.slots
        self.files = await self._open_files(local, net)
        shares = shares_of(options)
        self.services = Services(
            jobs.me,
            local.profile.name,
            home.jobs,
            home.workspaces,
            home.envs,
            local.store,
            net.fetcher,
            slots,
            net.supervisor,
            worker_bytes_of(options),
            net.inventory.count_slots,
            self.files.answer,
            sandbox=sandbox_of(local.machine.probe(), home, shares),
            caches=OwnerCaches(home.caches, net.supervisor, options.cache_bytes),
            shares=shares,
            limits=limits,
            allows_network=bool(options.allow_network),
            is_local_grid=options.throwaway,
            relinked=self.files.relinked,
            refusal=net.access.refusal,
            needs=jobs.needs.of,
            has_calls=jobs.has_calls,
            trusts=net.access.trusts,
            members=lambda job, spec: self.wheels.members(job, spec),
            is_live=lambda job: (entry := local.board.get(job)) is not None and entry.live,
            wall_s=local.machine.wall_s,
            started_s=local.profile.started_s,
            name_of=local.names.look_up,
        )
        self.wheels = WheelExchange(self.services, jobs, net.access, net.mesh, local.rng)
        self.helper = Helper(
            self.services,
            local.membership.identity,
            local.board,
            net.mesh,
            net.outgoing,
            net.supervisor,
            local.rng,
            jobs.has_run,
        )
        # A peer that was killed may have left the working folders of its jobs behind.
        trees.remove(home.workspaces)
        await nursery.start(slots.pool.run, slots.measured, self.services.usual_sandbox_specs)
        net.supervisor.keep(slots.watch)

    async def _open_files(self, local: Local, net: Connections) -> FileService:
        members = KnownMembers(
            local.membership,
            local.directory,
            net.links,
            net.node,
            net.mesh,
            local.machine.wall_s,
            lambda: net.members.out,
        )
        return await open_files(
            local.home,
            local.profile.options,
            local.membership,
            net.node,
            net.mesh,
            net.fetcher,
            net.access,
            local.machine,
            local.rng,
            net.supervisor,
            members,
            lambda job: self.helper.grants(job),
        )

    def idle_because(self) -> str:
        """Return why this peer takes no work, or "". Other peers may ask before `start`."""
        return self.helper.idle_because() if hasattr(self, "helper") else ""

    def declare(self, wiring: Wiring) -> None:
        """Look for other peers' tasks in the background."""
        wiring.task(self.helper.run)
