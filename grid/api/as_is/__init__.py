"""Runs the standard process pools of an unedited program on the grid, for `grid submit --as-is`.

The program gets a real pool, with real local processes. Only the step that hands a call to those
processes is diverted. Chunks, callbacks, subclasses and the pool's life cycle thus remain the
standard library's own. If the grid could give another result, the local processes get the call
after all, and they have the very state that they would have had without the grid.

- `router.py` decides where each call of a pool runs. Start there.
- `inherited.py` finds the state that a call takes from its process.
- `pickled_call.py` pickles a call as the standard pool does.
- `short_calls.py` keeps calls that are too short for the grid in the pool's own processes.
- `leftovers.py` decides whether later calls may need what those short calls have changed.
- `import_settings.py` finds the variables that a worker's import may give other values.
- `library_settings.py` finds the settings that the program makes in libraries.
- `in_workers.py` has the functions that run in the grid's workers and in the pool's processes.
- `pools.py` connects the router to `multiprocessing`, `multiprocess` and `concurrent.futures`.

Our backend for joblib is in a higher layer, so the import hook in `grid/__init__.py` passes in the
function that installs it.
"""

from __future__ import annotations

import importlib
import os
from collections.abc import Callable
from types import ModuleType

from grid.api import pool_hints
from grid.api.as_is import import_settings as import_settings

MODULES = ("multiprocessing.pool", "multiprocess.pool", "concurrent.futures.process", "joblib")
"""The modules that have pools."""
script_pid = 0
"""The id of the script's process if the job has `--as-is`. The driver sets it."""


def is_active() -> bool:
    """Return True in the script's own process of a job with `--as-is`."""
    return os.getpid() == script_pid


def adapt(module: ModuleType, install_joblib_backend: Callable[[], None]) -> None:
    """Divert the pools of a module that has just been imported, if the job asks for that."""
    is_joblib = module.__name__ == "joblib"
    if is_active() and is_joblib:
        _adapt_joblib(module, install_joblib_backend)
    elif is_active():
        importlib.import_module("grid.api.as_is.pools").patch(module)
    elif is_joblib and pool_hints.script_pid:
        pool_hints.watch_joblib(pool_hints.pool_is_local)


def _adapt_joblib(joblib: ModuleType, install_backend: Callable[[], None]) -> None:
    """Divert joblib's default backend, or leave it local if this joblib lacks what ours needs."""
    try:
        install_backend()
    # We use joblib's private names, and any error here would fail the script's `import joblib`.
    except Exception:
        from grid.api.as_is.router import say_local

        version = getattr(joblib, "__version__", "of an unknown version")
        reason = f"the grid can't work with joblib {version} (it supports 1.3 and later)"
        # Many libraries import joblib without using it, so the line waits for the first pool.
        pool_hints.watch_joblib(lambda: say_local(reason))
