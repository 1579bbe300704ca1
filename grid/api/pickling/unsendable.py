"""Builds the error message for a function, an argument or a result that can't be pickled.

Pickle's own error names only the type of the offending object. This module finds the chain of
references from the function to that object. The message can then say "it uses load, which uses the
global db, a sqlite3.Connection, which can't be pickled".

The search pickles each part of the function separately. That is slow, but it runs only after
pickling has already failed.
"""

from __future__ import annotations

import contextlib
import functools
import threading
import types
from collections.abc import Iterator, Mapping
from concurrent.futures import Future
from typing import Any, NamedTuple, TypeAlias

from grid.api.call_types import DICTS
from grid.api.errors import type_name
from grid.api.module_lookup import top_package
from grid.api.pickling import own_variables
from grid.api.pickling.cloudpickle_private import extract_code_globals, get_cell_contents
from grid.api.pickling.definitions import SCALARS
from grid.api.pickling.pickler import cloud_dumps

DEPTH_MAX = 20
"""The maximum number of references that the search follows. If the offending object lies deeper,
the message names an object that contains it.
"""
ADVICE = "send plain data instead, and create such an object in the process that uses it"
SHARING_ADVICE = (
    "To share one object among tasks, make it an actor: write `shared = grid.actor(Class, *args)` "
    "in the script, and `shared.method(...).result()` wherever it is used"
)
FUTURE_ADVICE = (
    "pass a future of the grid as an argument of submit, as in grid.submit(function, future), "
    "or give map a list that holds only futures, and use future.result() anywhere else"
)


class _Variable(NamedTuple):
    """A global or a closure's variable that a function uses."""

    name: str
    description: str

    def __str__(self) -> str:
        return self.description


_Step: TypeAlias = tuple[str | _Variable, Any]
"""One reference on the way to the offending object: its description, and the object it leads to."""


def explain(function: Any, error: Exception) -> str:
    """Return a text that says which part of `function` can't be pickled, and how to avoid the
    problem.

    `error` is the exception that pickling the whole function raised.
    """
    chain = _search(function, "")
    if not chain:
        return f"something it uses can't be pickled: {error}. Create that object in the task"
    # Suppose that the chain is: the function `load`, its global `db`, and `db.lock`. The message
    # names each function or class on the way ("load, which uses"), and then the last object. The
    # advice is about `db`.
    code_types = types.FunctionType | type
    code_indexes = [
        index for index, (_, part) in enumerate(chain[:-1]) if issubclass(type(part), code_types)
    ]
    words = "".join(f"{chain[index][0]}, which uses " for index in code_indexes)
    # The step after the last function or class is the variable that the user wrote.
    place, value = chain[code_indexes[-1] + 1 if code_indexes else 0]
    remedy = "create it in the task instead"
    if isinstance(place, _Variable):
        remedy = advice(place.name)
        if value is not chain[-1][1]:
            remedy = f"{place.name} is a {type_name(type(value))}; {remedy}"
    return f"it uses {words}{_culprit(chain, error, remedy)}{_sharing_hint(chain)}"


def _sharing_hint(chain: list[_Step]) -> str:
    """Return `SHARING_ADVICE` if the culprit is one of Python's means of sharing, like a queue."""
    packages = {top_package(type(part).__module__) for _, part in chain}
    is_shared = packages & {"_queue", "multiprocessing", "queue", "threading"}
    return f". {SHARING_ADVICE}" if is_shared else ""


def advice(variable: str) -> str:
    """Return what to do about a variable that a function uses, and that can't be sent."""
    return (
        f"use {variable} only outside the task, create it in the task, "
        "or assign it as a global in a function passed to grid.setup"
    )


def unpicklable(value: object, error: BaseException) -> str:
    """Return the error message for a task's result, `value`, that can't be pickled."""
    chain = _search(value, "result")
    cause = f"it holds {_culprit(chain, error)}" if chain else f"{error}: {ADVICE}"
    if isinstance(value, Future):
        cause = "return future.result() instead"
    return f"the task's result, of type {type_name(type(value))}, can't be sent: {cause}"


