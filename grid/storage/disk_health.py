"""Tells whether a failure was caused by this machine's disk, so that another machine should retry.

A script or a task that can't write fails with an exception of its own, or with whatever a library
makes of it. The peer never unpickles that exception, so it sees only the text. The text alone
proves nothing, because it may be about a database server or `grid://`. The disk must therefore
confirm it. The peer's own errors are not recognized by their wording. The store records each one
that it raises for lack of room, and a failure counts only if it repeats one of those.
"""

from __future__ import annotations

import errno
import os
import shutil
from pathlib import Path
from typing import TYPE_CHECKING, Final

from grid.protocol import limits
from grid.protocol.errors import PeerError
from grid.storage.disk import write_file

if TYPE_CHECKING:
    from grid.storage.blobs.store import BlobStore

FULL_BYTES: Final = 1 << 20
"""With less free space than this, any failure is blamed on the disk. Many libraries report a failed
write in their own words, and a process that writes to a mapped file is killed by SIGBUS.
"""
TIGHT_BYTES: Final = 1 << 30
"""A failure that mentions a lack of space is believed if less than this is free. The file that did
not fit may have been deleted since. A job with larger files is stopped before the disk is full (see
`grid.worker.processes.watch`).
"""
NO_SPACE: Final = (os.strerror(errno.ENOSPC), "disk is full")
"""The words of the operating system and of SQLite. A failed program gives nothing but text."""
BROKEN: Final = tuple(map(os.strerror, (errno.EIO, errno.EROFS, errno.EDQUOT)))
FULL: Final = "the disk is full: free some space on it"


class DiskError(PeerError):
    """This machine's disk is full or failing, so the job should continue on another machine."""

    code = "disk"


def blame_disk(folder: Path, store: BlobStore, failure: str) -> DiskError | None:
    """Return an error if `store` or the disk of `folder` explains a failure's text, or None."""
    try:
        free = shutil.disk_usage(folder).free
        if any(phrase in failure for phrase in BROKEN):
            write_file(folder / "probe", b"probe")
            (folder / "probe").unlink()
    except OSError as error:
        why = error.strerror or error
        return DiskError(f"the disk can't be written: {why}; check it with grid doctor")
    if free < FULL_BYTES:
        return DiskError(FULL)
    credible_phrases = NO_SPACE if free < TIGHT_BYTES else ()
    if any(phrase in failure for phrase in (*store.refusals, *credible_phrases)):
        return DiskError("the disk has too little space for the job: free some space on it")
    return None


def has_room(store: BlobStore) -> bool:
    """Return True if the disk has the peer's reserve of free space, after evicting blobs."""
    return store.leave_free(limits.FREE_BYTES_MIN) >= limits.FREE_BYTES_MIN


def require_room(store: BlobStore) -> None:
    """Raise DiskError unless the disk has the peer's reserve of free space."""
    if not has_room(store):
        raise DiskError(FULL)
