"""Keeps the blobs that unreadable data refers to, such as the inputs and result files of a job.

The store evicts blobs that nobody pins, and a job that can't be read pins nothing. Keeping its
folder alone would lose its files. We can't decode the data, so we search its bytes as a
conservative garbage collector does: whatever looks like the id of a stored blob is pinned.
"""

from __future__ import annotations

import mmap
import re
from contextlib import suppress
from pathlib import Path
from typing import Final

from grid.replication import aside
from grid.storage.blobs.blob import BlobId
from grid.storage.blobs.store import BlobStore

OWNER: Final = "aside"
_BLOB_ID: Final = re.compile(rb"\xc4\x20(?=(.{32}))", re.DOTALL)
"""A msgpack string of 32 bytes. Matches may overlap, so a false one never hides a true one."""


class AsideBlobs:
    """The pins on behalf of a home's unreadable data."""

    def __init__(self, home: Path, store: BlobStore) -> None:
        self._home = home
        self._store = store
        self._searched: list[Path] = []

    async def refresh(self) -> None:
        """Pin the blobs of new items, and release those of items that the user has removed."""
        paths = [Path(item.path) for item in aside.unreadable(self._home)]
        if paths == self._searched:
            return
        named = await self._store.disk.run(_blob_ids, paths)
        for blob in self._store.pinned_by(OWNER):
            if blob not in named:
                self._store.unpin(OWNER, blob)
        for blob in filter(self._store.has, named):
            self._store.pin(OWNER, blob)
        self._searched = paths


def _blob_ids(paths: list[Path]) -> dict[BlobId, None]:
    found: dict[BlobId, None] = {}
    for path in paths:
        for file in (path, *sorted(path.rglob("*"))):
            with suppress(OSError, ValueError):  # An empty file can't be mapped.
                if file.is_file():
                    with (
                        file.open("rb") as source,
                        mmap.mmap(source.fileno(), 0, access=mmap.ACCESS_READ) as data,
                    ):
                        found.update(dict.fromkeys(map(BlobId, _BLOB_ID.findall(data))))
    return found
