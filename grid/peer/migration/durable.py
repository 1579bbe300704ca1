"""Crash-safe file operations for the migrations that upgrade a peer's data folder.

Each operation is atomic, and is synced to disk by the time that it returns. All of them raise
OSError on failure. They use the `Disk` interface, so that a test can simulate a power cut at every
write.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from grid.storage.blobs.disk import Disk, replace_file, sync_folder

FILE_MODE: Final = 0o600
FOLDER_MODE: Final = 0o700


def write(disk: Disk, path: Path, data: bytes) -> None:
    """Create or replace a file, creating its folder if necessary."""
    _make_folder(disk, path.parent)
    replace_file(disk, path, data, FILE_MODE)


def move(disk: Disk, source: Path, folder: Path) -> None:
    """Move a file or a folder into `folder`, creating `folder` if necessary."""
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
    # Sync even if the folder existed, since a killed migration may have created it without syncing.
    sync_folder(disk, folder.parent)
