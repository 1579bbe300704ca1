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
from typing import Any, Final

from grid.api.call_types import FROZENDICT
from grid.api.pickling import own_variables
from grid.api.pickling.cloudpickle_private import get_cell_contents
from grid.api.pickling.main_module import nested
from grid.api.pickling.module_origin import is_user_code
from grid.api.settings import contents
from grid.api.settings.contents import Contents
from grid.api.settings.module_snapshot import Change, Changes
from grid.api.settings.modules import MODULES
from grid.api.settings.values.object_graph import PLAIN, is_constant, original
from grid.api.settings.values.watched_values import QUICK_BYTES_MAX, Target, WatchedValue

COMPARED_BYTES_MAX: Final = 4 << 20
"""Comparing a larger value may take longer than starting a new worker."""


def is_pristine() -> bool:
    """Return True if no task has changed any of the job's own modules, or a class in them.

    The caller's own changes don't count, since the next function undoes them.
    """
    seen: set[int] = set()
    for owner, snapshot in list(MODULES.snapshots.items()):
        if not all(MODULES.is_applied((owner, name)) for name in snapshot.rebound()):
            return False
        for name, root in snapshot.values.items():
            value = snapshot.watched.get(name)
            if value is None:
                may_have_changed = name[:2] != "__" and _may_have_changed(root, seen)
            else:
                is_comparable = value.size <= COMPARED_BYTES_MAX and value.is_complete()
                may_have_changed = not is_comparable or is_changed_by_tasks(value.target)
            if may_have_changed:
                return False
    return True


def is_changed_by_tasks(target: Target) -> bool:
    """Return True if a variable's value has changed in a way that the next function won't undo."""
    snapshot = MODULES.snapshots.get(target[0])
    value = snapshot.watched.get(target[1]) if snapshot else None
    if snapshot is None or MODULES.is_applied(target):
        return False
    if value is None or value.root is not snapshot.read(target[1]):
        return True
    value.refresh()
    return value.version is not None and not MODULES.is_applied(value.target)


def small_states() -> Changes:
    """Return the `Change` of each value that was small after its import, or an empty one."""
    changes = MODULES.imported.survey()
    return {
        value.target: changes.get(value.target, Change())
        for snapshot in list(MODULES.snapshots.values())
        for value in snapshot.own
        if value.baseline.size <= QUICK_BYTES_MAX
    }


def left_by_tasks() -> list[WatchedValue]:
    """Return the modules' values in which this worker's tasks have overwritten a setting.

    A setting is a number or a string among an object's items or attributes. Values that the caller
    or a set-up has changed are left out.
    """
    set_up_ids = set(map(id, own_variables.values.values()))
    left = []
    for snapshot in list(MODULES.snapshots.values()):
        for value in snapshot.own:
            node = original(value.root)
            if (
                node is not None
                and node.role is PLAIN
                and value.is_small()
                and id(value.root) not in set_up_ids
                and value.root is snapshot.read(value.target[1])
                and not MODULES.is_applied(value.target)
                and not node.is_current()
            ):
                present = _settings_in(type(value.root), contents.read(value.root))
                if not _settings_in(node.kind, node.recorded()).items() <= present.items():
                    left.append(value)
    return left


def _settings_in(kind: type, state: Contents) -> dict[Any, Any]:
    """Return the numbers and strings among an object's items and attributes, except for 0 and "".

    Those two are how counters and lazily computed values usually begin.
    """
    _, attributes, slots, items = contents.split(kind, state)
    parts: dict[Any, Any] = {
        (name,): part for name, part in [*attributes.items(), *enumerate(slots)]
    }
    base = contents.native_base(kind)
    if base in contents.MAPPINGS:
        parts |= {key: part for key, part in contents.pairs(items) if type(key) in (str, int)}
    elif base is not set:
        parts |= dict(enumerate(items))
    return {key: part for key, part in parts.items() if type(part) in (int, float, str) and part}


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
    elif type(value) is FROZENDICT:
        return any(_may_have_changed(part, seen) for part in (*value, *value.values()))
    elif not isinstance(value, tuple | property | classmethod | staticmethod):
        return not is_constant(value)
    return any(_may_have_changed(part, seen) for part in _parts_of(value))


def _parts_of(value: Any) -> Iterator[Any]:
    if isinstance(value, types.FunctionType):
        yield from map(get_cell_contents, value.__closure__ or ())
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
