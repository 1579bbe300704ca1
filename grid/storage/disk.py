"""Atomic replacement of small files, such as a peer's settings, and locks on folders.

These functions call the operating system directly. Tests therefore can't inject disk faults through
this module. Code that needs such tests uses `grid.storage.blobs.disk` instead.
"""

from __future__ import annotations

import errno
import fcntl
import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from dht.atomic import replacing
from grid.platform.files import sync


def write_file(path: Path, data: bytes, mode: int = 0o600) -> None:
    """Create or replace a file, so that a reader sees all of the old content or all of the new.

    The content is flushed to the disk before the file is renamed into place. To make sure that the
    rename also survives a power cut, call `sync_folder` afterwards. Raises OSError.
    """
    with replacing(path, mode) as file:
        file.write(data)
        file.flush()
        sync(file.fileno())


def sync_folder(folder: Path) -> None:
    """Make the creations, renames and deletions in a folder survive a power cut. Raises OSError."""
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    except OSError as error:
        # Some network disks can't sync a folder.
        if error.errno not in (errno.EINVAL, errno.ENOTSUP):
            raise
    finally:
        os.close(descriptor)


@contextmanager
def folder_lock(folder: str | Path, *, wait: bool = True) -> Iterator[bool]:
    """Wait until no other process has locked `folder`, if it exists and its disk has locks.

    Without `wait`, yield False at once if another process has the lock.
    """
    with ExitStack() as stack:
        is_free = True
        try:
            descriptor = os.open(folder, os.O_RDONLY)
            stack.callback(os.close, descriptor)
            fcntl.flock(descriptor, fcntl.LOCK_EX if wait else fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            is_free = not isinstance(error, BlockingIOError)
        yield is_free
