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

The way to an attribute may include a call, as in `gmpy2.get_context().precision = 100`. Reading the
attribute means repeating that call, which must not make another figure or connection. Only
functions that appear to return an existing object are therefore called (see `_is_getter`).
"""

from __future__ import annotations

import contextlib
import datetime
import dis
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

from grid.api.call_types import DICTS, SENTINEL
from grid.api.errors import tell
from grid.api.module_lookup import if_imported, top_package
from grid.api.pickling.definitions import SCALARS, mentioned, nested
from grid.api.pickling.main_module import Namespace
from grid.api.pickling.module_origin import is_installed
from grid.api.pickling.pickler import can_send
from grid.api.settings.advice import use_setup
from grid.api.settings.assignments import ANY_NAME, CALL, Target, assigned
from grid.api.settings.modules import MODULES
from grid.api.settings.standard import Setting

Path = tuple[str, str]
"""The name of a module, and the dotted name of an attribute within it."""

SIMPLE: Final[tuple[type, ...]] = (
    str,
    bytes,
    type(None),
    tuple,
    list,
    *DICTS,
    SENTINEL,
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

_GETTER: Final = re.compile(r"(?i)(get|current).+")
_SETTINGS_GETTER: Final = re.compile(
    r"(?i)((get|current|default|global).*)?(context|config|configuration|settings|options|instance)"
)
"""The names of the functions that are taken to return an existing object (see `_is_getter`)."""

_UNREADABLE: Final = object()
"""Stands for the value of an attribute that is missing, or lies behind an unknown call."""
_originals: _Values = {}
"""In a worker, the value that each attribute had before the script's value replaced it."""
_run_by_workers: set[str] = set()
"""The names of the functions that tasks, initializers and set-ups may run."""
WARNINGS_MAX: Final = 1_024
"""The number of warnings that are remembered, so that they are not repeated."""
GETTERS_MAX: Final = 1_024
"""The number of functions for which the result of `_is_getter` is remembered."""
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


def _step(owner: Any, part: str) -> Any:
    """Follow one part of a dotted name."""
    return owner() if part == CALL else getattr(owner, part)


@functools.lru_cache(GETTERS_MAX)
def _is_getter(function: Any, is_indirect: bool) -> bool:
    """Return True if a function may be called at any time, and always returns the same object.

    Its code must call nothing, or its name must suggest a lookup. `get_x().y = 1` makes sense only
    if `get_x` returns a shared object. In `x = get_x(); x.y = 1` it may well make a new one, so
    such a function must be named for settings.
    """
    code = getattr(function, "__code__", None)
    is_lookup = code is not None and not any(
        each.opname.startswith(("CALL", "STORE", "DELETE")) for each in dis.get_instructions(code)
    )
    name = "" if isinstance(function, type) else getattr(function, "__name__", "")
    is_named = _SETTINGS_GETTER.fullmatch(name) or (not is_indirect and _GETTER.fullmatch(name))
    return bool(is_lookup or is_named) and function() is function()


def _may_follow(owner: Any, rest: str, is_indirect: bool) -> bool:
    """Return True unless the way from `owner` to an attribute has a call that we must not make."""
    for part in rest.split(".")[:-1]:
        if part == CALL and not _is_getter(owner, is_indirect):
            return False
        owner = _step(owner, part)
    return True


def _expanded(owner: Any, rest: str) -> list[str]:
    """Return the attribute names that `rest` matches in `owner`.

    A final `ANY_NAME` stands for a name that the script computes at run time. It matches all public
    attributes whose values are scalars.
    """
    *parents, last = rest.split(".")
    if last != ANY_NAME:
        return [rest]
    try:
        values = list(vars(reduce(_step, parents, owner)).items())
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
    # A task may get the script's own variable, and with it what was assigned through that.
    targets = [
        target
        for target in assigned()
        if target.function not in _run_by_workers and not target.is_indirect
    ]
    for path, value in _values(targets, {}).items():
        if not isinstance(value, SIMPLE):
            kind = "value" if value is _UNREADABLE else type(value).__name__
            text = (
                f"tasks don't see the {kind} that the script assigns to "
                f"{_label(path)}. {use_setup('If they need it, assign it')}"
            )
            # The object behind an unknown call is often no setting, but a figure, for example.
            if value is not _UNREADABLE and path[1].rpartition(".")[2] in mentioned(task_codes):
                refuse(text)
            _tell_once(f"warning: {text}")


