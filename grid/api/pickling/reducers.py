"""Pickles objects of the standard library that pickle rejects or can only refer to by name.

A user's function must be sent to workers with everything that it uses. That often includes objects
such as `functools.cache` wrappers, `NewType`s, locks and sqlite3 rows. This file has a reducer for
each such type. A reducer returns a callable and arguments that rebuild the object, as `__reduce__`
does. `pickler.py` finds most reducers through `TABLE` at the end of the file.

- An object that other processes can import is pickled by name, as usual.
- A sentinel, such as a module's `MISSING = object()`, is pickled by name, because a copy would fail
  `is` comparisons.
- A cache arrives empty. A lock arrives unlocked, because the thread that holds it does not exist in
  the receiving process.
- Conditions, queues and events are rejected, because a task that waited on a copy would wait
  forever.
"""

from __future__ import annotations

import contextlib
import contextvars
import copyreg
import functools
import importlib
import os
import re
import sys
import threading
import types
import typing
import weakref
from collections import OrderedDict
from collections.abc import Callable, Mapping
from typing import Any, Final, TypeAlias

from grid.api.call_types import Args, Function, Kwargs
from grid.api.pickling.cloudpickle_private import lookup_module_and_qualname
from grid.api.pickling.module_origin import is_own_module, is_user_code

Reduced = str | tuple[Any, ...]
_Reducer: TypeAlias = Callable[[Any], Reduced]
ImportName: TypeAlias = tuple[str, str]
"""The name of a module, and the name under which that module has an object."""
_NamesById: TypeAlias = dict[int, list[ImportName]]


def is_importable(thing: Any, name: str) -> bool:
    """Return True if other processes can import `thing` from its module under `name`."""
    return lookup_module_and_qualname(thing, name=name) is not None


# ---- functools ----


CACHE: Final = type(functools.lru_cache(len))
forwarders: weakref.WeakKeyDictionary[Any, Any] | None = None
"""In a worker, the partial through which each unpickled cache calls its function. A partial can be
given another function later (see `grid.worker.child.kept_caches`), and adds no frame to the stack.
"""


def _reduce_cache(wrapper: Any) -> Reduced:
    if is_importable(wrapper, wrapper.__qualname__):
        return str(wrapper.__reduce__())
    parameters = wrapper.cache_parameters()
    return (
        _make_cache,
        (wrapper.__wrapped__, parameters["maxsize"], parameters["typed"]),
        vars(wrapper),
    )


def _make_cache(function: Function, maxsize: int | None, typed: bool) -> Any:
    if forwarders is None:
        return functools.lru_cache(maxsize, typed)(function)
    forwarder = functools.partial(function)
    cache = functools.update_wrapper(functools.lru_cache(maxsize, typed)(forwarder), function)
    forwarders[cache] = forwarder
    return cache


def _reduce_cached_property(value: Any) -> Reduced:
    # Up to Python 3.11, a cached_property holds a lock. We leave the lock out, because the
    # constructor creates a new one.
    return (
        type(value),
        (value.func,),
        {name: part for name, part in vars(value).items() if name != "lock"},
    )


def _reduce_partial_method(method: Any) -> Reduced:
    kind: Any = type(method)
    return functools.partial(kind, method.func, *method.args, **method.keywords), ()


_DISPATCH = vars(types.FunctionType)["__code__"].__get__(functools.singledispatch(is_importable))
"""The code object that all functions returned by `functools.singledispatch` share."""


def is_dispatcher(function: types.FunctionType) -> bool:
    """Return True if `functools.singledispatch` created this function.

    Such a function needs its own reducer, because its closure holds weak references.
    """
    return function.__code__ is _DISPATCH


