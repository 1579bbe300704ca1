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

from grid.api.cache_names import is_cache_name
from grid.api.call_types import SCALARS
from grid.api.errors import tell
from grid.api.pickling.module_origin import is_user_code
from grid.api.settings import contents
from grid.api.settings.module_snapshot import (
    QUICK_BYTES_MAX,
    SENDING_BYTES_MAX,
    Snapshot,
    dump,
    is_constant,
)
from grid.api.settings.sources import functions_in
from grid.api.settings.tracked_values import checksum_of

WARNINGS_MAX: Final = 3
"""A process gives only this many warnings, because one decorator can cause many."""
QUICK_CHECKS_MAX: Final = 4
"""Each further submit of a function checks this many variables, which take turns."""
_STORE_DEREF: Final = opcode.opmap["STORE_DEREF"]
_Getter: TypeAlias = Callable[[], Any]
_Variables: TypeAlias = Iterator[tuple[str, Any, _Getter]]
"""The kind and the name of each variable, and a function that returns its value."""


class _Variable:
    """A watched variable, with a summary of the value that a worker is expected to have too."""

    def __init__(self, label: str, get: _Getter) -> None:
        self.label = label
        self.get = get

    def accept(self) -> None:
        """Take the present value for the one that a worker has."""
        size = checksum_of(self.get()).size
        self.is_large = size > QUICK_BYTES_MAX
        # A pickle is the fastest summary of a small value. For a huge one, only identity counts.
        self._summarize: Callable[[Any], object] = checksum_of
        if size > SENDING_BYTES_MAX:
            self._summarize = id
        elif not self.is_large and dump(self.get()):
            self._summarize = dump
        self._summary = self._summarize(self.get())

    def has_changed(self) -> bool:
        return self._summarize(self.get()) != self._summary


