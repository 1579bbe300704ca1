"""Answers other peers' requests for blobs. This is the server side of `fetch.py`.

A blob is transferred in chunks of 1 MiB. Another peer can ask for:

- a range of a blob that is in this peer's store;
- a chunk of a blob that this peer is still downloading, if that chunk has already arrived;
- the list of a blob's chunk hashes;
- a blob's status: which of its chunks this peer has, and which other peers are downloading it.

The server remembers which peers have asked for a blob's status, and includes them in its later
answers. Peers that download the same blob thus find each other and exchange chunks. The peer that
had the blob first then has to send it only about once.
"""

from __future__ import annotations

import trio

from dht.core.bounded import BoundedTable
from dht.core.identity import PeerId
from grid.ipc.ranges import RangeSet
from grid.protocol.messages import Chunks, Fetching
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
"""The number of chunk hash lists that are cached, because several peers often ask for the same
list. One list takes at most 256 KiB, so the cache takes at most 16 MiB.
"""
SWARMS_MAX = 64
"""The number of blobs for which the server remembers the downloading peers."""
FETCHING_MAX = 64
"""The number of downloading peers that are remembered for each blob. Each answer names only the
peers that asked most recently. Those peers change from one answer to the next, so over time all
downloading peers learn of each other.
"""
PEERS_NAMED = 8
"""The number of other downloading peers that one answer names."""
FETCHING_S = 10.0
"""A peer that has not asked for a blob's status for this long counts as no longer downloading."""


class BlobServer:
    """Serves the blobs of one store to other peers."""

    def __init__(self, store: BlobStore) -> None:
        self._store = store
        self._checked = CheckedReads(store)
        self._hash_lists = BoundedTable[tuple[BlobId, int, int], bytes](HASH_LISTS_MAX)
        self._fetching = BoundedTable[BlobId, BoundedTable[PeerId, float]](SWARMS_MAX)

    async def read(self, name: bytes, offset: int, length: int) -> bytes | None:
        """Return a range of the data that `name` refers to, or None if the data is missing or the
        request is invalid.

        `name` is a blob id with an optional suffix. `HASH_LIST_SUFFIX` selects the list of chunk
        hashes instead of the content. `CHECKED_SUFFIX` makes this peer verify the range before it
        is returned.
        """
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
        """Return the chunks of a blob that this peer has or has requested, and the other peers that
        are downloading it. Remember that `peer` is downloading it too.
        """
        blob = BlobId(message.blob)
        size = self._store.size(blob)
        requested_chunks = set[int]()
        if size is not None:
            stored_chunks = RangeSet([(0, chunk_count(size))])
        elif (writer := self._store.writing.get(blob)) is not None:
            size = writer.size
            stored_chunks = writer.have
            requested_chunks = writer.coming
        else:
            return Chunks()
        now_s = trio.current_time()
        downloaders = self._fetching.renew(
            blob, self._fetching.get(blob) or BoundedTable(FETCHING_MAX)
        )
        downloaders.pop(peer, None)
        others = [other for other, asked_s in downloaders.items() if now_s - asked_s < FETCHING_S]
        downloaders[peer] = now_s
        # In both bitmaps, bit i stands for chunk i.
        bitmap_bytes = -(-chunk_count(size) // 8)
        stored_bits = sum((1 << hi) - (1 << lo) for lo, hi in stored_chunks).to_bytes(
            bitmap_bytes, "little"
        )
        requested_bits = sum(1 << index for index in requested_chunks).to_bytes(
            bitmap_bytes, "little"
        )
        return Chunks(size, stored_bits, requested_bits, tuple(others[-PEERS_NAMED:]))

    async def chunk_hashes(
        self, blob: BlobId, first: int = 0, count: int = HASH_LIST_CHUNKS_MAX
    ) -> bytes:
        """Return the concatenated hashes of up to `count` chunks, starting with chunk `first`.

        Raises BlobMissing, or ValueError if `first` or `count` is out of range.
        """
        if first < 0 or not 0 < count <= HASH_LIST_CHUNKS_MAX:
            raise ValueError(
                f"invalid range of chunk hashes: first is {first} and count is {count}"
            )
        size = self._store.size(blob)
        if size is None or not await self._store.intact(blob):
            raise BlobMissing(blob.hex())
        last = min(first + count, chunk_count(size))
        # If a blob has only one chunk, the blob's name is that chunk's hash.
        if chunk_count(size) <= 1 or first >= last:
            return blob if first < last else b""
        key = (blob, first, last)
        hashes = self._hash_lists.get(key)
        if hashes is None:
            hashes = self._hash_lists[key] = await self._store.from_file(
                blob, hash_chunks, size, first, last
            )
        return hashes
