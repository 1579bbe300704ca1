"""Measures the room that a folder takes on its disk, without changing it or following a link."""

from __future__ import annotations

import os
from collections import Counter
from contextlib import suppress
from typing import Final, NamedTuple

BLOCK_BYTES: Final = 512


class DiskUse(NamedTuple):
    """The bytes of a folder's files. A file with several names counts once."""

    total: int
    exclusive: int
    """The part that has no hard link elsewhere, and that removing the folder would thus free."""


def measure(folder: str | os.PathLike[str]) -> DiskUse:
    """Return the size of all files below `folder` that can be reached."""
    total = exclusive = 0
    names_seen = Counter[int]()
    with suppress(OSError, RecursionError):
        for _, _, names, parent in os.fwalk(folder):
            for name in names:
                with suppress(OSError):
                    status = os.lstat(name, dir_fd=parent)
                    size, seen = status.st_blocks * BLOCK_BYTES, 1
                    if status.st_nlink > 1:
                        seen = names_seen[status.st_ino] = names_seen[status.st_ino] + 1
                    total += size if seen == 1 else 0
                    exclusive += size if seen == status.st_nlink else 0
    return DiskUse(total, exclusive)
