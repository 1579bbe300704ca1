"""Warns about the script's changes to state in its own modules that tasks don't get.

`modules.py` sends what can be reached from the names in a module or a class. Two kinds of state
stay separate in each process:

- The private variables of functions: closures, defaults, attributes and a partial's arguments.
- The attributes of a library's object that can't be pickled, such as a client with a connection.

Sending these would break correct programs. For example, a decorator that runs a function only once
keeps a flag in its closure, and a worker that got the script's flag would never run the function.
But such a variable may also be a setting that tasks need, so the user is told if one changes.
A call fails if it reads the changed variable, and has no code that could change it too.

This file also counts how often each `functools.cache` is cleared, so that workers can do the same.

This file is loaded during the import of the user's modules, so its own imports must be light.
"""

from __future__ import annotations

import contextlib
import gc
import opcode
import types
from collections.abc import Callable, Iterable, Iterator
from enum import Enum, EnumType
from functools import lru_cache, partial
from itertools import repeat
from operator import is_
from typing import Any, Final, TypeAlias

from grid.api.cache_names import is_cache_name
from grid.api.call_types import FROZENDICT, SCALARS
from grid.api.errors import tell
from grid.api.pickling.module_origin import is_user_code
from grid.api.settings import contents
from grid.api.settings.advice import use_setup
from grid.api.settings.module_snapshot import ModuleSnapshot
from grid.api.settings.values.object_graph import (
    IMMUTABLE,
    OPAQUE,
    PLAIN,
    ROLES,
    Graph,
    Node,
    is_constant,
)
from grid.api.settings.values.watched_values import QUICK_BYTES_MAX, Target, module_of

WARNINGS_MAX: Final = 3
"""A process gives only this many warnings, because one decorator can cause many."""
QUICK_CHECKS_MAX: Final = 4
"""Each further submit of a function checks this many holders, which take turns."""
HOLDER_BYTES_MAX: Final = 4 << 20
"""If a holder's values are larger, only a new assignment to one of them counts as a change."""
_MUTABLE_ROLES: Final = PLAIN, OPAQUE, IMMUTABLE
"""An immutable object, such as a tuple, may hold mutable ones."""
_CACHE: Final = type(lru_cache(len))
_DESCRIPTORS: Final = frozenset({property, classmethod, staticmethod, types.MethodType})
_NAMESPACES: Final = type, types.ModuleType
NAMES_MAX: Final = 1_024
_STORE_DEREF: Final = opcode.opmap["STORE_DEREF"]
_Variables: TypeAlias = dict[Any, Any]
"""The values of variables. The key of an attribute is its name, and any other is (kind, name)."""


class WatchedCache:
    """A function with `functools.cache`, whose `cache_clear` counts its calls."""

    def __init__(self, cache: Any) -> None:
        self._cache = cache
        self._calls = calls = [0]

        def cache_clear() -> None:
            calls[0] += 1
            type(cache).cache_clear(cache)

        cache.cache_clear = cache_clear

    @property
    def clears(self) -> int:
        return self._calls[0]

    def clear(self) -> None:
        self._cache.cache_clear()

    def is_empty(self) -> bool:
        return not self._cache.cache_info().currsize


class _Holder:
    """A function or object in a module, with the variables that a worker is expected to have."""

    def __init__(self, module: str, name: str, holder: Any, variables: _Variables) -> None:
        self.module = module
        self.name = name
        self._holder = holder
        self._accept(variables)

    def _accept(self, variables: _Variables) -> None:
        self._variables = variables
        self._mutable = [
            key
            for key, value in variables.items()
            if ROLES[type(value)] in _MUTABLE_ROLES and _is_setting(key)
        ]
        self._graph = Graph([tuple([variables[key] for key in self._mutable])])
        self.size = self._graph.size
        self._lenders = {
            node: node.value.state() for node in self._graph.borrowed if not self._is_sent(node)
        }

    def share_received(
        self, snapshot: ModuleSnapshot, is_received: Callable[[Target, Any], bool]
    ) -> None:
        """Have a snapshot watch each variable that `is_received`, under a name such as "f.rate"."""
        for key in self._mutable:
            name = f"{self.name}.{_kind_and_name(key)[1]}"
            if name not in snapshot.watched and is_received(
                (self.module, name), self._variables[key]
            ):
                snapshot.watch(name, self._variables[key])
                self._accept(self._variables)

    def _is_sent(self, node: Node) -> bool:
        """Return True if changes to an original also reach this holder in a worker."""
        if node.value.is_received and module_of(node.value.target[0]) != self.module:
            return False
        return not node.is_watched() or contents.is_updatable(node.get())

    def is_needed(self, key: Any, reach: Any) -> bool:
        """Return True if a call reads one of the variables, and can't change it itself."""
        kind, name = _kind_and_name(key)
        used = self._holder
        # Another function may share the variable with the one that assigns it.
        if kind == "variable":
            used = used.__closure__[used.__code__.co_freevars.index(name)]
        is_named = kind != "attribute" or reach.names(name)
        # A library may change its objects' attributes in ordinary use.
        is_users = type(used) in (types.FunctionType, types.CellType) or isinstance(used, Enum)
        return is_users and is_named and reach.holds(used) and not reach.may_change(name)

    def take_changes(self) -> list[Any]:
        """Return the keys of the variables that have changed since the last call."""
        variables = _variables_of(self._holder)
        old = self._variables
        is_same = len(variables) == len(old) and all(map(is_, variables.values(), old.values()))
        changed = [] if is_same else [key for key in old if _differ(variables.get(key), old[key])]
        watched = self._graph.watched if self.size <= HOLDER_BYTES_MAX else ()
        edited = {node for node in watched if not node.is_current()}
        edited |= {node for node, state in self._lenders.items() if node.value.state() is not state}
        if edited:
            roots = zip(self._mutable, self._graph.nodes[0].contents, strict=True)
            changed += [key for key, root in roots if _leads_to(root, edited)]
        changed = [key for key in changed if _is_setting(key)]
        if changed or edited:
            self._accept({key: variables.get(key) for key in self._variables})
        return changed


