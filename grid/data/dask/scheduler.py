"""Dask's own loop for local schedulers, with the grid's tasks in place of a pool.

- A task is submitted as soon as its inputs are there, however many slots there are. So a script
  that runs again makes the same calls (see also `nodes.py`).
- A large result stays where it was made. The script sees only a reference, unless it asked for it.
- What only picks or joins results for the script happens in the script.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Mapping
from concurrent.futures import Future
from typing import Any

from dask import config
from dask._task_spec import Alias, DataNode, GraphNode, TaskRef, convert_legacy_graph
from dask.core import flatten
from dask.local import get_async
from dask.sizeof import sizeof

import grid
from grid.data.dask.nodes import KeyNumbers, anonymize, function_name
from grid.data.dask.results import Results
from grid.data.sharing import LARGE_BYTES, Parts, Sharing, Stored, is_collection, load, map_values

AHEAD_TASKS_MAX = 16_384
"""Submitted and not done: enough for any grid to steal from."""
_CONCATENATIONS = frozenset(
    {"dask.dataframe.core._concat", "dask.array.core.finalize", "dask.array.core.concatenate3"}
)
"""They make one value of all partitions, which need not fit in a task's memory."""
_OPTIONS = tuple(inspect.signature(grid.options).parameters)


def dask_task(number: int, node: Any, inputs: Parts, split: bool) -> Any:
    """The task: compute a node. `split`: its result's items are read by different tasks.

    `number` tells equal nodes apart in the record: they need not have equal results.
    """
    result = node(dict(enumerate(load(inputs))))
    return (
        Parts(map_values(_store_if_large, result))
        if split and is_collection(result)
        else _store_if_large(result)
    )


def _store_if_large(value: Any) -> Any:
    return Stored(grid.put(value)) if sizeof(value) >= LARGE_BYTES else value


def get(graph: Any, keys: Any, num_workers: int | None = None, **options: Any) -> Any:
    """See `grid.dask`."""
    calls = grid.options(**{name: options.pop(name) for name in _OPTIONS if name in options})
    graph = convert_legacy_graph(
        dict(graph if isinstance(graph, Mapping) else graph.__dask_graph__())
    )
    run = _Run(graph, list(flatten([keys])), calls)
    limit = num_workers or config.get("num_workers", None) or AHEAD_TASKS_MAX
    # a cache keeps results for later graphs
    if config.get("cache", None) is None and "dask.cache" not in sys.modules:
        options.setdefault("cache", run.results)
    try:
        found = run.loaded(
            keys, get_async(run.submit, limit, graph, keys, **{**options, "chunksize": 1})
        )
    finally:
        for future in list(run.running):
            future.cancel()
    run.results.close()
    return found


def _is_item_access(node: Any) -> bool:
    """Whether a node takes one item of another node's result."""
    if function_name(node) != "_operator.getitem":
        return False
    whole, index = node.args
    return isinstance(whole, TaskRef | Alias) and not isinstance(index, GraphNode | TaskRef | slice)


class _Run:
    """One graph being computed."""

    def __init__(self, graph: dict[Any, Any], wanted: list[Any], calls: Any) -> None:
        self.running: dict[Future[Any], None] = {}
        self.results = Results()
        self._calls = calls
        self._sharing = Sharing()
        self._number = KeyNumbers()
        for key in wanted:
            self._number(key)
        self._wanted = set(wanted)
        self._read_whole = set(wanted)
        for key in self._number.keys:
            if (node := graph.get(key)) is not None:
                anonymize(node, self._number, lambda value: value)
                if isinstance(node, Alias) and key in self._wanted:
                    self._wanted.add(node.target)
                if not _is_item_access(node):
                    self._read_whole.update(node.dependencies)

    def loaded(self, keys: Any, values: Any) -> Any:
        """Return the results of nested lists of keys, as nested tuples."""
        return (
            tuple(map(self.loaded, keys, values))
            if isinstance(keys, list)
            else self.results.load(values)
        )

    def submit(self, _execute: Any, batch: list[Any]) -> _PoolFuture:
        """Begin one node, which comes in the form that `get_async` has for pools."""
        ((key, (node, data), *_),) = batch
        future: Future[Any] = Future()
        if isinstance(node, Alias):
            future.set_result(node(data))
        elif _is_item_access(node) and all(type(value) is Parts for value in data.values()):
            future.set_result(node({name: value.items for name, value in data.items()}))
        elif key in self._wanted and function_name(node) in _CONCATENATIONS:
            future.set_result(node(map_values(self.results.load, data)))
        else:
            number = KeyNumbers()
            sent = anonymize(node, number, self._sharing.share)
            if isinstance(sent, DataNode):
                future.set_result(sent.value)
            else:
                inputs = Parts([self._sharing.share(data[name]) for name in number.keys])
                future = self._calls.submit(
                    dask_task, self._number(key), sent, inputs, key not in self._read_whole
                )
        self.running[future] = None
        return _PoolFuture(key, future, self.running)


class _PoolFuture:
    """What `get_async` uses of a future."""

    def __init__(self, key: Any, future: Future[Any], running: dict[Future[Any], None]) -> None:
        self._key = key
        self._future = future
        self._running = running

    def add_done_callback(self, callback: Any) -> None:
        self._future.add_done_callback(lambda _: callback(self))

    def result(self) -> list[Any]:
        future = self._future
        del self._running[future], self._future  # its callback refers to this object
        return [(self._key, (future.result(), None), False)]
