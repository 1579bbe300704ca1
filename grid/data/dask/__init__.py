"""Dask's arrays, data frames, bags and delayed calls on the grid. Read `scheduler.py` first."""

from __future__ import annotations

from typing import Any


def dask(graph: Any, keys: Any, **options: Any) -> Any:
    """Compute the keys of a Dask graph on the grid: `dask.config.set(scheduler=grid.dask)`.

    `compute` takes the keyword arguments of `grid.options` for all tasks of the graph, and
    `num_workers`, the most that may run at a time. The first exception of a task is raised here,
    and cancels the others.
    """
    from grid.data.dask.scheduler import get

    return get(graph, keys, **options)
