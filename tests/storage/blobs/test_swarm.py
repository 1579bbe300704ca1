"""Tests that peers which download the same blob over slow links exchange chunks."""

from __future__ import annotations

from collections import Counter
from pathlib import Path

import pytest
import trio
from trio.testing import MockClock

from dht.core.identity import PeerId
from grid.ipc.ranges import RangeSet
from grid.protocol.messages import Chunks, Fetching, decode, encode
from grid.storage.blobs.blob import BLOB_ID_BYTES, CHUNK_BYTES, BlobId, BlobMissing, blob_id
from grid.storage.blobs.fetch import Fetcher
from grid.storage.blobs.serving import BlobServer
from grid.storage.blobs.store import BlobStore
from tests.storage.blobs.faulty import FaultyDisk
from tests.storage.blobs.helpers import GIB, bytes_of

pytestmark = pytest.mark.slow


DATA = bytes_of(40 * CHUNK_BYTES - 5)
BLOB = blob_id(DATA)
UP_BYTES_PER_S = 5e6
PACKET_BYTES = 256 << 10


class Office:
    """Peers whose uplinks carry UP_BYTES_PER_S each; the first one has the blob."""

    def __init__(self, folder: Path, peers: int) -> None:
        self.peers = [PeerId(bytes([255 * n // peers, n]) * 10) for n in range(1, peers + 1)]
        self.stores = {
            peer: BlobStore(folder / peer.hex(), GIB, disk=FaultyDisk()) for peer in self.peers
        }
        self.servers = {peer: BlobServer(store) for peer, store in self.stores.items()}
        self.uplinks = {peer: trio.Lock() for peer in self.peers}
        self.sent: Counter[PeerId] = Counter()
        """Chunks that each peer has sent."""
        self.gone: set[PeerId] = set()

    def fetcher(self, me: PeerId) -> Fetcher:
        async def read(peer: PeerId, name: bytes, offset: int, length: int) -> bytes:
            await trio.sleep(0.01)
            data = (
                None if peer in self.gone else await self.servers[peer].read(name, offset, length)
            )
            if data is None:
                raise BlobMissing
            # Send in small packets, so that concurrent readers share the uplink.
            for start in range(0, length, PACKET_BYTES):
                async with self.uplinks[peer]:
                    await trio.sleep(min(PACKET_BYTES, length - start) / UP_BYTES_PER_S)
            self.sent[peer] += len(name) == BLOB_ID_BYTES
            return data

        async def request(peer: PeerId, message: bytes, timeout_s: float) -> bytes:
            await trio.sleep(0.01)
            asked = decode(message)
            assert isinstance(asked, Fetching)
            return encode(Chunks() if peer in self.gone else self.servers[peer].fetching(me, asked))

        return Fetcher(self.stores[me], read, request=request, me=me)

    def have(self, peer: PeerId) -> RangeSet:
        """The chunks that a peer has."""
        writer = self.stores[peer].writing.get(BLOB)
        return (
            writer.have if writer is not None else RangeSet([(0, 40 * self.stores[peer].has(BLOB))])
        )

    async def fetch(self, me: PeerId) -> None:
        path = await self.fetcher(me).fetch(BLOB, len(DATA), self.peers[:1])
        assert path.read_bytes() == DATA


@pytest.mark.parametrize("peers", [3, 8])
async def test_blob_leaves_its_first_holder_about_once(
    tmp_path: Path, peers: int, autojump_clock: MockClock
) -> None:
    office = Office(tmp_path, 1 + peers)
    first, *others = office.peers
    await office.stores[first].put(DATA)
    async with trio.open_nursery() as nursery:
        for peer in others:
            nursery.start_soon(office.fetch, peer)
    once_s = len(DATA) / UP_BYTES_PER_S
    assert office.sent[first] < 1.5 * 40
    assert trio.current_time() < 2 * once_s


async def test_others_complete_it_when_its_first_holder_is_gone(
    tmp_path: Path, autojump_clock: MockClock
) -> None:
    office = Office(tmp_path, 4)
    first, *others = office.peers
    await office.stores[first].put(DATA)
    async with trio.open_nursery() as nursery:
        for peer in others:
            nursery.start_soon(office.fetch, peer)
        while not RangeSet(part for peer in others for part in office.have(peer)).covers(0, 40):  # noqa: ASYNC110  # the time is virtual
            await trio.sleep(0.05)
        office.gone.add(first)
    assert all(office.stores[peer].has(BLOB) for peer in others)


async def test_what_nobody_has_is_looked_for_elsewhere(
    tmp_path: Path, autojump_clock: MockClock
) -> None:
    office = Office(tmp_path, 5)
    first, spare, *others = office.peers
    await office.stores[first].put(DATA)
    await office.stores[spare].put(DATA)
    office.gone.add(spare)

    async def fetch(me: PeerId) -> None:
        async def more(blob: BlobId) -> list[PeerId]:
            return [spare]

        await office.fetcher(me).ensure(BLOB, len(DATA), [first], more_holders=more)

    async with trio.open_nursery() as nursery:
        for peer in others:
            nursery.start_soon(fetch, peer)
        await trio.sleep(3)
        office.gone = {first}
    assert all(office.stores[peer].has(BLOB) for peer in others)
