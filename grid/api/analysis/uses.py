"""Finds what a function can reach in the user's script: functions, variables and attributes.

The problem. A task runs in a worker process, on copies of the script's variables. If it appends to
a global list, the script never sees the change. `lost_updates.py` reports such mistakes, and for
that it must know which of the script's data a task could modify. It runs this search both in the
script's process and in the worker, and identifies variables by their keys in `Uses.variables`.

The approach. The search starts at the function and follows its globals, its closure variables and
the methods that its code mentions. It enters only the user's own code, never a library. Names are
matched without running any code, so the result may include things that no call really uses.

    def work(x):
        results.append(model.predict(x))

Suppose that `model` is an instance of a class in the script, and has the attribute `weights`.

1. The code of `work` mentions the globals `results` and `model`.
2. `results` is a plain list, and is recorded under the key "results".
3. `model` is the user's own object, so its attributes are recorded instead, here as ".weights". The
   object becomes an *owner*, whose class is searched for each name that the code mentions.
4. One of those names is `predict`, so that method is searched next, as `work` was.

A variable is recorded as a *getter*, a function that returns its present value, so that a later
check also sees an assignment.

The limit. In a large package, matching names leads from almost any function to thousands of others,
and the search is repeated for each map. It therefore enters only `FUNCTIONS_MAX` functions outside
the script, and prefers those near the start. It treats the others like a library's.
"""

from __future__ import annotations

import itertools
import sys
import types
from collections import deque
from collections.abc import Callable, Container
from functools import partial
from pathlib import PurePath
from typing import Any, Final, NamedTuple, TypeAlias

from grid.api.analysis import unknown
from grid.api.analysis.bytecode import operands
from grid.api.call_types import Args, Kwargs
from grid.api.pickling.cloudpickle_private import get_cell_contents
from grid.api.pickling.definitions import SCALARS, nested
from grid.api.pickling.lazy_imports import LazyImport, peek
from grid.api.pickling.module_origin import is_library_function, is_user_code

OBJECT: Final = "its object"
"""A synthetic name for the `__self__` of a built-in method. If the task's function is
`results.append`, this name stands for the list `results`. The name appears in error messages.
"""
ARGUMENT: Final = "its argument"
"""A synthetic name for the task's arguments. The name appears in error messages."""
FUNCTIONS_MAX: Final = 300
"""The search enters at most this many functions of the user's imported modules."""
DEPTH_FIRST_MAX: Final = 100
"""After this many functions, the search goes on breadth first, so that one call into a large
package can't use up `FUNCTIONS_MAX`. The order until then must not change, because it decides
the keys of attributes of the same name, which stored results have.
"""
_IMPLICIT_METHODS: Final = ("__init__", "__post_init__", "__call__")
"""The methods that run when a class or an object is called, although the call doesn't name them."""
_LOOKUPS: Final = ("LOAD_ATTR", "LOAD_METHOD", "IMPORT_FROM")
"""The operations by which code reads a name from another module."""

Variables: TypeAlias = dict[str, Callable[[], Any]]


class Uses(NamedTuple):
    """The parts of the script that the calls of one function may use."""

    codes: list[types.CodeType]
    """The code objects of the user's functions that a call may run."""
    variables: Variables
    """A getter for each global, closure variable and attribute that the functions in `codes` can
    reach.

    A variable is listed under its name, and an attribute under `.name`. If a second object has an
    attribute of the same name, the second attribute is listed as `.name'`. A global of an imported
    user module is listed as both `name` and `.name`, because code can read it in either way.
    """
    bound: set[str]
    """The names of the globals, closure variables and attributes that `codes` assign to."""
    values: Variables
    """A superset of `variables`. It adds getters for the other objects that a call gets: the user's
    own instances, the object of a bound method, defaults, and the arguments of a partial.

    In the example above, `variables` has "results" and ".weights", and `values` also has "model".
    """
    scalars: set[str]
    """The keys of the entries in `values` that can't be modified, because they are defaults or a
    partial's arguments that consist only of scalars.
    """
    module_ids: set[int]
    """The `id()` of each value that the calls reach through one of the user's imported modules.

    A worker keeps such a module between tasks, so one task's change to the value can reach another.
    """
    is_complete: bool = True
    """False if an object could not be inspected, or if functions were left out because of
    `FUNCTIONS_MAX`. The calls may then use anything.
    """
    incidental: frozenset[str] = frozenset()
    """If functions were left out, the keys in `values` that neither the task's function nor one of
    the script's mentions. They are the internals of a large package, and most are never used.
    """


