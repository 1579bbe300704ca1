"""Keeps a peer from evicting the files that a damaged job refers to.

The peer stores its data in a folder called its home. Some of that data, such as a job's folder, may
become unreadable. The peer keeps unreadable data so that a person can repair it (see
`grid.replication.aside`). A job's inputs and results are not in the job's folder, however. They are
blobs in the peer's store. The store may evict any blob that is not pinned (marked as in use), and
an unreadable job can't pin its blobs.

Since the data can't be decoded, this module scans its raw bytes, as a conservative garbage
collector does. If a byte sequence looks like the id of a stored blob, that blob is pinned.
"""

from __future__ import annotations

import mmap
import re
from contextlib import suppress
from pathlib import Path
from typing import Final

import trio

from grid.peer.wiring import Wiring
from grid.replication import aside
from grid.storage.blobs.blob import BlobId
from grid.storage.blobs.store import RESTART, BlobStore

RESTART_S: Final = 120.0
"""After a restart, the store keeps all existing blobs for this long. That gives unfinished jobs
time to pin their blobs again.
"""
OWNER: Final = "aside"
"""The name under which these blobs are pinned in the store."""
_BLOB_ID: Final = re.compile(rb"\xc4\x20(?=(.{32}))", re.DOTALL)
"""The pattern of a 32-byte binary value in msgpack. The lookahead lets matches overlap, so a false
match never hides a real id.
"""


class AsideBlobs:
    """Pins the blobs that the unreadable data in one home refers to."""

    def __init__(self, home: Path, store: BlobStore) -> None:
        self._home = home
        self._store = store
        self._searched: list[Path] = []

    def declare(self, wiring: Wiring) -> None:
        """Search for unreadable data in the background."""
        wiring.task(self._run, restart=False)

    async def _run(self) -> None:
        """Unpin the blobs from before the restart, apart from those of unreadable data."""
        while True:
            await trio.sleep(RESTART_S)
            # This repeats because unreadable data can appear, or be deleted, while the peer runs.
            await self.refresh()
            self._store.unpin(RESTART)

    async def refresh(self) -> None:
        """Pin the blobs that unreadable data refers to, and unpin them once it is deleted."""
        paths = [Path(item.path) for item in aside.unreadable(self._home)]
        if paths == self._searched:
            return
        referenced_blobs = await self._store.disk.run(_blob_ids, paths)
        for blob in self._store.pinned_by(OWNER):
            if blob not in referenced_blobs:
                self._store.unpin(OWNER, blob)
        for blob in filter(self._store.has, referenced_blobs):
            self._store.pin(OWNER, blob)
        self._searched = paths


def _blob_ids(paths: list[Path]) -> dict[BlobId, None]:
    blob_ids: dict[BlobId, None] = {}
    for path in paths:
        for file in (path, *sorted(path.rglob("*"))):
            with suppress(OSError, ValueError):  # An empty file can't be mapped.
                if file.is_file():
                    with (
                        file.open("rb") as source,
                        mmap.mmap(source.fileno(), 0, access=mmap.ACCESS_READ) as data,
                    ):
                        blob_ids.update(dict.fromkeys(map(BlobId, _BLOB_ID.findall(data))))
    return blob_ids
