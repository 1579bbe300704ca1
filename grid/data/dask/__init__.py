"""A Dask scheduler that computes arrays, data frames, bags and delayed calls on the grid.

- `scheduler.py` submits the nodes of a graph as tasks. Read it first.
- `nodes.py` rewrites a node so that it is the same in every run of the script.
- `results.py` holds intermediate results and frees their disk space.
- `settings.py` finds the values in `dask.config` that tasks need.
- `stores.py` finds the nodes that write into an object of the script.
- `shuffle.py` replaces Dask's disk shuffle, which only works on one machine.
- `overwrites.py` keeps `to_parquet` from removing the files that its own graph reads.
"""

from __future__ import annotations

from typing import Any


def dask(graph: Any, keys: Any, **options: Any) -> Any:
    """Compute a Dask graph on the grid.

    Pass this function to Dask as its scheduler, and Dask calls it for you:

        dask.config.set(scheduler=grid.dask)            # for every computation
        frame.compute(scheduler=grid.dask, retries=2)   # for one computation

    Dask supplies `graph`, which is the task graph, and `keys`, which names the results to return.
    The keyword arguments that you give to `compute` arrive as `options`:

    - `num_workers` is the largest number of tasks that may run at a time. By default, Dask's
      `num_workers` setting applies. If that is not set either, the whole grid is used.
    - `retries`, `task_timeout`, `cpus`, `memory`, `gpus`, `tags` and `pure` apply to every task of
      the graph. They have the same meaning as in `grid.options`.

    If a task raises an exception, the remaining tasks are cancelled and `compute` raises that
    exception.
    """
    from grid.data.dask.scheduler import get

    return get(graph, keys, **options)
