"""File operations for migrations. Each one is atomic, and durable by the time it returns.

They go through a `Disk`, so that a test can cut the power at every write. All raise OSError.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from grid.storage.blobs.disk import Disk, replace_file, sync_folder

FILE_MODE: Final = 0o600
FOLDER_MODE: Final = 0o700


def write(disk: Disk, path: Path, data: bytes) -> None:
    """Create or replace a file, and make its folder if that is missing."""
    _make_folder(disk, path.parent)
    replace_file(disk, path, data, FILE_MODE)


def move(disk: Disk, source: Path, folder: Path) -> None:
    """Move a file or a folder into `folder`, which is made if it is missing."""
    _make_folder(disk, folder)
    disk.replace(source, folder / source.name)
    sync_folder(disk, folder)
    sync_folder(disk, source.parent)


def remove(disk: Disk, path: Path) -> None:
    """Remove a file if it exists."""
    if path.exists():
        disk.unlink(path)
        sync_folder(disk, path.parent)


def _make_folder(disk: Disk, folder: Path) -> None:
    folder.mkdir(mode=FOLDER_MODE, exist_ok=True)
    sync_folder(disk, folder.parent)  # also if it exists: a killed attempt may have made it
