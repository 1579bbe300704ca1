"""Prints a hint when a job's process pool leaves machines idle.

Either a standard pool runs on the script's machine alone, or a pool of the grid has a size that
makes its calls wait. Both hints mention `grid submit --as-is`, which runs standard pools on the
grid. A script gets at most one hint.
"""

from __future__ import annotations

import contextlib
import os
import sys
import traceback
from collections.abc import Callable
from typing import Final

from grid.api import patches
from grid.api.errors import GridError, tell
from grid.api.module_lookup import frame_module
from grid.api.session.current import current
from grid.ipc import wire

_STARTERS: Final = {
    ("multiprocessing.pool", "__init__"),
    ("multiprocess.pool", "__init__"),
    ("concurrent.futures.process", "submit"),
}
"""The modules and functions in which the standard pools start their processes."""
script_pid = 0
"""The pid of a submitted script's process, which the driver sets. It is 0 if no hint is due."""


def process_starts() -> None:
    """Give the hint if the stack shows that a standard pool is starting a child process."""
    for frame, _ in traceback.walk_stack(sys._getframe()):
        if (frame_module(frame), frame.f_code.co_name) in _STARTERS:
            pool_is_local()


def watch_joblib(listener: Callable[[], object]) -> None:
    """Call `listener` at each of joblib's pools, which start without Python's hooks for a fork."""
    patches.notify("joblib._parallel_backends.get_memmapping_executor", listener)


def pool_is_local() -> None:
    _hint("this program's process pool uses only one machine. To use all: grid submit --as-is")


def calls_wait(size: int) -> None:
    """Give the hint for a pool of the grid whose calls have to wait for its `size`."""
    text = (
        f"calls are waiting, because their pool runs at most {size} at a time on the whole grid. "
        "Create the pool without a size, "
        f"or use a standard pool and --as-is to run {size} on each machine"
    )
    if size > 1:
        _hint(text, size)


def _hint(text: str, used: int = 0) -> None:
    """Print `text` if the grid has more slots than this machine, and more than `used`."""
    global script_pid
    if script_pid != os.getpid():
        return
    script_pid, session = 0, current()
    with contextlib.suppress(GridError):
        if int(session.requests.ask(wire.CountSlots).text) > max(used, session.setup.slots):
            tell(text)
