"""Simulates the rows of Ray's published scalability envelope that need many machines.

Each function returns a world's report, whose counters hold the figures. Times are virtual, so they
include the network's delays but no processor time.
"""

from __future__ import annotations

import random
import sys
from contextlib import ExitStack
from typing import Any, Final
from unittest import mock

import trio

from grid.storage.blobs import blob as blobs
from simulations import scenario, world
from simulations.doubles.sources import here
from simulations.host import Host

TASK_S: Final = 30.0
"""No task may end before the last has started. The last few take long to find a free slot."""
SAMPLE_S: Final = 0.25
LINK_BYTES_PER_S: Final = 125_000_000
"""The rate at which each machine of a broadcast can send, which is 1 Gbit/s."""
SHRINK: Final = 64
"""Fifty copies of a GiB don't fit into memory. A broadcast's chunks and bandwidth are therefore
both divided by this number, which keeps the number of chunks and the time of each.
"""


class _Busy(world.World):
    """A world that notes the most tasks and machines that were running at once."""

    async def play(self) -> None:
        self.nursery.start_soon(self._sample)
        await super().play()

    async def _end(self) -> None:
        """Leave out the orderly shutdown, which would take as long as the job."""
        for host in self.hosts:
            host.crash()

    async def _sample(self) -> None:
        submitted_s = trio.current_time() + self.scenario.job[0].at_s
        while not (self.jobs and self.jobs[0].final_s):
            await trio.sleep(SAMPLE_S)
            running = [sum(child.cell[0] >= 0 for child in host.children) for host in self.hosts]
            if sum(running) > self.counters.get("running", 0):
                self.counters["running"] = sum(running)
                self.counters["machines"] = sum(map(bool, running))
                # Tasks may begin before `grid submit -d` has returned.
                self.counters["after_s"] = trio.current_time() - submitted_s


def busy(peers: int, slots: int, seed: int) -> world.Report:
    """Run a job with one long task for each slot of the grid."""
    job = scenario.Job("naps", peers * slots, TASK_S)
    made = scenario.Scenario("busy", "", peers, slots, followers=1, plain_links=True, job=(job,))
    return world.run(made, seed, make=_Busy)


def broadcast(peers: int, size: int, seed: int) -> world.Report:
    """Let `peers` machines download a blob of `size` bytes at once, which one other machine has."""
    data = random.Random(seed).randbytes(size // SHRINK)

    class Broadcast(world.World):
        async def play(self) -> None:
            source, began_s = self.hosts[0], trio.current_time()
            blob = await _peer(source).services.store.put(data)

            async def fetch(host: Host) -> None:
                here.set(host)
                path = await _peer(host).services.fetcher.fetch(
                    blob, len(data), [source.identity.id]
                )
                self.count("machines", path.read_bytes() == data)

            async with trio.open_nursery() as nursery:
                for host in self.hosts[1:]:
                    nursery.start_soon(fetch, host)
            self.counters["after_s"] = trio.current_time() - began_s
            self.counters["one_copy_s"] = size / LINK_BYTES_PER_S
            await self._end()

    link = scenario.Link(bytes_per_s=LINK_BYTES_PER_S / SHRINK)
    made = scenario.Scenario("broadcast", "", peers + 1, plain_links=True, link=link, job=())
    chunk_bytes = blobs.CHUNK_BYTES // SHRINK
    with ExitStack() as patches:
        for name, module in list(sys.modules.items()):
            if name.startswith("grid.storage.blobs.") and hasattr(module, "CHUNK_BYTES"):
                patches.enter_context(mock.patch.object(module, "CHUNK_BYTES", chunk_bytes))
        return world.run(made, seed, make=Broadcast)


def _peer(host: Host) -> Any:
    return host.peer