def reduce_dispatcher(function: Any) -> Reduced:
    """Reduce a `functools.singledispatch` function to its default implementation, its attributes
    and its registered implementations.
    """
    generated_names = ("__wrapped__", "register", "dispatch", "registry", "_clear_cache")
    attributes = {
        name: value for name, value in vars(function).items() if name not in generated_names
    }
    state = attributes, list(function.registry.items())
    return functools.singledispatch, (function.__wrapped__,), state, None, None, _settle_dispatcher


def _settle_dispatcher(function: Any, state: tuple[dict[str, Any], list[tuple[type, Any]]]) -> None:
    vars(function).update(state[0])
    for class_, implementation in state[1]:
        function.register(class_, implementation)


# ---- typing ----


def reduce_alias(alias: Any) -> Reduced:
    return _make_alias, (alias.__name__, alias.__value__, alias.__type_params__, alias.__module__)


def _make_alias(name: str, value: Any, parameters: tuple[Any, ...], module: str) -> Any:
    make = functools.partial(typing.TypeAliasType, name, value, type_params=parameters)  # type: ignore[attr-defined]
    # A TypeAliasType takes its `__module__` from the globals of the calling frame.
    return eval("make()", {"__name__": module, "make": make})


def reduce_type_parameter(parameter: Any) -> tuple[Function, Args] | None:
    """Return a callable and arguments that rebuild a TypeVar, ParamSpec, TypeVarTuple or NewType.

    Return None if the object can be imported and should be pickled by name.
    """
    name = parameter.__name__
    module = parameter.__module__
    if is_importable(parameter, getattr(parameter, "__qualname__", name)):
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
    made.__qualname__ = qualname
    made.__module__ = module
    return made


def _make_type_parameter(kind: Any, arguments: Args, options: Kwargs, module: str) -> Any:
    parameter = kind(*arguments, **options)
    parameter.__module__ = module
    return parameter


# ---- methods ----


def reduce_library_function(function: Any) -> Reduced:
    """Reduce a function such as `random.randint` to its name (see `is_library_function`)."""
    return _find_constant, (type(function.__self__).__module__, function.__name__)


def _reduce_method(method: types.MethodType) -> Reduced:
    """Reduce a bound method to an attribute lookup on its object, where possible.

    The loaded method then compares equal to the same method of the loaded object.
    """
    # The function may have no name, and the object's `__getattr__` may raise anything.
    with contextlib.suppress(Exception):
        name = method.__func__.__name__
        if getattr(method.__self__, name) == method:
            return getattr, (method.__self__, name)
    return types.MethodType, (method.__func__, method.__self__)


# ---- objects that belong to one process ----


def _reduce_condition(condition: Any) -> Reduced:
    raise TypeError(
        "cannot pickle objects that threads wait on, such as queues, events and futures: "
        "another process can't wake the waiting threads, so keep them out of what is sent"
    )


def _reduce_context_variable(variable: contextvars.ContextVar[Any]) -> Reduced:
    try:
        return functools.partial(contextvars.ContextVar, variable.name, default=variable.get()), ()
    except LookupError:
        return contextvars.ContextVar, (variable.name,)


def _reduce_weak(container: Any) -> Reduced:
    """Reduce a weak container to a copy that keeps its entries alive, in an attribute.

    Whatever keeps them alive in this process, such as a list of the script's, may not be sent.
    """
    entries = list(container) if type(container) is weakref.WeakSet else dict(container.items())
    return type(container), (entries,), {"_sent_entries": entries} if entries else None


def _load_library(kind: type, name: str | None, functions: dict[str, tuple[Any, Any]]) -> Any:
    """Load a ctypes library from a stored pickle. `foreign.py` makes the new ones."""
    library = kind(name)
    for function, (result, arguments) in functions.items():
        getattr(library, function).restype = result
        getattr(library, function).argtypes = arguments
    return library


# ---- the environment, regex matches, directory entries and database rows ----

MATCHED_MAX = 64 << 10
"""A `re.Match` is pickled only if the searched string has at most this many characters. The limit
exists because the whole string is pickled with each match.
"""


