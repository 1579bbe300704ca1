"""Keeps a job's code from replacing the GPUs that this machine has assigned to its process.

Many modules set CUDA_VISIBLE_DEVICES for their author's machine when they are imported. CUDA reads
that variable once, at its first call, so it is too late to put the value back after the import.
Such an assignment therefore has no effect, unless it only leaves out some of the assigned GPUs.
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

    def allows(name: Any, value: Any) -> bool:
        # The original function raises the error for an argument of the wrong type.
        if not (isinstance(name, str | bytes) and isinstance(value, str | bytes)):
            return True
        name, value = os.fsencode(name), os.fsencode(value)
        if name != VISIBLE or name not in PINNED:
            return name not in PINNED or PINNED[name] == os.fsencode(value)
        is_subset = {*value.split(b",")} <= {*PINNED[name].split(b","), *NO_DEVICE}
        if not is_subset:
            warn(IGNORED)
        return is_subset

    def guard_setter(setter: Callable[..., None]) -> Callable[..., None]:
        return lambda *arguments: setter(*arguments) if allows(*arguments[-2:]) else None

    def guard_unsetenv(unsetenv: Callable[[Any], None]) -> Callable[[Any], None]:
        return lambda name: None if os.fsencode(name) in PINNED else unsetenv(name)

    patches.replace("os._Environ.__setitem__", guard_setter)
    patches.replace("os.putenv", guard_setter)
    # The name may leave `os.environ`, whose `clear` would never end otherwise.
    patches.replace("os.unsetenv", guard_unsetenv)
