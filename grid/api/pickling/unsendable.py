"""Builds the error message for a function that can't be pickled and so can't be sent to workers.

Pickle's own error names only the type of the offending object. This module finds the chain of
references from the function to that object. The message can then say "it uses load, which uses the
global db, a sqlite3.Connection, which can't be pickled".

The search pickles each part of the function separately. That is slow, but it runs only after
pickling has already failed.
"""

from __future__ import annotations

import functools
import threading
import types
from collections.abc import Iterator
from typing import Any

from cloudpickle import cloudpickle

from grid.api.pickling.pickler import cloud_dumps

DEPTH_MAX = 20
"""The maximum number of references that the search follows. If the offending object lies deeper,
the message names an object that contains it.
"""


def explain(function: Any, error: Exception) -> str:
    """Return a text that says which part of `function` can't be pickled, and how to avoid the
    problem.

    `error` is the exception that pickling the whole function raised.
    """
    words, place, value, seen = "it uses ", "", function, {id(function)}
    for _ in range(DEPTH_MAX):
        found = next(
            (
                (text, part)
                for text, part in _parts(value, place)
                if id(part) not in seen and _failure(part)
            ),
            None,
        )
        if found is None:
            break
        text, part = found
        seen.add(id(part))
        # A Condition is usually an internal part of a queue or an event. Stop here, so that the
        # message names the object that the user knows.
        if type(part) is threading.Condition and place:
            break
        if place and isinstance(value, types.FunctionType | type):
            words += f"{place}, which uses "
        place, value = text, part
    kind = type(value)
    error = _failure(value) or error
    if not place:
        return f"something it uses can't be pickled: {error}"
    name = (
        kind.__qualname__
        if kind.__module__ in ("builtins", "__main__")
        else f"{kind.__module__}.{kind.__qualname__}"
    )
    return (
        f"{words}{place}, a {name}, which can't be pickled ({error}): create it in the task instead"
    )


def _failure(part: Any) -> Exception | None:
    """Return the exception that pickling `part` raises, or None if pickling succeeds."""
    try:
        cloud_dumps(part)
    except Exception as error:
        # A user's `__reduce__` may raise anything.
        return error
    return None


def _parts(value: Any, place: str) -> Iterator[tuple[str, Any]]:
    """Yield (description, part) for each part that is pickled together with `value`.

    `place` is the description of `value` itself.
    """
    if isinstance(value, types.FunctionType):
        for name in cloudpickle._extract_code_globals(value.__code__):
            if name in value.__globals__:
                part = value.__globals__[name]
                yield (
                    (name if isinstance(part, types.FunctionType | type) else f"the global {name}"),
                    part,
                )
        for name, cell in zip(value.__code__.co_freevars, value.__closure__ or (), strict=True):
            yield f"{name} from the enclosing function", cloudpickle._get_cell_contents(cell)
        for part in value.__defaults__ or ():
            yield "the default of an argument", part
        for name, part in {**(value.__kwdefaults__ or {}), **vars(value)}.items():
            yield name, part
    elif isinstance(value, types.MethodType):
        yield "self", value.__self__
        yield value.__qualname__, value.__func__
    elif isinstance(value, functools.partial):
        yield getattr(value.func, "__name__", "its function"), value.func
        yield from (
            (f"its argument {part!r:.40}", part) for part in (*value.args, *value.keywords.values())
        )
    elif isinstance(value, dict):
        yield from ((f"{place}[{key!r:.40}]", part) for key, part in value.items())
    elif isinstance(value, list | tuple):
        yield from ((f"{place}[{index}]", part) for index, part in enumerate(value))
    elif isinstance(value, staticmethod | classmethod):
        yield place, value.__func__
    else:
        name = value.__qualname__ if isinstance(value, type) else place or "self"
        attributes = getattr(value, "__dict__", {}).items()
        yield from (
            (f"{name}.{key}", part) for key, part in attributes if key[:2] != "__" or callable(part)
        )