class UnsentChanges:
    """Watches the variables of the job's own modules that are never sent."""

    def __init__(self) -> None:
        self._watched: list[_Variable] = []
        self._changed: list[_Variable] = []
        """The variables that the script has changed, and that have yet to be reported."""
        self.covered: dict[int, _Variable] = {}
        """The variables that are not watched, by the id of their value. A name in a module also
        leads to that value or a part of it, so changes are sent under that name. If the script
        edits the value and rebinds the name, the edit is lost, and `modules.py` calls `uncover`.
        """
        self._warnings = 0
        self._covered_ids: set[int] = set()
        """The ids of the objects that need no further watching: those whose variables are listed
        already, and those whose changes `modules.py` sends, for workers to apply in place.
        """

    def add(self, module: str, snapshots: list[Snapshot]) -> None:
        """Watch the variables of a module. `snapshots` are those of the module and its classes."""
        # 1. Collect the `holders`, which are the (name, object) pairs that may have unsent
        # variables. `values` has the objects in which to search for functions.
        holders = []
        values = []
        for snapshot in snapshots:
            # `parts` covers each object within the values that are sent. The first reference
            # returns that object, and it is *updatable* if its whole state can be overwritten.
            for references in snapshot.parts.values():
                if contents.is_updatable(part := references[0]()):
                    self._covered_ids.add(id(part))
                values += [child for _, child in contents.children(part)]
            # A name without a checksum has a constant, a function, or an object that can't be read.
            for name, value in snapshot.values.items():
                if name[:2] != "__" and name not in snapshot.checksums:
                    values.append(value)
                    holders.append((name, value))
        holders += [
            (function.__name__, function)
            for function in functions_in(values, module)
            if not is_cache_name(function.__code__.co_qualname)
        ]
        # 2. Watch each variable of the holders, unless its value is or contains a covered object.
        found = [
            (holder_name, *each)
            for holder_name, holder in holders
            for each in self._variables_of(holder)
        ]
        for holder_name, kind, name, get in found:
            if is_cache_name(str(name)):
                continue
            variable = _Variable(f"{kind} {name!r} of {module}.{holder_name}", get)
            value = _object_behind(get())
            if self._covered_ids.isdisjoint(
                map(id, contents.parts_of(value, is_constant).values())
            ):
                variable.accept()
                self._watched.append(variable)
            else:
                self.covered[id(value)] = variable

    def _variables_of(self, value: Any) -> _Variables:
        """Yield the variables of a function, a partial or an object, unless it is covered."""
        if id(value) in self._covered_ids:
            return
        self._covered_ids.add(id(value))
        if type(value) is types.FunctionType:
            if is_user_code(value.__globals__.get("__name__")):
                yield from _variables_of_function(value)
        elif type(value) is partial:
            yield from _mutable({**dict(enumerate(value.args)), **value.keywords})
        elif _is_mutable(value) and contents.is_updatable(value):
            # Private attributes change in ordinary use, and so do the counters of a queue.
            attributes = {} if type(value).__module__ == "queue" else contents.attributes_of(value)
            for name, part in list(attributes.items()):
                if name[:1] != "_" and (type(part) in SCALARS or type(part) in (dict, list, set)):
                    yield "attribute", name, partial(attributes.get, name)

    def _take_changed(self, is_quick: bool = False) -> list[_Variable]:
        """Return the variables that have changed, and stop watching them."""
        due = self._watched
        if is_quick:
            self._watched = due[QUICK_CHECKS_MAX:] + due[:QUICK_CHECKS_MAX]
            due = [variable for variable in due[:QUICK_CHECKS_MAX] if not variable.is_large]
        changed = [variable for variable in due if variable.has_changed()]
        if changed:
            self._watched = [variable for variable in self._watched if variable not in changed]
        return changed

    @contextlib.contextmanager
    def repeated_by_workers(self) -> Iterator[None]:
        """Give no warning for the block's changes. The block is an import or a function passed to
        `grid.setup`, so each worker makes the same changes itself.
        """
        self._changed += self._take_changed()
        try:
            yield
        finally:
            for variable in filter(_Variable.has_changed, self._watched):
                variable.accept()

    def uncover(self, value: Any) -> None:
        """Report the variable that holds `value`, which has changed and is not sent."""
        self._changed.append(self.covered.pop(id(value)))

    def report(self, is_quick: bool) -> None:
        """Warn about the changed variables. A quick report checks only a few small ones."""
        if self._watched:
            self._changed += self._take_changed(is_quick)
        while self._changed and self._warnings < WARNINGS_MAX:
            variable = self._changed.pop(0)
            self._warnings += 1
            tell(
                f"warning: tasks don't see the script's change to the {variable.label}. "
                "If they need it, make it in a function passed to grid.setup"
            )


def _variables_of_function(function: types.FunctionType) -> _Variables:
    code = function.__code__
    # The defaults belong to the last parameters.
    parameters = reversed(code.co_varnames[: code.co_argcount])
    defaults = dict(zip(parameters, reversed(function.__defaults__ or ()), strict=False))
    yield from _mutable(defaults | (function.__kwdefaults__ or {}))
    for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
        # The compiler adds cells such as `__classdict__`, which holds a class's attributes.
        if name[:2] == "__":
            continue
        # A constant in a closure can change only through `nonlocal`. Each instruction has two
        # bytes, of which the first is the operation.
        if _is_mutable(_cell_value(cell)) or _STORE_DEREF in code.co_code[::2]:
            yield "variable", name, partial(_cell_value, cell)
    for name in vars(function):
        if name[:2] != "__":
            yield "attribute", name, partial(vars(function).get, name)


def _is_mutable(value: Any) -> bool:
    if type(value) in (tuple, frozenset):
        return not all(map(is_constant, value))
    return not is_constant(value)


def _mutable(arguments: dict[Any, Any]) -> _Variables:
    for name, value in arguments.items():
        if _is_mutable(value):
            yield "argument", name, partial(arguments.get, name)


def _cell_value(cell: types.CellType) -> Any:
    try:
        return cell.cell_contents
    except ValueError:
        return None


def _object_behind(value: Any) -> Any:
    return value.__self__ if type(value) is types.MethodType else value