def _reduce_environment(variables: Any) -> Reduced:
    """Reduce `os.environ` to a reference to the receiver's own environment.

    If it were pickled by value, `from os import environ` in a notebook would send all secrets of
    the user's shell to other machines.
    """
    # If the script has copied the environment object, the copy is ordinary data and is sent by
    # value.
    if variables is not os.environ and variables is not os.environb:
        return dict, (dict(variables),)
    return _environment, (variables is os.environb,)


def _environment(as_bytes: bool) -> Any:
    return os.environb if as_bytes else os.environ


def _reduce_match(match: re.Match[Any]) -> Reduced:
    """Reduce a `re.Match` to a call of its pattern that finds the same match again."""
    if len(match.string) > MATCHED_MAX:
        raise TypeError(
            f"cannot pickle a match in a text of {len(match.string)} characters: "
            "take the groups that you need, and pass those instead"
        )
    # A match doesn't record which method found it, so try each until the groups are the same.
    for start, end in ((match.pos, match.endpos), (match.start(), match.endpos), match.span()):
        for method in ("search", "match", "fullmatch"):
            rematch = getattr(match.re, method)(match.string, start, end)
            if (
                rematch is not None
                and rematch.regs == match.regs
                and rematch.lastindex == match.lastindex
            ):
                return getattr(match.re, method), (match.string, start, end)
    raise TypeError(
        "cannot pickle this re.Match: take the groups that you need, and pass those instead"
    )


class DirEntry:
    """A substitute for an `os.DirEntry` after unpickling. Only `os.scandir` can create a real
    `os.DirEntry`.
    """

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
    """Return a cursor with these column names. The constructor of `sqlite3.Row` requires one."""
    import sqlite3

    quoted = (name.replace('"', '""') for name in names)
    with contextlib.closing(sqlite3.connect(":memory:")) as database:
        return database.execute("select " + ", ".join(f'0 as "{name}"' for name in quoted))


# ---- constants ----


def reduce(value: Any, table: Mapping[type, _Reducer]) -> Reduced:
    """Reduce the value of one of the script's globals to a call that creates the value.

    The reducer in `table` is used if there is one. Some objects pickle themselves as just the name
    of the global variable that holds them. The receiver does not have that variable yet, so such an
    object is rebuilt from its class and attributes instead.
    """
    reducer = table.get(type(value))
    reduced: Reduced = reducer(value) if reducer is not None else value.__reduce_ex__(5)
    return (
        (object.__new__, (type(value),), vars(value) or None)
        if isinstance(reduced, str)
        else reduced
    )


def is_bare(value: Any) -> bool:
    """Return True if an object has no state, so that its pickle would hold only its class."""
    try:
        reduced = value.__reduce_ex__(5)
    except Exception:
        # The object can't be pickled at all.
        return False
    # The reduction must only call `__new__` on the class, with no arguments, state or items.
    return (
        reduced[0] is copyreg.__newobj__ and reduced[1] == (type(value),) and not any(reduced[2:])  # type: ignore[attr-defined]
    )


def reduce_constant(value: Any) -> Reduced | None:
    """Reduce a sentinel, such as `dataclasses.MISSING`, to its name in a module. Return None for
    any other value.
    """
    kind: Any = type(value)
    plain: Any = object
    # A sentinel has no state and no pickling method of its own. One of a class that the script
    # defines is left to `main_module.name_of`.
    if (
        kind.__module__ == "__main__"
        or getattr(value, "__dict__", None)
        or kind.__reduce_ex__ is not plain.__reduce_ex__
    ):
        return None
    if kind.__reduce__ is not plain.__reduce__ or not is_bare(value):
        return None
    import_name = constant_name(value)
    return None if import_name is None else (_find_constant, import_name)


