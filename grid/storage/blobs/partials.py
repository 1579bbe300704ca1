"""Tracks the files that interrupted downloads have left in the blob store.

Such a file is kept so that the next download of the same blob can resume from it. The store deletes
these files first when it needs disk space.
"""

from __future__ import annotations

from collections import OrderedDict

from grid.storage.blobs.blob import BlobId
from grid.storage.blobs.disk import Disk, allocated, unlink_quietly
from grid.storage.blobs.layout import StorePaths

PARTIAL_AGE_S_MAX = 24 * 3600
"""The age above which an interrupted download is deleted when the store starts. After a day, it is
unlikely to be resumed.
"""


class Partials:
    """The interrupted downloads of one blob store. Sizes are rounded up to whole disk blocks."""

    def __init__(self, layout: StorePaths, disk: Disk, now_s: float) -> None:
        self._layout = layout
        self._disk = disk
        self._sizes: OrderedDict[BlobId, int] = OrderedDict()
        for blob, status in layout.partials():
            if status.st_mtime < now_s - PARTIAL_AGE_S_MAX:
                unlink_quietly(disk, layout.partial(blob))
            else:
                self._sizes[blob] = allocated(status.st_size)

    @property
    def used_bytes(self) -> int:
        """The disk space that all interrupted downloads take together."""
        return sum(self._sizes.values())

    def take(self, blob: BlobId) -> int:
        """Stop tracking a download because it is being resumed. Return the size of its file, or 0
        if there is no file.
        """
        return self._sizes.pop(blob, 0)

    def leave(self, blob: BlobId, size: int) -> None:
        """Record that an interrupted download of `blob` has left a file of `size` bytes."""
        self._sizes[blob] = size

    def free(self, wanted: int) -> int:
        """Delete files, oldest first, until `wanted` bytes are freed or no file is left. Return the
        number of bytes freed.
        """
        freed = 0
        while freed < wanted and self._sizes:
            blob, size = self._sizes.popitem(last=False)
            unlink_quietly(self._disk, self._layout.partial(blob))
            freed += size
        return freed
