"""Where the store's files stand: `root/ab/cdef…` blobs, `partial/` unfinished fetches, `tmp/` and
`packs/` scratch.

Scratch is emptied at the start; nothing that was not put there by a store is ever deleted or looked
into.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from pathlib import Path

from grid.storage.blobs.blob import BlobId, blob_id_from_hex
from grid.storage.blobs.disk import Disk

SHARDS = tuple(f"{number:02x}" for number in range(256))
"""One folder for each first byte: a million blobs are 4,000 files a folder. Each is made when it is
first needed, as removing 256 of them with a throwaway grid takes a second on some disks."""


class Layout:
    """Paths under `root`. Making one creates the folders and empties scratch; raises OSError."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.packs = root / "packs"
        self._tmp = root / "tmp"
        self._partial = root / "partial"
        self._temps = 0
        for scratch in (self._tmp, self.packs):
            shutil.rmtree(scratch, ignore_errors=True)
        for folder in (self._tmp, self.packs, self._partial):
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        self.device = os.stat(self._tmp).st_dev
        self.synced: set[Path] = set()
        """Folders of blobs whose own names are known to survive a power cut."""

    def path(self, blob: BlobId) -> Path:
        """The file of a blob."""
        name = blob.hex()
        return self.root.joinpath(name[:2], name[2:])

    def name(self, blob: BlobId) -> str:
        """The same as text: making a `Path` costs more than a stat."""
        name = blob.hex()
        return f"{self.root}/{name[:2]}/{name[2:]}"

    def move_in(self, disk: Disk, temp: Path, blob: BlobId) -> None:
        """Give a file its blob's name. Raises OSError."""
        path = self.path(blob)
        # mkdir would wait for the root's lock each time
        if not os.path.isdir(os.path.dirname(path)):
            path.parent.mkdir(mode=0o700)
        disk.replace(temp, path)

    def partial(self, blob: BlobId) -> Path:
        """The file of a fetch that isn't finished."""
        return self._partial / blob.hex()

    def temp(self) -> Path:
        """A new name for a file that is being written."""
        self._temps += 1
        return self._tmp / str(self._temps)

    def blobs(self) -> list[tuple[BlobId, os.stat_result]]:
        """Every blob's file, oldest first."""
        there = set(os.listdir(self.root))
        found = [
            each
            for shard in SHARDS
            if shard in there
            for each in _named_files(self.root / shard, shard)
        ]
        return sorted(found, key=lambda each: each[1].st_mtime_ns)

    def partials(self) -> list[tuple[BlobId, os.stat_result]]:
        """Every unfinished fetch's file, oldest first."""
        return sorted(_named_files(self._partial, ""), key=lambda each: each[1].st_mtime_ns)


def _named_files(folder: Path, prefix: str) -> Iterator[tuple[BlobId, os.stat_result]]:
    with os.scandir(folder) as found:
        for file in found:
            if file.is_file(follow_symlinks=False):
                try:
                    blob = blob_id_from_hex(prefix + file.name)
                except ValueError:
                    continue  # not ours
                yield blob, file.stat(follow_symlinks=False)
