"""Periodically announces the jobs that this peer leads, and deletes data that nobody needs."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass

from dht.ticks import next_tick
from grid.peer.archive.retention import Retention
from grid.peer.jobs.hosted_jobs import HostedJobs
from grid.peer.wiring import Wiring
from grid.protocol import limits


@dataclass
class Upkeep:
    """The work that a peer does every `limits.ANNOUNCE_S`."""

    hosted: HostedJobs
    retention: Retention

    def declare(self, wiring: Wiring) -> None:
        """Run in the background."""
        wiring.task(self._run)

    async def _run(self) -> None:
        while True:
            await next_tick(limits.ANNOUNCE_S)
            with suppress(OSError):
                self.hosted.store.leave_free(limits.FREE_BYTES_MIN)
            for run in self.hosted.jobs.runs():
                run.announce()
                # Without this `del`, the loop variable would keep the last job in memory even after
                # that job has ended.
                del run
            self.hosted.copy_requests.release_unknown()
            self.retention.sweep()
