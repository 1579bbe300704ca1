"""A node of a Dask graph without its keys, as it is sent to a worker.

Keys are often random (those of delayed calls, of shuffles). A call that held one would differ each
time the script runs, and a new leader could use no result. So keys become numbers, in the order in
which the node's arguments name them.
"""

from __future__ import annotations

import functools
import operator
from collections.abc import Callable
from typing import Any

from dask._task_spec import Alias, DataNode, Task, TaskRef

from grid.data.dask import shuffle
from grid.data.sharing import is_placeholder, load


class KeyNumbers:
    """Gives keys numbers from 0 on. `keys` grows while a loop goes over it."""

    def __init__(self) -> None:
        self.keys: list[Any] = []
        self._numbers: dict[Any, int] = {}

    def __call__(self, key: Any) -> int:
        number = self._numbers.setdefault(key, len(self.keys))
        if number == len(self.keys):
            self.keys.append(key)
        return number


def function_name(node: Any) -> str:
    """Return the full name of what a node calls, to know it without importing its module."""
    function = getattr(node, "func", None)
    # as partd's formats are
    if type(function) is functools.partial and isinstance(function.func, type):
        function = function.func
    named = function if isinstance(getattr(function, "__qualname__", None), str) else type(function)
    return f"{getattr(named, '__module__', '')}.{getattr(named, '__qualname__', '')}"


def anonymize(node: Any, number: KeyNumbers, share: Callable[[Any], Any]) -> Any:
    """Return an equal node whose keys are numbers, and whose constants have gone through
    `share`.
    """
    if isinstance(node, TaskRef | Alias):
        return Alias(number(node.target if isinstance(node, Alias) else node.key))
    if not isinstance(node, Task):
        value = share(node.value if isinstance(node, DataNode) else node)
        if is_placeholder(value):
            return Task(None, load, value)
        return DataNode(0, value) if isinstance(node, DataNode) else value
    name = function_name(node)
    if name == "dask._task_spec._execute_subgraph":
        return _anonymize_fused(node, number, share)
    if name in shuffle.FOLDERS:
        return DataNode(0, None)
    args = [anonymize(arg, number, share) for arg in node.args]
    kwargs = {word: anonymize(arg, number, share) for word, arg in node.kwargs.items()}
    if name in shuffle.STEPS:
        return Task(None, shuffle.STEPS[name], node.func, *args, **kwargs)
    function = share(node.func)
    if is_placeholder(function):
        return Task(None, operator.call, Task(None, load, function), *args, **kwargs)
    return Task(None, function, *args, **kwargs)


def _anonymize_fused(node: Any, number: KeyNumbers, share: Callable[[Any], Any]) -> Any:
    """Several tasks in one: a graph with keys of its own, some of which stand for the arguments."""
    graph, result, names, *args = node.args
    given = dict(zip(names, args, strict=True))
    inner = KeyNumbers()
    inner(result)
    steps = {
        inner(key): anonymize(graph[key], inner, share) for key in inner.keys if key not in given
    }
    inputs = {
        inner(key): anonymize(given[key], number, share) for key in inner.keys if key in given
    }
    return Task(None, node.func, steps, 0, tuple(inputs), *inputs.values())
