"""Notices that peergrid was installed again while this peer runs.

A job's processes import our package from disk, some modules only when a worker starts. After an
upgrade they may mix two releases, or find a sandbox's mount of the package empty. The ImportError
that results doesn't name its cause, so errors about starting a process add `replaced_note()`.
"""

from __future__ import annotations

import os
from typing import Final

import grid
from grid.ipc.release import RESTART_HINT


def _stamp() -> tuple[int, int] | None:
    """Return what changes when an installer writes the package, or None while it is missing."""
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
    return f". peergrid was installed again while that machine's peer was running. There, {RESTART_HINT}"