def reduce_lazy_container(value: Any) -> Reduced | None:
    """Reduce a container from one of the user's modules to the items that it has stored, if it has
    its own `items` or `__iter__`. Return None for any other value.

    Pickle would call that method, which may load all data on demand. The receiver has the module,
    and loads only what it needs.
    """
    kind: Any = type(value)
    if (
        not issubclass(kind, (dict, list))
        or kind.__module__ == "__main__"
        or not is_user_code(kind.__module__)
    ):
        return None
    base: Any = next(
        each for each in kind.__mro__ if each.__module__ in ("builtins", "collections")
    )
    method = "__iter__" if base is list else "items"
    has_own_pickling = kind in copyreg.dispatch_table or any(
        getattr(kind, name) is not getattr(base, name)
        for name in ("__reduce__", "__reduce_ex__", "__getstate__")
    )
    is_lazy = getattr(kind, method, None) is not getattr(base, method, None)
    if base not in (dict, list, OrderedDict) or has_own_pickling or not is_lazy:
        return None
    stored = list(getattr(base, method)(value))
    return copyreg._reconstructor, (kind, base, stored), object.__getstate__(value)  # type: ignore[attr-defined]


def reduce_compiled(value: Any) -> Reduced | None:
    """Reduce a function of Boost.Python, which pickle rejects, to its name in its module or class.

    Return None for any other value.
    """
    if type(value).__module__ != "Boost.Python" or not callable(value):
        return None
    name = value.__name__
    # In some versions, a function doesn't know its module or class, so search all extension modules
    # and their classes for it.
    for _, module in sorted(sys.modules.items()):
        values = vars(module) if type(module) is types.ModuleType else {}
        if str(values.get("__file__")).endswith(".so"):
            classes = [each for each in values.values() if isinstance(each, type)]
            for owner in (module, *classes):
                if getattr(owner, name, None) is value:
                    return getattr, (owner, name)
    return None


def constant_name(value: Any) -> ImportName | None:
    """Return the module and name under which a stateless object can be imported, or None.

    If there are several names, choose one in a way that does not depend on the order of imports.
    """
    kind = type(value)
    # A plain `object()` has no module of its own, so all loaded modules are searched.
    if kind is object:
        if id(value) not in _sentinel_names:
            modules = {
                name: module
                for name, module in sys.modules.items()
                if name not in ("__main__", "__mp_main__")
            }
            _sentinel_names[id(value)] = (
                value,
                min(_names_in(modules, kind).get(id(value), [None]), key=str),
            )
        return _sentinel_names[id(value)][1]
    if kind.__module__ == "__main__":
        return None
    names_by_id = _constants.get(kind)
    if names_by_id is None:
        names_by_id = _constants[kind] = _names_in(
            {kind.__module__: sys.modules.get(kind.__module__)}, kind
        )
    return min(names_by_id[id(value)]) if id(value) in names_by_id else None


def _names_in(modules: Mapping[str, Any], kind: type) -> _NamesById:
    """Find the globals of type `kind` in `modules`, ignoring instances of subclasses. Return a map
    from each object's `id` to its (module, name) pairs.
    """
    names_by_id: _NamesById = {}
    for module_name, module in modules.items():
        for name, member in (
            list(vars(module).items()) if isinstance(module, types.ModuleType) else ()
        ):
            if type(member) is kind:
                names_by_id.setdefault(id(member), []).append((module_name, name))
    return names_by_id


