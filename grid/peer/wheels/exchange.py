"""The peer's entry point for exchanging wheels with other members.

Most peers never exchange a wheel. The other modules of this package need an HTTP client and parsers
that would slow down every start of this peer, so they are loaded at their first use.
"""

from __future__ import annotations

import random
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING

from dht.core.identity import PeerId
from grid.protocol.job import JobId, JobSpec
from grid.protocol.messages import Wheels, WheelsWanted

if TYPE_CHECKING:
    from grid.peer.job_registry import JobRegistry
    from grid.peer.policy.access import Access
    from grid.peer.wheels.supplier import Supplier
    from grid.peer.wiring import Wiring
    from grid.transport.mesh import Mesh
    from grid.worker.processes.members import Members
    from grid.worker.workspace import Services


@dataclass
class WheelExchange:
    """Supplies wheels to other members, and borrows theirs for this machine's jobs."""

    services: Services
    jobs: JobRegistry
    access: Access
    mesh: Mesh
    rng: random.Random

    def declare(self, wiring: Wiring) -> None:
        """Answer other members' requests for wheels."""
        wiring.request(WheelsWanted, self.answer)

    @cached_property
    def _supplier(self) -> Supplier:
        from grid.peer.wheels.supplier import Supplier

        return Supplier(self.services, self.jobs, self.access)

    async def answer(self, peer: PeerId, request: WheelsWanted) -> Wheels:
        """Answer another member's request. Raises RefusedError if it may not have the wheels."""
        return await self._supplier.answer(peer, request)

    def members(self, job: JobId, spec: JobSpec) -> Members:
        """Return the object through which a job's packages are got from other members."""
        from grid.peer.wheels.borrower import Borrower

        return Borrower(job, spec, self.services, self.jobs, self.mesh, self._supplier, self.rng)
