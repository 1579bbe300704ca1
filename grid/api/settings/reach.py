"""Finds the values of the job's own modules that a call can reach.

Two decisions need this. A large value is checked for changes only if the call can reach it (see
`watched_values.py`). And if a function both captures a module's object and reaches it through the
module, it must get one object and not two (see `captured_objects.py`).

The search follows all references from the function and its arguments, as the garbage collector
does, with one exception: of a module's globals, it follows only those that some code names. It runs
none of the user's code, and errs towards reaching too much. Only a library can call code that the
search doesn't find, such as a callback that the user has registered with it.
"""

from __future__ import annotations

import dis
import functools
import gc
import os
import sys
import types
from collections.abc import Iterable
from importlib.machinery import PathFinder
from typing import Any, Final, ForwardRef

from grid.api.call_types import SCALARS
from grid.api.module_lookup import top_package
from grid.api.pickling import deferred
from grid.api.pickling.main_module import LOOKUPS, SUBCLASSES, nested
from grid.api.pickling.module_origin import is_user_code
from grid.api.pickling.reducers import CACHE
from grid.api.settings.modules import MODULES
from grid.api.settings.values.object_graph import original
from grid.api.settings.values.watched_values import Target, WatchedValue

OBJECTS_MAX: Final = 5_000
"""A search that meets more objects ends, and the call then counts as reaching everything."""
CODES_MAX: Final = 1_024
"""The number of code objects whose operands are remembered."""
_GETTERS: Final = "getattr", "attrgetter", "methodcaller", "getmembers", "__dict__"
_ANY_ATTRIBUTE: Final = LOOKUPS.union(_GETTERS)
"""Code with one of these names can use any global of the modules that it has."""
_ANY_MODULE: Final = frozenset(
    {"import_module", "__import__", "modules", "pickle", "eval", "exec", SUBCLASSES}
    | {"resolve_name", "locate", "run_module", "run_path", "_getframe", "currentframe"}
)
"""Code with one of these names can use any module."""
_ATTRIBUTE_OPERATIONS: Final = "LOAD_ATTR", "LOAD_METHOD", "IMPORT_FROM"
_STORES: Final = "STORE_GLOBAL", "STORE_ATTR", "STORE_DEREF"
_ITEM_STORES: Final = "STORE_SUBSCR", "STORE_SLICE"
_ADDERS: Final = "setdefault", "append", "add", "update", "setattr"
_CONSTRUCTORS: Final = "__init__", "__post_init__", "__setstate__"
_IMPORT_NAME: Final = dis.opmap["IMPORT_NAME"]
_WRAPPERS: Final = ("grid.api.executor", "grid.api.session.", "grid.api.pool", "grid.api.as_is.")
"""The grid's objects from these modules wrap a user's function. Its others, such as a future, stand
for a value that we don't have.
"""