def _kind_and_name(key: Any) -> tuple[str, Any]:
    return key if type(key) is tuple else ("attribute", key)


@lru_cache(NAMES_MAX)
def _is_setting(key: Any) -> bool:
    """Return False for a variable that is a cache, or that Python or a decorator has added."""
    name = str(_kind_and_name(key)[1])
    return name[:2] != "__" and not is_cache_name(name)


def _differ(value: Any, old: Any) -> bool:
    is_scalar = type(value) in SCALARS and type(value) is type(old)
    return value is not old and not (is_scalar and value == old)


def _leads_to(root: Any, targets: set[Node]) -> bool:
    pending = [root] if type(root) is Node else []
    seen = set(pending)
    for node in pending:
        children = [child for child in node.children() if child not in seen]
        seen.update(children)
        pending += children
    return not seen.isdisjoint(targets)


class UnsentChanges:
    """Watches the variables of the job's own modules that are never sent."""

    def __init__(self) -> None:
        self._by_module: dict[str, list[_Holder]] = {}
        self._holders: list[_Holder] = []
        self._turn = 0
        self._changed: dict[tuple[_Holder, Any], str] = {}
        """The message for each variable that the script has changed, by its holder and key."""
        self._reported: set[str] = set()
        self.caches: dict[Target, WatchedCache] = {}
        self._listed_ids: set[int] = set()
        """The ids of the objects that were examined already."""

    def add(
        self,
        module: str,
        snapshots: list[ModuleSnapshot],
        is_received: Callable[[Target, Any], bool],
    ) -> None:
        """Watch the variables of a module. `snapshots` are those of the module and its classes.

        A variable that `is_received` is added to the module's snapshot, so its changes are sent.
        """
        # `candidates` has each object that may have such variables or lead to some, with its name.
        candidates: list[tuple[str, Any]] = []
        for snapshot in snapshots:
            candidates += snapshot.callables.items()
            if isinstance(snapshot.holder, EnumType):
                candidates += snapshot.holder.__members__.items()
            for name, value in snapshot.watched.items():
                if value.target[0] != snapshot.owner:
                    continue
                if callable(value.root) or not (value.baseline.watched or value.baseline.borrowed):
                    candidates.append((name, value.root))
                if value.baseline.code:
                    candidates += zip(repeat(""), value.baseline.code.values())
        holders = self._by_module[module] = []
        # The list grows during the loop, because a decorator holds the original function.
        for name, candidate in candidates:
            kind = type(candidate)
            if kind is types.FunctionType:
                wrappers = candidate.__closure__ or ()
                if not (
                    wrappers
                    or candidate.__defaults__
                    or candidate.__kwdefaults__
                    or vars(candidate)
                ):
                    continue
            elif issubclass(kind, _NAMESPACES):
                continue
            else:
                wrappers = (candidate,)
            if id(candidate) in self._listed_ids:
                continue
            self._listed_ids.add(id(candidate))
            if (
                kind is _CACHE
                and "<" not in getattr(candidate, "__qualname__", "<")
                and is_user_code(candidate.__module__)
            ):
                self.caches[candidate.__module__, candidate.__qualname__] = WatchedCache(candidate)
            if kind not in _DESCRIPTORS and (variables := _variables_of(candidate)):
                own_name = candidate.__name__ if kind is types.FunctionType else kind.__name__
                holder = _Holder(module, name or own_name, candidate, variables)
                holder.share_received(snapshots[0], is_received)
                holders.append(holder)
            # `gc.get_referents` looks inside without running the user's code.
            for part in gc.get_referents(*wrappers):
                if callable(part):
                    candidates.append(("", part))
        self._holders += holders

    def cost(self, module: str) -> int:
        """Return the number of bytes that `compare` reads."""
        return sum(min(each.size, QUICK_BYTES_MAX) for each in self._by_module.get(module, ()))

    def compare(self, module: str, is_by_script: bool) -> None:
        """Look for changes to a module's small variables. Only the script's get a warning."""
        holders = self._by_module.get(module, ())
        self._compare([each for each in holders if each.size <= QUICK_BYTES_MAX], is_by_script)

    def _compare(self, holders: Iterable[_Holder], is_by_script: bool) -> None:
        for holder in holders:
            for key in holder.take_changes():
                kind, name = _kind_and_name(key)
                # A later function for `grid.setup` gives each process the same value again.
                self._changed.pop((holder, key), None)
                if is_by_script:
                    self._changed[holder, key] = (
                        f"tasks don't see the script's change to the {kind} {name!r} of "
                        f"{holder.module}.{holder.name}. {use_setup('If they need it, make it')}"
                    )

    @contextlib.contextmanager
    def repeated_by_workers(self) -> Iterator[None]:
        """Give no warning for the block's changes. The block is a function passed to `grid.setup`,
        so each worker makes the same changes itself.
        """
        self._compare(self._holders, is_by_script=True)
        try:
            yield
        finally:
            self._compare(self._holders, is_by_script=False)

    def report(self, is_quick: bool) -> bool:
        """Warn about the changed variables, and return True if there is a new one among them.

        A quick report checks only a few small ones.
        """
        due = self._holders
        if is_quick:
            start = self._turn if self._turn < len(due) else 0
            self._turn = start + QUICK_CHECKS_MAX
            due = [each for each in due[start : self._turn] if each.size <= QUICK_BYTES_MAX]
        self._compare(due, is_by_script=True)
        new = [text for text in self._changed.values() if text not in self._reported]
        for text in new:
            if len(self._reported) < WARNINGS_MAX:
                tell(f"warning: {text}")
            self._reported.add(text)
        return bool(new)

    def needed_by(self, reach: Any) -> list[str]:
        """Return the messages for the changed variables that a call with this `Reach` needs."""
        return [
            text for (holder, key), text in self._changed.items() if holder.is_needed(key, reach)
        ]


