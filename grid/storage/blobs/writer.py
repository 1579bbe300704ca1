"""Writes a downloaded blob to disk chunk by chunk, so that the download can resume after a crash.

A blob's chunks of 1 MiB may arrive in any order, and chunk number i belongs at offset
`i * CHUNK_BYTES`. The downloader has a list with the expected hash of each chunk.

- A chunk is written only if it has the expected hash.
- The file stays in the store's `partial/` folder until its whole content matches the blob's name.
  Only then is it renamed into the store.
- No record of the written chunks is saved. To resume, the writer compares the file with the list of
  chunk hashes. A torn or lost write then simply counts as a missing chunk.
- A chunk that is part of an earlier download is copied from there. A new version of a large file,
  such as a job's manifest, thus costs only the chunks that differ.
"""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path

from blake3 import blake3

from dht.core.bounded import BoundedTable
from dht.core.identity import short_hash
from grid.ipc.ranges import Range, RangeSet
from grid.storage.blobs.blob import (
    BLOB_ID_BYTES,
    CHUNK_BYTES,
    BadBlob,
    BlobId,
    BlobMissing,
    chunk_count,
    chunk_span,
)
from grid.storage.blobs.disk import (
    FILE_MODE,
    Disk,
    hash_file,
    read_range,
    unlink_quietly,
    write_all,
)
from grid.storage.blobs.room import Room

KNOWN_CHUNKS_MAX = 1 << 14
"""The number of recently downloaded chunks that can be found again. Each takes about 250 bytes."""


class KnownChunks:
    """Finds chunks by their hashes in the blobs that this peer has recently downloaded."""

    def __init__(self, read: Callable[[BlobId, int, int], Awaitable[bytes]]) -> None:
        self._read = read
        self._places = BoundedTable[bytes, tuple[BlobId, int, int]](KNOWN_CHUNKS_MAX)
        """Maps the hash of a chunk to its blob, offset and length."""

    def add(self, blob: BlobId, size: int, hashes: bytes) -> None:
        """Remember the chunks of a stored blob, whose concatenated hashes are `hashes`."""
        for index in range(min(chunk_count(size), KNOWN_CHUNKS_MAX)):
            self._places.renew(hash_at(hashes, index), (blob, *chunk_span(size, index)))

    async def get(self, digest: bytes) -> bytes:
        """Return the chunk with this hash, or no bytes if it is unknown or has been evicted."""
        with suppress(KeyError, BlobMissing):
            return await self._read(*self._places[digest])
        return b""


def hash_at(hashes: bytes, index: int) -> bytes:
    """Return the hash of chunk `index` from a list of concatenated chunk hashes."""
    return hashes[index * BLOB_ID_BYTES : (index + 1) * BLOB_ID_BYTES]


