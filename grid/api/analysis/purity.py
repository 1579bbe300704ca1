"""Proves that a function can neither open files nor look up names at run time, as `eval("x")` does.

Each `grid.submit` checks whether the script's files, definitions and modules have changed since the
function was sent to the workers. That costs a few microseconds, which matters only for the most
trivial functions. The check can be skipped for a function that is proven to be unable to observe
such changes.

This is only an optimization, so it must never guess. We call a function closed if it meets these
conditions, which ensure that it can reach only its arguments, constants and harmless functions:

- Its bytecode contains no import and no attribute access.
- Every global that it names is a constant, a harmless built-in or another closed function.
- It has no closure, attributes or keyword-only defaults, and its other defaults are constants.
"""

from __future__ import annotations

import builtins
import types
from collections.abc import Iterable, Sequence
from typing import Any, Final

from grid.api.analysis.bytecode import mentioned, operands
from grid.api.call_types import DICTS
from grid.api.pickling.definitions import SCALARS, nested

_FUNCTIONS: Final = (
    abs, all, any, ascii, bin, callable, chr, divmod, format, hash, hex, id, isinstance, issubclass,
    iter, len, max, min, next, oct, ord, pow, print, repr, round, sorted, sum,
    bool, bytes, complex, *DICTS, enumerate, float, frozenset, int, list, range, reversed, set,
    slice, str, tuple, zip,
)  # fmt: skip
"""The built-in functions and types that a closed function may use."""
_REACHING: Final = (
    "IMPORT_NAME",
    "LOAD_ATTR",
    "LOAD_METHOD",
    "LOAD_SUPER_ATTR",
    "MATCH_CLASS",
    "LOAD_BUILD_CLASS",
)
"""The instructions through which code can reach objects that it doesn't name. Not every version of
Python has all of them.
"""


def is_closed(function: Any, parts: Sequence[Any]) -> bool:
    """Return True if `function` is closed, as the module's docstring defines it.

    `parts` lists the functions and classes whose code is included in the function's pickle. All of
    them must be closed functions.
    """
    return _is_known(function, parts) and all(
        isinstance(part, types.FunctionType) and _is_closed(part, parts) for part in parts
    )


def _is_closed(function: types.FunctionType, parts: Sequence[Any]) -> bool:
    if vars(function) or function.__closure__ or function.__kwdefaults__:
        return False
    if not all(type(value) in SCALARS for value in function.__defaults__ or ()):
        return False
    return not any(operands(code, *_REACHING) for code in nested(function.__code__)) and all(
        _is_known(function.__globals__.get(name, vars(builtins).get(name)), parts)
        for name in mentioned([function.__code__])
    )


def _is_known(value: Any, parts: Iterable[Any]) -> bool:
    return type(value) in SCALARS or any(value is known for known in (*_FUNCTIONS, *parts))
