"""Limits the thread pools of numerical libraries, so that a worker uses only its share of the
cores.

Libraries such as OpenBLAS start a thread for every core, which would overload a machine that runs
many workers. Most of these libraries read a limit from an environment variable when they are
loaded. This module sets those variables with `putenv`. C code and subprocesses therefore see them,
but `os.environ` still shows only the script's variables. A library that is already loaded is
configured through a function call instead.

A variable that the user has set is never overridden.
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
"""The variables of libraries that fall back on `OMP_NUM_THREADS` if their own variable is unset."""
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
"""The libraries that can be configured after loading. Each key is a substring of a library's file
name. Each value holds the library's environment variable and the possible names of its setter
function.
"""
LOADERS: Final = ("numpy", "torch")
"""The Python modules that load the libraries in `LOADED`. If none of these modules is imported, we
skip the search for loaded libraries.
"""
MODULES: Final = {"numexpr": "NUMEXPR_NUM_THREADS", "numba": "NUMBA_NUM_THREADS"}
"""The Python modules that read their limit from `os.environ`, which `putenv` doesn't update. They
are limited by calling their `set_num_threads` instead.
"""

_putenv: Final[Callable[[str, str], None]] = os.putenv
_unsetenv: Final[Callable[[str], None]] = os.unsetenv
_ours: dict[str, int] = {}
"""The variables that this module has set, with their values."""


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
        _limit_loaded_libraries(count)
    for module, name in MODULES.items():
        if name in _ours and hasattr(sys.modules.get(module), "set_num_threads"):
            sys.modules[module].set_num_threads(count)


def _limit_loaded_libraries(count: int) -> None:
    for path in loaded_libraries():
        for part, (name, functions) in LOADED.items():
            if part in os.path.basename(path) and name in _ours:
                library: Any = ctypes.CDLL(path)
                for function in functions:
                    if hasattr(library, function):
                        getattr(library, function)(count)