class Writer:
    """The file of one download in progress. `BlobStore.open_writer` creates instances.

    Finish with `publish` to add the blob to the store, with `close` to keep the chunks for a later
    attempt, or with `discard` to delete them.
    """

    def __init__(
        self,
        disk: Disk,
        room: Room,
        path: Path,
        blob: BlobId,
        size: int,
        publish: Callable[[Path, str], Awaitable[None]],
        ended: Callable[..., None],
        known: KnownChunks | None = None,
    ) -> None:
        self.blob = blob
        self.size = size
        self.chunks = chunk_count(size)
        self.have = RangeSet()
        """The chunks that are written and verified."""
        self.coming: set[int] = set()
        """The chunks that have been requested and have not arrived yet."""
        self.resumable = True
        """True if `close` should keep the written chunks for a later attempt."""
        self._disk = disk
        self._room = room
        self._path = path
        self._publish = publish
        """Adds the finished file at a path to the store, and pins it for an owner."""
        self._ended = ended
        """Called once when the file is closed, with the flags `published` and `kept`."""
        self._known = known
        self._hashes = b""
        # A new file has no chunks, so `recheck` need not read it.
        self._fresh = not path.exists()
        self._fd = disk.open(path, os.O_RDWR | os.O_CREAT, 0o600)
        os.ftruncate(self._fd, size)

    async def recheck(self, hashes: bytes) -> None:
        """Set `have` to the file's correct chunks, and add those that other blobs here contain.

        `hashes` holds the expected 32-byte hash of each chunk. Raises StoreFull or OSError.
        """
        if len(hashes) != self.chunks * BLOB_ID_BYTES:
            raise ValueError(
                f"the list of chunk hashes has {len(hashes)} bytes, "
                f"but the blob's {self.chunks} chunks need {self.chunks * BLOB_ID_BYTES}"
            )
        self.have.clear()
        if not self._fresh:
            self.have.update(await self._disk.run(self._matching, hashes))
        self._hashes = hashes
        for index in range(self.chunks):
            digest = hash_at(hashes, index)
            if self._known and index not in self.have and (data := await self._known.get(digest)):
                await self.write(index, data, digest)

    async def write(self, index: int, data: bytes, digest: bytes) -> bool:
        """Write a chunk if it has the right length and the hash `digest`, and return whether it was
        written.

        Several writes may run in threads at once. The caller must wait for all of them before it
        finishes the writer. Raises StoreFull or OSError.
        """
        offset, length = chunk_span(self.size, index)
        if len(data) != length:
            return False
        # `retry` writes in a thread. If the disk is full, it frees space and tries once more.
        is_written = await self._room.retry(
            self._disk, length, lambda: self._write(offset, data, digest)
        )
        if is_written:
            self._fresh = False
            self.have.add(index, index + 1)
        return is_written

    async def read(self, offset: int, length: int) -> bytes | None:
        """Return a range of the blob from the written chunks.

        Return None if one of the chunks is missing or the file cannot be read, for example because
        it has just moved into the store.
        """
        if not self.have.covers(offset // CHUNK_BYTES, -(-(offset + length) // CHUNK_BYTES)):
            return None
        try:
            return await self._disk.run(read_range, self._disk, self._path, offset, length)
        except OSError:
            return None

    @property
    def complete(self) -> bool:
        """True if every chunk has been written."""
        return self.have.covers(0, self.chunks)

    async def publish(self, owner: str = "") -> None:
        """Verify the whole file and move it into the store.

        Raises BadBlob if the content does not match the blob's name. The writer then stays open.
        Also raises OSError.
        """
        actual_hash = await self._disk.run(self._hash_and_finish)
        if actual_hash != self.blob:
            self.have.clear()
            raise BadBlob(
                f"the data for blob {short_hash(self.blob)} has the hash {short_hash(actual_hash)}"
            )
        self._shut()
        self._ended(published=True, kept=False)
        await self._publish(self._path, owner)
        if self._known:
            self._known.add(self.blob, self.size, self._hashes)

    def close(self) -> None:
        """Close the file if it is open, and keep its chunks for later if `resumable` is true."""
        if self._fd >= 0:
            self._shut()
            keep = self.resumable and bool(self.have)
            if not keep:
                unlink_quietly(self._disk, self._path)
            self._ended(published=False, kept=keep)

    def discard(self) -> None:
        """Close and delete the file. Further calls do nothing."""
        self.have.clear()
        self.close()

    def _shut(self) -> None:
        self._disk.close(self._fd)
        self._fd = -1

    def _write(self, offset: int, data: bytes, digest: bytes) -> bool:
        if blake3(data).digest() != digest:
            return False
        write_all(self._disk, self._fd, data, offset)
        return True

    def _hash_and_finish(self) -> BlobId:
        """Return the hash of the whole file, and make the file read-only if the hash is correct."""
        actual_hash = hash_file(self._disk, self._path)
        if actual_hash == self.blob:
            self._finish()
        return actual_hash

    def _finish(self) -> None:
        """Make the verified file read-only. The subclass `Export` overrides this step."""
        os.fchmod(self._fd, FILE_MODE)

    def _matching(self, hashes: bytes) -> list[Range]:
        """Return the chunks in the file that match `hashes`, each as a range of one index."""
        ranges = []
        for index in range(self.chunks):
            offset, length = chunk_span(self.size, index)
            data = self._disk.pread(self._fd, length, offset)
            if len(data) == length and blake3(data).digest() == hash_at(hashes, index):
                ranges.append((index, index + 1))
        return ranges
