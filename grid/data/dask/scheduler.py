"""Runs a Dask graph on the grid. This code runs in the user's script, except for the tasks.

We reuse `get_async`, the loop behind Dask's local schedulers, and give it a `submit` function that
starts tasks on the grid instead of in a pool.

- A script that is restarted after a failure can reuse recorded results only if it makes the same
  calls. If a node waited for a free worker, the order of the calls would depend on the number of
  workers, which can change between runs. A node is therefore submitted as soon as its inputs are
  ready. The calls must not depend on Dask's random keys either, so `nodes.py` replaces those.
- A large result stays on the machine that computed it. The script receives only a reference, unless
  the user asked for that result.
- Trivial nodes run in the script: aliases, constants, and nodes that select one item of a result
  whose items were stored separately. The final concatenation of partitions also runs in the script.
- So does a node that writes into an object of the script (see `stores.py`).
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Mapping
from concurrent.futures import Future
from dataclasses import dataclass
from typing import Any

from dask import config
from dask._task_spec import Alias, DataNode, GraphNode, TaskRef, convert_legacy_graph
from dask.core import flatten
from dask.local import get_async
from dask.sizeof import sizeof

import grid
from grid.api.extension import warn
from grid.data.dask import settings
from grid.data.dask.nodes import KeyNumbers, anonymize, function_name
from grid.data.dask.results import Results
from grid.data.dask.stores import writes_into_script
from grid.data.sharing import LARGE_BYTES, Parts, Sharing, Stored, is_collection, load, map_values

AHEAD_TASKS_MAX = 16_384
"""The default limit on unfinished tasks. It is high enough to keep any grid busy."""
_CONCATENATIONS = frozenset(
    {"dask.dataframe.core._concat", "dask.array.core.finalize", "dask.array.core.concatenate3"}
)
"""The functions that combine all partitions into one final result.

They run in the script, because their result might not fit into a task's memory.
"""
_STORED_HERE = (
    "Dask stores an array in a file or an object that only the script has open, so the last steps "
    "of each chunk run in the script: to run them on the grid, write Zarr, or call .persist() first"
)
_OPTIONS = tuple(inspect.signature(grid.options).parameters)


def dask_task(number: int, node: Any, inputs: Parts, split: bool) -> Any:
    """Compute `node` from its `inputs`. This function runs as a task.

    If `split` is true, later nodes read only single items of the result, so each large item is
    stored separately.

    `number` is unused, and only makes each call unique. Two equal nodes can have different results,
    for example if they draw random numbers. A restarted script must therefore be able to tell
    their recorded calls apart.
    """
    result = node(dict(enumerate(load(inputs))))
    return (
        Parts(map_values(_store_if_large, result))
        if split and is_collection(result)
        else _store_if_large(result)
    )


def configured_task(changed: Parts, number: int, node: Any, inputs: Parts, split: bool) -> Any:
    """Run `dask_task` with the script's `changed` settings in `dask.config`."""
    with settings.applied(load(changed)):
        return dask_task(number, node, inputs, split)


def _store_if_large(value: Any) -> Any:
    return Stored(grid.put(value)) if sizeof(value) >= LARGE_BYTES else value


def get(graph: Any, keys: Any, num_workers: int | None = None, **options: Any) -> Any:
    """Compute `keys` of `graph` and return their values. `grid.dask` documents the options."""
    calls = grid.options(**{name: options.pop(name) for name in _OPTIONS if name in options})
    graph = convert_legacy_graph(
        dict(graph if isinstance(graph, Mapping) else graph.__dask_graph__())
    )
    run = _Run(graph, list(flatten([keys])), calls)
    limit = num_workers or config.get("num_workers", None) or AHEAD_TASKS_MAX
    # Our cache discards stored results when this graph is done with them. A user's cache keeps
    # results for later graphs, so install ours only if the user has none.
    if config.get("cache", None) is None and "dask.cache" not in sys.modules:
        options.setdefault("cache", run.results)
    try:
        values = run.loaded(
            keys, get_async(run.submit, limit, graph, keys, **{**options, "chunksize": 1})
        )
    finally:
        for future in list(run.running):
            future.cancel()
    run.results.close()
    return values


