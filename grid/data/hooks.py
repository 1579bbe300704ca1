"""Registers the name "grid" as a backend of joblib and as a scheduler of Dask.

Neither library has entry points for this, so `register` adds the name directly to the library's
registry, which is a dict in `joblib.parallel` or `dask.base`. An import hook calls `register` as
soon as that module has been imported. The package `grid` installs the hook. In programs that don't
import `grid`, `startup/_peergrid_hooks.py` installs it.

The registered functions import the real implementation only when they are called, so a program that
never uses the name doesn't load the grid.
"""

from __future__ import annotations

from typing import Any


def _backend(*args: Any, **options: Any) -> Any:
    from grid.data.joblib import GridBackend

    return GridBackend(*args, **options)


def _scheduler(*args: Any, **options: Any) -> Any:
    from grid.data.dask import dask

    return dask(*args, **options)


_TABLES = {"joblib.parallel": ("BACKENDS", _backend), "dask.base": ("named_schedulers", _scheduler)}


def register(module: Any) -> None:
    """Add "grid" to the registry in `module`, which is `joblib.parallel` or `dask.base`."""
    table, entry = _TABLES[module.__name__]
    getattr(module, table, {}).setdefault("grid", entry)