class Reach:
    """The objects that a call can use.

    The `roots` are its function, or else its arguments. In that case, `function` is the function's
    reach, because the code of either may use a module that only the other holds.

    Code that looks up a computed name, as with `getattr`, may use any global of its modules. With
    `is_strict`, it uses only those that it names.
    """

    def __init__(
        self, roots: Iterable[Any], function: Reach | None = None, is_strict: bool = False
    ) -> None:
        self._is_strict = is_strict
        self.sent: list[Any] = []
        """The data that is pickled with the call, and not found through a module. For a function,
        this omits the insides of the modules' values, for which workers usually use their own.
        """
        self._function = function
        self._captured: set[WatchedValue] = set()
        """The values of which the function holds a part."""
        self.is_unbounded = False
        """True if the call may reach any value."""
        self.uses_libraries = False
        """True if it uses an installed package, and so may reach more than was found."""
        self._assigned = {id(value.root): value for value in MODULES.imported.assigned()}
        """The values that were assigned to the modules' names after their imports, by id."""
        self.caches: list[Any] = []
        """The modules' functions with `functools.cache`. Call `variables` first."""
        self._later_imports: dict[str, set[str]] = {}
        self._globals: list[Target] = []
        """The names in the code of the modules' functions, each with its module."""
        self._classes: list[str] = []
        self._codes: list[types.CodeType] = []
        self._names = {"__getattr__"}
        self._namespaces: dict[int, dict[str, Any]] = {}
        """The globals of the job's modules that the code can refer to."""
        self._in_modules: list[Any] = []
        """The functions and classes that a worker finds in its modules."""
        self._values: dict[WatchedValue, None] = {}
        self._named_ids: set[int] = set()
        """The ids of the modules' globals that the code names."""
        self._seen: dict[int, Any] = {}
        self._search(list(roots), is_sent=True)

    @functools.cached_property
    def values(self) -> dict[WatchedValue, None]:
        """The values that the call can reach through the modules."""
        self._seen = {}
        function = self._function
        if function is not None and (self._in_modules or self._namespaces or len(self._names) > 1):
            self._values |= function.values
            self._names |= function._names
            self._namespaces |= function._namespaces
            self._seen = dict.fromkeys(function._named_ids)
        pending = self._in_modules
        while len(self._seen) <= OBJECTS_MAX:
            self._search(pending, is_sent=False)
            has_any_name = not (self._is_strict or _ANY_ATTRIBUTE.isdisjoint(self._names))
            named = [
                part
                for namespace in self._namespaces.values()
                for name, part in list(namespace.items())
                if name in self._names or (has_any_name and name[:2] != "__")
            ]
            pending = [part for part in _without_scalars(named) if id(part) not in self._seen]
            self._named_ids.update(map(id, pending))
            if not pending:
                break
        return self._values

    def variables(self) -> list[Target]:
        """Return the variables of modules and classes that the code names, or that it reaches.

        For arguments, those of their function are included.
        """
        reached = [value.target for value in self.values]
        owners = [*self._classes, *(each.get("__name__") for each in self._namespaces.values())]
        named = [(owner, name) for owner in owners for name in sorted(self._names)]
        of_function = self._function.variables() if self._function else []
        return [
            (owner, name)
            for owner, name in dict.fromkeys([*of_function, *self._globals, *named, *reached])
            if owner in MODULES.snapshots and name[:2] != "__"
            if name in vars(MODULES.snapshots[owner].holder)
        ]

    def later_imports(self) -> list[tuple[str, set[str]]]:
        """Return each module that the code imports and the caller lacks, with the code's names."""
        return [pair for each in self._finished() for pair in each._later_imports.items()]

    def has_lookups(self) -> bool:
        """Return True if a strict search may find less."""
        return any(map(self.names, _ANY_ATTRIBUTE))

    def names(self, name: str) -> bool:
        """Return True if the code has an attribute or a module's global of this name."""
        return any(name in each._names for each in self._finished())

    def compares(self) -> bool:
        """Return True if the code tests for equality, identity or membership."""
        codes = [code for each in self._finished() for code in each._codes]
        return any(
            _operands(code, "IS_OP", "CONTAINS_OP")
            or {"==", "!="} & {*_operands(code, "COMPARE_OP")}
            for code in codes
        )

    def holds(self, part: Any) -> bool:
        """Return True if the search has met this object."""
        return any(
            id(part) in each._seen or id(part) in map(id, each.sent) for each in self._finished()
        )

    def may_change(self, *names: str) -> bool:
        """Return True if the code may assign one of these names, or store an item in its value.

        Constructors don't count.
        """
        return any(not each._changed_names.isdisjoint(names) for each in self._finished())

    @functools.cached_property
    def _changed_names(self) -> set[str]:
        return {name for code in self._codes for name in _changed_by(code)}

    def _finished(self) -> list[Reach]:
        """Finish this search and that of the function, and return both."""
        reaches = [self._function, self] if self._function else [self]
        for reach in reaches:
            reach._values = reach.values
        return reaches

    def includes(self, value: WatchedValue) -> bool:
        """Return True if the call can reach a value."""
        return value in self.values or value in self._captured or self.is_unbounded

    def without_objects(self) -> Reach:
        """Finish the search, and drop its references to the script's objects. Return `self`."""
        self._values = self.values
        self.sent, self._in_modules, self._seen, self._assigned = [], [], {}, {}
        return self

    def _search(self, pending: list[Any], is_sent: bool) -> None:
        # `pending` grows during the loop.
        for part in pending:
            if id(part) in self._seen:
                continue
            self._seen[id(part)] = part
            if len(self._seen) > OBJECTS_MAX:
                self.is_unbounded = True
                return
            kind = type(part)
            if issubclass(kind, (type, types.FunctionType, types.ModuleType)):
                pending += _without_scalars(self._inside_code(part, is_sent))
            elif is_sent:
                self.sent.append(part)
                value = self._value_of(part) if self._function is None else None
                self._captured.update([value] if value else [])
                inside = self._inside_data(part) if value is None else _leads_from(value)
                pending += _without_scalars(inside)
            else:
                pending += _without_scalars(self._inside_value(part))

    def _inside_data(self, part: Any) -> list[Any]:
        module = str(type(part).__module__)
        is_foreign = module.startswith("grid.") and not module.startswith(_WRAPPERS)
        if is_foreign or hasattr(type(part), "__next__"):
            self.is_unbounded = True
            return []
        self._note_module(module)
        if type(part) is CACHE and getattr(part, "__module__", "") in MODULES.snapshots:
            self.caches.append(part)
        # A forward reference holds all globals of its module, but is sent with only a few.
        if type(part) is ForwardRef and module == "annotationlib":
            return [deferred.reduce_reference(part)[2]]
        return gc.get_referents(part)

    def _value_of(self, part: Any) -> WatchedValue | None:
        node = original(part)
        return node.value if node else self._assigned.get(id(part))

    def _inside_value(self, part: Any) -> list[Any]:
        value = self._value_of(part)
        if value is None or value.is_small():
            self._values |= {value: None} if value else {}
            return self._inside_data(part)
        if value in self._values:
            return []
        self._values[value] = None
        return _leads_from(value)

    def _inside_code(self, part: Any, is_sent: bool) -> list[Any]:
        """Return the objects that a module, class or function leads to."""
        is_module = issubclass(type(part), types.ModuleType)
        is_function = type(part) is types.FunctionType
        namespace = part.__globals__ if is_function else vars(part) if is_module else {}
        module = str(namespace.get("__name__") if is_function or is_module else part.__module__)
        if not is_user_code(module):
            self._note_module(module)
            # A library's decorator keeps the user's function in its closure.
            return [*(part.__closure__ or ())] if is_function else []
        if is_module:
            self._namespaces[id(namespace)] = namespace
            return []
        if is_sent and module != "__main__":
            self._in_modules.append(part)
            return [*(part.__closure__ or ())] if is_function else []
        if not is_function:
            self._classes.append(f"{module}:{part.__qualname__}")
            return [*vars(part).values(), *part.__bases__, type(part)]
        names = self._add_names(part.__code__, is_script=module == "__main__")
        self._globals += [(module, name) for name in sorted(names)]
        if module != "__main__" and not LOOKUPS.isdisjoint(names):
            self._namespaces[id(namespace)] = namespace
        elif not LOOKUPS.isdisjoint(names):
            names = {name for name in list(namespace) if name[:2] != "__"}
        own = part.__closure__, part.__defaults__, part.__kwdefaults__, vars(part)
        return [*own, *map(namespace.get, sorted(names))]

    def _add_names(self, code: types.CodeType, is_script: bool) -> set[str]:
        """Record the attributes and modules that a function names, and return all its names."""
        names: set[str] = set()
        for each in nested(code):
            names.update(each.co_names)
            self._codes.append(each)
            # Telling attributes from globals is slow. It matters only in the script, whose global
            # from `from config import OPTIONS` is a copy.
            attributes = _operands(each, *_ATTRIBUTE_OPERATIONS) if is_script else each.co_names
            self._names.update(attributes)
            # Each instruction has two bytes, of which the first is the operation.
            if _IMPORT_NAME in each.co_code[::2]:
                for module in _operands(each, "IMPORT_NAME"):
                    self._add_import(module, names)
                self.is_unbounded |= _has_relative_import(each)
        self._names |= names & _ANY_ATTRIBUTE
        self.is_unbounded |= not _ANY_MODULE.isdisjoint(names)
        return names

    def _add_import(self, name: str, names_in_code: set[str]) -> None:
        if name in sys.modules:
            for package in sys.modules.keys() & {top_package(name), name}:
                self._inside_code(sys.modules[package], is_sent=False)
            # `from package import module` may load code that the script has not imported.
            self.is_unbounded |= is_user_code(name) and "__path__" in vars(sys.modules[name])
        elif not _is_standard(top_package(name)):
            self.is_unbounded = True
            self._later_imports[name] = names_in_code

    def _note_module(self, module: str) -> None:
        package = top_package(module)
        is_known = package in sys.stdlib_module_names or package == "grid" or is_user_code(module)
        self.uses_libraries |= not is_known


