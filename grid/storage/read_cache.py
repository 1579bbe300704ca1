"""Limits the files that a peer keeps only because they were read from `grid://`.

To read a whole file of `grid://`, the grid's shared file system, a peer downloads its blob into the
blob store. The blob stays there, so that the next read is local. The store's own quota is half of
the free disk, which is far too much for that, above all on a machine that offers no storage. This
module remembers such blobs, and deletes the least recently read ones when they exceed a limit.

- A *copy* is a blob that this peer stores on behalf of `grid://`, so that the file is not lost. A
  cached blob never counts as one, and leaves the cache if it becomes one.
- A blob that is in use is not deleted, even if the cache then exceeds its limit.
- Each cached blob has an empty file in the cache's folder, so that a restarted peer knows it.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Container
from contextlib import suppress
from pathlib import Path
from typing import Final

import trio

from grid.storage.blobs.blob import CHUNK_BYTES, BlobId, blob_id_from_hex
from grid.storage.blobs.disk import allocated
from grid.storage.blobs.store import BlobStore

LIMIT_SHARE: Final = 0.1
"""The cache's limit, as a fraction of the space that the machine offers to `grid://`."""
LIMIT_BYTES_MIN: Final = 1 << 30
"""The limit on a machine that offers little or no space. It holds a typical job's inputs."""


class ReadCache:
    """The blobs that this peer has downloaded for readers, with the least recently read first."""

    def __init__(self, folder: Path, store: BlobStore, storage_bytes: int) -> None:
        self.limit_bytes = max(LIMIT_BYTES_MIN, int(LIMIT_SHARE * storage_bytes))
        self.used_bytes = 0
        self._folder = folder
        self._store = store
        self._sizes: OrderedDict[BlobId, int] = OrderedDict()
        for path in sorted(folder.glob("*"), key=lambda path: (path.stat().st_mtime_ns, path)):
            with suppress(ValueError):
                self._count(blob_id_from_hex(path.name))

    def add(self, blob: BlobId) -> None:
        """Record that a blob has been downloaded for a reader."""
        if blob not in self._sizes:
            self._count(blob)
            # A full disk must not fail the read. The blob is then forgotten at a restart.
            with suppress(OSError):
                self._folder.mkdir(exist_ok=True)
                (self._folder / blob.hex()).touch()

    def touch(self, blob: BlobId) -> None:
        """Mark a blob as the most recently read one, if it is in the cache."""
        if blob in self._sizes:
            self._sizes.move_to_end(blob)

    async def trim(self, copies: Container[BlobId]) -> None:
        """Delete unused blobs until the cache fits its limit. `copies` has the peer's copies."""
        for blob in [blob for blob in self._sizes if blob in copies or not self._store.has(blob)]:
            self._forget(blob)
        for blob in list(self._sizes):
            if self.used_bytes <= self.limit_bytes:
                return
            # `discard` spares a pinned blob. Copies, jobs' blobs and recent reads are pinned.
            if not self._is_linked_by_job(blob) and self._store.discard(blob):
                self._forget(blob)
            await trio.lowlevel.checkpoint()

    def _is_linked_by_job(self, blob: BlobId) -> bool:
        """Return whether a running job has a path to the blob, which is a hard link to its file.

        A small blob gets one link even if a sandboxed job only reads its bytes. That link doesn't
        count, because it is removed once the blob is deleted (see `hard_links.py`). A large blob is
        read by range unless its path is wanted.
        """
        return self._store.links(blob) > (1 if self._sizes[blob] > CHUNK_BYTES else 2)

    def _count(self, blob: BlobId) -> None:
        self._sizes[blob] = allocated(self._store.size(blob) or 0)
        self.used_bytes += self._sizes[blob]

    def _forget(self, blob: BlobId) -> None:
        self.used_bytes -= self._sizes.pop(blob)
        with suppress(OSError):
            (self._folder / blob.hex()).unlink()
