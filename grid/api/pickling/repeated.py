"""Avoids pickling an unchanged function again in each round of a loop.

Pickling its function is the largest cost of a small map. A stale pickle would give wrong results,
however, so a pickle is reused only if the function consists entirely of *ingredients* that can't
change in place, and all of them are the very same objects as before. Ingredients are code objects,
scalars, and things that are pickled by name, such as modules. A function that captures a list, an
instance or one of the script's classes is always pickled again.

For example, `lambda x: math.sqrt(x) * scale` has its code, the module `math` and the float `scale`
among its ingredients. Its pickle is reused until the script assigns another float to `scale`.
"""

from __future__ import annotations

import sys
import types
from itertools import chain
from typing import Any, Final

from grid.api.call_types import Function
from grid.api.pickling import function_state, main_module, own_variables
from grid.api.pickling.cloudpickle_private import (
    extract_code_globals,
    get_cell_contents,
    should_pickle_by_reference,
)
from grid.api.pickling.definitions import CODE_TYPES, SCALARS, same_objects
from grid.api.pickling.pickler import cloud_dumps

PICKLES_MAX: Final = 32
PICKLE_BYTES_MAX: Final = 64 << 10
"""The number of pickles that are remembered, and the size of the largest."""
PARTS_MAX: Final = 1_000
"""A function with more parts is pickled again, because comparing them would save little."""
_PLAIN: Final = SCALARS | {types.CodeType}

_cache: dict[types.CodeType, tuple[list[Any], tuple[int, int], bytes]] = {}
"""The ingredients, the context and the pickle of the latest function with each code object."""


def dumps(function: Function) -> bytes:
    """Return the same as `cloud_dumps(function)`."""
    if type(function) is not types.FunctionType or (ingredients := _ingredients(function)) is None:
        return cloud_dumps(function)
    # A pickle lists the imported submodules that it uses, and omits the globals of `grid.setup`.
    context = len(sys.modules), len(own_variables.values)
    if (cached := _cache.get(function.__code__)) is not None:
        old_ingredients, old_context, old_pickle = cached
        if old_context == context and same_objects(old_ingredients, ingredients):
            return old_pickle
    data = cloud_dumps(function)
    if len(_cache) >= PICKLES_MAX:
        _cache.clear()
    if len(data) <= PICKLE_BYTES_MAX:
        _cache[function.__code__] = ingredients, context, data
    return data


def _ingredients(function: types.FunctionType) -> list[Any] | None:
    """Return the objects that determine a function's pickle, or None if one of them is mutable.

    The result refers to none of the script's functions, so it doesn't keep its globals alive.
    """
    ingredients: list[Any] = []
    parts: list[Any] = [function]
    positions: dict[int, int] = {}
    script_globals = main_module.namespace()
    # This is a breadth-first walk: the loop appends to `parts`. `positions` numbers the script's
    # functions by their ids, so that a recursive one is expanded only once.
    for part in parts:
        kind = type(part)
        if kind in _PLAIN:
            ingredients.append(part)
        elif len(parts) > PARTS_MAX:
            return None
        elif kind is tuple:
            ingredients += tuple, len(part)
            parts += part
        elif kind is types.FunctionType and part.__globals__ is script_globals:
            if id(part) not in positions:
                positions[id(part)] = len(positions)
                parts += _parts_of(part)
            # A wrapper can take the name of an importable function, and is then pickled by name.
            is_named = part.__module__ != "__main__" and _is_pickled_by_name(part)
            ingredients += kind, positions[id(part)], is_named
        elif (kind is type and part in SCALARS) or _is_pickled_by_name(part):
            ingredients.append(part)
        else:
            return None
    return ingredients


def _is_pickled_by_name(part: Any) -> bool:
    if type(part) is types.BuiltinFunctionType:
        return type(part.__self__) is types.ModuleType
    return issubclass(type(part), CODE_TYPES) and should_pickle_by_reference(part)


def _parts_of(function: types.FunctionType) -> list[Any]:
    """Return all that `CloudPickler` writes for one of the script's functions.

    The dictionaries are flattened into their lengths, keys and values, because they are mutable.
    """
    values = function.__globals__
    code = function.__code__
    annotations = function_state.annotations_of(function)
    if annotations is None:
        # Deferred annotations are sent with their globals. A list marks the function as mutable.
        return [[]]
    names = extract_code_globals(code)
    used_globals = {name: values[name] for name in names if name in values}
    function_state.add_named_in_text(function, annotations, used_globals)
    tables = used_globals, annotations, vars(function), function.__kwdefaults__ or {}
    return [
        code,
        function.__name__,
        function.__qualname__,
        function.__module__,
        function.__doc__,
        function.__defaults__,
        getattr(function, "__type_params__", None),
        values.get(function.__qualname__) is function,
        *map(get_cell_contents, function.__closure__ or ()),
        *map(len, tables),
        *chain(*tables, *map(dict.values, tables)),
    ]
