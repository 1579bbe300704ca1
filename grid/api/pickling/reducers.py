"""How to pickle objects of the standard library that pickle refuses, or knows only by name.

Examples are wrappers of `functools.cache`, `NewType`s, locks and rows of sqlite3. Rules:

- what other processes can import goes by its name, as always;
- a sentinel (`MISSING = object()` of a module) is found by its name, never copied;
- caches and locks arrive new, since a task has its process for itself. Conditions, queues and the
  like are refused: whoever waits for them in another process would wait forever.
"""

from __future__ import annotations

import contextlib
import contextvars
import copyreg
import ctypes
import functools
import importlib
import os
import re
import sys
import threading
import types
import typing
import weakref
from collections.abc import Callable, Mapping
from typing import Any

from cloudpickle import cloudpickle

from grid.api.pickling.module_origin import is_own_module

Reduced = str | tuple[Any, ...]


def _named(thing: Any, name: str) -> bool:
    """Whether a module that other processes import has this thing under its name."""
    return cloudpickle._lookup_module_and_qualname(thing, name=name) is not None


# ---- functools -----------------------------------------------------------------------------------


def _reduce_cache(wrapper: Any) -> Reduced:
    if _named(wrapper, wrapper.__qualname__):
        return str(wrapper.__reduce__())
    parameters = wrapper.cache_parameters()
    return (
        _make_cache,
        (wrapper.__wrapped__, parameters["maxsize"], parameters["typed"]),
        vars(wrapper),
    )


def _make_cache(function: Callable[..., Any], maxsize: int | None, typed: bool) -> Any:
    return functools.lru_cache(maxsize, typed)(function)


def _reduce_cached_property(value: Any) -> Reduced:
    # until 3.11
    return (
        type(value),
        (value.func,),
        {name: part for name, part in vars(value).items() if name != "lock"},
    )


def _reduce_partial_method(method: Any) -> Reduced:
    kind: Any = type(method)
    return functools.partial(kind, method.func, *method.args, **method.keywords), ()


_DISPATCH = vars(types.FunctionType)["__code__"].__get__(functools.singledispatch(_named))
"""The code of whatever `functools.singledispatch` returns."""


def is_dispatcher(function: types.FunctionType) -> bool:
    """Whether `functools.singledispatch` returned this: a closure over weak references."""
    return function.__code__ is _DISPATCH


def reduce_dispatcher(function: Any) -> Reduced:
    """What a function that `functools.singledispatch` returned is made of."""
    made = ("__wrapped__", "register", "dispatch", "registry", "_clear_cache")
    attributes = {name: value for name, value in vars(function).items() if name not in made}
    state = attributes, list(function.registry.items())
    return functools.singledispatch, (function.__wrapped__,), state, None, None, _settle_dispatcher


def _settle_dispatcher(function: Any, state: tuple[dict[str, Any], list[tuple[type, Any]]]) -> None:
    vars(function).update(state[0])
    for class_, implementation in state[1]:
        function.register(class_, implementation)


# ---- typing --------------------------------------------------------------------------------------


def _reduce_alias(alias: Any) -> Reduced:
    if _named(alias, alias.__name__):
        return str(alias.__name__)
    return _make_alias, (alias.__name__, alias.__value__, alias.__type_params__, alias.__module__)


def _make_alias(name: str, value: Any, parameters: tuple[Any, ...], module: str) -> Any:
    make = functools.partial(typing.TypeAliasType, name, value, type_params=parameters)  # type: ignore[attr-defined]
    return eval("make()", {"__name__": module, "make": make})  # its module is that of its caller


