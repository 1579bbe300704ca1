"""Keeps one object from becoming two if both the script and one of its modules hold it.

After `from config import OPTIONS`, a function of the script is pickled with a copy of `OPTIONS`. If
a task then sets `OPTIONS["rate"]`, the code in the modules would go on reading the old rate. The
caller therefore says which of the script's variables are such aliases, and the worker replaces
their copies with the modules' own objects. (The caller is the process that sends the task.)

The variables are the script's globals, and the defaults of its global functions. This matters for a
pool, whose later functions may reach the object through the module, and for callers and workers of
0.12.0. `captured_objects.py` covers the other cases.
"""

from __future__ import annotations

import contextlib
import gc
import importlib
import sys
import types
from collections import Counter
from collections.abc import Container
from typing import Any, Final, TypeAlias

from grid.api.call_types import FROZENDICT
from grid.api.pickling.main_module import namespace
from grid.api.settings.contents import is_updatable
from grid.api.settings.modules import MODULES
from grid.api.settings.pristine import is_changed_by_tasks
from grid.api.settings.values.checksums import are_equal
from grid.api.settings.values.object_graph import is_constant
from grid.api.settings.values.watched_values import Target

ALIASES: Final = "module aliases"
"""The key of the entry in the process state that holds the result of `find`."""

Variable: TypeAlias = tuple[str, int | str | None]
"""The name of a global, and None. For a default, its position or keyword takes the None's place."""
Aliases: TypeAlias = dict[Variable, Target]
"""Maps each alias among the script's variables to the module and name that hold its object."""


def _functions() -> dict[types.FunctionType, str]:
    """Return the script's global functions, each with its name."""
    script_globals = namespace()
    return {
        value: name
        for name, value in list(script_globals.items())
        if type(value) is types.FunctionType and value.__globals__ is script_globals
    }


def variables() -> dict[Variable, Any]:
    """Return the value of each of the script's variables."""
    values: dict[Variable, Any] = {(name, None): value for name, value in list(namespace().items())}
    for function, name in _functions().items():
        defaults: list[tuple[Any, Any]] = [
            *enumerate(function.__defaults__ or ()),
            *(function.__kwdefaults__ or {}).items(),
        ]
        values.update(((name, key), value) for key, value in defaults)
    return values


def substitute(replacements: dict[int, Any]) -> None:
    """Replace the values of the script's variables whose ids are in `replacements`."""
    tables = [namespace()]
    for function in _functions():
        tables.append(function.__kwdefaults__ or {})
        if defaults := function.__defaults__:
            function.__defaults__ = tuple(replacements.get(id(each), each) for each in defaults)
    for table in tables:
        for name, value in list(table.items()):
            if id(value) in replacements:
                table[name] = replacements[id(value)]


def find(used_ids: Container[int] | None) -> Aliases:
    """In the caller, return the script's variables whose objects are also globals of its modules.

    Unless `used_ids` is None, only the objects with these ids count.
    """
    candidates = {
        variable: id(value)
        for variable, value in variables().items()
        if (used_ids is None or id(value) in used_ids)
        and not (variable[0].startswith("__") or is_constant(value))
    }
    targets: dict[int, Target] = {}
    for module in MODULES.names() if candidates else ():
        for name, value in list(vars(MODULES.snapshots[module].holder).items()):
            targets.setdefault(id(value), (module, name))
    return {variable: targets[key] for variable, key in candidates.items() if key in targets}


def link(aliases: Aliases) -> set[Target]:
    """In a worker, replace the copies that came with a function, and return their modules' names
    for them.

    A copy stays if the import has given this worker other contents, such as another time. It also
    stays if anything else refers to it or to an object inside it. After
    `START = NODES[0]`, for example, replacing only `NODES` would make `START in NODES` false.
    """
    values = variables()
    counts = Counter(map(id, values.values()))
    replacements = {}
    linked = set()
    for variable in aliases.keys() & values.keys():
        copy_id = id(values[variable])
        # Each variable refers to the copy, and so do its entry in `values` and the argument here.
        is_redirectable = sys.getrefcount(values[variable]) <= 2 * counts[copy_id] + 1
        if is_redirectable and not _shares_parts(values[variable]):
            module, name = aliases[variable]
            snapshot = MODULES.snapshots.get(module)
            if snapshot and _can_stand_for(snapshot.read(name), values[variable], (module, name)):
                replacements[copy_id] = snapshot.read(name)
                linked.add(aliases[variable])
    substitute(replacements)
    return linked


def _can_stand_for(own: Any, copy: Any, target: Target) -> bool:
    """Return True if a module's object has the caller's contents, or had them before some tasks."""
    return type(own) is type(copy) and (
        MODULES.is_applied(target) or is_changed_by_tasks(target) or are_equal(own, copy)
    )


def import_modules(aliases: Aliases) -> None:
    """In a worker, import the modules that hold the aliases that came with a function."""
    for variable in filter(variables().__contains__, aliases):
        # The function may well work with its copy, so a failed import must not stop it.
        with contextlib.suppress(Exception):
            importlib.import_module(aliases[variable][0])


def _shares_parts(value: Any) -> bool:
    """Return True if something outside `value` refers to a mutable object inside it.

    We count the references within `value`, and compare them with the objects' reference counts.
    """
    # Nothing refers to this list, so its count tells how many references the counting itself adds.
    parts: dict[int, Any] = {0: []}
    inner_counts: Counter[int] = Counter()
    pending = [value]
    while pending:
        found = list(filter(_is_searched, gc.get_referents(*pending)))
        inner_counts.update(map(id, found))
        pending = list({id(part): part for part in found if id(part) not in parts}.values())
        parts.update((id(part), part) for part in pending)
    del found
    counts = dict(zip(parts, map(sys.getrefcount, parts.values()), strict=True))
    return any(
        counts[key] - counts[0] > inner_counts[key] and is_updatable(part)
        for key, part in parts.items()
    )


def _is_searched(part: Any) -> bool:
    """Return True for a mutable object, or for a container that may hold one."""
    return not is_constant(part) and (
        is_updatable(part) or type(part) in (tuple, frozenset, FROZENDICT)
    )