def _label(path: Path) -> str:
    return ".".join(path).replace(f".{CALL}", CALL)


def _read() -> _Values:
    values = _values(assigned(), _originals)
    return {path: value for path, value in values.items() if isinstance(value, SIMPLE)}


def _values(targets: list[Target], replaced: _Values) -> _Values:
    """Return the current values of the `targets` in installed modules.

    The attributes in `replaced`, which a worker has overwritten, are read as well.
    """
    script_globals = vars(sys.modules["__main__"])
    paths = dict.fromkeys(replaced)
    values: _Values = {}
    for target in targets:
        # The module or the attribute may not exist yet, and a library's getter may raise anything.
        with contextlib.suppress(Exception):
            if (path := _path_of(target, script_globals)) is None:
                continue
            module, rest = path
            if _may_follow(sys.modules[module], rest, target.is_indirect):
                paths |= {(module, each): None for each in _expanded(sys.modules[module], rest)}
            else:
                values[path] = _UNREADABLE
    # This hook must run in the script's process, so `warning_hooks.py` covers it.
    paths.pop(("warnings", "showwarning"), None)
    for module, rest in paths:
        with contextlib.suppress(Exception):
            values[module, rest] = reduce(_step, rest.split("."), sys.modules[module])
    return values


def _path_of(target: Target, script_globals: Namespace) -> Path | None:
    """Return the way from an installed module to a target, or None if there is none."""
    # For `a.b.c = 1`, `name` is "a" and `rest` is "b.c". `imported` is the dotted name of what the
    # script imports as `a`. It is needed if `a` is no global, as after an import in a function.
    name, rest, imported, *_ = target
    owner = script_globals[name] if name in script_globals else _loaded(imported)
    has_call = CALL in rest
    # After `from a import b`, a function or class `b` is found in `a`.
    if has_call and "." in imported and owner is _loaded(imported) and callable(owner):
        module, _, name = imported.rpartition(".")
        owner, rest = sys.modules[module], f"{name}.{rest}"
    found = _module_of(name, owner)
    # `standard.py` covers the contexts and loggers that the standard library's functions return.
    if found is None or (has_call and top_package(found[0]) in sys.stdlib_module_names):
        return None
    return found[0], found[1] + rest


def _pack(value: _Values, _base: Any) -> list[tuple[Path, Any]]:
    """Return the attributes whose values can be pickled, and warn about the others.

    `can_send` completes the warning by appending "can't be sent" and the error.
    """
    return [
        (path, attribute_value)
        for path, attribute_value in value.items()
        if can_send(
            attribute_value, f"tasks don't see the value assigned to {_label(path)}, because it"
        )
    ]


def _apply(value: _Values) -> None:
    # In a worker, set the script's values, and reset the attributes that are no longer among them.
    to_restore = {path: original for path, original in _originals.items() if path not in value}
    for path, new_value in (to_restore | value).items():
        *parents, name = path[1].split(".")
        owner: Any = reduce(_step, parents, importlib.import_module(path[0]))
        old_value = getattr(owner, name, _UNREADABLE)
        _originals.setdefault(path, None if old_value is _UNREADABLE else old_value)
        # Even an assignment of the same value can change a related option. PyTorch's `allow_tf32`
        # resets the precision of matrix products, for example.
        if old_value is not new_value:
            setattr(owner, name, new_value)


ATTRIBUTES: Final = Setting(_read, _apply, pack=_pack, unpack=lambda packed, _: dict(packed))
