"""How many threads the numerical libraries of a worker start: its share of the machine's cores.

Most read an environment variable when they are loaded. It is set for C code and child processes,
but not in `os.environ`, where a task sees the variables of its script; what the user has set
counts. A library that is loaded already is told by a call.
"""

from __future__ import annotations

import ctypes
import os
import sys
from collections.abc import Callable
from typing import Any, Final

from grid.platform.processes import loaded_libraries

OMP: Final = "OMP_NUM_THREADS"
FOLLOWERS: Final = (
    "OPENBLAS_NUM_THREADS",
    "MKL_NUM_THREADS",
    "BLIS_NUM_THREADS",
    "NUMEXPR_NUM_THREADS",
)
"""Their libraries go by OMP_NUM_THREADS where these are not set."""
OTHERS: Final = (
    "VECLIB_MAXIMUM_THREADS",
    "NUMBA_NUM_THREADS",
    "RAYON_NUM_THREADS",
    "POLARS_MAX_THREADS",
)

LOADED: Final = {
    "openblas": (
        "OPENBLAS_NUM_THREADS",
        [
            f"{prefix}openblas_set_num_threads{suffix}"
            for prefix in ("scipy_", "")
            for suffix in ("64_", "")
        ],
    ),
    "mkl_rt": ("MKL_NUM_THREADS", ["MKL_Set_Num_Threads"]),
    "libblis": ("BLIS_NUM_THREADS", ["bli_thread_set_num_threads"]),
    "libgomp": (OMP, ["omp_set_num_threads"]),
    "libomp": (OMP, ["omp_set_num_threads"]),
    "libiomp": (OMP, ["omp_set_num_threads"]),
}
"""Part of a library's file name → its variable, and how its function may be called."""
LOADERS: Final = ("numpy", "torch")
"""Modules without which none of them is there."""
MODULES: Final = {"numexpr": "NUMEXPR_NUM_THREADS", "numba": "NUMBA_NUM_THREADS"}
"""Python's own, which look into `os.environ`: they have a set_num_threads."""

_putenv: Final[Callable[[str, str], None]] = os.putenv
_unsetenv: Final[Callable[[str], None]] = os.unsetenv
_ours: dict[str, int] = {}
"""What was set here."""


def limit(count: int) -> None:
    """Let each numerical library start `count` threads, unless the environment says otherwise."""
    chosen_by_user = OMP in os.environ
    changed = False
    for name in (OMP, *FOLLOWERS, *OTHERS):
        if name in os.environ:
            _ours.pop(name, None)
        elif chosen_by_user and name in FOLLOWERS:
            if _ours.pop(name, None):
                _unsetenv(name)
        elif _ours.get(name) != count:
            changed = True
            _ours[name] = count
            _putenv(name, str(count))
    if changed and any(module in sys.modules for module in LOADERS):
        _tell_loaded(count)
    for module, name in MODULES.items():
        if name in _ours and hasattr(sys.modules.get(module), "set_num_threads"):
            sys.modules[module].set_num_threads(count)


def _tell_loaded(count: int) -> None:
    for path in loaded_libraries():
        for part, (name, functions) in LOADED.items():
            if part in os.path.basename(path) and name in _ours:
                library: Any = ctypes.CDLL(path)
                for function in functions:
                    if hasattr(library, function):
                        getattr(library, function)(count)
