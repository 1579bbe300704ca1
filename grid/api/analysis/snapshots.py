"""Records the contents of plain data, so that a later change can be detected.

A worker uses this to notice that a task has changed its copy of the script's data, which the script
would never see (see `guard.py`). A snapshot is a pickle that is never loaded, but only compared
with a later one. Large buffers are reduced to checksums.

`snapshot` covers a whole value. A `View` covers only the parts that the script reads, so that a
change of any other part goes unmentioned. Those parts are given as *access paths*: steps into the
value, followed by the *way* in which the end is used. `len(x["rows"])` has `("[rows", LENGTH)`.

For example, if the script reads only `config["rate"]`, the view ignores a task's change of
`config["tmp"]`. In this module, a *frame* is a pandas object, and a *record* is an object that
consists of its attributes, such as an instance of the user's dataclass.
"""

from __future__ import annotations

import contextlib
import copyreg
import functools
import io
import pickle
import sys
import types
import zlib
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Sized
from typing import Any, Final, NamedTuple

from grid.api.analysis.kinds import is_compared_by_content, is_from_pandas
from grid.api.analysis.uses import is_own
from grid.api.analysis.ways import ANY, CALLS, ITEMS, LENGTH, SENT, TEXT, VALUE, WHOLE, Path
from grid.api.pickling.fingerprint import Policy, by_address, dump
from grid.api.pickling.main_module import Namespace

DEFINED: Final = (type, types.ModuleType, types.FunctionType, types.MethodType)
"""The types of definitions, which are compared by identity."""


class Snapshot(NamedTuple):
    """The contents of a value, which can be compared with a later snapshot of the same value.

    It has two halves, because only a change in `plain` is certain enough to be an error. A change
    in `frames` is at most a warning.
    """

    plain: tuple[Any, ...] | int
    """The pickle of everything but the frames, and the checksums of its arrays. For a value that
    can't be pickled this is its address, so we can only detect that it was replaced.
    """
    frames: tuple[Any, ...] | int | None
    """The same for the pandas objects in the value. Tasks commonly tidy their copy of a frame in
    place, without affecting the script's results. The length of a `defaultdict` is here too,
    because merely looking up a missing key changes it.
    """


def snapshot(
    value: Any, opaque: Iterable[Any] = (), visible: Callable[[Any], Any] | None = None
) -> Snapshot:
    """Return a snapshot of a value.

    Functions, classes, most library objects and the objects in `opaque` are recorded only by their
    address. If `visible` is given, it takes a record and returns the attributes to include.
    """
    # The value is pickled in two passes. During the first, `reduce` sets aside here what belongs in
    # `Snapshot.frames`. The second pickles this list.
    frame_contents: list[Any] = []
    opaque = list(opaque)

    def reduce(obj: Any) -> Any:
        """Choose what is pickled in place of `obj`, in the format of `__reduce__`.

        `dict, (), None, None, items` writes a dictionary of `items`, `tuple, ()` writes an empty
        placeholder, and `NotImplemented` pickles the object as usual.
        """
        kind: Any = type(obj)
        # Merely reading a missing key adds an empty entry, so only `Snapshot.frames` counts those.
        empty_by_default = dict, float, int, list, set
        if kind is defaultdict and (factory := obj.default_factory) in empty_by_default:
            frame_contents.append(len(obj))
            filled_items = (
                (key, entry) for key, entry in obj.items() if type(entry) is not factory or entry
            )
            return dict, (), None, None, filled_items
        if visible and is_record(kind):
            return dict, (), None, None, iter(visible(obj).items())
        # Built-in containers and the user's own objects, among others, are pickled as usual.
        if not isinstance(obj, DEFINED) and is_compared_by_content(kind):
            return NotImplemented
        if is_from_pandas(kind) and hasattr(obj, "to_numpy"):
            columns = obj.items() if obj.ndim == 2 else [("", obj)]
            frame_contents.append([(name, _column_values(column)) for name, column in columns])
            return tuple, ()
        return by_address(obj)

    def fingerprint(part: Any) -> tuple[Any, ...] | int:
        """Return the pickle of `part`, followed by the checksums of its large buffers."""
        buffers: list[pickle.PickleBuffer] = []
        out = io.BytesIO()
        try:
            dump(part, Policy(reduce), out.write, buffers.append, opaque)
            return out.getvalue(), *(zlib.crc32(buffer.raw()) for buffer in buffers)
        except Exception:
            # The value can't be pickled, so only addresses are compared. For a list, use those of
            # the items, because a `View` puts the parts that it reads into a new list each time.
            return tuple(map(id, value)) if type(value) is list else id(value)

    return Snapshot(fingerprint(value), fingerprint(frame_contents) if frame_contents else None)


def _column_values(column: Any) -> Any:
    """Return a column's values as an array, buffers or hashes.

    Converting them to Python objects would look like a change, since each snapshot would get new
    objects with other addresses.
    """
    if type(column.dtype).__module__.startswith("numpy"):
        return column.to_numpy()
    if getattr(column.dtype, "storage", "") == "pyarrow":
        chunks = column.array.__arrow_array__().chunks
        return [pickle.PickleBuffer(data) for chunk in chunks for data in chunk.buffers() if data]
    return sys.modules["pandas"].util.hash_array(column.array)


