"""Keeps a job's code from replacing the GPUs that this machine has assigned to its process.

Many modules set CUDA_VISIBLE_DEVICES for their author's machine when they are imported. CUDA reads
that variable once, at its first call, so it is too late to put the value back after the import. An
assignment to `os.environ` therefore doesn't reach the C library's environment, which is the one
that CUDA and subprocesses read. A value that only leaves out some of the assigned GPUs does.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any, Final

from grid.api import patches
from grid.api.settings.standard import PINNED

VISIBLE: Final = b"CUDA_VISIBLE_DEVICES"
NO_DEVICE: Final = b"", b"-1"
"""The usual ways to hide all GPUs."""
IGNORED: Final = (
    "the job sets CUDA_VISIBLE_DEVICES, which has no effect, because the grid assigns the GPUs. "
    "Ask for them with --gpus or grid.options(gpus=N), and use them as cuda:0, cuda:1 and so on"
)


def hold(variables: dict[str, str], warn: Callable[[str], None]) -> None:
    """Pin the variables that assign this process its GPUs. `warn` reports an ignored change."""
    PINNED.update({os.fsencode(name): os.fsencode(value) for name, value in variables.items()})
    if not PINNED:
        return

    def guard_putenv(putenv: Callable[[Any, Any], None]) -> Callable[[Any, Any], None]:
        def guarded(name: Any, value: Any, /) -> None:
            assigned = PINNED.get(os.fsencode(name))
            if assigned is None:
                putenv(name, value)
            elif os.fsencode(name) == VISIBLE:
                if {*os.fsencode(value).split(b",")} <= {*assigned.split(b","), *NO_DEVICE}:
                    putenv(name, value)
                else:
                    warn(IGNORED)

        return guarded

    def guard_unsetenv(unsetenv: Callable[[Any], None]) -> Callable[[Any], None]:
        return lambda name: None if os.fsencode(name) in PINNED else unsetenv(name)

    patches.replace("os.putenv", guard_putenv)
    patches.replace("os.unsetenv", guard_unsetenv)
