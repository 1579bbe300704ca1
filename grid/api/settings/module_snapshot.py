"""Takes a snapshot of a module and its classes, and finds out later what has changed in them.

A name that was rebound is detected by comparing identities, and a change in place by
`watched_values.py`.

This file is loaded during the import of the user's modules, so its own imports must be light.
"""

from __future__ import annotations

import sys
import types
from collections.abc import Callable
from functools import cache, partial
from operator import is_
from typing import Any, Final, NamedTuple, TypeAlias

from grid.api.call_types import SCALARS
from grid.api.pickling.module_origin import MADE_BY_IMPORTS, is_user_code
from grid.api.settings.values.object_graph import (
    CONSTANT,
    DEFINITION,
    ROLES,
    Graph,
    is_constant,
    needs_node,
    original,
)
from grid.api.settings.values.watched_values import (
    QUICK_BYTES_MAX,
    AssignedValue,
    Target,
    Version,
    WatchedValue,
)

# A `LazyImport` is the placeholder that `lazy import` binds. `peek` returns the object behind it,
# if that is already loaded.
if sys.version_info >= (3, 15):
    from grid.api.pickling.lazy_imports import LazyImport as LazyImport
    from grid.api.pickling.lazy_imports import peek as peek
else:
    LazyImport: Any = None

    def peek(value: Any) -> Any:
        return value


MISSING: Final = type("_Missing", (), {"__module__": "grid.api.settings.modules"})
"""The value that represents a deleted name. It is a class, so that it is pickled by name."""
NOT_REBOUND: Final = object()
_WRAPPERS: Final = frozenset({property, classmethod, staticmethod, partial, type(cache(len))})
_SNAPSHOT_BYTES: Final = 64
_ATTRIBUTE_BYTES: Final = 2
"""Comparing a snapshot and each of its attributes takes as long as reading this much of a value."""


class Change(NamedTuple):
    """The way in which one variable differs from its import."""

    bound: Any = NOT_REBOUND
    """The object that the name was rebound to, or `MISSING` if the name was deleted."""
    bound_state: Any = None
    """The `Graph` of that object if it is mutable, or its attributes' ids if it is a class."""
    version: Version | None = None
    """The changes in place to the value that the import gave it, even if it has another one now."""

    def is_same(self, other: Change | None) -> bool:
        return (
            other is not None
            and self.bound is other.bound
            and self.bound_state == other.bound_state
            and self.version is other.version
        )

    def is_large(self) -> bool:
        """Return True if the name was rebound to an object that is not small."""
        if type(self.bound_state) is Graph:
            return self.bound_state.size > QUICK_BYTES_MAX
        return type(self.bound) in (str, bytes) and len(self.bound) > QUICK_BYTES_MAX


Changes: TypeAlias = dict[Target, Change]


def graphs_of(change: Change) -> list[Graph]:
    """Return the graphs that have the changed originals and the new objects of a change."""
    graphs = [change.version.graph] if change.version else []
    return [*graphs, change.bound_state] if type(change.bound_state) is Graph else graphs


def are_same(changes: Changes, others: Changes) -> bool:
    return len(changes) == len(others) and all(
        change.is_same(others.get(target)) for target, change in changes.items()
    )


