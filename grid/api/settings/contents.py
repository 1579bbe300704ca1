"""Reads and replaces the contents of an object, so that the object itself can stay in use.

This works for the built-in containers, for buffers such as numpy's arrays, and for instances of
classes that are written in Python. Only one level is copied: the contents of a list are its items,
and not theirs. No method of the user's runs, so a mapping that loads on demand loads nothing, and a
frozen or validating class can be updated too.

This file is loaded during the import of the user's modules, so its own imports must be light.
"""

from __future__ import annotations

import copyreg
import functools
import sys
import types
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable
from itertools import chain
from operator import is_
from typing import Any, Final, NamedTuple, TypeAlias, TypeVar

from grid.api.pickling.module_origin import has_users_hash

CLASSES_MAX: Final = 4_096
"""The number of classes whose layout is remembered."""
MAPPINGS: Final = (dict, OrderedDict, defaultdict)
_UPDATABLE: Final = (*MAPPINGS, list, deque, set, types.SimpleNamespace, object)
_BUFFERS: Final = frozenset({("numpy", "ndarray"), ("array", "array"), ("builtins", "bytearray")})
_PICKLING_METHODS: Final = frozenset({"__getstate__", "__reduce__", "__reduce_ex__"})
_IMMUTABLE_TYPE: Final = 1 << 8
"""CPython's `Py_TPFLAGS_IMMUTABLETYPE`, which no class has that is written in Python."""
_EMPTY_SLOT: Final = AttributeError
"""This stands for the value of a slot that is not set. Being a class, it survives pickling."""

_Result = TypeVar("_Result")
Contents: TypeAlias = tuple[Any, ...]
"""All that an object refers to, in one flat tuple, which is fast to make and to compare.

A plain list or set has only its items, and a plain dict has its keys and values in turns. A buffer
has a copy of itself. Any other object has (its class, the names and values of its attributes in
turns, None, the values of its slots, its items).
"""
Kept: TypeAlias = tuple[str | int, ...]
"""The names of the attributes, and the positions of the slots, that an object has had since its
import. If its class's own pickling leaves one out, as it may a lock, each process keeps its own.
"""


def cached_by_class(function: Callable[[Any], _Result]) -> Callable[[Any], _Result]:
    """Cache the results of a function whose argument is a class."""
    return functools.lru_cache(CLASSES_MAX)(function)


class Sections(NamedTuple):
    """The parts of a `Contents`."""

    kind: type
    attributes: dict[str, Any]
    slots: Contents
    items: Contents


class _Layout(NamedTuple):
    base: Any
    """The first class that is written in C among the class and its bases."""
    slots: list[Any]
    is_updatable: bool


@cached_by_class
def _layout(kind: Any) -> _Layout:
    base = next(
        each
        for each in kind.__mro__
        if each.__flags__ & _IMMUTABLE_TYPE
        or type(vars(each).get("__new__")) is types.BuiltinFunctionType
    )
    slots = [
        member
        for each in kind.__mro__
        for name, member in vars(each).items()
        if type(member) is types.MemberDescriptorType and name != "__dict__"
    ]
    # A proxy's `__dict__` belongs to another object.
    is_proxy = any(isinstance(vars(each).get("__dict__"), property) for each in kind.__mro__)
    return _Layout(base, slots, base in _UPDATABLE and not is_proxy)


def native_base(kind: Any) -> Any:
    """Return the first class that is written in C among `kind` and its bases."""
    return _layout(kind).base


def slot_names(kind: Any) -> list[str]:
    return [slot.__name__ for slot in _layout(kind).slots]


def is_plain_class(kind: Any) -> bool:
    """Return True if the attributes, slots and items of its instances are their whole state."""
    return _layout(kind).is_updatable


@cached_by_class
def has_own_pickling(kind: Any) -> bool:
    """Return True if a class decides for itself which state its instances take to other processes.

    Such a class may leave out what is valid in only one process, such as a cached hash.
    """
    return kind in copyreg.dispatch_table or any(
        not _PICKLING_METHODS.isdisjoint(vars(base))
        for base in kind.__mro__
        if base.__module__ not in ("builtins", "collections", "types")
    )


def is_buffer(value: Any) -> bool:
    """Return True for a `bytearray`, an `array.array` or a numpy array."""
    return (type(value).__module__, type(value).__name__) in _BUFFERS


def _is_array(value: Any) -> bool:
    return type(value) is getattr(sys.modules.get("numpy"), "ndarray", None)


def is_updatable(value: Any) -> bool:
    """Return True if `read` and `write` cover the whole state of `value`."""
    if not _is_array(value):
        return is_plain_class(type(value)) or is_buffer(value)
    # Memory that numpy doesn't own may be a mapped file, or be shared with another process.
    owner = value.base if _is_array(value.base) else value
    return bool(owner.flags.owndata and value.flags.writeable)


def fits(original: Any, copy: Any) -> bool:
    """Return True if `original` can take the contents of `copy`."""
    if type(original) is not type(copy) or not is_updatable(original):
        return False
    return not _is_array(copy) or _form_of(original) == _form_of(copy)


def _copy_of(array: Any) -> Any:
    """Copy an array with its `dtype`, whose names can be changed in place."""
    return array.astype(array.dtype.newbyteorder("|")) if array.dtype.names else array.copy()


def _form_of(array: Any) -> Any:
    """Return what `write` can't change in an array. That excludes the names of its fields."""
    fields = array.dtype.fields
    return array.shape, [*fields.values()] if fields else array.dtype


