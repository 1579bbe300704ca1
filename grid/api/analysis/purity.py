"""Proves that a function can neither open files nor look up names, as `eval("x")` does.

Each `submit` checks whether the script's files, definitions and modules have changed since the
function was sent. That costs a few microseconds, which matters only for the most trivial functions.
For these, the check can be skipped, since their tasks could not tell the difference.

This is only an optimization, so it must never guess. A function is closed if its bytecode has no
import and no access to any attribute, and if every global that it names is a constant, a pure
built-in or another closed function. Such code can reach nothing but its arguments.
"""

from __future__ import annotations

import builtins
import opcode
import types
from collections.abc import Iterable, Sequence
from typing import Any, Final

from grid.api.pickling.definitions import SCALARS, nested

_FUNCTIONS: Final = (
    abs, all, any, ascii, bin, callable, chr, divmod, format, hash, hex, id, isinstance, issubclass,
    iter, len, max, min, next, oct, ord, pow, print, repr, round, sorted, sum,
    bool, bytes, complex, dict, enumerate, float, frozenset, int, list, range, reversed, set, slice,
    str, tuple, zip,
)  # fmt: skip
_REACHING: Final = frozenset(
    opcode.opmap[name]
    for name in (
        "IMPORT_NAME",
        "LOAD_ATTR",
        "LOAD_METHOD",
        "LOAD_SUPER_ATTR",
        "MATCH_CLASS",
        "LOAD_BUILD_CLASS",
    )
    if name in opcode.opmap
)
"""Instructions that lead from an object to others. Not every version of Python has all of them."""


def is_closed(function: Any, parts: Sequence[Any]) -> bool:
    """Whether this function can neither look names up nor open files. `parts`: functions and
    classes in its pickle.
    """
    return any(function is part for part in parts) and all(
        isinstance(part, types.FunctionType) and _is_closed(part, parts) for part in parts
    )


def _is_closed(function: types.FunctionType, parts: Sequence[Any]) -> bool:
    if vars(function) or function.__closure__ or function.__kwdefaults__:
        return False
    if not all(type(value) in SCALARS for value in function.__defaults__ or ()):
        return False
    for code in nested(function.__code__):
        if not _REACHING.isdisjoint(code.co_code[::2]):
            return False
        for name in code.co_names:
            if not _is_known(function.__globals__.get(name, vars(builtins).get(name)), parts):
                return False
    return True


def _is_known(value: Any, parts: Iterable[Any]) -> bool:
    return type(value) in SCALARS or any(value is known for known in (*_FUNCTIONS, *parts))