def reduce_type_parameter(parameter: Any) -> tuple[Callable[..., Any], tuple[Any, ...]] | None:
    """What a TypeVar, ParamSpec, TypeVarTuple or NewType is made of; None: it goes by its name."""
    name, module = parameter.__name__, parameter.__module__
    if _named(parameter, getattr(parameter, "__qualname__", name)):
        return None
    if isinstance(parameter, typing.NewType):
        return _make_new_type, (
            name,
            vars(parameter)["__qualname__"],
            module,
            parameter.__supertype__,
        )
    options = {}
    for option in ("bound", "covariant", "contravariant", "infer_variance", "default"):
        value = getattr(parameter, f"__{option}__", None)
        if value and value is not getattr(typing, "NoDefault", None):
            options[option] = value
    return _make_type_parameter, (
        type(parameter),
        (name, *getattr(parameter, "__constraints__", ())),
        options,
        module,
    )


def _make_new_type(name: str, qualname: str, module: str, supertype: Any) -> Any:
    made: Any = typing.NewType(name, supertype)  # type: ignore[misc]
    made.__qualname__, made.__module__ = qualname, module
    return made


def _make_type_parameter(
    kind: Any, arguments: tuple[Any, ...], options: dict[str, Any], module: str
) -> Any:
    made = kind(*arguments, **options)
    made.__module__ = module
    return made


# ---- methods -------------------------------------------------------------------------------------


def _reduce_method(method: types.MethodType) -> Reduced:
    """Reduce to an attribute of the object, if it is one, so that it equals the object's own."""
    with contextlib.suppress(Exception):  # of the object's own __getattr__, or it has no name
        name = method.__func__.__name__
        if getattr(method.__self__, name) == method:
            return getattr, (method.__self__, name)
    return types.MethodType, (method.__func__, method.__self__)


# ---- a process's own -----------------------------------------------------------------------------


def _reduce_condition(condition: Any) -> Reduced:
    raise TypeError(
        "cannot pickle what threads wait at, as queues, events and futures: another process can't wake them"
    )


def _reduce_context_variable(variable: contextvars.ContextVar[Any]) -> Reduced:
    try:
        return functools.partial(contextvars.ContextVar, variable.name, default=variable.get()), ()
    except LookupError:
        return contextvars.ContextVar, (variable.name,)


NAMELESS_TYPES = {type(kind): kind for kind in (ctypes.Structure, ctypes.Union)}
"""Metaclasses that no module has under their name, and a class of each."""


def _reduce_library(library: Any) -> Reduced:
    """What `ctypes` loaded, with what the script has said of its functions."""
    functions = {
        name: (function.restype, function.argtypes)
        for name, function in vars(library).items()
        if isinstance(function, ctypes._CFuncPtr)  # type: ignore[attr-defined]
    }
    return _load_library, (type(library), library._name, functions)


def _load_library(kind: type, name: str | None, functions: dict[str, tuple[Any, Any]]) -> Any:
    library = kind(name)
    for function, (result, arguments) in functions.items():
        getattr(library, function).restype = result
        getattr(library, function).argtypes = arguments
    return library


# ---- what standard modules find ------------------------------------------------------------------

MATCHED_MAX = 64 << 10
"""Characters of a text that goes along with each match in it."""


def _reduce_environment(variables: Any) -> Reduced:
    """By value, `from os import environ` would send all secrets of a notebook's shell to other
    machines.
    """
    if variables is not os.environ and variables is not os.environb:  # a copy that the script made
        return dict, (dict(variables),)
    return _environment, (variables is os.environb,)


def _environment(as_bytes: bool) -> Any:
    return os.environb if as_bytes else os.environ


def _reduce_match(match: re.Match[Any]) -> Reduced:
    """As the call that finds it again."""
    if len(match.string) > MATCHED_MAX:
        raise TypeError(
            f"cannot pickle a match in a text of {len(match.string)} characters: take the groups that you need"
        )
    for start, end in ((match.pos, match.endpos), (match.start(), match.endpos), match.span()):
        for how in ("search", "match", "fullmatch"):
            found = getattr(match.re, how)(match.string, start, end)
            if (
                found is not None
                and found.regs == match.regs
                and found.lastindex == match.lastindex
            ):
                return getattr(match.re, how), (match.string, start, end)
    raise TypeError("cannot pickle this re.Match: take the groups that you need")


