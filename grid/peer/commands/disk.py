"""Accounts for this machine's disk in `grid status MACHINE`, and frees some for `grid clean`.

Only environments and caches are ever removed, since the next job that needs one makes it again.
Results, inputs and checkpoints are blobs, which have their own rules of retention.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

import platformdirs
import trio

from dht.core.identity import PeerId, peer_from_hex
from grid.ipc.answers.machines import Cleaned
from grid.peer.asking import try_request
from grid.platform import disk_use
from grid.protocol.messages import DiskReport, DiskWanted
from grid.protocol.traits import Trait

if TYPE_CHECKING:
    from grid.peer.control import Call
    from grid.peer.home import Home
    from grid.peer.job_registry import JobRegistry
    from grid.peer.wiring import Wiring
    from grid.transport.mesh import Mesh
    from grid.worker.workspace import Services

ASK_S: Final = 20.0
"""The time that a machine gets to measure its disk, which allows for a few million files."""


@dataclass
class Disk:
    """The handlers of the requests "disk" and "clean", and of other members' `DiskWanted`."""

    home: Home
    jobs: JobRegistry
    services: Services
    mesh: Mesh
    _measuring: trio.CapacityLimiter = field(default_factory=lambda: trio.CapacityLimiter(1))

    def declare(self, wiring: Wiring) -> None:
        """Answer this machine's commands and other members."""
        wiring.methods(self.disk, self.clean)
        wiring.request(DiskWanted, self._report)

    async def disk(self, call: Call) -> dict[str, int]:
        """Return the bytes of each kind on the "machine", or nothing if that doesn't tell."""
        peer = peer_from_hex(call.params["machine"])
        report = None
        if peer == self.mesh.id:
            report = await self._report(peer, DiskWanted())
        elif self.mesh.hello(peer):
            report = await try_request(self.mesh, peer, DiskWanted(), ASK_S, DiskReport)
        return report.bytes_by_kind if report else {}

    async def _report(self, peer: PeerId, message: DiskWanted) -> DiskReport:
        home = self.home
        folders = {
            "job_files": home.blobs,
            "job_logs": home.jobs,
            "grid_files": home.files,
            "running_jobs": home.workspaces,
            "environments": home.envs,
            "job_caches": home.caches,
            "command_caches": platformdirs.user_cache_path("peergrid"),
        }

        def measure() -> DiskReport:
            return DiskReport({kind: disk_use.measure(folders[kind]).total for kind in folders})

        return await trio.to_thread.run_sync(measure, limiter=self._measuring)

    async def clean(self, call: Call) -> Cleaned:
        """Remove the environments and caches that no unfinished job needs, and say what went."""
        from grid.worker.processes import environment

        unfinished = [
            *(held.spec for held in self.jobs.hosted_jobs() if not self.jobs.has_ended(held.job)),
            *(entry.spec for _, entry in self.jobs.announcements() if entry.live),
        ]
        locks = {spec.lock.id if spec.lock else b"" for spec in unfinished}
        # `grid run` keeps its environments in the user's cache folder.
        folders = self.home.envs, platformdirs.user_cache_path("peergrid") / "environments"

        def measure() -> disk_use.DiskUse:
            uses = map(disk_use.measure, (*folders, self.home.caches))
            return disk_use.DiskUse(*map(sum, zip(*uses, strict=True)))

        self.services.slots.pool.spares.expect({})
        before = await trio.to_thread.run_sync(measure)
        environments = sum([await environment.remove_unused(folder, locks) for folder in folders])
        assert self.services.caches is not None
        caches = await self.services.caches.remove_unused(
            {spec.owner for spec in unfinished if Trait.CACHE in spec.needs}
        )
        after = await trio.to_thread.run_sync(measure)
        # Running jobs may have added files meanwhile.
        freed = max(0, before.exclusive - after.exclusive)
        return Cleaned(environments, caches, freed, max(0, before.total - after.total - freed))
