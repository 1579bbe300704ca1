"""Decides whether a call may depend on what short calls have left in a pool's process.

Short calls run in the pool's own processes (see `short_calls.py`), and may change variables there.
A later call on the grid finds those variables as they were when the pool began. For a cache, that
makes no difference. It does for a table that one function fills and another only reads.

We tell the two apart by the operations that the code applies to the variable. If the later call has
every operation by which the short calls could change it, then it can fill the variable itself, as
it must in a process that has got none of the short calls. Otherwise it stays local.

    def square(n):                      # A call that reaches this may use the grid,
        if n not in SQUARES:
            SQUARES[n] = n * n
        return SQUARES[n]

    def look_up(n):                     # but one that reaches only this stays local.
        return SQUARES[n]
"""

from __future__ import annotations

import contextlib
import dis
import gc
import itertools
from collections import defaultdict
from collections.abc import Iterable
from types import CodeType, FunctionType, ModuleType
from typing import Any, Final, TypeAlias

from grid.api.as_is import inherited
from grid.api.as_is.inherited import Checksums, StaysLocal
from grid.api.module_lookup import if_imported
from grid.api.pickling.definitions import nested
from grid.api.pickling.module_origin import is_user_code

OBJECTS_MAX: Final = 1_000
"""The number of a call's objects that are searched for code. A variable that only code beyond them
changes keeps later calls local.
"""
_ATTRIBUTE_LOADS: Final = "LOAD_ATTR", "LOAD_METHOD"
_READING_METHODS: Final = frozenset({"get", "keys", "values", "items", "copy"})

Operations: TypeAlias = defaultdict[str, set[str]]
"""The operations that may change a variable, by the variable's name."""


class Leftovers:
    """The variables that short calls can reach in this process."""

    def __init__(self) -> None:
        self._functions: set[str] = set()
        self._initial: Checksums = {}
        """The checksum of each variable before the first short call that could reach it."""
        self._operations: Operations = defaultdict(set)

    def note_call(self, name: str, call: Any) -> None:
        """Record the variables of a call that is about to run, if it is its function's first."""
        if name in self._functions:
            return
        self._functions.add(name)
        # Without a record, a changed variable merely differs from the script's.
        with contextlib.suppress(Exception):
            checksums, code = inherited.walk(_code_in(call))
            for variable, operations in _operations_in(code).items():
                self._operations[variable] |= operations
            self._initial = checksums | self._initial

    def discount(self, checksums: Checksums, code: list[Any]) -> Checksums:
        """Return a call's `checksums` as they were before the short calls. `code` is what it runs.

        Raises StaysLocal if the call may need what those calls have left.
        """
        if not self._functions:
            return checksums
        operations = _operations_in(code)
        initial = {}
        for (module, name), checksum in checksums.items():
            # A class's attribute is listed as "Class.attribute".
            variable = name.rpartition(".")[2]
            # A library's variable has no checksum while it is empty.
            was_empty = variable in self._operations and not is_user_code(module)
            earlier = self._initial.get((module, name), None if was_empty else checksum)
            if earlier != checksum and not self._can_repeat(module, variable, operations):
                raise StaysLocal(f"its calls read {name}, which earlier calls have changed")
            if earlier is not None:
                initial[module, name] = earlier
        return initial

    def _can_repeat(self, module: str, variable: str, operations: Operations) -> bool:
        """Return True if `operations` include all by which short calls have changed a variable."""
        if needed := self._operations.get(variable):
            return needed <= operations[variable]
        # A function changes by its own calls, if it has a cache in its closure or its defaults.
        return type(if_imported(module, variable)) is FunctionType


def _code_in(call: Any) -> list[Any]:
    """Return the functions and the user's classes in a call. Pickling it might change it."""
    code = {}
    queue = [call]
    for part in itertools.islice(queue, OBJECTS_MAX):
        kind = type(part)
        if kind is FunctionType or (issubclass(kind, type) and is_user_code(part.__module__)):
            code[id(part)] = part
        elif not issubclass(kind, type | ModuleType):
            queue += gc.get_referents(part)[:OBJECTS_MAX]
    # This adds each function's closure, which holds the function that a decorator has wrapped.
    scan = inherited.Scan()
    scan.collect([*code.values()])
    return [*scan.code.values()]


def _operations_in(definitions: Iterable[Any]) -> Operations:
    operations: Operations = defaultdict(set)
    for definition in definitions:
        for code in nested(definition.__code__) if type(definition) is FunctionType else ():
            _add_operations(code, operations)
    return operations


def _add_operations(code: CodeType, operations: Operations) -> None:
    """Add what one code object does to each global or attribute, except for reading its items.

    An operation applies to a name if both begin at the same place in the source, as `TABLE` and the
    assignment do in `TABLE[key] = 1`. A name without any is passed on, so anything may change it.
    """
    by_start = defaultdict(list)
    for instruction, following in itertools.pairwise(dis.get_instructions(code)):
        if (place := instruction.positions) and following.opname != "CONTAINS_OP":
            by_start[place.lineno, place.col_offset].append(instruction)
    for chain in by_start.values():
        for index, load in enumerate(chain):
            if load.opname != "LOAD_GLOBAL" and load.opname not in _ATTRIBUTE_LOADS:
                continue
            applied = chain[index + 1 :]
            operations[load.argval] |= {
                each.argval if type(each.argval) is str else each.opname
                for each in applied
                if each.opname in ("STORE_SUBSCR", "DELETE_SUBSCR", "STORE_ATTR", "DELETE_ATTR")
                or (each.opname in _ATTRIBUTE_LOADS and each.argval not in _READING_METHODS)
            }
            if not applied:
                operations[load.argval].add("passed on")
