"""Limits the thread pools of numerical libraries, so that a worker uses only its share of the
cores.

Libraries such as OpenBLAS start a thread for every core, which would overload a machine that runs
many workers. Most of these libraries read a limit from an environment variable when they are
loaded. This module sets those variables with `putenv`. C code and subprocesses therefore see them,
but `os.environ` still shows only the script's variables. A library that is already loaded is
configured through a function call instead.

A variable that the user has set is overridden only on request, by `overridden`.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import sys
from collections.abc import Callable
from typing import Any, Final

from grid.ipc.thread_variables import DEFAULT_TO_OMP, OMP, OTHERS
from grid.platform.processes import loaded_libraries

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
_CAPS: Final = {
    "OPENBLAS_NUM_THREADS": "GOTO_NUM_THREADS",
    "NUMEXPR_NUM_THREADS": "NUMEXPR_MAX_THREADS",
}
"""The further variable by which a program may lower a library's limit."""

_putenv: Final[Callable[[str, str], None]] = os.putenv
_ours: dict[str, int] = {}
"""The variables that this module has set, with their values."""
_counts: dict[str, int] = {}
"""The result of `_current_counts` at the last call of `limit`."""


def limit(count: int) -> None:
    """Let each numerical library start `count` threads, unless the environment says otherwise."""
    global _counts
    for name in (OMP, *OTHERS):
        if name in os.environ:
            _ours.pop(name, None)
        else:
            _ours[name] = count
            # From Python 3.15 on, a task's `os.environ.clear()` also removes these variables.
            _putenv(name, str(count))
    old_counts, _counts = _counts, _current_counts()
    if _counts != old_counts:
        _limit_loaded_libraries(_counts)
    # These modules don't see our variables, and may have been imported since the last call.
    _limit_modules({name: _counts[name] for name in _counts if name not in os.environ})


def overridden(count: int) -> contextlib.ExitStack:
    """Let each numerical library use `count` threads in the block, whatever the environment says.

    As in joblib's own workers, the variables are visible in `os.environ`.
    """
    names = (OMP, *DEFAULT_TO_OMP, *OTHERS)
    old_variables = {name: os.environ.get(name) for name in names}
    # numba refuses to compile if its variable changes after it has started its threads.
    del old_variables["NUMBA_NUM_THREADS"]
    os.environ.update(dict.fromkeys(old_variables, str(count)))

    def restore() -> None:
        for name, value in old_variables.items():
            if value is not None:
                os.environ[name] = value
            else:
                os.environ.pop(name, None)
                if name in _ours:
                    _putenv(name, str(_ours[name]))
        _limit_running(_current_counts())

    # `contextmanager` would assign to a task's exception, which may be frozen.
    with contextlib.ExitStack() as stack:
        stack.callback(restore)
        _limit_running(dict.fromkeys(names, count))
        return stack.pop_all()


def _current_counts() -> dict[str, int]:
    """Return, by its variable, the number of threads that each library would start with now."""
    # These are the program's own limits. OpenMP accepts a list such as "4,2", whose first number is
    # for the outermost level.
    own = {}
    for name in (OMP, *DEFAULT_TO_OMP, *OTHERS, *_CAPS.values()):
        text = os.environ.get(name, "").partition(",")[0].strip()
        own[name] = int(text) if text.isdecimal() else 0
    counts = {}
    for name in (OMP, *DEFAULT_TO_OMP, *OTHERS):
        fallback = OMP if name in DEFAULT_TO_OMP else name
        count = own[name] or own[fallback] or _ours.get(fallback) or os.cpu_count() or 1
        counts[name] = min(count, own[_CAPS.get(name, name)] or count)
    return counts


def _limit_running(counts: dict[str, int]) -> None:
    """Apply the number that `counts` has for each variable to the libraries that are loaded."""
    _limit_loaded_libraries(counts)
    _limit_modules(counts)


def _limit_modules(counts: dict[str, int]) -> None:
    for module, name in MODULES.items():
        if name in counts and hasattr(sys.modules.get(module), "set_num_threads"):
            # numba refuses more threads than it has started, which is still within the limit.
            with contextlib.suppress(ValueError):
                sys.modules[module].set_num_threads(counts[name])


def _limit_loaded_libraries(counts: dict[str, int]) -> None:
    if not any(module in sys.modules for module in LOADERS):
        return
    for path in loaded_libraries():
        for part, (name, functions) in LOADED.items():
            if part in os.path.basename(path):
                library: Any = ctypes.CDLL(path)
                for function in functions:
                    if hasattr(library, function):
                        getattr(library, function)(counts[name])
