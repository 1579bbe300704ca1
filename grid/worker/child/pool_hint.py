"""Points a script to `grid.Pool` if it starts a pool of `multiprocessing` instead."""

from __future__ import annotations

import os
import sys
from types import FrameType
from typing import Final

from grid.api.errors import tell
from grid.api.pickling.module_origin import is_installed
from grid.api.session.session import Session

HINT: Final = (
    "multiprocessing.Pool runs its tasks on one machine. To use the whole grid, write: "
    "from grid import Pool"
)


_session: Session | None = None
"""The script's session, until the hint has been given."""


def watch(session: Session) -> None:
    """Check the script's forks. `bootstrap.py` reports the processes that start in other ways."""
    global _session
    _session = session
    os.register_at_fork(before=check)


def check() -> None:
    """Give the hint if a pool is starting, unless the script has used the grid before."""
    global _session
    if _session and not _session.stages.count and _is_starting_pool(sys._getframe()):
        _session = None
        tell(HINT)


def _is_starting_pool(frame: FrameType | None) -> bool:
    """Return whether the job's own code, and not a library, is creating a pool in this stack."""
    is_inside = False
    while frame is not None:
        module = str(frame.f_globals.get("__name__"))
        if is_inside and not module.startswith("multiprocessing."):
            return module == "__main__" or not is_installed(frame.f_code.co_filename)
        is_inside |= module == "multiprocessing.pool" and frame.f_code.co_name == "__init__"
        frame = frame.f_back
    return False
