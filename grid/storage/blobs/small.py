"""Keeps the blob store's small blobs in memory, or together in larger files.

A job can produce a million small blobs, and a file for each would be too expensive. Small blobs
that need not survive a restart are therefore kept in memory. When the memory limit is reached, the
least recently used blobs are spilled: they are written together into one spill file.

- The store spills whenever memory use, including the overhead of each entry, is above
  `memory_bytes_max`.
- A spill file is written once and never changed. It is deleted when all of its blobs have been
  removed, or at the next start of the process.
- A blob is hashed again whenever it is read from a spill file. A damaged blob is never returned.

The caller, `BlobStore`, does the accounting of disk space. The methods here return the number of
disk bytes that they have used or freed.
"""

from __future__ import annotations

import itertools
from collections import OrderedDict
from collections.abc import KeysView
from pathlib import Path

from grid.storage.blobs.blob import BlobId, blob_id
from grid.storage.blobs.disk import Disk, allocated, opened, unlink_quietly, write_file

MEMORY_BYTES_MAX = 64 << 20
"""The memory limit for the small blobs of all of a peer's jobs together."""
SPILL_FILE_BYTES = 8 << 20
"""The number of bytes that are spilled at a time. Writing them takes a few milliseconds."""
OVERHEAD_BYTES = 256
"""The memory that an entry takes beyond its content, for two objects and their dictionary slots."""
COMPACT_LIVE_FRACTION_MAX = 0.5
"""`compact` rewrites a spill file only if at most this fraction of it is still in use."""
COMPACT_FILES_MAX = 8
"""The maximum number of spill files that one call of `compact` rewrites. Each has about 8 MiB and
is at most half in use, so the call holds at most about 32 MiB of blobs in memory.
"""


class _SpillFile:
    __slots__ = ("live", "live_bytes", "path", "size")

    def __init__(self, path: Path) -> None:
        self.path = path
        self.size = 0
        # This maps each blob that is still in use to its offset and length in the file.
        self.live: dict[BlobId, tuple[int, int]] = {}
        self.live_bytes = 0


class SmallBlobs:
    """The small blobs of one store. Spill files are written to `folder`."""

    def __init__(self, folder: Path, disk: Disk, memory_bytes_max: int = MEMORY_BYTES_MAX) -> None:
        self._folder = folder
        self._disk = disk
        self._memory_bytes_max = memory_bytes_max
        self._memory: OrderedDict[BlobId, bytes] = OrderedDict()
        self._spilled: dict[BlobId, _SpillFile] = {}
        """The file of each spilled blob. A blob is either here or in `_memory`, never in both."""
        self._files: dict[Path, _SpillFile] = {}
        self._numbers = itertools.count()
        self.memory_bytes = 0

    def put(self, blob: BlobId, data: bytes) -> None:
        """Keep a blob in memory. The caller must then call `spill` while `over` is true."""
        if blob not in self._memory and blob not in self._spilled:
            self._memory[blob] = data
            self.memory_bytes += len(data) + OVERHEAD_BYTES

    def get(self, blob: BlobId) -> bytes | None:
        """Return a blob's content, or None if the blob is absent or damaged. The caller should
        `drop` a damaged blob.
        """
        data = self._memory.get(blob)
        if data is not None:
            self._memory.move_to_end(blob)
            return data
        file = self._spilled.get(blob)
        return self._read(file, blob) if file else None

    @property
    def in_memory(self) -> KeysView[BlobId]:
        """The blobs that are in memory, least recently used first."""
        return self._memory.keys()

    @property
    def over(self) -> bool:
        """True if the blobs in memory exceed the memory limit."""
        return self.memory_bytes > self._memory_bytes_max

    def spill(self) -> tuple[list[BlobId], int]:
        """Move the least recently used blobs into a new spill file. Return those blobs and the disk
        space that the file takes.
        """
        batch: list[tuple[BlobId, bytes]] = []
        size = 0
        for blob, data in self._memory.items():
            batch.append((blob, data))
            size += len(data)
            if size >= SPILL_FILE_BYTES:
                break
        file = self._write(batch)
        for blob, data in batch:
            del self._memory[blob]
            self.memory_bytes -= len(data) + OVERHEAD_BYTES
        return [blob for blob, _ in batch], allocated(file.size)

    def drop(self, blob: BlobId) -> int:
        """Remove a blob, and return the number of disk bytes that this has freed."""
        data = self._memory.pop(blob, None)
        if data is not None:
            self.memory_bytes -= len(data) + OVERHEAD_BYTES
        file = self._spilled.pop(blob, None)
        if file is None:
            return 0
        file.live_bytes -= file.live.pop(blob)[1]
        return 0 if file.live else self._unlink(file)

    def compact(self) -> int:
        """Combine spill files that consist mostly of removed blobs into one new spill file. Return
        the number of disk bytes freed. Raises OSError.
        """
        sparse_files = [
            old_file
            for old_file in self._files.values()
            if old_file.live_bytes <= old_file.size * COMPACT_LIVE_FRACTION_MAX
        ]
        sparse_files = sparse_files[:COMPACT_FILES_MAX]
        if len(sparse_files) < 2:
            return 0
        batch = [
            (blob, data)
            for old_file in sparse_files
            for blob in old_file.live
            if (data := self._read(old_file, blob)) is not None
        ]
        new_file_bytes = allocated(self._write(batch).size) if batch else 0
        for file in sparse_files:
            for blob in file.live:
                # A blob that still points to the old spill file was damaged, so it was not copied.
                if self._spilled[blob] is file:
                    del self._spilled[blob]
        return sum(self._unlink(old_file) for old_file in sparse_files) - new_file_bytes

    def _write(self, batch: list[tuple[BlobId, bytes]]) -> _SpillFile:
        file = _SpillFile(self._folder / str(next(self._numbers)))
        write_file(self._disk, file.path, (b"".join(data for _, data in batch),), sync=False)
        for blob, data in batch:
            file.live[blob] = (file.size, len(data))
            file.size += len(data)
            self._spilled[blob] = file
        file.live_bytes = file.size
        self._files[file.path] = file
        return file

    def _read(self, file: _SpillFile, blob: BlobId) -> bytes | None:
        offset, length = file.live[blob]
        try:
            with opened(self._disk, file.path) as fd:
                data = self._disk.pread(fd, length, offset)
        except OSError:
            return None
        return data if blob_id(data) == blob else None

    def _unlink(self, file: _SpillFile) -> int:
        del self._files[file.path]
        unlink_quietly(self._disk, file.path)
        return allocated(file.size)
