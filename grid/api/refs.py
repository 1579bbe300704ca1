"""`grid.Ref`, the handle of an object that `grid.put` has stored on the grid.

The object's pickle is stored as a blob. A Ref holds only the blob's hash and size, so it is cheap
to send. Before a task starts, the worker uses `bind` to replace the Refs among its arguments with
their objects.

A task may change the object that it gets, and no other task sees the change (see `ref_cache.py`).
Large arrays in the object are read-only memory maps of the blob's file.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from grid.api.call_types import DICTS, Function, Reduced
from grid.api.channel import requests
from grid.api.pickling import serialize
from grid.api.pickling.values import holders, note_read
from grid.api.ref_cache import cache

T = TypeVar("T")

if TYPE_CHECKING:

    class _Argument(Any):  # type: ignore[misc]
        """A base class that lets type checkers accept a Ref in place of the object itself."""

else:

    class _Argument:
        __slots__ = ()


class Ref(_Argument, Generic[T]):
    """A handle of an object that `grid.put` has stored.

    A task receives the object in place of a `Ref` that is one of its arguments, or that is directly
    inside a plain list, tuple or dict argument. Any other `Ref`, such as one in a named tuple or
    one that the function captures, stays a `Ref`, and the task calls `get()` on it.

    A task may change the object without affecting other tasks, but large arrays in it are
    read-only.

    The attribute `size` is the number of bytes of the pickled object, and `name` is the BLAKE3
    hash of those bytes in hexadecimal. Two Refs are equal if they have the same `name`.
    """

    __slots__ = ("__weakref__", "name", "size")

    def __init__(self, name: str, size: int) -> None:
        self.name = name
        self.size = size
        # This weak table tells the process which blobs are still in use.
        holders[id(self)] = self

    def get(self, *, copy: bool = False) -> T:
        """Return the stored object, fetching it from another machine if necessary.

        Repeated calls within one task, or within the script, may return the same object. With
        `copy=True`, each call returns a new object whose large arrays are writable (copy-on-write).

        Raises `GridError` if the stored data is lost.
        """
        value: T
        if copy:
            path = requests.current().fetch(self.name, self.size)
            value = serialize.load_results(serialize.map_file(path))[0]
        else:
            value = cache.get(self.name, self.size, cache.running_task())
        return value

    def __repr__(self) -> str:
        return f"<grid.Ref {self.name[:12]}, {self.size} bytes>"

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Ref) and other.name == self.name

    def __hash__(self) -> int:
        return hash(self.name)

    def __reduce__(self) -> Reduced:
        # Tell the pickler that the value needs this blob, so that it is fetched for the task.
        note_read(self.name, self.size)
        return Ref, (self.name, self.size)


def get_shared(ref: Ref[T]) -> T:
    """Return the object that `ref` refers to. All tasks in this process share the object.

    Callers must not change the object.
    """
    value: T = cache.get(ref.name, ref.size, user=get_shared)
    return value


def unload_unused() -> None:
    """Drop the cached objects to which no Ref in this process refers.

    This also frees any Refs that are stored inside those objects.
    """
    cache.keep({holder.name for holder in list(holders.values()) if isinstance(holder, Ref)})


def bind(segment: serialize.Segment, function: Function) -> Callable[[Any], Any]:
    """Return a function that runs one task of `segment`, a batch of several tasks' arguments.

    The returned function takes an item of the segment, replaces the item's Refs with their objects,
    and calls `function` with the resulting arguments.
    """
    if not segment.has_refs:
        return segment.bind(function)

    def resolving(*args: Any, **kwargs: Any) -> Any:
        return function(
            *map(resolve, args), **{name: resolve(value) for name, value in kwargs.items()}
        )

    return segment.bind(resolving)


def resolve(value: Any, copy: bool = False) -> Any:
    """Return an argument with its Refs replaced by their objects. `copy` is that of `Ref.get`."""
    kind = type(value)
    if kind is Ref:
        return value.get(copy=copy)
    if kind is list or kind is tuple:
        if any(type(item) is Ref for item in value):
            return kind(item.get(copy=copy) if type(item) is Ref else item for item in value)
    elif kind in DICTS and any(type(item) is Ref for item in value.values()):
        return kind(
            (key, item.get(copy=copy) if type(item) is Ref else item) for key, item in value.items()
        )
    return value
