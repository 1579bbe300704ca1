"""Pickles annotations and types that Python 3.14 and later evaluate only on demand.

Python keeps such an expression as a function. Where we can, we call that function and send the
value, which gives the same bytes however the expression is spelled. That is impossible if the
expression fails, as for a name under `TYPE_CHECKING`, or if it refers to the very object that it
defines, as in `type Tree = list[Tree]`. It then stays deferred in the receiver.

A deferred expression refers to all globals of its module, and to all attributes of its class. Those
may be huge, secret or unpicklable, so it is always sent with only the names that it uses.
"""

from __future__ import annotations

import ast
import dis
import types
from collections.abc import Collection, Mapping
from typing import Any, Final

from grid.api.call_types import Reduced
from grid.api.module_lookup import if_imported
from grid.api.pickling.cloudpickle_private import function_setstate, make_function
from grid.api.pickling.function_state import state_of
from grid.api.pickling.main_module import Namespace, nested
from grid.api.pickling.reducers import _find_constant

_CLASS_CELL: Final = "__classdict__"
"""The closure variable through which an expression in a class sees the class's attributes."""
_LOADS: Final = "LOAD_GLOBAL", "LOAD_FROM_DICT_OR_GLOBALS", "LOAD_FROM_DICT_OR_DEREF"
_EVALUATORS: Final = "evaluate_value", "evaluate_bound", "evaluate_constraints", "evaluate_default"
"""The attributes of an alias or a type parameter that hold its expressions."""
_STARS: Final = {"TypeVarTuple": "*", "ParamSpec": "**"}


def _select(values: Mapping[str, Any], names: Collection[str]) -> Namespace:
    return {name: values[name] for name in sorted(names) if name in values}


def _names_in(function: types.FunctionType) -> set[str]:
    """Return the names that a function looks up in its module or its class."""
    instructions = (
        each for code in nested(function.__code__) for each in dis.get_instructions(code)
    )
    return {each.argval for each in instructions if each.opname in _LOADS}


def _cells_of(function: types.FunctionType) -> dict[str, types.CellType]:
    """Return a function's closure, with only the attributes of its class that it uses."""
    cells = dict(zip(function.__code__.co_freevars, function.__closure__ or (), strict=True))
    if _CLASS_CELL in cells:
        attributes = cells[_CLASS_CELL].cell_contents
        cells[_CLASS_CELL] = types.CellType(_select(attributes, _names_in(function)))
    return cells


def reduce_annotate(function: types.FunctionType) -> Reduced:
    """Reduce an `__annotate__` function to a copy with globals of its own."""
    state = state_of(function, _select(function.__globals__, _names_in(function)))
    cells = _cells_of(function)
    state[1]["__closure__"] = tuple(cells.values())
    module = _select(function.__globals__, ["__name__"])
    arguments = function.__code__, module, None, None, tuple(types.CellType() for _ in cells)
    return make_function, arguments, state, None, None, function_setstate


def reduce_base(kind: type) -> Reduced | None:
    """Reduce the hidden base class that a `TypedDict`'s `__annotate__` refers to, to its name."""
    is_base = kind.__name__ == "TypedDict" and if_imported(kind.__module__, "_TypedDict") is kind
    return (_find_constant, (kind.__module__, "_TypedDict")) if is_base else None


def reduce_reference(reference: Any) -> Reduced:
    """Reduce a `ForwardRef`, which a dataclass keeps for a field's type that was undefined."""
    # One that was made from a string has no scope.
    if reference.__globals__ is None:
        return tuple(reference.__reduce_ex__(5))
    text = reference.__forward_arg__
    # The brackets allow for a starred expression.
    names = {node.id for node in ast.walk(ast.parse(f"[{text}]")) if isinstance(node, ast.Name)}
    kept = "__forward_is_class__", "__forward_module__", "__owner__", "__extra_names__", "__cell__"
    slots = {name: getattr(reference, name) for name in kept}
    owner = reference.__owner__
    names |= {owner.__qualname__} if isinstance(owner, type) else set()
    scope = slots["__globals__"] = _select(reference.__globals__, names)
    # To add slots, dataclasses and attrs replace a class. The owner is then the discarded one, of
    # which only the names are needed.
    if isinstance(owner, type) and scope.get(owner.__qualname__) is not owner:
        parameters = {each.__name__: each for each in getattr(owner, "__type_params__", ())}
        scope |= _select(parameters | vars(owner), names)
        slots["__owner__"] = None
    if isinstance(reference.__cell__, dict):
        slots["__cell__"] = _select(reference.__cell__, names)
    return type(reference), (text,), (None, slots)


# ---- aliases and type parameters ----


def expressions_of(thing: Any) -> dict[str, types.FunctionType]:
    """Return the functions that compute an alias's value, or a parameter's bound and default."""
    functions = {name: getattr(thing, name, None) for name in _EVALUATORS}
    return {name: each for name, each in functions.items() if type(each) is types.FunctionType}


def _source_of(thing: Any) -> str:
    """Return the text that declares an alias or a type parameter, such as `Tree[T: int] = T`."""
    import annotationlib  # type: ignore[import-not-found]

    text = _STARS.get(type(thing).__name__, "") + str(thing.__name__)
    if parameters := getattr(thing, "__type_params__", ()):
        text += f"[{', '.join(map(_source_of, parameters))}]"
    for name, function in expressions_of(thing).items():
        text += " = " if name in ("evaluate_value", "evaluate_default") else ": "
        text += annotationlib.call_evaluate_function(function, annotationlib.Format.STRING)
    return text


def scope_of(thing: Any) -> Namespace:
    """Return the values of the names that an alias or a type parameter uses."""
    values: Namespace = {}
    for part in thing, *getattr(thing, "__type_params__", ()):
        for function in expressions_of(part).values():
            # The cell of a variable that is not assigned yet is empty.
            cells = _cells_of(function).items()
            closure = {name: cell.cell_contents for name, cell in cells if cell != types.CellType()}
            attributes = closure.pop(_CLASS_CELL, {})
            values |= _select(function.__globals__, _names_in(function)) | closure | attributes
    return values


def reduce_declaration(thing: Any) -> Reduced:
    """Reduce an alias or a type parameter to its source, which alone can make a deferred one.

    Its globals are filled afterwards, because they may lead back to it.
    """
    scope = {"__name__": thing.__module__}
    arguments = _source_of(thing), hasattr(thing, "evaluate_value"), scope
    return declare, arguments, (scope, scope_of(thing)), None, None, fill_scope


def declare(source: str, is_alias: bool, scope: Namespace) -> Any:
    """Make an alias or a type parameter. Pickles call this function and the next by name."""
    exec(f"type {source}" if is_alias else f"type _[{source}] = None", scope)
    _, alias = scope.popitem()
    return alias if is_alias else alias.__type_params__[0]


def fill_scope(_thing: Any, state: tuple[Namespace, Namespace]) -> None:
    scope, values = state
    scope.update(values)
