"""Sends the classes that an installed module has added to itself for the script's subclasses.

A metaclass or an `__init_subclass__` may make a companion for each subclass, such as `UserRow` for
`User`, and store it in its own module. Pickles refer to that class by name, but a worker's import
doesn't make it. A function therefore brings a copy, which the worker binds to that name.

The hook runs again if the worker builds its copy of `User`. A companion that it makes then stays,
because the library may have registered it elsewhere too. But `User` had no attributes yet, so that
companion gets the plain data of the script's.

`grid.api.settings.modules` covers the user's own modules.
"""

from __future__ import annotations

import contextlib
import importlib
import pickle
import sys
from typing import Any

from grid.api.call_types import DICTS, SCALARS
from grid.api.module_lookup import if_imported
from grid.api.pickling import classes
from grid.api.pickling.module_origin import SIZES_AT_IMPORT, is_installed
from grid.api.pickling.pickler import CloudPickler, cloud_dumps


class AddedClasses:
    """Implements `grid.api.session.process_state.Aspect`. A state is a list of (module, pickle)."""

    name = "added classes"

    def __init__(self) -> None:
        self._sizes: list[tuple[dict[str, Any], int]] = []
        """The globals of each module with a hook, and their number at the last `capture`."""
        self._received: dict[tuple[str, str], type] = {}
        """The caller's companions, by module and name."""
        classes.after_creation.append(self._complete)

    def capture(self) -> list[tuple[str, bytes]] | None:
        state = []
        self._sizes = []
        for module, subclasses in _subclasses_by_module().items():
            namespace = vars(sys.modules[module])
            self._sizes.append((namespace, len(namespace)))
            for name, value in [*namespace.items()][SIZES_AT_IMPORT[module] :]:
                is_modules_class = issubclass(type(value), type) and value.__module__ == module
                if is_modules_class and any(_belong_together(value, each) for each in subclasses):
                    # A class that can't be copied is left to the hook in the worker.
                    with contextlib.suppress(Exception):
                        state.append((module, _dump(name, value)))
        return state or None

    def changed(self, state: Any) -> bool:
        return bool(self._sizes) and any(len(names) != size for names, size in self._sizes)

    def enter(self, state: list[tuple[str, bytes]] | None) -> None:
        for module, data in state or ():
            # Most tasks don't need the class, and the others report that it is missing.
            with contextlib.suppress(Exception):
                name, class_ = pickle.loads(data)
                vars(importlib.import_module(module)).setdefault(name, class_)
                self._received[module, name] = class_
        self._complete()

    def _complete(self) -> None:
        """Give the caller's plain data to the companions that hooks have made in this process."""
        for (module, name), received in self._received.items():
            made = if_imported(module, name, received)
            for key, value in vars(received).items() if made is not received else ():
                if key[:2] != "__" and _is_plain(value):
                    with contextlib.suppress(Exception):
                        setattr(made, key, value)


def _subclasses_by_module() -> dict[str, list[type]]:
    """Return the script's global classes, by each installed module that has a hook for them."""
    by_module: dict[str, list[type]] = {}
    for value in [*vars(sys.modules["__main__"]).values()]:
        if issubclass(type(value), type) and value.__module__ == "__main__":
            bases = [base for base in value.__mro__ if "__init_subclass__" in vars(base)]
            for module in [str(owner.__module__) for owner in (*type(value).__mro__, *bases)]:
                is_candidate = module in SIZES_AT_IMPORT and module not in sys.stdlib_module_names
                path = if_imported(module, "__file__")
                if is_candidate and is_installed(path or ""):
                    by_module.setdefault(module, []).append(value)
    return by_module


def _belong_together(added: type, subclass: type) -> bool:
    """Return True if a class has the subclass's name in its own, or one refers to the other."""
    return (
        subclass.__name__.lower() in added.__name__.lower()
        or id(subclass) in map(id, (*added.__mro__, *vars(added).values()))
        or id(added) in map(id, vars(subclass).values())
    )


def _dump(name: str, class_: type) -> bytes:
    """Return a pickle of (`name`, `class_`) that holds the class by value."""

    class Pickler(CloudPickler):
        def is_importable(self, definition: Any) -> bool:
            is_added = issubclass(type(definition), type) and _is_added(definition)
            return not is_added and super().is_importable(definition)

    def _is_added(other: type) -> bool:
        names = [*vars(sys.modules[class_.__module__])][SIZES_AT_IMPORT[class_.__module__] :]
        return other is class_ or (
            other.__module__ == class_.__module__ and other.__name__ in names
        )

    return cloud_dumps((name, class_), Pickler)


def _is_plain(value: Any) -> bool:
    """Return True for a scalar, and for a built-in container of scalars."""
    parts = [*value, *value.values()] if type(value) in DICTS else value
    is_container = type(value) in (*DICTS, list, tuple, set, frozenset)
    return SCALARS.issuperset(map(type, parts if is_container else [value]))


ADDED_CLASSES = AddedClasses()
