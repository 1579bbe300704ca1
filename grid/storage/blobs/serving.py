"""Answers to other peers' reads: of blobs held here, of chunks of those that are being fetched, of
the lists of their chunks' hashes, and of who fetches a blob, too.

Who asks that last question is named to the next ones that ask. So a blob that many need is taken
from its first holder about once: those that fetch it exchange what they have.
"""

from __future__ import annotations

from collections import OrderedDict

import trio

from dht.core.identity import PeerId
from grid.protocol.messages import Chunks, Fetching
from grid.protocol.ranges import RangeSet
from grid.storage.blobs.blob import (
    BLOB_ID_BYTES,
    CHECKED_SUFFIX,
    CHUNK_BYTES,
    HASH_LIST_CHUNKS_MAX,
    HASH_LIST_SUFFIX,
    BlobId,
    BlobMissing,
    chunk_count,
)
from grid.storage.blobs.checked import CheckedReads
from grid.storage.blobs.disk import hash_chunks
from grid.storage.blobs.store import BlobStore

HASH_LISTS_MAX = 64
"""Answers remembered, as several thieves ask for the same: 16 MiB at worst."""
SWARMS_MAX = 64
"""Blobs of which it is remembered who fetches them, and"""
FETCHING_MAX = 64
"""peers remembered for each: who is named changes with each answer, so all hear of each other."""
PEERS_NAMED = 8
"""In one answer."""
FETCHING_S = 10.0
"""Who has not asked for so long has the blob, or has given up."""


class BlobServer:
    """Serves one store."""

    def __init__(self, store: BlobStore) -> None:
        self._store = store
        self._checked = CheckedReads(store)
        self._hash_lists: OrderedDict[tuple[BlobId, int, int], bytes] = OrderedDict()
        self._fetching: OrderedDict[BlobId, OrderedDict[PeerId, float]] = OrderedDict()

    async def read(self, name: bytes, offset: int, length: int) -> bytes | None:
        """Return bytes of a blob or of its `hash_list_name`; None if they aren't here."""
        try:
            if len(name) == BLOB_ID_BYTES:
                return (
                    await self._read(BlobId(name), offset, length)
                    if length <= CHUNK_BYTES
                    else None
                )
            if name[BLOB_ID_BYTES:] == CHECKED_SUFFIX:
                return await self._checked.read(BlobId(name[:BLOB_ID_BYTES]), offset, length)
            if (
                name[BLOB_ID_BYTES:] != HASH_LIST_SUFFIX
                or offset % BLOB_ID_BYTES
                or length % BLOB_ID_BYTES
            ):
                return None
            blob = BlobId(name[:BLOB_ID_BYTES])
            hashes = await self.chunk_hashes(blob, offset // BLOB_ID_BYTES, length // BLOB_ID_BYTES)
            return hashes if len(hashes) == length else None
        except (BlobMissing, ValueError):
            return None

    async def _read(self, blob: BlobId, offset: int, length: int) -> bytes:
        writer = self._store.writing.get(blob)
        part = await writer.read(offset, length) if writer is not None else None
        return part if part is not None else await self._store.read(blob, offset, length)

    def fetching(self, peer: PeerId, message: Fetching) -> Chunks:
        """Tell a peer who else fetches a blob, and which of its chunks are here."""
        blob = BlobId(message.blob)
        size, coming = self._store.size(blob), set[int]()
        if size is not None:
            here = RangeSet([(0, chunk_count(size))])
        elif (writer := self._store.writing.get(blob)) is not None:
            size, here, coming = writer.size, writer.have, writer.coming
        else:
            return Chunks()
        now_s = trio.current_time()
        fetching = self._fetching.setdefault(blob, OrderedDict())
        self._fetching.move_to_end(blob)
        fetching.pop(peer, None)
        others = [each for each, asked_s in fetching.items() if now_s - asked_s < FETCHING_S]
        fetching[peer] = now_s
        while len(fetching) > FETCHING_MAX:
            fetching.popitem(last=False)
        while len(self._fetching) > SWARMS_MAX:
            self._fetching.popitem(last=False)
        bytes_ = -(-chunk_count(size) // 8)
        here_bits = sum((1 << hi) - (1 << lo) for lo, hi in here).to_bytes(bytes_, "little")
        coming_bits = sum(1 << index for index in coming).to_bytes(bytes_, "little")
        return Chunks(size, here_bits, coming_bits, tuple(others[-PEERS_NAMED:]))

    async def chunk_hashes(
        self, blob: BlobId, first: int = 0, count: int = HASH_LIST_CHUNKS_MAX
    ) -> bytes:
        """Return the BLAKE3 of up to `count` chunks. Raises BlobMissing, ValueError."""
        if first < 0 or not 0 < count <= HASH_LIST_CHUNKS_MAX:
            raise ValueError(f"{count} chunks from {first} on are no part of a list")
        size = self._store.size(blob)
        if size is None or not await self._store.intact(blob):
            raise BlobMissing(blob.hex())
        last = min(first + count, chunk_count(size))
        if chunk_count(size) <= 1 or first >= last:
            return blob if first < last else b""
        key = (blob, first, last)
        hashes = self._hash_lists.get(key)
        if hashes is None:
            hashes = self._hash_lists[key] = await self._store.from_file(
                blob, hash_chunks, size, first, last
            )
            if len(self._hash_lists) > HASH_LISTS_MAX:
                self._hash_lists.popitem(last=False)
        return hashes