def _variables_of(holder: Any) -> _Variables:
    """Return the unsent variables of a function, a partial or a library's object."""
    if type(holder) is types.FunctionType:
        return _variables_of_function(holder)
    if type(holder) is partial:
        return _mutable([*enumerate(holder.args), *holder.keywords.items()])
    kind = type(holder)
    if issubclass(kind, Enum):
        return {
            name: part for name, part in vars(holder).items() if name[0] != "_" or _is_mutable(part)
        }
    # Private attributes change in ordinary use, and so do the counters of a queue.
    if ROLES[kind] is not OPAQUE or not contents.is_plain_class(kind) or kind.__module__ == "queue":
        return {}
    attributes = contents.attributes_of(holder)
    return {
        name: part
        for name, part in list(attributes.items())
        if name[:1] != "_" and (type(part) in SCALARS or type(part) in (dict, list, set))
    }


def _variables_of_function(function: types.FunctionType) -> _Variables:
    defaults = function.__defaults__ or ()
    has_only_constants = SCALARS.issuperset(map(type, defaults))
    attributes = vars(function)
    code = function.__code__
    has_cells = code.co_freevars not in ((), ("__class__",))
    if has_only_constants and not (has_cells or function.__kwdefaults__ or attributes):
        return {}
    if not is_user_code(function.__globals__.get("__name__")) or is_cache_name(code.co_qualname):
        return {}
    arguments = list(function.__kwdefaults__.items()) if function.__kwdefaults__ else []
    if not has_only_constants:
        # The defaults belong to the last parameters.
        parameters = reversed(code.co_varnames[: code.co_argcount])
        arguments += zip(parameters, reversed(defaults), strict=False)
    variables = _mutable(arguments) if arguments else {}
    # Each instruction has two bytes, of which the first is the operation.
    assigns_cells = has_cells and _STORE_DEREF in code.co_code[::2]
    for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
        # The compiler adds cells such as `__classdict__`, which holds a class's attributes. A
        # constant in a closure can change only through `nonlocal`.
        value = _cell_value(cell)
        if name[:2] != "__" and (assigns_cells or _is_mutable(value)):
            variables["variable", name] = value
    return variables | attributes


def _is_mutable(value: Any) -> bool:
    if type(value) in (tuple, frozenset):
        return not all(map(is_constant, value))
    if type(value) is FROZENDICT:
        return any(map(_is_mutable, value.items()))
    return type(value) not in SCALARS and not is_constant(value)


def _mutable(arguments: list[tuple[Any, Any]]) -> _Variables:
    return {("argument", name): value for name, value in arguments if _is_mutable(value)}


def _cell_value(cell: types.CellType) -> Any:
    try:
        return cell.cell_contents
    except ValueError:
        return None
