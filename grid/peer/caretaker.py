"""A leader that may not run its job: it was submitted here for other machines, or this peer's policy
has changed since it became a replica.

It starts no process. It answers for the job and takes in new replicas as any leader does, and resigns
in favour of a voter that may run the job.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

import trio

from grid.peer.copying import DURABLE_S
from grid.protocol import limits
from grid.protocol.job import Outcome
from grid.scheduler.job_run import JobRun

if TYPE_CHECKING:
    from grid.peer.access import Access


class Caretaker(JobRun):
    """Lasts until another leadership begins, or the job is cancelled or out of time."""

    access: Access

    async def _run(self) -> Outcome:
        replica, spec = self.replica, self.spec
        assert replica is not None
        assert self.copies is not None
        async with trio.open_nursery() as nursery:
            if spec.options.timeout_s:
                nursery.start_soon(self._time_out, max(0.0, spec.created_s + spec.options.timeout_s - time.time()))
            is_first = self.epoch == 1 and not replica.branch.name
            if not is_first:  # the leader before may be leaving: it shall not get the job back
                await trio.sleep(limits.LEASE_S)
            while True:
                if successors := self.access.runners(replica.voters, spec):
                    if is_first:  # `grid submit -d` waits for these copies
                        await self.copies.durable(dict(replica.info.blobs), replica.voters, DURABLE_S)
                    replica.resign(successors)
                await trio.sleep(limits.HEARTBEAT_S)
