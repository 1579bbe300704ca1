"""Reads what the user's objects have stored, without running their code.

A method or a property of the user's may load data on demand. A check that called `items()` on a
lazy mapping would load all of it, in the script and in every worker. We therefore use the methods
of the built-in base class, as in `dict.values(x)`. For the same reason, the callers test types with
`issubclass(type(x), ...)`: `isinstance` may read `x.__class__`, which makes a lazy proxy load.
"""

from __future__ import annotations

import contextlib
import copyreg
import dis
import functools
import types
from collections import OrderedDict, deque
from collections.abc import Collection, Sized
from typing import Any, Final

from grid.api.analysis.bytecode import mentioned, operands
from grid.api.analysis.uses import class_member, is_own
from grid.api.call_types import DICTS
from grid.api.pickling.definitions import nested
from grid.api.pickling.main_module import Namespace

_CONTAINERS: Final = (OrderedDict, *DICTS, list, tuple, set, frozenset, deque)
"""`OrderedDict` precedes its base class, because it keeps an order of its own."""
_READERS: Final = (
    *("__contains__", "__getitem__", "__iter__", "__len__"),
    *("get", "items", "keys", "values"),
)
_WRITERS: Final = frozenset({"__setitem__", "add", "append", "extend", "setdefault", "update"})
_WRAPPERS_MAX: Final = 5
"""`has_stored_length` follows this many objects that each return the length of the next."""


def attributes_of(part: Any) -> Namespace:
    """Return an object's stored attributes, without running any of its code."""
    attributes: Namespace = {}
    for name in ("__dict__", *copyreg._slotnames(type(part))):  # type: ignore[attr-defined]
        with contextlib.suppress(AttributeError, TypeError):
            value = object.__getattribute__(part, name)
            attributes.update(value if name == "__dict__" else {name: value})
    return attributes


@functools.lru_cache(1024)
def container_base(kind: Any) -> Any:
    """Return the built-in container that `kind` is or inherits from, or else None."""
    return next((base for base in _CONTAINERS if issubclass(kind, base)), None)


def items_of(container: Any) -> Collection[Any]:
    """Return the stored items of a container, or the stored values of a dictionary."""
    kind: Any = type(container)
    base = container_base(kind)
    if issubclass(base, dict):
        return dict.values(container)
    if base in DICTS:
        return base.values(container)  # type: ignore[no-any-return]
    return container if kind is base else list(base.__iter__(container))


def is_computed(kind: type, name: str) -> bool:
    """Return True if one of the user's classes defines the member `name` of `kind`."""
    return is_own(next((base for base in kind.__mro__ if name in vars(base)), None))


@functools.lru_cache(4096)
def is_cached_property(kind: Any, name: str) -> bool:
    return issubclass(type(class_member(kind, name)), functools.cached_property)


@functools.lru_cache(1024)
def fills_itself(kind: Any) -> bool:
    """Return True for the user's subclass of a container whose reading methods may store items.

    We can't tell what such a container has loaded from what a task has put there. `__missing__`
    alone doesn't qualify, because it is the usual way to write a tree or a table of groups.
    """
    if not container_base(kind) or not any(is_computed(kind, name) for name in _READERS):
        return False
    # Follow the methods that the readers mention. The loop also visits the names that it appends.
    names = [*_READERS, "__missing__"]
    for name in names:
        method = class_member(kind, name)
        method = method.func if type(method) is functools.cached_property else method
        if type(method) is not types.FunctionType or not is_own(method):
            continue
        its_names = set(mentioned([method.__code__]))
        if its_names & _WRITERS or any(
            dis.opmap["STORE_SUBSCR"] in code.co_code[::2] for code in nested(method.__code__)
        ):
            return True
        names += its_names.difference(names)
    return False


def has_stored_length(part: Any, depth: int = _WRAPPERS_MAX) -> bool:
    """Return True if `part` has a length, and asking for it can't load anything.

    A `__len__` of the user's qualifies if it only reads stored attributes, as
    `return len(self.rows)` does.
    """
    kind: Any = type(part)
    if not issubclass(kind, Sized) or fills_itself(kind):
        return False
    if not is_computed(kind, "__len__"):
        return True
    method = class_member(kind, "__len__")
    if not depth or type(method) is not types.FunctionType or is_computed(kind, "__getattr__"):
        return False
    attributes = attributes_of(part)
    return not any(operands(method.__code__, "STORE_ATTR")) and all(
        name in attributes
        and not is_cached_property(kind, name)
        and (
            not issubclass(type(attributes[name]), Sized)
            or has_stored_length(attributes[name], depth - 1)
        )
        for name in set(mentioned([method.__code__])) - {"len", "sum"}
    )