class ModuleSnapshot:
    """A snapshot of the attributes of a module or of one of its classes.

    An *owner* is a name such as "config" or "config:Model", and its *holder* is the module or class
    itself. A `Target` is the pair (owner, attribute's name).
    """

    def __init__(self, owner: str, holder: Any) -> None:
        self.owner = owner
        self.holder = holder
        self.values = dict(vars(holder))
        self.bases = {"__bases__": holder.__bases__} if isinstance(holder, type) else {}
        """A class's bases, which `vars` omits. A reload may leave a caller with old ones."""
        self.watched: dict[str, WatchedValue] = {}
        """The values that the import has left, by name. Some belong to other variables."""
        self.own: list[WatchedValue] = []
        """Those of them that were first found here, and that can change."""
        self.assigned: dict[str, AssignedValue] = {}
        """The mutable values among the `rebound` ones."""
        self._rebound: dict[str, Any] = {}
        self._compared: list[Any] | None = list(self.values.values())
        """The attributes' values at the time when `_rebound` was computed."""
        self.classes: dict[str, Any] = {}
        """The attributes that are classes, by name."""
        self.modules: list[types.ModuleType] = []
        self.callables: dict[str, Any] = {}
        """The attributes that may be or wrap functions with variables of their own, by name."""
        # This loop is written for speed, because a large package has tens of thousands of names.
        for name, value in self.values.items():
            kind = type(value)
            if kind is types.FunctionType:
                defaults = value.__defaults__
                has_mutable_default = defaults and not SCALARS.issuperset(map(type, defaults))
                if has_mutable_default or value.__closure__ or value.__kwdefaults__ or vars(value):
                    self.callables[name] = value
            elif (role := ROLES[kind]) is DEFINITION:
                self.classes[name] = value
            elif role is not CONSTANT and name[:2] != "__" and needs_node(value):
                self.watch(name, value)
            elif kind in _WRAPPERS:
                self.callables[name] = value
            elif kind is types.ModuleType:
                self.modules.append(value)

    def watch(self, name: str, root: Any) -> None:
        """Make the objects in an attribute's value originals."""
        node = original(root)
        if node is not None and node.value.root is root:
            self.watched[name] = node.value
            node.value.names.append((self.owner, name))
            return
        value = self.watched[name] = WatchedValue((self.owner, name), root)
        value.register()
        if value.baseline.watched or not value.is_small():
            self.own.append(value)

    def discard(self) -> None:
        """Undo `watch` for all attributes, because the module is about to get a new snapshot."""
        for name, value in self.watched.items():
            value.names.remove((self.owner, name))
            if value.target == (self.owner, name):
                value.unregister()

    def original(self, name: str) -> Any:
        """Return the object that an attribute held at the snapshot, or `MISSING`."""
        return self.bases.get(name) or self.values.get(name, MISSING)

    def read(self, name: str) -> Any:
        """Return the object that an attribute holds now, or `MISSING`."""
        return self.holder.__bases__ if name in self.bases else vars(self.holder).get(name, MISSING)

    def write(self, name: str, value: Any) -> None:
        """Assign an attribute, or delete it if `value` is `MISSING`."""
        if value is self.read(name):
            return
        if value is MISSING:
            delattr(self.holder, name)
        else:
            setattr(self.holder, name, value)

    def add_dropped(self, names: list[str]) -> None:
        """Have those of these names reported as deleted that a reload has dropped."""
        self.values = dict.fromkeys(names) | self.values
        self._compared = None

    def rebound(self) -> dict[str, Any]:
        """Return the attributes that were added, rebound or deleted since the snapshot.

        Submodules are left out, because importing a submodule adds it to its package. The first
        use of a lazy import is no change either.
        """
        attributes = vars(self.holder)
        compared = self._compared
        if (
            compared is not None
            and len(attributes) == len(compared)
            and all(map(is_, attributes.values(), compared))
        ):
            return self._rebound
        attributes = dict(attributes)
        rebound = dict.fromkeys([name for name in self.values if name not in attributes], MISSING)
        for name, value in attributes.items():
            old = self.values.get(name, MISSING)
            if (
                old is not value
                and peek(old) is not peek(value)
                and name[:2] != "__"
                and sys.modules.get(f"{self.holder.__name__}.{name}", MISSING) is not value
            ):
                rebound[name] = value
        self.assigned = {
            name: self._assigned_value(name, value)
            for name, value in rebound.items()
            if issubclass(type(value), types.FunctionType) or not is_constant(value)
        }
        self._rebound = rebound
        self._compared = list(attributes.values())
        return rebound

    def _assigned_value(self, name: str, root: Any) -> AssignedValue:
        known = self.assigned.get(name)
        return known if known and known.root is root else AssignedValue((self.owner, name), root)

    def add_changes(self, changes: Changes, on_large: Callable[[WatchedValue], object]) -> None:
        """Add the changes to these attributes to `changes`.

        A large value is not read here, but is passed to `on_large`. Its last refresh counts.
        """
        rebound = self.rebound()
        for value in (*self.own, *self.assigned.values()) if self.assigned else self.own:
            if value.is_small():
                value.refresh()
            if not value.is_small():
                on_large(value)
            if value.version is not None:
                changes[value.target] = Change(version=value.version)
        for name, bound in rebound.items():
            state: Graph | list[int] | None = None
            if name in self.assigned:
                state = self.assigned[name].baseline
            elif issubclass(type(bound), type):
                state = [id(part) for key, part in list(vars(bound).items()) if key[:2] != "__"]
            version = changes.get((self.owner, name), Change()).version
            changes[self.owner, name] = Change(bound, state, version)

    def cost(self) -> int:
        """Return the number of bytes that `add_changes` counts as reading."""
        values = (*self.own, *self.assigned.values())
        small_bytes = sum(value.size for value in values if value.is_small())
        return _SNAPSHOT_BYTES + _ATTRIBUTE_BYTES * len(self.values) + small_bytes


def take_snapshots(module: types.ModuleType) -> list[ModuleSnapshot]:
    """Return a snapshot of a module, followed by those of the classes that it defines."""
    snapshots = [ModuleSnapshot(module.__name__, module)]
    for snapshot in snapshots:
        prefix = "" if snapshot.holder is module else f"{snapshot.holder.__qualname__}."
        for name, kind in snapshot.classes.items():
            is_local = kind.__module__ == module.__name__
            is_named = kind.__qualname__ == prefix + name
            # A class may refer to any other class, but only a nested one belongs to it.
            if is_local and (is_named or not prefix):
                snapshots.append(ModuleSnapshot(f"{snapshot.owner}:{name}", kind))
            # Pickle can't find such a class by its name, but it can be found as an original.
            if not prefix and ((is_local and not is_named) or "<" in kind.__qualname__):
                snapshot.watch(name, kind)
                if snapshot.watched[name].target == (snapshot.owner, name):
                    MADE_BY_IMPORTS[f"{snapshot.owner}:{name}"] = kind
        for kind in _anonymous_classes(snapshot, module):
            owner = f"{module.__name__}:{kind.__qualname__}"
            if all(each.holder is not kind for each in snapshots):
                namesakes = sum(each.owner.partition("#")[0] == owner for each in snapshots)
                snapshots.append(
                    ModuleSnapshot(f"{owner}#{namesakes}" if namesakes else owner, kind)
                )
                MADE_BY_IMPORTS[snapshots[-1].owner] = kind
    return snapshots


def _anonymous_classes(snapshot: ModuleSnapshot, module: types.ModuleType) -> list[type]:
    """Return the user's classes that were first found inside a snapshot's values, and that have no
    name in a module. A function has made them during the import.
    """
    return [
        kind
        for value in snapshot.own
        for kind in value.baseline.code.values()
        if issubclass(type(kind), type)
        and kind.__name__ not in vars(sys.modules.get(kind.__module__, module))
        and ("<" in kind.__qualname__ or "." not in kind.__qualname__)
        and is_user_code(kind.__module__)
        and getattr(original(kind), "value", None) is value
    ]
