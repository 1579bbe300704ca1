"""The paths of the files in a blob store.

The store's root folder contains:

- `ab/cdef…`, the blob whose hash in hex is `abcdef…`;
- `partial/`, the downloads that have not finished;
- `tmp/`, the files that are being written;
- `packs/`, the spill files, in which many small blobs are stored together.

`tmp/` and `packs/` are emptied when the store starts. In the other folders, the store ignores any
file whose name is not a blob's hash, and never reads or deletes it.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from pathlib import Path

from grid.storage.blobs.blob import BlobId, blob_id_from_hex
from grid.storage.blobs.disk import Disk

SHARDS = tuple(f"{number:02x}" for number in range(256))
"""The names of the blob folders, one for each value of a hash's first byte.

With a million blobs, each folder has about 4,000 files. A folder is created only when it is needed.
The reason is that a grid may be started for a single job, and its stores are deleted when that job
ends. Deleting all 256 folders would take a second on some disks.
"""


class StorePaths:
    """The paths below a store's `root` folder.

    The constructor creates the fixed folders and empties `tmp/` and `packs/`. It raises OSError.
    """

    def __init__(self, root: Path) -> None:
        self.root = root
        self.spill_files = root / "packs"
        self._tmp = root / "tmp"
        self._partial = root / "partial"
        self._temps = 0
        for scratch in (self._tmp, self.spill_files):
            shutil.rmtree(scratch, ignore_errors=True)
        for folder in (self._tmp, self.spill_files, self._partial):
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        self.device = os.stat(self._tmp).st_dev
        self.synced: set[Path] = set()
        """The blob folders whose entries in `root` have been flushed, and survive a power cut."""

    def path(self, blob: BlobId) -> Path:
        """Return the path of a blob's file."""
        name = blob.hex()
        return self.root.joinpath(name[:2], name[2:])

    def name(self, blob: BlobId) -> str:
        """Return the path of a blob's file as a string. Frequent callers use this, because building
        a `Path` takes longer than a `stat` call.
        """
        name = blob.hex()
        return f"{self.root}/{name[:2]}/{name[2:]}"

    def move_in(self, disk: Disk, temp: Path, blob: BlobId) -> None:
        """Rename the file `temp` to the path of `blob`. Raises OSError."""
        path = self.path(blob)
        # We check first, because `mkdir` waits for the kernel's lock on the root folder even if the
        # subfolder exists.
        if not os.path.isdir(os.path.dirname(path)):
            path.parent.mkdir(mode=0o700)
        disk.replace(temp, path)

    def partial(self, blob: BlobId) -> Path:
        """Return the path of the file for a blob's unfinished download."""
        return self._partial / blob.hex()

    def temp(self) -> Path:
        """Return an unused path for a temporary file."""
        self._temps += 1
        return self._tmp / str(self._temps)

    def blobs(self) -> list[tuple[BlobId, os.stat_result]]:
        """Return the name and file status of every stored blob, oldest first."""
        root_names = set(os.listdir(self.root))
        entries = [
            each
            for shard in SHARDS
            if shard in root_names
            for each in _named_files(self.root / shard, shard)
        ]
        return sorted(entries, key=lambda each: each[1].st_mtime_ns)

    def partials(self) -> list[tuple[BlobId, os.stat_result]]:
        """Return the blob name and file status of every unfinished download, oldest first."""
        return sorted(_named_files(self._partial, ""), key=lambda each: each[1].st_mtime_ns)


def _named_files(folder: Path, prefix: str) -> Iterator[tuple[BlobId, os.stat_result]]:
    with os.scandir(folder) as entries:
        for file in entries:
            if file.is_file(follow_symlinks=False):
                try:
                    blob = blob_id_from_hex(prefix + file.name)
                except ValueError:
                    # The store did not create this file.
                    continue
                yield blob, file.stat(follow_symlinks=False)