def attributes_of(value: Any) -> dict[str, Any]:
    return object.__getattribute__(value, "__dict__") if type(value).__dictoffset__ else {}


def _slot_value(slot: Any, value: Any) -> Any:
    try:
        return slot.__get__(value)
    except AttributeError:
        return _EMPTY_SLOT


def pairs(flat: Contents) -> Iterable[tuple[Any, Any]]:
    """Return the pairs of a tuple that has keys and values in turns."""
    return zip(flat[::2], flat[1::2], strict=True)


def read(value: Any) -> Contents:
    """Return the present contents of an updatable object."""
    kind: Any = type(value)
    if kind is dict:
        return tuple(chain.from_iterable(value.items()))
    if kind is list or kind is set:
        return tuple(value)
    base, slots, is_plain = _layout(kind)
    if not is_plain:
        return (_copy_of(value) if _is_array(value) else value[:],)
    attributes = chain.from_iterable(dict.items(attributes_of(value)))
    slot_values = [_slot_value(slot, value) for slot in slots] if slots else ()
    items: Iterable[Any] = ()
    if base in MAPPINGS:
        items = chain.from_iterable(base.items(value))
    elif base in (list, deque, set):
        items = base.__iter__(value)
    return (kind, *attributes, None, *slot_values, *items)


def split(kind: Any, contents: Contents) -> Sections:
    """Divide the contents of an instance of `kind` into their parts."""
    if kind in (dict, list, set):
        return Sections(kind, {}, (), contents)
    end_of_attributes = 1 + 2 * contents[1::2].index(None)
    end_of_slots = end_of_attributes + 1 + len(_layout(kind).slots)
    attributes = dict(pairs(contents[1:end_of_attributes]))
    slots = contents[end_of_attributes + 1 : end_of_slots]
    return Sections(contents[0], attributes, slots, contents[end_of_slots:])


def join(sections: Sections) -> Contents:
    """Undo `split`."""
    kind, attributes, slots, items = sections
    if kind in (dict, list, set):
        return items
    return (kind, *chain.from_iterable(attributes.items()), None, *slots, *items)


def write(value: Any, contents: Contents) -> None:
    """Give an updatable object the contents that `read` has returned for an object of its kind."""
    base, slots, is_plain = _layout(type(value))
    if not is_plain:
        if _is_array(value) and value.dtype.names:
            value.dtype.names = contents[0].dtype.names
        value[... if _is_array(value) else slice(None)] = contents[0]
        return
    kind, attributes, slot_values, items = split(type(value), contents)
    if kind is not type(value):
        object.__setattr__(value, "__class__", kind)
    _write_mapping(dict, attributes_of(value), tuple(chain.from_iterable(attributes.items())))
    for slot, part in zip(slots, slot_values, strict=True):
        if part is not _EMPTY_SLOT:
            slot.__set__(value, part)
        elif _slot_value(slot, value) is not _EMPTY_SLOT:
            slot.__delete__(value)
    if base in MAPPINGS:
        _write_mapping(base, value, items)
    elif base is list:
        base.__setitem__(value, slice(None), items)
    elif base in (set, deque):
        base.clear(value)
        (set.update if base is set else deque.extend)(value, items)


def _write_mapping(base: Any, mapping: Any, items: Contents) -> None:
    # A task may be iterating over the mapping, so its keys are left alone if they are right.
    keys = items[::2]
    are_same = base.__len__(mapping) == len(keys) and all(map(is_, base.keys(mapping), keys))
    # A user's key may have changed its hash (see `hashed_keys.py`). Looking it up would not tell,
    # because a dictionary can find the very same object by chance, under another hash.
    if not are_same or any(map(has_users_hash, keys)):
        base.clear(mapping)
    for key, item in pairs(items):
        base.__setitem__(mapping, key, item)


def add_missing(value: Any, earlier: Contents) -> None:
    """Add to an updatable object those of its `earlier` keys and attributes that it lacks."""
    base = native_base(type(value))
    _, attributes, _, items = split(type(value), earlier)
    for key, item in pairs(items) if base in MAPPINGS else ():
        if not base.__contains__(value, key):
            base.__setitem__(value, key, item)
    for name, part in attributes.items():
        attributes_of(value).setdefault(name, part)


def _by_key(sections: Sections) -> dict[str | int, Any]:
    return dict([*sections.attributes.items(), *enumerate(sections.slots)])


def unchanged_keys(value: Any, earlier: Contents) -> Kept:
    """Return the attributes and slots of an object that still have their `earlier` values."""
    old = _by_key(split(type(value), earlier))
    present = _by_key(split(type(value), read(value)))
    return tuple(key for key, part in present.items() if key in old and old[key] is part)


def read_keeping(copy: Any, own: Contents, kept: Kept) -> Contents:
    """Return the contents of `copy`, with the `own` value of each `kept` part that it lacks."""
    if not kept:
        return read(copy)
    sections = split(type(copy), read(copy))
    parts = _by_key(sections)
    for key, part in _by_key(split(type(copy), own)).items():
        if key in kept and (parts.get(key) is None or parts[key] is _EMPTY_SLOT):
            parts[key] = part
    attributes = {key: part for key, part in parts.items() if isinstance(key, str)}
    slots = tuple(parts[position] for position in range(len(sections.slots)))
    return join(sections._replace(attributes=attributes, slots=slots))
