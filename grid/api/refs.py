"""`grid.Ref`: objects that `grid.put` has stored, named by their content.

A task gets the object in place of a Ref that is one of its arguments, or stands directly in a list,
tuple or dict that is one. Deeper ones, and those that a function captures, stay Refs: call `get()`.
Each process loads an object once, for all of its tasks: treat it as read-only. Arrays in it are
read-only maps of the blob's file.
"""

from __future__ import annotations

import threading
from collections import OrderedDict
from collections.abc import Callable, Container
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from grid.api.channel import requests
from grid.api.pickling import serialize
from grid.api.pickling.values import holders, note_read

T = TypeVar("T")

CACHE_BYTES_MAX = 256 << 20
"""Blobs whose values stay loaded. The one used longest ago goes first, the last one never."""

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
        """Return the object; with `copy`, one that the caller may change. Raises GridError if it is lost."""
        value: T = _load(self, private=True) if copy else _cache.get(self)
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


def _load(ref: Ref[Any], private: bool) -> Any:
    path = requests.current().fetch(ref.name, ref.size)
    return serialize.load_results(serialize.map_file(path, private))[0]


class _Cache:
    """The values of the Refs used last."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._values: OrderedDict[str, tuple[int, Any]] = OrderedDict()
        self._size = 0

    def get(self, ref: Ref[Any]) -> Any:
        with self._lock:
            known = self._values.get(ref.name)
            if known is not None:
                self._values.move_to_end(ref.name)
                return known[1]
        value = _load(ref, private=False)
        with self._lock:
            if ref.name not in self._values:
                self._values[ref.name] = (ref.size, value)
                self._size += ref.size
                while self._size > CACHE_BYTES_MAX and len(self._values) > 1:
                    self._size -= self._values.popitem(last=False)[1][0]
            return value

    def keep(self, names: Container[str]) -> None:
        with self._lock:
            for name in [name for name in self._values if name not in names]:
                self._size -= self._values.pop(name)[0]


_cache = _Cache()


def unload_unused() -> None:
    """Drop the loaded values of which this process has no Ref any more, and so the Refs in them."""
    _cache.keep({holder.name for holder in list(holders.values()) if isinstance(holder, Ref)})


def bind(segment: serialize.Segment, function: Callable[..., Any]) -> Callable[[Any], Any]:
    """Return a function of one item, which replaces Refs by their values and calls `function`."""
    if not segment.has_refs:
        return segment.bind(function)

    def resolving(*args: Any, **kwargs: Any) -> Any:
        return function(*map(_resolve, args), **{name: _resolve(value) for name, value in kwargs.items()})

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