class DirEntry:
    """Does what an `os.DirEntry` does, which only `os.scandir` makes."""

    def __init__(self, path: Any) -> None:
        self.path = path
        self.name = os.path.basename(path)

    def __fspath__(self) -> Any:
        return self.path

    def __repr__(self) -> str:
        return f"<DirEntry {self.name!r}>"

    def is_dir(self, *, follow_symlinks: bool = True) -> bool:
        return os.path.isdir(self.path) and (follow_symlinks or not self.is_symlink())

    def is_file(self, *, follow_symlinks: bool = True) -> bool:
        return os.path.isfile(self.path) and (follow_symlinks or not self.is_symlink())

    def is_symlink(self) -> bool:
        return os.path.islink(self.path)

    def stat(self, *, follow_symlinks: bool = True) -> os.stat_result:
        return os.stat(self.path, follow_symlinks=follow_symlinks)

    def inode(self) -> int:
        return self.stat(follow_symlinks=False).st_ino


def _reduce_row(row: Any) -> Reduced:
    return _make_row, (type(row), tuple(row.keys()), tuple(row))


def _make_row(kind: Any, names: tuple[str, ...], values: tuple[Any, ...]) -> Any:
    return kind(_cursor(names), values)


@functools.lru_cache(64)
def _cursor(names: tuple[str, ...]) -> Any:
    """A cursor whose rows have these columns."""
    import sqlite3

    quoted = (name.replace('"', '""') for name in names)
    base = sqlite3.connect(":memory:", check_same_thread=False)
    return base.execute("select " + ", ".join(f'0 as "{name}"' for name in quoted))


# ---- constants -----------------------------------------------------------------------------------


def reduce(value: Any, table: Mapping[type, Callable[[Any], Reduced]]) -> Reduced:
    """What an object is made of that is known by its name in `__main__`."""
    found = table.get(type(value))
    reduced: Reduced = found(value) if found is not None else value.__reduce_ex__(5)
    return (
        (object.__new__, (type(value),), vars(value) or None)
        if isinstance(reduced, str)
        else reduced
    )


def is_bare(value: Any) -> bool:
    """Whether an object has nothing but its class."""
    try:
        reduced = value.__reduce_ex__(5)
    except Exception:  # it can't be pickled
        return False
    return (
        reduced[0] is copyreg.__newobj__ and reduced[1] == (type(value),) and not any(reduced[2:])  # type: ignore[attr-defined]
    )


def reduce_by_name(value: Any, classes: Callable[[Any], list[type]]) -> Reduced | None:
    """What a module has for others to import, and of which a copy would be something else; None: it
    is nothing like that.

    `classes` returns those that would travel by value with an object.
    """
    return reduce_constant(value) or _reduce_only_one(value, classes)


def reduce_constant(value: Any) -> Reduced | None:
    """Reduce a sentinel, such as `dataclasses.MISSING`, to its name in a module; None: not one."""
    kind: Any = type(value)
    plain: Any = object
    if (
        kind.__module__ == "__main__"
        or getattr(value, "__dict__", None)
        or kind.__reduce_ex__ is not plain.__reduce_ex__
    ):
        return None
    if kind.__reduce__ is not plain.__reduce__ or not is_bare(value):
        return None
    name = constant_name(value)
    return None if name is None else (_find_constant, name)


def constant_name(value: Any) -> tuple[str, str] | None:
    """Module and name of a bare object that a module has for others to import."""
    kind = type(value)
    if kind is object:  # any module's
        if id(value) not in _marks:
            modules = {
                name: module
                for name, module in sys.modules.items()
                if name not in ("__main__", "__mp_main__")
            }
            _marks[id(value)] = value, min(_names_in(modules, kind).get(id(value), [None]), key=str)
        return _marks[id(value)][1]
    if kind.__module__ == "__main__":
        return None
    known = _constants.get(kind)
    if known is None:
        known = _constants[kind] = _names_in(
            {kind.__module__: sys.modules.get(kind.__module__)}, kind
        )
    return min(known[id(value)]) if id(value) in known else None


