"""Keeps the blob store within its disk quota.

The store reserves space before it writes a file. If the quota would be exceeded, `Room` first makes
the store delete data that is not needed. A reservation never raises `used_bytes` above
`quota_bytes`. Every reservation either becomes the space of a stored file or is released.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TypeVar

from grid.storage.blobs.blob import StoreFull
from grid.storage.blobs.disk import Disk, allocated, is_full

T = TypeVar("T")
REFUSALS_MAX = 1024
"""The number of refusals that are remembered, which allows several for each running task."""


class Room:
    """The disk usage of one blob store. All sizes are rounded up to whole disk blocks.

    `sources` are the functions that can free space. The first one deletes the least valuable data.
    Each takes the number of bytes wanted, deletes files, and returns the number of bytes freed.
    """

    def __init__(
        self, folder: Path, quota_bytes: int, sources: Sequence[Callable[[int], int]]
    ) -> None:
        self.folder = folder
        self.quota_bytes = quota_bytes
        self.used_bytes = 0
        self.refusals: deque[str] = deque(maxlen=REFUSALS_MAX)
        """The messages of the latest StoreFull errors (see `grid.storage.disk_health`)."""
        self._sources = sources

    def reserve(self, size: int) -> None:
        """Count `size` bytes as used, evicting data if the quota requires it. Raises StoreFull."""
        excess_bytes = self.used_bytes + size - self.quota_bytes
        if excess_bytes > 0 and size <= self.quota_bytes:
            self.free(excess_bytes)
        if self.used_bytes + size > self.quota_bytes:
            # The full message is "no room in FOLDER for N bytes: REASON".
            reason = (
                f"{self.used_bytes} of its {self.quota_bytes} bytes are in use by live jobs; "
                "raise the quota "
                "by freeing space on that disk and restarting the peer, or wait for other jobs to "
                "end"
            )
            raise self._refusal(size, reason)
        self.used_bytes += size

    def release(self, size: int) -> None:
        """Count `size` bytes as free again."""
        self.used_bytes -= size

    def free(self, wanted: int) -> int:
        """Evict data until `wanted` bytes are freed or nothing more can be evicted. Return the
        number of bytes freed.
        """
        freed = 0
        for source in self._sources:
            if freed < wanted:
                freed += source(wanted - freed)
        self.used_bytes -= freed
        return freed

    async def write(self, disk: Disk, size: int, write: Callable[[], T]) -> T:
        """Reserve space for a file of `size` bytes, then run `write` in a thread and return its
        result.

        If the disk is full, data is evicted and `write` runs once more. On success, the caller is
        responsible for the reservation. On any error, the reservation is released. Raises StoreFull
        or OSError.
        """
        reserved_bytes = allocated(size)
        self.reserve(reserved_bytes)
        try:
            return await self.retry(disk, size, write)
        except BaseException:
            self.release(reserved_bytes)
            raise

    async def retry(self, disk: Disk, size: int, write: Callable[[], T]) -> T:
        """Run `write` in a thread. If the disk is full, try to free `size` bytes and run it once
        more.

        Raises StoreFull if the disk remains full, and OSError for other failures.
        """
        for is_first in (True, False):
            try:
                return await disk.run(write)
            except OSError as error:
                if not is_full(error):
                    raise
            if is_first and not self.free(allocated(size)):
                break
        raise self.disk_full(size)

    def disk_full(self, size: int) -> StoreFull:
        """Return the error to raise when the disk itself has no space for `size` bytes."""
        return self._refusal(size, "the disk is full; free some space on it")

    def _refusal(self, size: int, reason: str) -> StoreFull:
        error = StoreFull(self.folder, size, reason)
        self.refusals.append(str(error))
        return error
