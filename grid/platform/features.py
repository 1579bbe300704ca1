"""Finds out which facilities beyond POSIX this process can use.

With `GRID_FORCE_FALLBACKS=1` in the environment, every lookup here finds nothing, so that the
fallbacks can be tested on Linux. The variable is read once, when this module is imported.
"""

from __future__ import annotations

import functools
import os
import re
from types import ModuleType
from typing import Any, Final

from grid.platform.signals import open_raw

VARIABLE: Final = "GRID_FORCE_FALLBACKS"
FORCED: Final = os.environ.get(VARIABLE, "") not in ("", "0")
HAS_PROC: Final = not FORCED and os.access("/proc/self/status", os.R_OK)
"""True if Linux's /proc is mounted. In that case we assume that /sys is mounted too."""
KERNEL_VERSION: Final = tuple(map(int, re.findall(r"\d+", os.uname().release)[:2]))
"""The kernel's major and minor version, such as (6, 14)."""
O_PATH: Final[int] = getattr(os, "O_PATH", 0)
"""Linux's flag for a descriptor that only names a file. Use it only where /proc exists."""


def variables() -> dict[str, str]:
    """Return the environment variables that pass this process's `GRID_FORCE_FALLBACKS` setting on
    to a child process.
    """
    return {VARIABLE: "1"} if FORCED else {}


def optional(module: ModuleType, name: str) -> Any:
    """Return a function or constant of a standard module, or None if this Python lacks it."""
    return None if FORCED else getattr(module, name, None)


def c_function(name: str) -> Any:
    """Return a function of the C library, or None if the library lacks it."""
    return None if FORCED else getattr(libc(), name, None)


@functools.cache
def libc() -> Any:
    """Return the C library that this process runs with."""
    # The import is delayed because most commands never need ctypes.
    import ctypes

    return ctypes.CDLL(None, use_errno=True)


def read_kernel_file(path: str) -> bytes:
    """Return the content of a file in /proc or /sys, or b"" if it can't be read."""
    if not HAS_PROC:
        return b""
    try:
        # We avoid `open`, because the user's script may have replaced it.
        with open_raw(path) as file:
            return file.readall()
    except OSError:
        return b""
