"""Makes tasks see what the script assigns to attributes of installed modules.

An example is `Image.MAX_IMAGE_PIXELS = 0`. A worker imports such a module with its defaults, so the
script's values are sent with each function, together with the other process-wide settings that
`process.py` lists.

`modules.py` handles assignments to the user's own modules. It finds them by comparing each module
with its state just after it was imported. That approach fails for installed modules, for two
reasons. They change their own attributes all the time (`mimetypes.inited`), and such changes must
not reach other processes. Their options also often belong to nested objects
(`torch.backends.cudnn.benchmark`).

This module therefore reads only the attributes that the script's source code assigns (see
`assignments.py`), and sends their values at run time.
"""

from __future__ import annotations

import contextlib
import datetime
import enum
import functools
import importlib
import numbers
import re
import sys
import types
from collections.abc import Callable
from functools import reduce
from pathlib import PurePath
from typing import Any, Final, TypeAlias

from grid.api.errors import tell
from grid.api.module_lookup import if_imported
from grid.api.pickling.definitions import SCALARS, mentioned, nested
from grid.api.pickling.module_origin import is_installed
from grid.api.pickling.pickler import can_send
from grid.api.settings.advice import use_setup
from grid.api.settings.assignments import ANY_NAME, Target, assigned
from grid.api.settings.modules import MODULES
from grid.api.settings.standard import Setting

Path = tuple[str, str]
"""The name of a module, and the dotted name of an attribute within it."""

SIMPLE: Final = (
    str,
    bytes,
    type(None),
    tuple,
    list,
    dict,
    set,
    frozenset,
    range,
    numbers.Number,
    enum.Enum,
    PurePath,
    re.Pattern,
    datetime.date,
    datetime.time,
    datetime.timedelta,
    type,
    types.FunctionType,
    types.BuiltinFunctionType,
)
"""Only values of these types are sent, because a change in them can be detected by comparison."""
_Values: TypeAlias = dict[Path, Any]
"""The value of each attribute."""

_originals: _Values = {}
"""In a worker, the value that each attribute had before the script's value replaced it."""
_run_by_workers: set[str] = set()
"""The names of the functions that tasks, initializers and set-ups may run."""
WARNINGS_MAX: Final = 1_024
"""The number of warnings that are remembered, so that they are not repeated."""
_tell_once = functools.lru_cache(WARNINGS_MAX)(tell)


def _loaded(dotted: str) -> Any:
    """Return the imported module or module attribute with this dotted name, or None."""
    module, _, attribute = dotted.rpartition(".")
    attributes = if_imported(module, "__dict__", {})
    return sys.modules.get(dotted) or attributes.get(attribute)


def _module_of(name: str, value: Any) -> Path | None:
    """Return the module name and attribute prefix by which a worker can find `value`, or None.

    `value` is the object in the script's variable `name`. A worker can find `value` if it is an
    installed or built-in module. It can also find `value` as the attribute `name` of a module. That
    module must define the class of `value`, or be a parent package of the defining module.
    """
    if isinstance(value, types.ModuleType):
        # `sys` is excluded because `standard.py` covers its settings.
        built_in = value.__name__ in sys.builtin_module_names and value is not sys
        installed = is_installed(getattr(value, "__file__", None) or "")
        return (value.__name__, "") if built_in or installed else None
    module = type(value).__module__
    while module not in ("", "__main__", "builtins"):
        # `types` is only a stand-in for a module that is not loaded.
        if vars(sys.modules.get(module, types)).get(name) is value:
            # `covers` is true if `modules.py` already sends all changes to this object.
            return None if MODULES.covers(module, name) else (module, f"{name}.")
        module = module.rpartition(".")[0]
    return None


def _expanded(owner: Any, rest: str) -> list[str]:
    """Return the attribute names that `rest` matches in `owner`.

    A final `ANY_NAME` stands for a name that the script computes at run time. It matches all public
    attributes whose values are scalars.
    """
    *parents, last = rest.split(".")
    if last != ANY_NAME:
        return [rest]
    try:
        values = list(vars(reduce(getattr, parents, owner)).items())
    except (AttributeError, TypeError):
        return []
    return [
        ".".join((*parents, name))
        for name, value in values
        if name[0] != "_" and type(value) in SCALARS
    ]


def note_run_by_workers(codes: list[types.CodeType]) -> None:
    """Record that workers run these functions too, and so make their assignments themselves."""
    _run_by_workers.update(part.co_name for code in codes for part in nested(code))


def report_unsent(task_codes: list[types.CodeType], refuse: Callable[[str], None]) -> None:
    """Warn about each object that the script assigns, and that tasks with this code won't see.

    `refuse` fails the call if the code names the attribute.
    """
    note_run_by_workers(task_codes)
    targets = [target for target in assigned() if target.function not in _run_by_workers]
    for path, value in _values(targets, {}).items():
        if not isinstance(value, SIMPLE):
            text = (
                f"tasks don't see the {type(value).__name__} that the script assigns to "
                f"{'.'.join(path)}. {use_setup('If they need it, assign it')}"
            )
            if path[1].rpartition(".")[2] in mentioned(task_codes):
                refuse(text)
            _tell_once(f"warning: {text}")


def _read() -> _Values:
    values = _values(assigned(), _originals)
    return {path: value for path, value in values.items() if isinstance(value, SIMPLE)}


def _values(targets: list[Target], replaced: _Values) -> _Values:
    """Return the current values of the `targets` in installed modules.

    The attributes in `replaced`, which a worker has overwritten, are read as well.
    """
    script_globals = vars(sys.modules["__main__"])
    paths = dict.fromkeys(replaced)
    # For `a.b.c = 1`, `name` is "a" and `rest` is "b.c". `imported` is the dotted name of what the
    # script imports as `a`. It is needed if `a` is no global, as after an import in a function.
    for name, rest, imported, _ in targets:
        owner = script_globals[name] if name in script_globals else _loaded(imported)
        if (module_and_prefix := _module_of(name, owner)) is not None:
            paths.update(
                ((module_and_prefix[0], module_and_prefix[1] + attribute), None)
                for attribute in _expanded(owner, rest)
            )
    # This hook must run in the script's process, so `warning_hooks.py` covers it.
    paths.pop(("warnings", "showwarning"), None)
    values: _Values = {}
    for module, rest in paths:
        # The module or the attribute may not exist yet.
        with contextlib.suppress(AttributeError, KeyError):
            values[module, rest] = reduce(getattr, rest.split("."), sys.modules[module])
    return values


def _pack(value: _Values, _base: Any) -> list[tuple[Path, Any]]:
    """Return the attributes whose values can be pickled, and warn about the others.

    `can_send` completes the warning by appending "can't be sent" and the error.
    """
    return [
        (path, attribute_value)
        for path, attribute_value in value.items()
        if can_send(
            attribute_value, f"tasks don't see the value assigned to {'.'.join(path)}, because it"
        )
    ]


def _apply(value: _Values) -> None:
    # In a worker, set the script's values, and reset the attributes that are no longer among them.
    to_restore = {path: original for path, original in _originals.items() if path not in value}
    for path, new_value in (to_restore | value).items():
        *parents, name = path[1].split(".")
        owner: Any = reduce(getattr, parents, importlib.import_module(path[0]))
        _originals.setdefault(path, getattr(owner, name, None))
        setattr(owner, name, new_value)


ATTRIBUTES: Final = Setting(_read, _apply, pack=_pack, unpack=lambda packed, _: dict(packed))
