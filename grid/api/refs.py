"""`grid.Ref`: objects that `grid.put` has stored, named by their content.

A task gets the object in place of a Ref that is one of its arguments, or stands directly in a list,
tuple or dict that is one. Deeper ones, and those that a function captures, stay Refs: call `get()`.
A task may change its object, and no other task sees that (`ref_cache.py`). Large arrays in it are
read-only maps of the blob's file.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from grid.api.channel import requests
from grid.api.pickling import serialize
from grid.api.pickling.values import holders, note_read
from grid.api.ref_cache import cache

T = TypeVar("T")

if TYPE_CHECKING:

    class _Argument(Any):  # type: ignore[misc]
        """Accepted by type checkers wherever a function expects the object itself."""

else:

    class _Argument:
        __slots__ = ()


class Ref(_Argument, Generic[T]):
    """Stands for a stored object. `name` is the hex BLAKE3 of its `size` pickled bytes."""

    __slots__ = ("__weakref__", "name", "size")

    def __init__(self, name: str, size: int) -> None:
        self.name = name
        self.size = size
        holders[id(self)] = self

    def get(self, *, copy: bool = False) -> T:
        """Return the object as it was stored. Raises GridError if it is lost.

        Calls within one task, or within the script, may return the same object. With `copy`, each
        call returns a new one, and its large arrays are writable (copy-on-write).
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

    def __reduce__(self) -> tuple[Any, ...]:
        note_read(self.name, self.size)
        return Ref, (self.name, self.size)


def get_shared(ref: Ref[T]) -> T:
    """Return an object that all callers in this process share, for code that never changes it."""
    value: T = cache.get(ref.name, ref.size, user=get_shared)
    return value


def unload_unused() -> None:
    """Drop the loaded values of which this process has no Ref any more, and so the Refs in them."""
    cache.keep({holder.name for holder in list(holders.values()) if isinstance(holder, Ref)})


def bind(segment: serialize.Segment, function: Callable[..., Any]) -> Callable[[Any], Any]:
    """Return a function of one item, which replaces Refs by their values and calls `function`."""
    if not segment.has_refs:
        return segment.bind(function)

    def resolving(*args: Any, **kwargs: Any) -> Any:
        return function(
            *map(_resolve, args), **{name: _resolve(value) for name, value in kwargs.items()}
        )

    return segment.bind(resolving)


def _resolve(value: Any) -> Any:
    kind = type(value)
    if kind is Ref:
        return value.get()
    if kind is list or kind is tuple:
        if any(type(item) is Ref for item in value):
            return kind(item.get() if type(item) is Ref else item for item in value)
    elif kind is dict and any(type(item) is Ref for item in value.values()):
        return {key: item.get() if type(item) is Ref else item for key, item in value.items()}
    return value
