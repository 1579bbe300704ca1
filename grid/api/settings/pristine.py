"""Finds out whether tasks may have left state behind in the job's own modules.

The tasks of a new `grid.Pool` or `grid.Executor` must start from the script's state, as forked
processes do. A worker can't make a module forget what earlier tasks have stored in it, and
importing the module again would repeat its side effects. The worker therefore exits if such state
may exist, and a new one serves the pool.

Starting a worker can take seconds if it must import large libraries. So modules are examined, and
a worker stays if they certainly are as their import left them.
"""

from __future__ import annotations

import dis
import types
from collections.abc import Iterator
from typing import Any

from cloudpickle import cloudpickle

from grid.api.pickling.main_module import nested
from grid.api.pickling.module_origin import is_user_code
from grid.api.settings.module_snapshot import is_constant
from grid.api.settings.modules import MODULES


def is_pristine() -> bool:
    """Return True if no task has changed any of the job's own modules, or a class in them."""
    seen: set[int] = set()
    for changed, uncompared in MODULES.review():
        if changed or any(_may_have_changed(value, seen) for value in uncompared):
            return False
    return True


def _may_have_changed(value: Any, seen: set[int]) -> bool:
    """Return True if a task could have stored state in `value`, or in anything that it holds.

    No earlier copy exists to compare it with, so anything mutable counts as changed. `seen` has the
    ids of the values that were already examined.
    """
    if id(value) in seen:
        return False
    seen.add(id(value))
    if isinstance(value, types.FunctionType):
        if not is_user_code(value.__module__):
            return False
        if any(name[:2] != "__" for name in vars(value)) or _assigns_closure(value):
            return True
    elif type(value).__name__ == "_lru_cache_wrapper" and value.cache_info().currsize:
        return True
    elif not isinstance(value, tuple | property | classmethod | staticmethod):
        # Python itself adds slot descriptors and the bookkeeping of `abc` to classes.
        is_descriptor = isinstance(value, types.MemberDescriptorType)
        return not (is_constant(value) or is_descriptor or type(value).__module__ == "_abc")
    return any(_may_have_changed(part, seen) for part in _parts_of(value))


def _parts_of(value: Any) -> Iterator[Any]:
    if isinstance(value, types.FunctionType):
        yield from map(cloudpickle._get_cell_contents, value.__closure__ or ())
        yield from value.__defaults__ or ()
        yield from (value.__kwdefaults__ or {}).values()
    elif isinstance(value, tuple):
        yield from value
    else:
        yield value.fget if isinstance(value, property) else value.__func__


def _assigns_closure(function: types.FunctionType) -> bool:
    """Return True if a function assigns to a variable that it has declared `nonlocal`."""
    free = function.__code__.co_freevars
    return bool(free) and any(
        instruction.opname == "STORE_DEREF" and instruction.argval in free
        for code in nested(function.__code__)
        for instruction in dis.get_instructions(code)
    )