def check_large_values(*reaches: Reach) -> None:
    """Look for changes to the large values that a call can reach."""
    for value in MODULES.imported.large:
        is_reached = any(reach.includes(value) for reach in reaches)
        value.check(is_reached, any(reach.uses_libraries for reach in reaches))


def _leads_from(value: WatchedValue) -> list[Any]:
    """Return the code and the other values that a value leads to, without reading all of it."""
    return [*value.code(), *(lender.root for lender in value.lenders())]


@functools.lru_cache(CODES_MAX)
def _operands(code: types.CodeType, *operations: str) -> list[str]:
    return [step.argval for step in dis.get_instructions(code) if step.opname in operations]


@functools.lru_cache(CODES_MAX)
def _changed_by(code: types.CodeType) -> set[str]:
    """Return the names that some code assigns, or that share a line with an item that it stores."""
    if code.co_name in _CONSTRUCTORS:
        return set()
    steps = [
        (step, step.positions and step.positions.lineno) for step in dis.get_instructions(code)
    ]
    storing = {
        line for step, line in steps if step.opname in _ITEM_STORES or step.argval in _ADDERS
    }
    changed = [step.argval for step, line in steps if step.opname in _STORES or line in storing]
    # From Python 3.13 on, one instruction may load two variables, and has a pair of names.
    changed += [name for operand in changed if type(operand) is tuple for name in operand]
    return {name for name in changed if type(name) is str}


@functools.lru_cache(CODES_MAX)
def _is_standard(package: str) -> bool:
    """Return True if an import would find a standard module, and no user's module of that name."""
    spec = PathFinder.find_spec(package)
    is_hidden = spec is not None and not str(spec.origin).startswith(os.path.dirname(os.__file__))
    return package in sys.stdlib_module_names and not is_hidden


@functools.lru_cache(CODES_MAX)
def _has_relative_import(code: types.CodeType) -> bool:
    steps = [step for step in dis.get_instructions(code) if step.opname != "EXTENDED_ARG"]
    # An import takes its level and the imported names from the two constants before it.
    levels = [steps[at - 2].argval for at, step in enumerate(steps) if step.opcode == _IMPORT_NAME]
    return any(levels)


def _without_scalars(parts: list[Any]) -> list[Any]:
    if SCALARS.issuperset(map(type, parts)):
        return []
    return [part for part in parts if type(part) not in SCALARS]