def reduce_singleton(value: Any, classes_in: Callable[[Any], list[type]]) -> Reduced | None:
    """Reduce a singleton of an installed package, such as `mpmath.mp`, to its name. Return None for
    any other value.

    Some packages create classes at run time, and those classes can't be imported. A package's
    global counts as a singleton if it uses such a class. A copy of the global would use copies of
    those classes, so it would be incompatible with the package.

    `classes_in` takes an object, and returns the classes that its pickle would include by value.
    """
    kind = type(value)
    # Once for each type, find its instances among the globals of its module and of that module's
    # parent packages. These are the candidates. The user's own modules (`is_own_module`) are not
    # installed packages, and are not searched.
    if kind not in _singletons:
        module = str(kind.__module__)
        names_by_id = {}
        while module not in ("", "__main__", "builtins") and not is_own_module(module):
            names_by_id.update(_names_in({module: sys.modules.get(module)}, kind))
            module = module.rpartition(".")[0]
        _singletons[kind] = {address: (names[0], None) for address, names in names_by_id.items()}
    candidates = _singletons[kind]
    import_name, is_singleton = candidates.get(id(value), (None, False))
    # The candidates are cached, so check that the global still holds this very object.
    if (
        import_name is None
        or getattr(sys.modules.get(import_name[0]), import_name[1], None) is not value
    ):
        return None
    if is_singleton is None:
        # `classes_in` pickles the value, which calls this function again. This entry ends the
        # recursion.
        candidates[id(value)] = import_name, False
        class_modules = [
            class_.__module__ for class_ in classes_in(value) if class_.__module__ != "__main__"
        ]
        is_singleton = any(
            owner in sys.modules and not is_own_module(owner) for owner in class_modules
        )
        candidates[id(value)] = import_name, is_singleton
    return (_find_constant, import_name) if is_singleton else None


def _find_constant(module: str, name: str) -> Any:
    return getattr(importlib.import_module(module), name)


_sentinel_names: dict[int, tuple[Any, ImportName | None]] = {}
"""The result of `constant_name` for each plain `object()`, by `id`. Each entry keeps its object
alive, so that the id can't be reused.
"""
_constants: weakref.WeakKeyDictionary[type, _NamesById] = weakref.WeakKeyDictionary()
"""The result of `_names_in` for each type, searched in the module that defines the type."""
_singletons: weakref.WeakKeyDictionary[type, dict[int, tuple[ImportName, bool | None]]] = (
    weakref.WeakKeyDictionary()
)
"""The candidates for singletons, by type and `id`. Each entry holds the object's module and name,
and whether it is a singleton (None if that has not been checked yet).
"""


class _Suppress:
    def __reduce__(self) -> Reduced:
        return _find_constant, ("argparse", "SUPPRESS")


def _reduce_action(action: Any) -> Reduced:
    """Reduce an option of a parser. argparse recognizes the string `SUPPRESS` by its identity."""
    suppress = sys.modules["argparse"].SUPPRESS
    state = {name: _Suppress() if part is suppress else part for name, part in vars(action).items()}
    return *action.__reduce_ex__(5)[:2], state


class _Table(dict[type, _Reducer]):
    """A table of reducers by type. It also recognizes `sqlite3.Row` and the actions of argparse
    without importing those modules, which few scripts need.
    """

    def __missing__(self, kind: type) -> _Reducer:
        if kind is getattr(sys.modules.get("sqlite3"), "Row", None):
            return _reduce_row
        if kind.__module__ == "argparse" and issubclass(kind, sys.modules["argparse"].Action):
            return _reduce_action
        raise KeyError(kind)


TABLE: dict[type, _Reducer] = _Table()
TABLE |= {
    types.MethodType: _reduce_method,
    CACHE: _reduce_cache,
    functools.cached_property: _reduce_cached_property,
    functools.partialmethod: _reduce_partial_method,
    type(threading.Lock()): lambda _: (threading.Lock, ()),
    type(threading.RLock()): lambda _: (threading.RLock, ()),
    threading.Condition: _reduce_condition,
    threading.local: lambda local: (type(local), (), dict(vars(local))),
    contextvars.ContextVar: _reduce_context_variable,
    os.DirEntry: lambda entry: (DirEntry, (entry.path,)),
    re.Match: _reduce_match,
    weakref.WeakKeyDictionary: _reduce_weak,
    weakref.WeakValueDictionary: _reduce_weak,
    weakref.WeakSet: _reduce_weak,
}
TABLE[type(os.environ)] = _reduce_environment