@functools.lru_cache(1024)
def is_record(kind: Any) -> bool:
    """Return True for a class whose instances consist of their attributes: a namespace, or a class
    of the user's that is no collection.
    """
    is_collection = issubclass(kind, (dict, list, set, tuple, deque, type))
    return kind.__name__.endswith("Namespace") or (is_own(kind) and not is_collection)


def attributes_of(part: Any) -> Namespace:
    """Return an object's stored attributes, without running any of its code."""
    attributes: Namespace = {}
    for name in ("__dict__", *copyreg._slotnames(type(part))):  # type: ignore[attr-defined]
        with contextlib.suppress(AttributeError, TypeError):
            value = object.__getattribute__(part, name)
            attributes.update(value if name == "__dict__" else {name: value})
    return attributes


def parts_at(value: Any, step: Any) -> Collection[Any] | None:
    """Return the parts of `value` that one step of a path leads to, or None if that is unknown.

    The step is ".name" for an attribute, "[name" for a string key, an integer index, `ITEMS` for
    iteration, or `ANY` for a slice or a computed key. A missing key or index leads to no parts.
    """
    kind: Any = type(value)
    # `prefix` is "." for an attribute, "[" for a key and "" for an index. For `ITEMS` and `ANY`, it
    # is just their first letter.
    prefix, name = (step[0], step[1:]) if type(step) is str else ("", step)
    # An array's `x.shape`, or a named tuple's `x.field`.
    is_layout = hasattr(kind, "ndim") and name in ("dtype", "ndim", "shape", "size")
    if prefix == "." and (is_layout or name in getattr(kind, "_fields", ())):
        return [getattr(value, name)]
    # `x["key"]`, or a frame's `x.column`.
    is_keyed = issubclass(kind, dict) or is_from_pandas(kind)
    if is_keyed and (prefix == "[" or (prefix == "." and name in getattr(value, "columns", ()))):
        return [value[name]] if name in value else []
    # Iterating over a dictionary reads its keys, and any other subscript may read any value.
    if issubclass(kind, dict):
        if step in (".items", ".keys", ".values"):
            return [list(getattr(dict, name)(value))]
        if step == ITEMS:
            return list(value)
        return value.values() if prefix != "." else None
    if issubclass(kind, list | tuple | deque) and prefix != ".":
        if not prefix:
            # The step is an integer. Slicing avoids an IndexError.
            return [*value][step:][:1]
        return value if step in (ITEMS, ANY) else None
    if prefix == "." and is_record(kind) and name in (attributes := attributes_of(value)):
        return [attributes[name]]
    return None


class View:
    """The parts of a value that the script reads through `paths`.

    If a path ends at a record, such as the argument of `report(model)`, we don't know which of its
    attributes are read. We then compare the attributes in `named`, which lists every attribute name
    that the script reads, on whichever object.
    """

    def __init__(self, paths: Iterable[Path], named: Collection[str]) -> None:
        self._paths = list(paths)
        self._read_attributes = named

    def watch(self, get: Callable[[], Any], is_plain: bool = False) -> Callable[[], bool]:
        """Return a function that tells whether the view of `get()` has changed since now.

        If `is_plain` is true, only `Snapshot.plain` counts.
        """

        def take_snapshots() -> list[Any]:
            snapshots = [
                snapshot(parts, visible=functools.partial(self._visible_attributes, way))
                for way, parts in self._parts_by_way(get()).items()
                if parts
            ]
            return [each.plain for each in snapshots] if is_plain else snapshots

        baseline = take_snapshots()
        return lambda: take_snapshots() != baseline

    def _parts_by_way(self, value: Any) -> dict[str, list[Any]]:
        """Return the parts that the paths read, by the way in which they do."""
        # `WHOLE` reads all attributes, as `vars(x)` does, `TEXT` is a use like `print(x)`, and
        # `VALUE` is an ordinary read. `_visible_attributes` tells apart only these three ways, so
        # the others are filed under `VALUE`.
        parts_by_way: dict[str, list[Any]] = {VALUE: [], TEXT: [], WHOLE: []}
        for *steps, way in self._paths:
            parts: list[Any] = [value]
            for step in steps:
                parents = parts
                parts = []
                for part in parents:
                    children = parts_at(part, step)
                    if children is None:
                        # The path can't be followed further, so this part counts as read.
                        parts_by_way[VALUE].append(part)
                    else:
                        parts += children
            if way == LENGTH:
                parts = [len(part) for part in parts if isinstance(part, Sized)]
            elif way == SENT:
                # The part only goes to further tasks. Ignore dictionaries and frames then, because
                # tasks commonly add an entry or a column to their copy for their own use.
                parts = [part for part in parts if not hasattr(type(part), "keys")]
            # A path that ends in a call leads to a function, which has no contents to compare.
            if way not in CALLS:
                parts_by_way.get(way, parts_by_way[VALUE]).extend(parts)
        return parts_by_way

    def _visible_attributes(self, way: str, record: Any) -> Namespace:
        """Return the attributes that the script sees if it reads a record in this way."""
        kind = type(record)
        # The default text of a dataclass or a library's namespace lists all of its attributes.
        prints_all = hasattr(kind, "__dataclass_fields__") or not is_own(kind)
        sees_all = way == WHOLE or (way == TEXT and prints_all)
        return {
            name: value
            for name, value in attributes_of(record).items()
            if sees_all or name in self._read_attributes
            if not isinstance(getattr(kind, name, None), functools.cached_property)
        }
