"""Rewrites a node of a Dask graph into the form in which it is sent to a worker.

If the script's machine fails, another machine runs the script again and reuses the recorded results
of identical calls. Dask's keys are often random, for example those of delayed calls and shuffles. A
call that contained such a key would differ in every run, and its result could never be reused.

`anonymize` therefore replaces keys with numbers, in the order in which the node's arguments mention
them. For example, `add("x-3f9a", "y-c01d")` becomes `add(input 0, input 1)`. It also replaces large
constants with proxies. Finally, it replaces the steps of Dask's disk shuffle with the grid's own
steps from `shuffle.py`.
"""

from __future__ import annotations

import functools
import operator
from collections.abc import Callable
from typing import Any

from dask._task_spec import Alias, DataNode, Task, TaskRef

from grid.data.dask import shuffle
from grid.data.sharing import is_proxy, load

FUSED = "dask._task_spec._execute_subgraph"
"""The function of a node in which Dask has fused several tasks."""


class KeyNumbers:
    """A callable that numbers keys from 0, in the order in which it first sees them.

    `keys` lists the keys in that order. A caller can use this list as a work queue to traverse a
    graph, because each newly numbered key is appended to it.
    """

    def __init__(self) -> None:
        self.keys: list[Any] = []
        self._numbers: dict[Any, int] = {}

    def __call__(self, key: Any) -> int:
        number = self._numbers.setdefault(key, len(self.keys))
        if number == len(self.keys):
            self.keys.append(key)
        return number


def function_name(node: Any) -> str:
    """Return the qualified name of the function that `node` calls.

    Comparing names lets us recognise Dask's functions without importing their modules.
    """
    function = getattr(node, "func", None)
    # The storage formats of partd, Dask's on-disk store, are `functools.partial` objects that wrap
    # a class. Use the name of that class.
    if type(function) is functools.partial and isinstance(function.func, type):
        function = function.func
    named = function if isinstance(getattr(function, "__qualname__", None), str) else type(function)
    return f"{getattr(named, '__module__', '')}.{getattr(named, '__qualname__', '')}"


def anonymize(node: Any, number: KeyNumbers, share: Callable[[Any], Any]) -> Any:
    """Return an equivalent node in which each key is replaced by `number(key)`.

    Constants and functions are passed through `share`, which may return a proxy for a large
    value. The new node then loads that value when it runs.
    """
    if isinstance(node, TaskRef | Alias):
        return Alias(number(node.target if isinstance(node, Alias) else node.key))
    if not isinstance(node, Task):
        value = share(node.value if isinstance(node, DataNode) else node)
        if is_proxy(value):
            return Task(None, load, value)
        return DataNode(0, value) if isinstance(node, DataNode) else value
    name = function_name(node)
    if name == FUSED:
        return _anonymize_fused(node, number, share)
    if name in shuffle.FOLDERS:
        return DataNode(0, None)
    args = [anonymize(arg, number, share) for arg in node.args]
    kwargs = {word: anonymize(arg, number, share) for word, arg in node.kwargs.items()}
    if name in shuffle.STEPS:
        return Task(None, shuffle.STEPS[name], node.func, *args, **kwargs)
    function = share(node.func)
    if is_proxy(function):
        return Task(None, operator.call, Task(None, load, function), *args, **kwargs)
    return Task(None, function, *args, **kwargs)


def _anonymize_fused(node: Any, number: KeyNumbers, share: Callable[[Any], Any]) -> Any:
    """Anonymize a node in which Dask has fused several tasks.

    Such a node contains a subgraph with its own keys, which are numbered separately. Some of those
    keys refer to the node's arguments.
    """
    graph, result, names, *args = node.args
    arg_by_key = dict(zip(names, args, strict=True))
    # Walk the subgraph from its result, which gets the number 0. `anonymize` appends each step's
    # dependencies to `inner_number.keys` while the comprehension iterates over that list.
    inner_number = KeyNumbers()
    inner_number(result)
    steps = {
        inner_number(key): anonymize(graph[key], inner_number, share)
        for key in inner_number.keys
        if key not in arg_by_key
    }
    inputs = {
        inner_number(key): anonymize(arg_by_key[key], number, share)
        for key in inner_number.keys
        if key in arg_by_key
    }
    return Task(None, node.func, steps, 0, tuple(inputs), *inputs.values())
