"""Reads and replaces the contents of an object, so that the object itself can stay in use.

This works for the built-in containers, for numpy's arrays, and for instances of classes that are
written in Python. Only one level is copied: the contents of a list are its items, and not theirs.
No method of the user's runs, so a frozen or validating class can be updated too.

This file is loaded during the import of the user's modules, so its own imports must be light.
"""

from __future__ import annotations

import contextlib
import functools
import sys
import types
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable
from itertools import islice
from operator import is_
from typing import Any, Final, NamedTuple, TypeAlias

SEARCHED_MAX: Final = 1_000
"""The number of items and attributes that `parts_of` examines in one value."""
PARTS_MAX: Final = 64
"""The number of objects that it returns. Each costs about 50 µs whenever the value is sent."""
_MAPPINGS: Final = (dict, OrderedDict, defaultdict)
_SEQUENCES: Final = (list, deque)
_UPDATABLE: Final = (*_MAPPINGS, *_SEQUENCES, set, bytearray, types.SimpleNamespace, object)
_IMMUTABLE_TYPE: Final = 1 << 8
"""CPython's `Py_TPFLAGS_IMMUTABLETYPE`, which no class has that is written in Python."""

Path: TypeAlias = tuple[str | int | tuple[str], ...]
"""The keys that lead from a value to one of its parts. `x["a"][0].b` is `("a", 0, ("b",))`."""


class Contents(NamedTuple):
    """A shallow copy of an object's state."""

    items: Any
    """A dict for a mapping, a list for a sequence, a copy of a set or an array, or else None."""
    attributes: dict[str, Any]
    slots: dict[Any, Any]
    """The value of each slot that is set, by its descriptor."""


@functools.lru_cache(1024)
def _native_base(kind: Any) -> Any:
    """Return the first class that is written in C among `kind` and its bases."""
    return next(
        base
        for base in kind.__mro__
        if base.__flags__ & _IMMUTABLE_TYPE
        or type(vars(base).get("__new__")) is types.BuiltinFunctionType
    )


@functools.lru_cache(1024)
def _slots(kind: Any) -> list[Any]:
    return [
        member
        for base in kind.__mro__
        for name, member in vars(base).items()
        if type(member) is types.MemberDescriptorType and name != "__dict__"
    ]


@functools.lru_cache(1024)
def _is_updatable_class(kind: Any) -> bool:
    if any(base.__module__ == "enum" for base in kind.__mro__):
        return False
    # The `__del__` of a discarded copy could close something that the updated object now holds. A
    # proxy's `__dict__` belongs to another object.
    return _native_base(kind) in _UPDATABLE and not any(
        "__del__" in vars(base) or isinstance(vars(base).get("__dict__"), property)
        for base in kind.__mro__
    )


def is_array(value: Any) -> bool:
    return type(value) is getattr(sys.modules.get("numpy"), "ndarray", None)


def is_updatable(value: Any) -> bool:
    """Return True if `read` and `write` cover the whole state of `value`."""
    if not is_array(value):
        return _is_updatable_class(type(value))  # type: ignore[arg-type]
    # Memory that numpy doesn't own may be a mapped file, or be shared with another process.
    owner = value.base if is_array(value.base) else value
    return bool(owner.flags.owndata and value.flags.writeable)


def fits(original: Any, copy: Any) -> bool:
    """Return True if `original` can take the contents of `copy`."""
    if type(original) is not type(copy) or not is_updatable(original):
        return False
    return not is_array(copy) or (original.shape, original.dtype) == (copy.shape, copy.dtype)


def attributes_of(value: Any) -> dict[str, Any]:
    return object.__getattribute__(value, "__dict__") if type(value).__dictoffset__ else {}


def _slot_values(value: Any) -> dict[Any, Any]:
    values = {}
    for slot in _slots(type(value)):  # type: ignore[arg-type]
        with contextlib.suppress(AttributeError):
            values[slot] = slot.__get__(value)
    return values


