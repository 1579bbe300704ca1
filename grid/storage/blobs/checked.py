"""Verifies a range of a blob before this peer sends the range to another peer.

A blob's name covers only its whole content, so a reader that downloads only a range cannot verify
that range. The serving peer therefore does the verification (`serving.py` calls this module). At
the first request for a range, the serving peer reads the whole blob and compares the hash with the
blob's name. It also remembers a short checksum for each 256 KiB block. For every request, it then
checks the requested blocks against those checksums.

A blob that fails either check is deleted from the store, and the reader asks another peer.
"""

from __future__ import annotations

import errno
from collections import OrderedDict
from functools import partial
from pathlib import Path
from weakref import WeakValueDictionary

import trio
from blake3 import blake3

from grid.storage.blobs.blob import CHUNK_BYTES, SMALL_BYTES_MAX, BlobId, BlobMissing
from grid.storage.blobs.disk import Disk, read_range
from grid.storage.blobs.store import BlobStore

BLOCK_BYTES = 256 << 10
"""The number of bytes that one checksum covers. Hashing a block takes 0.1 ms, about as long as
reading it.
"""
CHECKSUM_BYTES = 8
KEPT_BYTES_MAX = 32 << 20
"""The memory that cached checksums may take. This is enough for a terabyte of blobs."""
KEPT_BLOBS_MAX = 1 << 16
"""The largest number of blobs whose checksums are cached. At this size, the cache's dictionary
takes 15 MB in addition to the checksums.
"""


class CheckedReads:
    """Reads verified ranges from one blob store, and caches recently read blobs' checksums."""

    def __init__(self, store: BlobStore) -> None:
        self._store = store
        self._checksums: OrderedDict[BlobId, bytes] = OrderedDict()
        self._kept_bytes = 0
        self._locks: WeakValueDictionary[BlobId, trio.Lock] = WeakValueDictionary()

    async def read(self, blob: BlobId, offset: int, length: int) -> bytes:
        """Return a verified range of a blob. The range may be at most one chunk (1 MiB) long.

        Raises BlobMissing if the blob is absent or damaged, and ValueError if the range is invalid.
        """
        size = self._store.size(blob)
        if size is None:
            raise BlobMissing(blob.hex())
        if offset < 0 or not 0 < length <= min(CHUNK_BYTES, size - offset):
            raise ValueError(
                f"[{offset}, {offset + length}) is out of bounds for a blob of {size} bytes"
            )
        if size <= SMALL_BYTES_MAX and (data := self._store.read_now(blob)) is not None:
            return data[offset : offset + length]
        checksums = await self._checksums_of(blob, size)
        return await self._store.from_file(
            blob, partial(_read_checked, checksums), size, offset, length
        )

    async def _checksums_of(self, blob: BlobId, size: int) -> bytes:
        async with self._locks.setdefault(blob, trio.Lock()):
            checksums = self._checksums.get(blob)
            if checksums is None:
                checksums = self._checksums[blob] = await self._store.from_file(
                    blob, partial(_scan, blob), size
                )
                self._kept_bytes += len(checksums)
            self._checksums.move_to_end(blob)
            while self._kept_bytes > KEPT_BYTES_MAX or len(self._checksums) > KEPT_BLOBS_MAX:
                self._kept_bytes -= len(self._checksums.popitem(last=False)[1])
            return checksums


def _sum_blocks(data: bytes) -> bytes:
    view = memoryview(data)
    return b"".join(
        blake3(view[at : at + BLOCK_BYTES]).digest(CHECKSUM_BYTES)
        for at in range(0, len(view), BLOCK_BYTES)
    )


def _scan(blob: BlobId, disk: Disk, path: Path, size: int) -> bytes:
    """Read a whole blob and return its block checksums. Raises OSError if it is damaged."""
    whole = blake3()
    checksums = bytearray()
    for offset in range(0, size, CHUNK_BYTES):
        data = read_range(disk, path, offset, min(CHUNK_BYTES, size - offset))
        whole.update(data)
        checksums += _sum_blocks(data)
    if whole.digest() != blob:
        raise OSError(errno.EIO, "the blob is damaged")
    return bytes(checksums)


def _read_checked(
    checksums: bytes, disk: Disk, path: Path, size: int, offset: int, length: int
) -> bytes:
    """Read the blocks that contain a range, verify their checksums, and return the range."""
    first = offset // BLOCK_BYTES
    end = -(-(offset + length) // BLOCK_BYTES)
    start = first * BLOCK_BYTES
    data = read_range(disk, path, start, min(size, end * BLOCK_BYTES) - start)
    if _sum_blocks(data) != checksums[first * CHECKSUM_BYTES : end * CHECKSUM_BYTES]:
        raise OSError(errno.EIO, "the blob is damaged")
    return data[offset - start : offset - start + length]
