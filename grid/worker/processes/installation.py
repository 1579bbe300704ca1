"""Detects that this package (peergrid) was reinstalled or upgraded while the peer was running.

A job's processes import peergrid from disk, and import some modules only when a worker starts.
After an upgrade, those processes may mix modules from two releases, or find the package's folder
empty inside their sandbox. The resulting ImportError does not reveal its cause, so
`replaced_note()` is appended to the error message when a process fails to start.
"""

from __future__ import annotations

import os
from typing import Final

import grid
from grid.ipc.release import RESTART_HINT


def _stamp() -> tuple[int, int] | None:
    """Return the inode and modification time of the package's `__init__.py`, or None if missing."""
    try:
        status = os.stat(grid.__file__)
    except OSError:
        return None
    return status.st_ino, status.st_mtime_ns


_AT_START: Final = _stamp()


def replaced_note() -> str:
    """Return a sentence to append to an error if the package was replaced, else ""."""
    if _stamp() == _AT_START:
        return ""
    return (
        ". peergrid was reinstalled while the peer was running. "
        f"On the machine where this error occurred, {RESTART_HINT}"
    )