def _is_item_access(node: Any) -> bool:
    """Return whether `node` selects one item of another node's result by a constant index."""
    if function_name(node) != "_operator.getitem":
        return False
    whole, index = node.args
    return isinstance(whole, TaskRef | Alias) and not isinstance(index, GraphNode | TaskRef | slice)


class _Run:
    """The state of the computation of one graph."""

    def __init__(self, graph: dict[Any, Any], wanted: list[Any], calls: Any) -> None:
        self.running: dict[Future[Any], None] = {}
        self.results = Results()
        self._calls = calls
        self._graph = graph
        self._sharing = Sharing()
        # `share` replaces a large value by a proxy for a copy on the grid. `Parts` wraps a
        # collection whose items may be such proxies, and a task's `load` resolves them.
        self._settings = Parts(map_values(self._sharing.share, settings.changed()))
        self._number = KeyNumbers()
        for key in wanted:
            self._number(key)
        self._wanted = set(wanted)
        self._read_whole = set(wanted)
        """The keys whose results are needed as a whole, and not only item by item."""
        # Number all nodes by a breadth-first search from the wanted keys, which gives the same
        # numbers in every run. `anonymize` is called only for its side effect: it appends the
        # node's dependencies to `self._number.keys`, which this loop then visits.
        for key in self._number.keys:
            if (node := graph.get(key)) is not None:
                anonymize(node, self._number, lambda value: value)
                if isinstance(node, Alias) and key in self._wanted:
                    self._wanted.add(node.target)
                if not _is_item_access(node):
                    self._read_whole.update(node.dependencies)

    def loaded(self, keys: Any, values: Any) -> Any:
        """Load `values` into the script. Where `keys` has nested lists, return nested tuples."""
        return (
            tuple(map(self.loaded, keys, values))
            if isinstance(keys, list)
            else self.results.load(values)
        )

    def submit(self, _execute: Any, batch: list[Any]) -> _PoolFuture:
        """Start one node. `get_async` calls this as if it were the `submit` method of a pool."""
        # `get` sets `chunksize` to 1, so a batch has one node. `data` has its inputs, by key.
        ((key, (node, data), *_),) = batch
        future: Future[Any] = Future()
        # The first four cases run in the script. Selecting an item of a `Parts` passes on that
        # item's proxy without loading anything.
        if isinstance(node, Alias):
            future.set_result(node(data))
        elif _is_item_access(node) and all(type(value) is Parts for value in data.values()):
            future.set_result(node({name: value.items for name, value in data.items()}))
        elif key in self._wanted and function_name(node) in _CONCATENATIONS:
            future.set_result(node(map_values(self.results.load, data)))
        elif writes_into_script(node, self._graph):
            warn(_STORED_HERE, about="a store of Dask")
            future.set_result(node(map_values(self.results.load, data)))
        else:
            # Replace the random keys of the node's inputs by 0, 1 etc., which are their positions
            # in `inputs`. `self._number` is another numbering, of the whole graph's nodes.
            input_numbers = KeyNumbers()
            anonymous_node = anonymize(node, input_numbers, self._sharing.share)
            if isinstance(anonymous_node, DataNode):
                future.set_result(anonymous_node.value)
            else:
                inputs = Parts([self._sharing.share(data[name]) for name in input_numbers.keys])
                args = self._number(key), anonymous_node, inputs, key not in self._read_whole
                if self._settings.items:
                    future = self._calls.submit(configured_task, self._settings, *args)
                else:
                    future = self._calls.submit(dask_task, *args)
        self.running[future] = None
        return _PoolFuture(key, future, self.running)


@dataclass(eq=False)
class _PoolFuture:
    """An adapter that gives a task's future the interface and result format of Dask's pools."""

    _key: Any
    _future: Future[Any]
    _running: dict[Future[Any], None]

    def add_done_callback(self, callback: Any) -> None:
        self._future.add_done_callback(lambda _: callback(self))

    def result(self) -> list[Any]:
        future = self._future
        # The future's callback refers to this object, so break the cycle to free the result early.
        del self._running[future], self._future
        # Dask expects (key, (result, worker id), whether it failed).
        return [(self._key, (future.result(), None), False)]
