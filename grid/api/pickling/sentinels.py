"""Preserves the identity of the objects that Python 3.15's `sentinel` makes.

Python pickles a sentinel as its module and name. That fails if the name is not its variable's, and
in a worker, whose `__main__` may not have that variable or its class yet.

A sentinel of an importable module is therefore looked up in that module. Any other is sent
by value with an identifier, as a class is (see `classes.py`). It has no state, so all functions in
a worker can share one copy.
"""

from __future__ import annotations

import os
import sys
from typing import Any, Final

from grid.api.call_types import SENTINEL, CallOnLoad
from grid.api.module_lookup import if_imported
from grid.api.pickling import classes, reducers
from grid.api.pickling.cloudpickle_private import CLASS_TRACKER_LOCK

SENTINELS_MAX: Final = 10_000
"""Beyond this number, the sentinels that nothing else refers to are forgotten. A sentinel can't
have weak references.
"""
_identifiers: dict[Any, str] = {}
_sentinels: dict[str, Any] = {}


def name_of(sentinel: Any) -> str:
    """Return the dotted name of a sentinel within its module, if that is importable, or ""."""
    module = sentinel.__module__
    if module == "__main__":
        return ""
    if reducers.is_importable(sentinel, sentinel.__name__):
        return str(sentinel.__name__)
    for name, member in list(if_imported(module, "__dict__", {}).items()):
        if member is sentinel:
            return str(name)
        for attribute, value in vars(member).items() if issubclass(type(member), type) else ():
            if value is sentinel:
                return f"{name}.{attribute}"
    return ""


def is_hidden(value: Any) -> bool:
    """Return True for a sentinel that an importable module has made, but doesn't name."""
    return type(value) is SENTINEL and value.__module__ != "__main__" and not name_of(value)


def reduce(sentinel: Any) -> reducers.Reduced:
    """Reduce a sentinel to its name if it has one, and otherwise by value."""
    if not (name := name_of(sentinel)):
        return by_value(sentinel)
    if name == sentinel.__name__:
        return name
    first, _, attribute = name.partition(".")
    member = CallOnLoad(reducers._find_constant, sentinel.__module__, first)
    return (getattr, (member, attribute)) if attribute else member.reduced


def by_value(sentinel: Any) -> reducers.Reduced:
    with CLASS_TRACKER_LOCK:
        if sentinel not in _identifiers:
            _remember(sentinel, classes.new_identifier(sentinel) or os.urandom(16).hex())
    return find, (_identifiers[sentinel], sentinel.__module__, sentinel.__name__, repr(sentinel))


def find(identifier: str, module: str, name: str, text: str) -> Any:
    """Return the sentinel with this identifier. Pickles call this function by name."""
    with CLASS_TRACKER_LOCK:
        if (sentinel := _sentinels.get(identifier)) is None:
            sentinel = SENTINEL(name, repr=text)
            sentinel.__module__ = module
            _remember(sentinel, identifier)
    return sentinel


def _remember(sentinel: Any, identifier: str) -> None:
    if len(_sentinels) % SENTINELS_MAX == 0:
        # The two tables refer to each sentinel, and so does the argument of `getrefcount`.
        for unused in [key for key in _sentinels if sys.getrefcount(_sentinels[key]) <= 3]:
            del _identifiers[_sentinels.pop(unused)]
    _identifiers[sentinel] = identifier
    _sentinels[identifier] = sentinel
