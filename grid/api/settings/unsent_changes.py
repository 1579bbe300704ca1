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
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any, Final, TypeAlias

from grid.api.cache_names import is_cache_name
from grid.api.call_types import SCALARS
from grid.api.errors import tell
from grid.api.pickling.module_origin import is_user_code
from grid.api.settings import contents
from grid.api.settings.module_snapshot import Snapshot
from grid.api.settings.object_graph import OPAQUE, Graph, Node, is_constant, original
from grid.api.settings.sources import functions_in
from grid.api.settings.watched_values import QUICK_BYTES_MAX, module_of

WARNINGS_MAX: Final = 3
"""A process gives only this many warnings, because one decorator can cause many."""
QUICK_CHECKS_MAX: Final = 4
"""Each further submit of a function checks this many variables, which take turns."""
VARIABLE_BYTES_MAX: Final = 4 << 20
"""For a larger value, only a new assignment to the variable counts as a change."""
_STORE_DEREF: Final = opcode.opmap["STORE_DEREF"]
_Getter: TypeAlias = Callable[[], Any]
_Variables: TypeAlias = Iterator[tuple[str, Any, _Getter]]
"""The kind and the name of each variable, and a function that returns its value."""


class _Variable:
    """A watched variable of a module, with the value that a worker is expected to have too."""

    def __init__(self, module: str, label: str, get: _Getter) -> None:
        self.module = module
        self.label = label
        self.get = get
        self.is_reported = False
        self.accept()

    def accept(self) -> None:
        """Take the present value for the one that a worker has."""
        self._value = self.get()
        graph = Graph([(self._value,)])
        self.size = graph.size
        self._nodes = graph.watched if graph.size <= VARIABLE_BYTES_MAX else []
        self._lenders = {
            node.value: node.value.state() for node in graph.borrowed if not self._is_sent(node)
        }

    def _is_sent(self, node: Node) -> bool:
        """Return True if changes to an original also reach this variable in a worker."""
        if node.value.is_received and module_of(node.value.target[0]) != self.module:
            return False
        return not node.is_watched() or contents.is_updatable(node.get())

    def has_changed(self) -> bool:
        value = self.get()
        is_scalar = type(value) in SCALARS and type(value) is type(self._value)
        if value is not self._value and not (is_scalar and value == self._value):
            return True
        has_lender_changed = any(each.state() is not old for each, old in self._lenders.items())
        return has_lender_changed or not all(map(Node.is_current, self._nodes))


class UnsentChanges:
    """Watches the variables of the job's own modules that are never sent."""

    def __init__(self) -> None:
        self._by_module: dict[str, list[_Variable]] = {}
        self._watched: list[_Variable] = []
        self._turn = 0
        self._changed: list[_Variable] = []
        """The variables that the script has changed, and that have yet to be reported."""
        self._warnings = 0
        self._listed_ids: set[int] = set()
        """The ids of the objects whose variables are listed already."""

    def add(self, module: str, snapshots: list[Snapshot]) -> None:
        """Watch the variables of a module. `snapshots` are those of the module and its classes."""
        # 1. Collect the `holders`, which are the (name, object) pairs that may have unsent
        # variables. `values` has the objects in which to search for functions.
        holders: list[tuple[str, Any]] = []
        values = []
        for snapshot in snapshots:
            for name, value in snapshot.values.items():
                if type(value) is partial or (
                    type(value) is types.FunctionType and _may_have_variables(value)
                ):
                    holders.append((name, value))
            for name, watched in snapshot.watched.items():
                node = original(watched.root)
                if node and node.role is OPAQUE and not node.is_watched():
                    holders.append((name, watched.root))
                if watched.target == (snapshot.owner, name):
                    values += watched.code()
        values += snapshots[0].values.values()
        holders += [
            (function.__name__, function)
            for function in functions_in(values, module)
            if _may_have_variables(function) and not is_cache_name(function.__code__.co_qualname)
        ]
        # 2. Watch each variable of the holders.
        variables = [
            _Variable(module, f"{kind} {name!r} of {module}.{holder_name}", get)
            for holder_name, holder in holders
            for kind, name, get in self._variables_of(holder)
            if not is_cache_name(str(name))
        ]
        self._by_module[module] = variables
        self._watched += variables

    def _variables_of(self, value: Any) -> _Variables:
        """Yield the variables of a function, a partial or an object, unless they are listed."""
        if id(value) in self._listed_ids:
            return
        self._listed_ids.add(id(value))
        if type(value) is types.FunctionType:
            if is_user_code(value.__globals__.get("__name__")):
                yield from _variables_of_function(value)
        elif type(value) is partial:
            yield from _mutable({**dict(enumerate(value.args)), **value.keywords})
        elif contents.is_plain_class(type(value)):
            # Private attributes change in ordinary use, and so do the counters of a queue.
            attributes = {} if type(value).__module__ == "queue" else contents.attributes_of(value)
            for name, part in list(attributes.items()):
                if name[:1] != "_" and (type(part) in SCALARS or type(part) in (dict, list, set)):
                    yield "attribute", name, partial(attributes.get, name)

    def cost(self, module: str) -> int:
        """Return the number of bytes that `compare` reads."""
        return sum(min(each.size, QUICK_BYTES_MAX) for each in self._by_module.get(module, ()))

    def compare(self, module: str, is_by_script: bool) -> None:
        """Look for changes to a module's small variables. Only the script's get a warning."""
        variables = self._by_module.get(module, ())
        self._compare([each for each in variables if each.size <= QUICK_BYTES_MAX], is_by_script)

    def _compare(self, variables: Iterable[_Variable], is_by_script: bool) -> None:
        for variable in variables:
            if not variable.is_reported and variable.has_changed():
                if is_by_script:
                    variable.is_reported = True
                    self._changed.append(variable)
                else:
                    variable.accept()

    @contextlib.contextmanager
    def repeated_by_workers(self) -> Iterator[None]:
        """Give no warning for the block's changes. The block is a function passed to `grid.setup`,
        so each worker makes the same changes itself.
        """
        self._compare(self._watched, is_by_script=True)
        try:
            yield
        finally:
            self._compare(self._watched, is_by_script=False)

    def report(self, is_quick: bool) -> None:
        """Warn about the changed variables. A quick report checks only a few small ones."""
        due = self._watched
        if is_quick and due:
            start = self._turn % len(due)
            self._turn = start + QUICK_CHECKS_MAX if start + QUICK_CHECKS_MAX < len(due) else 0
            due = [
                each
                for each in due[start : start + QUICK_CHECKS_MAX]
                if each.size <= QUICK_BYTES_MAX
            ]
        self._compare(due, is_by_script=True)
        while self._changed and self._warnings < WARNINGS_MAX:
            variable = self._changed.pop(0)
            self._warnings += 1
            tell(
                f"warning: tasks don't see the script's change to the {variable.label}. "
                "If they need it, make it in a function passed to grid.setup"
            )


def _may_have_variables(function: types.FunctionType) -> bool:
    return bool(
        function.__closure__ or function.__defaults__ or function.__kwdefaults__ or vars(function)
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