def uses_of(function: Any, loaded: Container[str] = sys.modules) -> Uses:
    """Return the parts of the script that calls of `function` may use.

    Lazy imports are followed only into the modules in `loaded`.
    """
    search = _Search(function, loaded)
    while search.pending:
        try:
            search.visit(search.unwrapped(search.take_pending()))
        except Exception as error:
            unknown.warn(error)  # Tell the user that lost changes may go unnoticed.
            search.is_complete = False
    values = search.others | search.variables
    return Uses(
        search.codes,
        search.variables,
        search.bound,
        values,
        search.scalars,
        search.module_ids,
        search.is_complete and not search.is_cut_off,
        frozenset(values.keys() - search.direct_keys if search.is_cut_off else ()),
    )


def texts_in(uses: Uses) -> list[str]:
    """Return the strings and paths in the functions' code, and directly in their variables.

    The items of tuples and frozensets count too. Strings that contain a NUL are left out.
    """
    values = [
        constant for code in uses.codes for part in nested(code) for constant in part.co_consts
    ]
    values += [get() for get in uses.values.values()]
    values += [item for value in values if type(value) in (tuple, frozenset) for item in value]
    return [
        str(value)
        for value in values
        if issubclass(type(value), str | PurePath) and "\0" not in str(value)
    ]


