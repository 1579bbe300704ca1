"""Warns about the script's changes to state in its own modules that tasks don't get.

`modules.py` sends what can be reached from the names in a module or a class. Two kinds of state
stay separate in each process:

- The private variables of functions: closures, defaults, attributes and a partial's arguments.
- The attributes of a library's object that can't be pickled, such as a client with a connection.

Sending these would break correct programs. For example, a decorator that runs a function only once
keeps a flag in its closure, and a worker that got the script's flag would never run the function.
But such a variable may also be a setting that tasks need, so the user is told if one changes.

This file is loaded during the import of the user's modules, so its own imports must be light.
"""

from __future__ import annotations

import contextlib
import opcode
import types
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final, TypeAlias

from grid.api.errors import tell
from grid.api.pickling.module_origin import is_user_code
from grid.api.settings import contents
from grid.api.settings.module_snapshot import (
    QUICK_BYTES_MAX,
    SCALARS,
    SENDING_BYTES_MAX,
    Snapshot,
    dump,
    is_constant,
)
from grid.api.settings.sources import functions_in
from grid.api.settings.tracked_values import checksum_of

_STORE_DEREF: Final = opcode.opmap["STORE_DEREF"]
_Getter: TypeAlias = Callable[[], Any]
_Variables: TypeAlias = Iterator[tuple[str, _Getter]]
"""The name of each variable, and a function that returns its value."""


class _Variable:
    """A watched variable, with a summary of the value that a worker is expected to have too."""

    def __init__(self, name: str, owner: str, get: _Getter) -> None:
        self.name = name
        self.owner = owner
        self.get = get
        size = checksum_of(get()).size
        self.is_large = size > QUICK_BYTES_MAX
        self._summarize: Callable[[Any], object] = checksum_of
        if size > SENDING_BYTES_MAX:
            self._summarize = id
        elif not self.is_large and dump(get()):
            self._summarize = dump
        self._summary = self._summarize(get())

    def has_changed(self) -> bool:
        return self._summarize(self.get()) != self._summary


class UnsentChanges:
    """Watches the variables of the job's own modules that are never sent."""

    def __init__(self) -> None:
        self._watched: list[_Variable] = []
        self._changed: list[_Variable] = []
        """The variables that the script has changed, and that have yet to be reported."""
        self._covered_ids: set[int] = set()
        """The functions that are watched already, and the objects that workers update in place."""

    def add(self, module: str, snapshots: list[Snapshot]) -> None:
        """Watch the variables of a module. `snapshots` are those of the module and its classes."""
        variables = []
        values = []
        for snapshot in snapshots:
            for references in snapshot.parts.values():
                if contents.is_updatable(part := references[0]()):
                    self._covered_ids.add(id(part))
                values += [child for _, child in contents.children(part)]
            for name, value in snapshot.values.items():
                if name[:2] != "__" and name not in snapshot.checksums:
                    values.append(value)
                    variables += [(name, *each) for each in self._variables_of(value)]
        for function in functions_in(values, module):
            variables += [(function.__qualname__, *each) for each in self._variables_of(function)]
        for owner, name, get in variables:
            parts = contents.parts_of(_object_behind(get()), is_constant).values()
            if self._covered_ids.isdisjoint(map(id, parts)):
                self._watched.append(_Variable(name, f"{module}.{owner}", get))

    def _variables_of(self, value: Any) -> _Variables:
        if id(value) in self._covered_ids:
            return
        self._covered_ids.add(id(value))
        if type(value) is types.FunctionType:
            if is_user_code(value.__globals__.get("__name__")):
                yield from _variables_of_function(value)
        elif type(value) is partial:
            yield from _mutable({**dict(enumerate(value.args)), **value.keywords})
        elif not is_constant(value) and contents.is_updatable(value):
            # A library's private attributes change in ordinary use.
            attributes = contents.attributes_of(value)
            for name, part in list(attributes.items()):
                if name[:1] != "_" and (type(part) in SCALARS or type(part) in (dict, list, set)):
                    yield f"attribute {name}", partial(attributes.get, name)

    def _take_changed(self, reads_large: bool = True) -> list[_Variable]:
        """Return the variables that have changed, and stop watching them."""
        changed = [
            variable
            for variable in self._watched
            if (reads_large or not variable.is_large) and variable.has_changed()
        ]
        if changed:
            self._watched = [variable for variable in self._watched if variable not in changed]
        return changed

    @contextlib.contextmanager
    def repeated_by_workers(self) -> Iterator[None]:
        """Accept the changes that the block makes. It is an import or a set-up."""
        self._changed += self._take_changed()
        try:
            yield
        finally:
            accepted = self._take_changed()
            self._watched += [_Variable(each.name, each.owner, each.get) for each in accepted]

    def report(self, reads_large: bool) -> None:
        """Warn once about each variable that the script has changed, unless it is a cache."""
        self._changed += self._take_changed(reads_large)
        while self._changed:
            from grid.api.pickling.fingerprint import is_cache_name

            variable = self._changed.pop(0)
            if not is_cache_name(variable.name):
                tell(
                    f"warning: tasks don't see the script's change to the {variable.name} of "
                    f"{variable.owner}. If they need it, make it in a function passed to grid.setup"
                )


def _variables_of_function(function: types.FunctionType) -> _Variables:
    code = function.__code__
    # The defaults belong to the last parameters.
    parameters = reversed(code.co_varnames[: code.co_argcount])
    defaults = dict(zip(parameters, reversed(function.__defaults__ or ()), strict=False))
    yield from _mutable(defaults | (function.__kwdefaults__ or {}))
    for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
        # A constant in a closure can change only through `nonlocal`. Each instruction has two
        # bytes, of which the first is the operation.
        if not is_constant(_cell_value(cell)) or _STORE_DEREF in code.co_code[::2]:
            yield f"variable {name}", partial(_cell_value, cell)
    for name in vars(function):
        if name[:2] != "__":
            yield f"attribute {name}", partial(vars(function).get, name)


def _mutable(arguments: dict[Any, Any]) -> _Variables:
    for name, value in arguments.items():
        if not is_constant(value):
            yield f"argument {name}", partial(arguments.get, name)


def _cell_value(cell: types.CellType) -> Any:
    try:
        return cell.cell_contents
    except ValueError:
        return None


def _object_behind(value: Any) -> Any:
    return value.__self__ if type(value) is types.MethodType else value
