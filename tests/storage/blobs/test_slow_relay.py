"""Tests downloads between two homes through a relay with a rate limit, in virtual time."""

from __future__ import annotations

import random
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
import trio

from grid.storage.blobs.blob import CHUNK_BYTES
from grid.storage.blobs.fetch import Fetcher
from grid.storage.blobs.serving import BlobServer
from grid.storage.blobs.store import BlobStore
from grid.transport.channel import Way
from grid.transport.hello import HelloInfo
from tests.filesystem.world import QuickDisk
from tests.transport.support import Grid, Peer, World

pytestmark = pytest.mark.slow


RELAY_BYTES_PER_S = 200e3
DIRECT_BYTES_PER_S = 10e6


class Machine(Peer):
    """A mesh with a blob store."""

    def __init__(self, world: World, number: int, folder: Path, **options: Any) -> None:
        super().__init__(world, Grid().member(number), f"h{number}", **options)
        self.store = BlobStore(folder / self.name, 1 << 30, disk=QuickDisk())
        server = BlobServer(self.store)
        self.handler.read_blob = lambda peer, *asked: server.read(*asked)
        self.fetcher = Fetcher(
            self.store, self.mesh.read_blob, is_connected=lambda peer: bool(self.mesh.path(peer))
        )

    def _describe(self) -> HelloInfo:
        address = f"{self.world.memory.host(self.name).address}:{self.address[1]}"
        return HelloInfo(address=address, name=self.name, relays=True)

    async def download(self, holder: Machine, size: int) -> None:
        data = random.Random(f"{self.name} {size}").randbytes(size)
        blob = await holder.store.put(data)
        assert (await self.fetcher.fetch(blob, size, [holder.id])).read_bytes() == data


@pytest.fixture
async def homes(
    nursery: trio.Nursery,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> AsyncIterator[tuple[Machine, Machine]]:
    """Return two machines that are connected through a slow relay."""

    async def inline(function: Any, *arguments: Any, **_: Any) -> Any:
        return function(*arguments)

    monkeypatch.setattr(trio.to_thread, "run_sync", inline)  # Virtual time waits for no thread.
    monkeypatch.setattr("grid.transport.paths.relay.TURN_S", 0.2)  # Fewer turns are faster to run.
    world = World(memory=True, bytes_per_s=DIRECT_BYTES_PER_S)
    relay = Machine(world, 0, tmp_path, relay_bytes_per_s=RELAY_BYTES_PER_S)
    a, b = Machine(world, 1, tmp_path), Machine(world, 2, tmp_path)
    await relay.start(nursery)
    for home in (a, b):
        world.memory.add_site(f"site-{home.name}", keeps_ports=False)
        world.memory.move(home.name, f"site-{home.name}")
        await home.start(nursery)
        await home.mesh.connect(relay.id, [relay.address])
    await trio.sleep(1)
    await a.mesh.connect(b.id)
    assert a.mesh.path(b.id).way is Way.RELAYED
    return a, b


async def test_many_downloads_in_both_directions_waste_nothing(
    autojump_clock, homes: tuple[Machine, Machine]
) -> None:
    a, b = homes
    sizes = [*range(CHUNK_BYTES - 10, CHUNK_BYTES), 2 * CHUNK_BYTES, 100]
    began_s = trio.current_time()
    async with trio.open_nursery() as nursery:
        for size in sizes:
            nursery.start_soon(a.download, b, size)
        await trio.sleep(2)
        nursery.start_soon(b.download, a, CHUNK_BYTES)
    assert trio.current_time() - began_s < 1.05 * (sum(sizes) + CHUNK_BYTES) / RELAY_BYTES_PER_S


async def test_the_measured_speed_is_the_relays_and_then_the_direct_paths(
    autojump_clock, homes: tuple[Machine, Machine]
) -> None:
    a, b = homes
    await a.download(b, 4 * CHUNK_BYTES)
    assert a.fetcher.meter.bytes_per_s == pytest.approx(RELAY_BYTES_PER_S, rel=0.15)
    for site in a.world.memory.sites.values():
        site.keeps_ports = True
    await trio.sleep(120)  # The next attempt at a direct path succeeds.
    await a.download(b, 16 * CHUNK_BYTES)
    # The estimate still includes a few seconds at the relay's speed.
    assert 20 * RELAY_BYTES_PER_S < a.fetcher.meter.bytes_per_s <= DIRECT_BYTES_PER_S