class _Search:
    """The state of `uses_of`, a worklist search. `Uses` describes the attributes with the findings.

    Each value that is found goes into `pending`. `visit` skips all but the user's functions, and
    records the variables of those, whose values go into `pending` in turn.

    Types are tested with `issubclass(type(x), ...)` in many places, because `isinstance` may read
    `x.__class__`, and so run the code of a proxy object.
    """

    def __init__(self, function: Any, loaded: Container[str]) -> None:
        self._loaded = loaded
        self.codes: list[types.CodeType] = []
        self.variables: Variables = {}
        self.others: Variables = {}
        """The entries of `Uses.values` that are not variables."""
        self.bound: set[str] = set()
        self.scalars: set[str] = set()
        self.module_ids: set[int] = set()
        self.is_complete = True
        self.is_cut_off = False
        """True once a function has been left out because of `FUNCTIONS_MAX`."""
        self.direct_keys: set[str] = set()
        """The keys that the task's function and the script's functions have added."""
        self.pending = deque([function])
        """The values that may be the user's functions, and have yet to be visited."""
        self._modules: list[types.ModuleType] = []
        """The user's own modules that were found as values, as after `import config`."""
        self._owners: dict[int, Any] = {}
        """The user's objects, classes and functions that own the attributes in `variables`, by id.
        They include every visited function.
        """
        self._members: dict[str, dict[int, Any]] = {}
        """This maps a member's name to the owners' classes that have it, keyed by their ids."""
        self._class_ids: set[int] = set()
        """The ids of the classes that `_members` covers."""
        self._last_keys: dict[str, str] = {}
        """The latest key in `variables` of each attribute, such as ".x''" for "x"."""
        self._functions_left = FUNCTIONS_MAX

    def take_pending(self) -> Any:
        """Remove and return the value to visit next."""
        return self.pending.pop() if len(self.codes) < DEPTH_FIRST_MAX else self.pending.popleft()

    def unwrapped(self, function: Any) -> Any:
        """Return the function behind a partial or a method, and record what is bound to it."""
        # `isinstance` sees through a decorator's proxy, but would make a lazy proxy of data load.
        while callable(function) and isinstance(function, partial):
            self._add_arguments(function.args, function.keywords)
            self.pending += function.args
            function = function.func
        # The grid's executor wraps the user's function if it has an initializer, whose arguments
        # are in `_initargs`.
        if type(function).__module__ == "grid.api.executor":
            _add_unique(self.others, ARGUMENT, function._initargs)
            return self.unwrapped(function.func)
        if type(function) is types.FunctionType or is_library_function(function):
            return function
        if callable(function) and isinstance(function, types.MethodType):
            _add_unique(self.others, OBJECT, function.__self__)
            # `self` has no name in the script, so this records only its attributes and methods.
            self._add_variable((), partial(getattr, function, "__self__"))
            return function.__func__
        # For a built-in method such as `results.append`, record the list. A built-in function has a
        # module or None there. `isinstance` would admit the functions of Boost.Python too, which
        # claim this class but have no `__self__`.
        if issubclass(type(function), types.BuiltinFunctionType) and not isinstance(
            function.__self__, types.ModuleType | None
        ):
            self.variables.setdefault(OBJECT, partial(getattr, function, "__self__"))
        return function

    def visit(self, function: Any) -> None:
        """Record the variables that `function` mentions, and queue the functions that it may call.

        Do nothing unless it is one of the user's functions, and has not been visited yet.
        """
        if (
            not (callable(function) and isinstance(function, types.FunctionType))
            or id(function) in self._owners
            or not is_own(function)
        ):
            return
        if function.__module__ != "__main__":
            if not self._functions_left:
                self.is_cut_off = True
                return
            self._functions_left -= 1
        # The first function also accounts for what `unwrapped` has found on the way to it.
        is_first = not self.codes
        counts = (0, 0) if is_first else (len(self.variables), len(self.others))
        self._enter(function)
        if is_first or function.__module__ == "__main__":
            for getters, count in zip((self.variables, self.others), counts, strict=True):
                self.direct_keys.update(itertools.islice(reversed(getters), len(getters) - count))

    def _enter(self, function: Any) -> None:
        self._add_owner(function)
        self.codes.append(function.__code__)
        # 1. Record the defaults and the closure variables. The defaults of an imported function
        # live in its module, as globals do.
        if function.__defaults__ or function.__kwdefaults__:
            self._add_arguments(function.__defaults__, function.__kwdefaults__)
            if function.__module__ != "__main__":
                self.module_ids.update(map(id, function.__defaults__ or ()))
                self.module_ids.update(map(id, (function.__kwdefaults__ or {}).values()))
        for name, cell in zip(
            function.__code__.co_freevars, function.__closure__ or (), strict=True
        ):
            self._add_variable((name,), partial(get_cell_contents, cell))
        # `LazyImport` is None before Python 3.15, which introduced lazy imports.
        read: Callable[..., Any] = self._peek_global if LazyImport else dict.get
        # `nested` yields the function's code, and that of its inner functions and lambdas.
        for code in nested(function.__code__):
            # 2. Record the globals. `co_names` mixes the names of globals and of attributes, so for
            # `config.OPTIONS` each name is also looked up in the user's modules. `_add_variable`
            # can extend `_modules` during this loop, and the new modules are searched too.
            for namespace in itertools.chain([function.__globals__], map(vars, self._modules)):
                for name in code.co_names:
                    if name not in namespace:
                        continue
                    get = partial(read, namespace, name)
                    if namespace.get("__name__") == "__main__":
                        self._add_variable((name,), get)
                    else:
                        self._add_variable((name, f".{name}"), get)
                        # The match may be chance. After `from config import OPTIONS`, the name in
                        # the script's code means the script's global. The module's value counts
                        # only if this function belongs to the module, or looks the name up in one.
                        if namespace is function.__globals__ or name in operands(code, *_LOOKUPS):
                            self.module_ids.add(id(get()))
            # 3. Any name may be that of a method of one of the user's objects found so far.
            self.pending += [
                class_member(kind, name)
                for name in code.co_names
                for kind in self._members.get(name, {}).values()
            ]
            # 4. Record the assignments to globals, attributes and `nonlocal` variables.
            self.bound.update(operands(code, "STORE_GLOBAL", "STORE_ATTR"))
            if code.co_freevars:
                self.bound.update(set(operands(code, "STORE_DEREF")) & set(code.co_freevars))

    def _peek_global(self, namespace: Any, name: str) -> Any:
        """Return a global from `namespace`, without triggering a lazy import."""
        return peek(namespace.get(name), self._loaded)

    def _add_arguments(self, args: Args | None, keywords: Kwargs | None) -> None:
        """Record a function's defaults, or a partial's arguments, as one entry of `others`."""
        if SCALARS.issuperset(map(type, [*(args or ()), *(keywords or {}).values()])):
            # This is the key under which the next statement adds the entry.
            self.scalars.add(_unique(ARGUMENT, self.others))
        _add_unique(self.others, ARGUMENT, (args, keywords))

    def _add_variable(self, keys: tuple[str, ...], get: Callable[[], Any]) -> None:
        """Record a variable under `keys`. `get` returns the variable's value.

        If the value is one of the user's classes or an instance of one, its attributes go into
        `variables` instead, and the value itself into `others`.
        """
        self.pending.append(value := get())
        if (
            issubclass(type(value), types.ModuleType)
            and is_user_code(value.__name__)
            and value not in self._modules
        ):
            self._modules.append(value)
        # A function, or a value of a built-in or a library's type, is recorded as a whole.
        if type(value) is types.FunctionType or not is_own(
            value if issubclass(type(value), type) else type(value)
        ):
            for name in keys:
                self.variables.setdefault(name, get)
        elif id(value) not in self._owners:
            self.others.update(dict.fromkeys(keys, get))
            self.pending.extend(class_member(value, name) for name in _IMPLICIT_METHODS)
            self._add_owner(value)

    def _add_owner(self, owner: Any) -> None:
        """Record the attributes of one of the user's objects, classes or functions."""
        self._owners[id(owner)] = owner
        kind = owner if issubclass(type(owner), type) else type(owner)
        if id(kind) not in self._class_ids:
            self._class_ids.add(id(kind))
            for base in kind.__mro__:
                for name in vars(base):
                    self._members.setdefault(name, {})[id(kind)] = kind
        # Asking an object with only slots for its `__dict__` would run its `__getattr__`.
        for attribute in vars(owner) if type(owner).__dictoffset__ else ():
            if attribute[:2] != "__":
                name = _unique(self._last_keys.get(attribute, f".{attribute}"), self.variables)
                self._last_keys[attribute] = name
                self.variables[name] = partial(vars(owner).get, attribute)


def _unique(name: str, variables: Variables) -> str:
    """Return `name` with as many primes as make it a new key of `variables`."""
    while name in variables:
        name += "'"
    return name


def _add_unique(variables: Variables, name: str, value: Any) -> None:
    variables[_unique(name, variables)] = lambda: value


def class_member(owner: Any, name: str) -> Any:
    """Look up `name` in the class of `owner`, or in `owner` itself if that is a class.

    Return the underlying function of a property, class method or static method. Return None if the
    name is not found.
    """
    for kind in (owner if issubclass(type(owner), type) else type(owner)).__mro__:
        if name in vars(kind):
            member = vars(kind)[name]
            if isinstance(member, property):
                return member.fget
            return member.__func__ if isinstance(member, classmethod | staticmethod) else member
    return None


def is_own(thing: Any) -> bool:
    """Return True if a function or class is defined in the script or a user's own module."""
    name = getattr(thing, "__module__", None)
    return isinstance(name, str) and is_user_code(name)


def plain(name: str) -> str:
    """Convert a key of `Uses.variables` to the variable's name as written in the script."""
    return name.strip(".'")