def _names_in(modules: Mapping[str, Any], kind: type) -> dict[int, list[tuple[str, str]]]:
    """The modules and names of what they have of a kind, by address."""
    found: dict[int, list[tuple[str, str]]] = {}
    for module_name, module in modules.items():
        for name, member in (
            list(vars(module).items()) if isinstance(module, types.ModuleType) else ()
        ):
            if type(member) is kind:
                found.setdefault(id(member), []).append((module_name, name))
    return found


def _reduce_only_one(value: Any, classes: Callable[[Any], list[type]]) -> Reduced | None:
    """What an installed package has made once for all, as `mpmath.mp`, by its name there; None: it
    is nothing like that.

    There is only one if the package has made classes for it that can't be imported: a copy would
    have others, and be of no use.
    """
    kind = type(value)
    if kind not in _only_ones:
        module, found = str(kind.__module__), {}
        while module not in ("", "__main__", "builtins") and not is_own_module(module):
            found.update(_names_in({module: sys.modules.get(module)}, kind))
            module = module.rpartition(".")[0]
        _only_ones[kind] = {address: (names[0], None) for address, names in found.items()}
    known = _only_ones[kind]
    name, only = known.get(id(value), (None, False))
    if name is None or getattr(sys.modules.get(name[0]), name[1], None) is not value:
        return None
    if only is None:
        known[id(value)] = name, False  # this is asked again while its classes are looked for
        homes = [class_.__module__ for class_ in classes(value) if class_.__module__ != "__main__"]
        only = any(home in sys.modules and not is_own_module(home) for home in homes)
        known[id(value)] = name, only
    return (_find_constant, name) if only else None


def _find_constant(module: str, name: str) -> Any:
    return getattr(importlib.import_module(module), name)


_marks: dict[int, tuple[Any, tuple[str, str] | None]] = {}
"""What `constant_name` found for each `object()`; it is kept, so that its address stays its own."""
_constants: weakref.WeakKeyDictionary[type, dict[int, list[tuple[str, str]]]] = (
    weakref.WeakKeyDictionary()
)
"""Of the module of each kind."""
_only_ones: weakref.WeakKeyDictionary[type, dict[int, tuple[tuple[str, str], bool | None]]] = (
    weakref.WeakKeyDictionary()
)
"""By type and address: the name of an object in its package, and whether it is the only one."""


class _Table(dict[type, Callable[[Any], Reduced]]):
    """With types of modules that only some scripts import."""

    def __missing__(self, kind: type) -> Callable[[Any], Reduced]:
        if kind is getattr(sys.modules.get("sqlite3"), "Row", None):
            return _reduce_row
        raise KeyError(kind)


TABLE: dict[type, Callable[[Any], Reduced]] = _Table()
TABLE |= {
    types.MethodType: _reduce_method,
    type(functools.lru_cache(_named)): _reduce_cache,
    functools.cached_property: _reduce_cached_property,
    functools.partialmethod: _reduce_partial_method,
    type(threading.Lock()): lambda _: (threading.Lock, ()),
    type(threading.RLock()): lambda _: (threading.RLock, ()),
    threading.Condition: _reduce_condition,
    threading.local: lambda local: (type(local), (), dict(vars(local))),
    contextvars.ContextVar: _reduce_context_variable,
    os.DirEntry: lambda entry: (DirEntry, (entry.path,)),
    re.Match: _reduce_match,
    ctypes.CDLL: _reduce_library,
    weakref.WeakKeyDictionary: lambda mapping: (type(mapping), (dict(mapping.items()),)),
    weakref.WeakValueDictionary: lambda mapping: (type(mapping), (dict(mapping.items()),)),
}
TABLE[type(os.environ)] = _reduce_environment
if sys.version_info >= (3, 12):
    TABLE[typing.TypeAliasType] = _reduce_alias
