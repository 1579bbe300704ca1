"""Writes a blob to a file outside the store, such as a job's output file on the user's disk.

The store may be much smaller than a job's output, and the user's disk should not hold the output
twice. `Fetcher.export` therefore downloads such a blob straight to where it is wanted.

The chunks are written to a file with the suffix `PARTIAL`. That file stays after any failure, so
that the next attempt can resume. It loses its suffix once it is verified and flushed to the disk,
so a file without the suffix never has to be checked again.
"""

from __future__ import annotations

import fcntl
import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from grid.platform.files import copy_some
from grid.storage.blobs.blob import BlobId
from grid.storage.blobs.disk import WRITE_BYTES_MAX, Disk, opened
from grid.storage.blobs.room import Room
from grid.storage.blobs.writer import Writer

PARTIAL: Final = ".part"


def written_bytes(path: Path) -> int:
    """Return the disk space that the export to `path` takes so far. A partial file is sparse."""
    for each in (path.with_suffix(PARTIAL), path):
        with suppress(OSError):
            return min((status := each.stat()).st_blocks * 512, status.st_size)
    return 0


async def _add_nothing(path: Path, owner: str) -> None:
    """Take the place of adding the file to a store."""


class Export(Writer):
    """A writer whose finished file becomes `target`. The constructor blocks, and raises OSError."""

    def __init__(self, disk: Disk, target: Path, blob: BlobId, size: int) -> None:
        # This `Room` has no sources of space, so a full disk evicts nothing from the store.
        super().__init__(
            disk,
            Room(target.parent, size, ()),
            target.with_suffix(PARTIAL),
            blob,
            size,
            publish=_add_nothing,
            ended=lambda published, kept: None,
        )
        self._target = target
        try:
            # Two peers can be given the same folder, for example on a network disk.
            fcntl.flock(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            self.close()
            raise
        except OSError:
            pass  # This file system has no locks.

    async def copy(self, source: Path) -> None:
        """Finish the file from a verified local copy of the blob. Raises OSError.

        The two files share their disk blocks if the file system supports that. They are never hard
        links, because the user may change the file.
        """
        with opened(self._disk, source) as fd:
            offset = 0
            while copied := await self._disk.run(copy_some, fd, self._fd, offset, WRITE_BYTES_MAX):
                offset += copied
        await self._disk.run(self._finish)

    def close(self) -> None:
        """Close the file if it is open, and keep it for the next attempt."""
        if self._fd >= 0:
            self._shut()

    def _finish(self) -> None:
        self._disk.fsync(self._fd)
        os.replace(self._path, self._target)
