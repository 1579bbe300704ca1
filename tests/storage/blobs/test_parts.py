"""Tests that a part of a blob (a stored file) can be fetched alone, and never arrives damaged."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from dht.core.identity import PeerId
from grid.storage.blobs.blob import CHUNK_BYTES, BlobMissing, BlobUnavailable
from grid.storage.blobs.fetch import Fetcher
from grid.storage.blobs.serving import BlobServer
from grid.storage.blobs.store import BlobStore
from tests.storage.blobs.helpers import GIB
from tests.storage.blobs.world import BLOB, DATA, A, B


class World:
    """A group of peers in which A and B have the blob."""

    def __init__(self, folder: Path) -> None:
        self.stores = {peer: BlobStore(folder / peer.hex(), GIB) for peer in (A, B)}
        self.servers = {peer: BlobServer(store) for peer, store in self.stores.items()}
        self.fetcher = Fetcher(BlobStore(folder / "reader", GIB), self.read)
        self.sent = 0

    async def read(self, peer: PeerId, name: bytes, offset: int, length: int) -> bytes:
        data = await self.servers[peer].read(name, offset, length)
        if data is None:
            raise BlobMissing
        self.sent += len(data)
        return data

    async def part(self, offset: int, length: int) -> bytes:
        path = self.fetcher.store.root / "part"
        try:
            await self.fetcher.fetch_part(BLOB, len(DATA), [A, B], offset, length, path)
        except BaseException:
            assert not path.exists()
            raise
        found = path.read_bytes()
        path.unlink()
        return found

    async def rot(self, peer: PeerId, offset: int) -> None:
        """Corrupt a peer's copy as a failing disk would, without changing its modification time."""
        path = await self.stores[peer].path(BLOB)
        assert path is not None
        before = path.stat()
        path.chmod(0o600)
        path.write_bytes(DATA[:offset] + bytes([DATA[offset] ^ 1]) + DATA[offset + 1 :])
        os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


@pytest.fixture
async def world(tmp_path: Path) -> World:
    made = World(tmp_path)
    for store in made.stores.values():
        await store.put(DATA)
    return made


async def test_only_the_part_travels(world: World) -> None:
    for offset, length in (
        (0, 1),
        (7, 0),
        (CHUNK_BYTES - 1, 2),
        (5, 5 * CHUNK_BYTES + 1),
        (len(DATA) - 8, 8),
    ):
        world.sent = 0
        assert await world.part(offset, length) == DATA[offset : offset + length]
        assert world.sent == length
    with pytest.raises(ValueError, match="not a valid range"):
        await world.part(len(DATA), 1)


@pytest.mark.parametrize("read_before", [False, True])
async def test_damaged_copy_is_dropped_and_never_read(world: World, read_before: bool) -> None:
    if read_before:
        await world.part(0, 1)
    await world.rot(A, CHUNK_BYTES)
    assert await world.part(9, 2 * CHUNK_BYTES) == DATA[9 : 9 + 2 * CHUNK_BYTES]
    assert not world.stores[A].has(BLOB)
    await world.rot(B, CHUNK_BYTES)
    with pytest.raises(BlobUnavailable):
        await world.part(9, 2 * CHUNK_BYTES)