def read(value: Any) -> Contents:
    """Return the present contents of an updatable object."""
    base = _native_base(type(value))  # type: ignore[arg-type]
    items: Any = None
    if base in _MAPPINGS:
        items = dict(base.items(value))
    elif base in _SEQUENCES:
        items = list(base.__iter__(value))
    elif hasattr(base, "copy"):
        items = base.copy(value)
    return Contents(items, dict(dict.items(attributes_of(value))), _slot_values(value))


def write(value: Any, contents: Contents) -> None:
    """Give an updatable object the contents that `read` has returned for an object of its class."""
    base = _native_base(type(value))  # type: ignore[arg-type]
    if base in _MAPPINGS:
        _write_mapping(base, value, contents.items)
    elif base is set:
        base.clear(value)
        base.update(value, contents.items)
    elif base is deque:
        base.clear(value)
        base.extend(value, contents.items)
    elif contents.items is not None:
        base.__setitem__(value, ... if is_array(value) else slice(None), contents.items)
    _write_mapping(dict, attributes_of(value), contents.attributes)
    for slot in _slot_values(value).keys() - contents.slots.keys():
        slot.__delete__(value)
    for slot, part in contents.slots.items():
        slot.__set__(value, part)


def _write_mapping(base: Any, mapping: Any, items: dict[Any, Any]) -> None:
    # A task may be iterating over the mapping, so its keys are left alone if they are right.
    if base.__len__(mapping) != len(items) or not all(map(is_, base.keys(mapping), items)):
        base.clear(mapping)
    for key, item in items.items():
        base.__setitem__(mapping, key, item)


def add_missing(value: Any, earlier: Contents) -> None:
    """Add to an updatable object those of its `earlier` keys and attributes that it lacks."""
    base = _native_base(type(value))  # type: ignore[arg-type]
    for key, item in earlier.items.items() if base in _MAPPINGS else ():
        if not base.__contains__(value, key):
            base.__setitem__(value, key, item)
    for name, part in earlier.attributes.items():
        attributes_of(value).setdefault(name, part)


def is_empty(value: Any) -> bool:
    """Return True for an updatable object without items or attributes."""
    return not is_array(value) and not any(read(value)[:2])


def substitute(holder: Any, replacements: dict[int, Any]) -> None:
    """Replace those `children` of an updatable object whose ids are in `replacements`."""
    if not any(id(child) in replacements for _, child in children(holder)):
        return
    contents = read(holder)
    table: Any
    for table in contents:
        if type(table) in (dict, list):
            keys: Any = table if type(table) is dict else range(len(table))
            for key in keys:
                table[key] = replacements.get(id(table[key]), table[key])
    write(holder, contents)


def children(value: Any) -> list[tuple[Any, Any]]:
    """Return the first attributes and items of an updatable object or a tuple, each with its step
    in a `Path`. Items of mappings count only if their keys are strings or integers.
    """
    base = _native_base(type(value))  # type: ignore[arg-type]
    found: list[tuple[Any, Any]] = []
    if is_updatable(value):
        found += [((name,), part) for name, part in list(dict.items(attributes_of(value)))]
        found += [((slot.__name__,), part) for slot, part in _slot_values(value).items()]
    elif base is not tuple:
        return []
    if base in _MAPPINGS:
        items = list(islice(base.items(value), SEARCHED_MAX))
        found += [(key, item) for key, item in items if type(key) in (str, int)]
    elif base is tuple or base in _SEQUENCES:
        found += enumerate(islice(base.__iter__(value), SEARCHED_MAX))
    return found


def parts_of(value: Any, is_skipped: Callable[[Any], bool]) -> dict[Path, Any]:
    """Return `value` and the objects in it, each under the first path that leads to it.

    The search goes breadth first, and neither returns nor enters an object that `is_skipped`.
    """
    parts: dict[Path, Any] = {}
    seen_ids = set()
    pending: list[tuple[Path, Any]] = [((), value)]
    for path, part in pending:
        if id(part) in seen_ids or is_skipped(part):
            continue
        seen_ids.add(id(part))
        parts[path] = part
        if len(parts) == PARTS_MAX:
            break
        if room := SEARCHED_MAX - len(pending):
            pending += [((*path, step), child) for step, child in children(part)[:room]]
    return parts
