"""Finds the nodes of a Dask graph that write into an object of the script.

`dask.array.store` assigns each chunk to a target, such as an array or a variable of an open netCDF
file. A task would get a copy of the target. It would fill an array that nobody reads, or write to
its own copy of the file, so these nodes must run in the script. Only a Zarr array on a disk or in a
bucket is safe, because each of its chunks is a file of its own.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final

from dask._task_spec import Alias, DataNode, Task, TaskRef

from grid.data.dask.nodes import FUSED, function_name

_STORE: Final = "dask.array.core.load_store_chunk"
_CLOSING: Final = "._finalize_store"
"""The end of the name of the function with which xarray closes its file after the last chunk."""


def writes_into_script(node: Any, graph: Mapping[Any, Any]) -> bool:
    """Return whether `node` of `graph` writes to a target of which a task would get only a copy."""
    return not all(map(_is_safe, _targets(node, graph)))


def _is_safe(target: Any) -> bool:
    is_zarr = type(target).__module__.startswith("zarr.")
    return is_zarr and "Memory" not in type(getattr(target, "store", None)).__name__


def _targets(node: Any, scope: Mapping[Any, Any]) -> Iterator[Any]:
    """Yield the targets that `node` writes to, also in nested and fused nodes.

    `scope` has the nodes that its keys refer to. A target that is still to be computed is yielded
    as a node.
    """
    if not isinstance(node, Task):
        return
    name = function_name(node)
    if name == _STORE or name.endswith(_CLOSING):
        # Both functions take the target as their second argument.
        target = _resolved(node.args[1], scope)
        yield target.value if isinstance(target, DataNode) else target
    elif name == FUSED:
        # A fused node has a subgraph `steps`, in which `names` are the keys of the node's `args`.
        steps, _, names, *args = node.args
        inner = steps | {key: _resolved(arg, scope) for key, arg in zip(names, args, strict=True)}
        for step in steps.values():
            yield from _targets(step, inner)
    for arg in node.args:
        yield from _targets(arg, scope)


def _resolved(node: Any, scope: Mapping[Any, Any]) -> Any:
    while isinstance(node, TaskRef | Alias):
        node = scope.get(node.target if isinstance(node, Alias) else node.key)
    return node
