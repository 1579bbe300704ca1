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

Filling a `cached_property` is no change, because the script would compute the same value. One that
was already filled at the baseline is an ordinary attribute: the script would have seen a task
replace its value, or append to it. A view never loads what an object loads on demand (`stored.py`).
"""

from __future__ import annotations

import dis
import functools
import io
import pickle
import sys
import types
import zlib
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterable
from typing import Any, Final, NamedTuple

from grid.api.analysis.kinds import is_compared_by_content, is_from_pandas
from grid.api.analysis.stored import (
    attributes_of,
    container_base,
    fills_itself,
    has_stored_length,
    is_cached_property,
    is_computed,
    items_of,
)
from grid.api.analysis.uses import is_own
from grid.api.analysis.ways import ANY, CALLS, ITEMS, LENGTH, SENT, TEXT, VALUE, WHOLE, Path
from grid.api.call_types import DICTS, FROZENDICT, SENTINEL
from grid.api.pickling.fingerprint import Policy, by_address, dump
from grid.api.pickling.main_module import Namespace

DEFINED: Final = (type, types.ModuleType, types.FunctionType, types.MethodType)
"""The types of definitions, which are compared by identity."""
_EMPTY_BY_DEFAULT: Final = (dict, float, int, list, set)
_RETURNS_CONSTANT: Final = (
    ["LOAD_CONST", "RETURN_VALUE"],
    ["RETURN_CONST"],
    ["LOAD_SMALL_INT", "RETURN_VALUE"],
)
"""The instructions of `lambda: 1`, in the various versions of Python."""


class ValueSnapshot(NamedTuple):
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
) -> ValueSnapshot:
    """Return a snapshot of a value.

    Functions, classes, most library objects and the objects in `opaque` are recorded only by their
    address. If `visible` is given, it takes a record or one of the user's containers, and returns
    the attributes to include.
    """
    # The value is pickled in two passes. During the first, `reduce` sets aside here what belongs in
    # `ValueSnapshot.frames`. The second pickles this list.
    frame_contents: list[Any] = []
    opaque = list(opaque)

    def reduce(obj: Any) -> Any:
        """Choose what is pickled in place of `obj`, in the format of `__reduce__`.

        `dict, (), None, None, items` writes a dictionary of `items`, `tuple, ()` writes an empty
        placeholder, and `NotImplemented` pickles the object as usual.
        """
        kind: Any = type(obj)
        # Merely reading a missing key adds an empty entry, so only `frames` counts those.
        if kind is defaultdict and (factory := obj.default_factory) in _EMPTY_BY_DEFAULT:
            frame_contents.append(len(obj))
            filled_items = (
                (key, entry) for key, entry in obj.items() if type(entry) is not factory or entry
            )
            return dict, (), None, None, filled_items
        if visible and is_record(kind):
            return dict, (), None, None, iter(visible(obj).items())
        # Pickling the user's subclass of a container as usual would call its `items` or `__iter__`.
        if visible and (base := container_base(kind)) and is_own(kind):
            if fills_itself(kind):
                return by_address(obj)
            items = base.items(obj) if issubclass(base, DICTS) else items_of(obj)
            return list, (), None, iter([visible(obj), *items])
        # Built-in containers and the user's own objects, among others, are pickled as usual.
        if not issubclass(kind, DEFINED) and kind is not SENTINEL and is_compared_by_content(kind):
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

    return ValueSnapshot(
        fingerprint(value), fingerprint(frame_contents) if frame_contents else None
    )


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
    is_collection = issubclass(kind, (*DICTS, list, set, tuple, deque, type))
    return kind.__name__.endswith("Namespace") or (is_own(kind) and not is_collection)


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
    is_layout = is_layout and not is_computed(kind, name)
    is_field = issubclass(kind, tuple) and name in getattr(kind, "_fields", ())
    if prefix == "." and (is_layout or is_field):
        return [getattr(value, name)]
    # A frame's `x["column"]` or `x.column`.
    if is_from_pandas(kind) and (
        prefix == "[" or (prefix == "." and name in getattr(value, "columns", ()))
    ):
        return [value[name]] if name in value else []
    if fills_itself(kind):
        return None
    # Iterating over a dictionary reads its keys. Any subscript but a string key may read any value,
    # and so may the user's own `__getitem__`.
    if issubclass(kind, DICTS):
        base = dict if issubclass(kind, dict) else FROZENDICT
        if prefix == "[" and not is_computed(kind, "__getitem__"):
            return [base.get(value, name)] if base.__contains__(value, name) else []
        if step in (".items", ".keys", ".values"):
            return [list(getattr(base, name)(value))]
        if step == ITEMS:
            return list(container_base(kind).__iter__(value))
        return items_of(value) if prefix != "." else None
    if issubclass(kind, list | tuple | deque) and prefix != ".":
        if not prefix:
            # The step is an integer. Slicing avoids an IndexError.
            return [*items_of(value)][step:][:1]
        return items_of(value) if step in (ITEMS, ANY) else None
    if prefix == "." and is_record(kind) and name in (attributes := attributes_of(value)):
        return [attributes[name]]
    return None


def _without_defaults(entries: Iterable[Any], factory: Any) -> list[Any]:
    """Return the entries of a `defaultdict` that a lookup can tell from missing ones.

    The factory may do anything, so its result is known only if it is one of `_EMPTY_BY_DEFAULT`, or
    a function that just returns a constant, such as `lambda: 1`.
    """
    if factory in _EMPTY_BY_DEFAULT:
        return [entry for entry in entries if type(entry) is not factory or entry]
    if type(factory) is types.FunctionType:
        steps = [step for step in dis.get_instructions(factory) if step.opname != "RESUME"]
        if [step.opname for step in steps] in _RETURNS_CONSTANT:
            default = steps[0].argval
            return [each for each in entries if type(each) is not type(default) or each != default]
    return list(entries)


class _Caches:
    """Remembers which instances had which `cached_property` filled when a baseline was taken."""

    def __init__(self) -> None:
        self.is_baseline = True
        self._filled: dict[tuple[int, str], Any] = {}
        """The instances, by id and attribute. Holding them keeps their ids from being reused."""

    def ignores(self, owner: Any, name: str) -> bool:
        """Return True if `name` is a `cached_property` of `owner` that the baseline lacks."""
        kind: Any = type(owner)
        if not is_cached_property(kind, name):
            return False
        if self.is_baseline and name in attributes_of(owner):
            self._filled[id(owner), name] = owner
        return (id(owner), name) not in self._filled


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

        If `is_plain` is true, only `ValueSnapshot.plain` counts.
        """

        caches = _Caches()

        def take_snapshots() -> list[Any]:
            snapshots = [
                snapshot(parts, visible=functools.partial(self._visible_attributes, way, caches))
                for way, parts in self._parts_by_way(get(), caches).items()
                if parts
            ]
            return [each.plain for each in snapshots] if is_plain else snapshots

        baseline = take_snapshots()
        caches.is_baseline = False
        return lambda: take_snapshots() != baseline

    def _parts_by_way(self, value: Any, caches: _Caches) -> dict[str, list[Any]]:
        """Return the parts that the paths read, by the way in which they do."""
        # `WHOLE` reads all attributes, as `vars(x)` does, `TEXT` is a use like `print(x)`, and
        # `VALUE` is an ordinary read. `_visible_attributes` tells apart only these three ways, so
        # the others are filed under `VALUE`.
        parts_by_way: dict[str, list[Any]] = {VALUE: [], TEXT: [], WHOLE: []}
        for *steps, way in self._paths:
            parts: list[Any] = [value]
            for step in steps:
                is_attribute = type(step) is str and step[0] == "."
                parents = parts
                parts = []
                for part in parents:
                    is_unfilled = is_attribute and caches.ignores(part, step[1:])
                    children = None if is_unfilled else parts_at(part, step)
                    if children is None:
                        # The path can't be followed further, so this part counts as read.
                        parts_by_way[VALUE].append(part)
                    elif type(part) is defaultdict and step != ITEMS and not is_attribute:
                        parts += _without_defaults(children, part.default_factory)
                    else:
                        parts += children
            if way == LENGTH:
                parts = [len(part) for part in parts if has_stored_length(part)]
            elif way == SENT:
                # The part only goes to further tasks. Ignore dictionaries and frames then, because
                # tasks commonly add an entry or a column to their copy for their own use.
                parts = [part for part in parts if not hasattr(type(part), "keys")]
            # A path that ends in a call leads to a function, which has no contents to compare.
            if way not in CALLS:
                parts_by_way.get(way, parts_by_way[VALUE]).extend(parts)
        return parts_by_way

    def _visible_attributes(self, way: str, caches: _Caches, record: Any) -> Namespace:
        """Return the attributes that the script sees if it reads a record in this way."""
        kind: Any = type(record)
        # The default text of a dataclass or a library's namespace lists all of its attributes.
        prints_all = hasattr(kind, "__dataclass_fields__") or not is_own(kind)
        sees_all = way == WHOLE or (way == TEXT and prints_all)
        return {
            name: value
            for name, value in attributes_of(record).items()
            # A dataclass doesn't print its cached properties, so they count only if read by name.
            if name in self._read_attributes or (sees_all and not is_cached_property(kind, name))
            if not caches.ignores(record, name)
        }