def note_argument(error: Exception, arguments: Mapping[str, Any]) -> None:
    """Add a note to an error from pickling `arguments`, which are given by their descriptions."""
    for place, value in arguments.items():
        if not isinstance(error, MemoryError) and _failure(value):
            chain = [(place, value), *_search(value, place)]
            remedy = ADVICE + _sharing_hint(chain)
            add_note(error, f"a task can't be given {_culprit(chain, error, remedy)}")
            return


def add_note(error: BaseException, text: str) -> None:
    """Add a note to an exception, even if the exception is frozen."""
    vars(error).setdefault("__notes__", []).append(f"grid: {text}")


def _culprit(chain: list[_Step], error: BaseException, remedy: str = ADVICE) -> str:
    """Describe the last object of `chain`, why it can't be pickled, and what to do."""
    place, value = chain[-1]
    if isinstance(value, Future):
        return f"{place}, which is a future: {FUTURE_ADVICE}"
    why = _failure(value) or error
    return f"{place}, a {type_name(type(value))}, which can't be pickled ({why}): {remedy}"


def _search(value: Any, place: str) -> list[_Step]:
    """Return the (description, object) of each step from `value` to the part that can't be pickled.

    `place` is the description of `value`. The list is empty if `value` itself is at fault.
    """
    chain: list[_Step] = []
    seen = {id(value)}
    # Looking at a proxy runs its `__getattr__`, which may raise anything.
    with contextlib.suppress(Exception):
        for _ in range(DEPTH_MAX):
            failing_step = next(
                (
                    step
                    for step in _parts(value, place)
                    if id(step[1]) not in seen and _failure(step[1])
                ),
                None,
            )
            # A Condition is usually an internal part of a queue or an event. Stop before it, so
            # that the message names the object that the user knows. `place` is empty only at the
            # task's function, and a Condition that this uses directly is the user's own.
            if failing_step is None or (type(failing_step[1]) is threading.Condition and place):
                break
            chain.append(failing_step)
            place, value = str(failing_step[0]), failing_step[1]
            seen.add(id(value))
    return chain


def _failure(part: Any) -> Exception | None:
    """Return the exception that pickling `part` raises, or None if pickling succeeds."""
    try:
        if type(part) not in SCALARS:
            cloud_dumps(part)
    except Exception as error:
        # A user's `__reduce__` may raise anything.
        return error
    return None


def _parts(value: Any, place: str) -> Iterator[_Step]:
    """Yield (description, part) for each part that is pickled together with `value`.

    `place` is the description of `value` itself.
    """
    if isinstance(value, Future):
        return
    if isinstance(value, types.FunctionType):
        for name in extract_code_globals(value.__code__):
            if name in value.__globals__:
                # Some globals are sent by name alone. `to_send` gives what is really pickled.
                part = own_variables.to_send(value.__module__, name, value.__globals__[name])
                is_code = isinstance(part, types.FunctionType | type)
                yield name if is_code else _Variable(name, f"the global {name}"), part
        for name, cell in zip(value.__code__.co_freevars, value.__closure__ or (), strict=True):
            yield (
                _Variable(name, f"{name} from the enclosing function"),
                get_cell_contents(cell),
            )
        for part in value.__defaults__ or ():
            yield "the default of an argument", part
        yield from {**(value.__kwdefaults__ or {}), **vars(value)}.items()
    elif isinstance(value, types.MethodType):
        yield "self", value.__self__
        yield value.__qualname__, value.__func__
    elif type(value).__name__ == "_Prepared":
        # An executor has wrapped the user's function together with its initializer.
        yield "the initializer", value._initializer
        yield "initargs", value._initargs
        yield from _parts(value.func, place)
    elif type(value).__name__ == "Fixed":
        # A pool has wrapped the user's function in this kind of partial. It is the first argument
        # if the partial calls it for a whole chunk, and else the partial's `func`.
        yield from _parts(value.args[0] if value.args else value.func, place)
    elif isinstance(value, functools.partial):
        yield getattr(value.func, "__name__", "its function"), value.func
        yield from (
            (f"its argument {part!r:.40}", part) for part in (*value.args, *value.keywords.values())
        )
    elif isinstance(value, DICTS):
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
