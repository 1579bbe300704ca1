"""Makes "grid" a name that joblib and Dask know. Neither has entry points for that.

`register` is called when the import of the module with their table has ended: by `import grid`, or
in programs without that line by `startup/_peergrid_hooks.py`. The grid is loaded only when the name
is used.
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
    """Add "grid" to the table of `joblib.parallel` or `dask.base`."""
    table, entry = _TABLES[module.__name__]
    getattr(module, table, {}).setdefault("grid", entry)
