"""Finds variables that a loop changes but does not save in its checkpoints.

A long-running script saves its state with `grid.checkpoint`. After a failure the script is
restarted, and `grid.resume` returns the saved state. Any other variable that carries a value from
one iteration to the next would silently be reset. In this example, `total` is such a variable:

    total = 0
    step = grid.resume(0)
    while step < 100:
        total += work(step)
        step += 1
        grid.checkpoint(step)

This module runs in the script's process. It parses the loop's source to find the variables that are
read before they are assigned. It ignores variables that get their values from `grid.resume`. At
each checkpoint it compares the remaining variables with their first values, and reports a variable
that has changed. A loop over a stream of records saves checkpoints automatically, and gets the same
check.

The check catches common mistakes, but not all. It does not look into functions that the loop calls,
or into instances of the script's own classes.
"""

from __future__ import annotations

import ast
import contextlib
import functools
import itertools
import linecache
import random
import sys
import traceback
from collections import deque
from collections.abc import Iterator
from types import FrameType
from typing import Any, Final

ITEMS_MAX: Final = 100
"""The number of items that are compared in each container, down to two levels of nesting. This
limits a comparison to a few milliseconds.
"""


class LoopState:
    """Watches the variables of one loop that saves checkpoints.

    `frame` is the frame that is calling `grid.resume`. For a loop over a stream, it is the frame
    that iterates, and `state` is the object that the stream saves.
    """

    def __init__(self, frame: FrameType, state: object = None) -> None:
        self.restarts = 0
        """The loop's line number if a restart of the script would repeat finished iterations, and 0
        otherwise. Only a `for` loop can have this problem, by starting again at its first item.
        """
        self._code = frame.f_code
        self._watched: list[str] = []
        self._first: dict[str, object] = {}
        *before, loop = _statements(frame, stream=state is not None) or [ast.Pass()]
        if not isinstance(loop, ast.For | ast.While):
            return
        values = {**frame.f_globals, **frame.f_locals}
        restored = (
            {"resume"}
            if state is None
            else {name for name, value in values.items() if value is state}
        )
        # The statements between `resume` and the loop have not run yet, so we predict their effect.
        # If a statement mentions restored state, all of its variables count as restored. For any
        # other statement, we can predict a variable's value only if the statement assigns a
        # literal.
        for statement in before:
            uses = list(_uses(statement))
            if statement is before[0] or _mentions(statement, restored):
                restored.update(name for name, _ in uses)
                continue
            for name in [name for name, reads in uses if not reads]:
                values.pop(name, None)
            match statement:
                case ast.Assign([ast.Name(name)], value):
                    with contextlib.suppress(ValueError, TypeError):
                        values[name] = ast.literal_eval(value)
        # A variable that only decides when to save, such as the time of the last checkpoint, may
        # safely be reset by a restart.
        timers = {
            name
            for node in ast.walk(loop)
            if isinstance(node, ast.If) and _saves(node)
            for name, _ in _uses(node.test)
        }
        first_uses = dict(reversed(list(_uses(loop))))
        self._watched = sorted(
            name for name, reads in first_uses.items() if reads and name not in restored | timers
        )
        self._first = {name: _summary(values[name]) for name in self._watched if name in values}
        if (
            state is None
            and isinstance(loop, ast.For)
            and _is_fixed(loop.iter, values)
            and not _depends_on_state(loop, restored)
        ):
            self.restarts = loop.lineno

    def forgotten(self) -> str:
        """Return the name of a variable that has changed but would not be restored, or "" if there
        is none.
        """
        frames = (
            frame
            for frame, _ in traceback.walk_stack(sys._getframe())
            if frame.f_code is self._code
        )
        if self._watched and (frame := next(frames, None)):
            values = {**frame.f_globals, **frame.f_locals}
            for name in self._watched:
                if (
                    name in values
                    and self._first.setdefault(name, now := _summary(values[name])) != now
                ):
                    return name
        return ""


def _statements(frame: FrameType, stream: bool) -> list[ast.stmt]:
    """Return a list of consecutive statements. It begins with the frame's current statement, and
    ends with the first statement that saves a checkpoint.

    For a stream, return only the current statement. Return an empty list if the statements can't be
    found.
    """
    for node in ast.walk(_parse("".join(linecache.getlines(frame.f_code.co_filename)))):
        block = getattr(node, "body", None)
        for at, statement in enumerate(block if isinstance(block, list) else ()):
            head = statement.iter if isinstance(statement, ast.For) else statement
            if not hasattr(head, "body") and statement.lineno <= frame.f_lineno <= (
                head.end_lineno or 0
            ):
                rest = node.body[at:]  # type: ignore[attr-defined]
                return next(
                    (rest[: end + 1] for end, each in enumerate(rest) if stream or _saves(each)), []
                )
    return []


@functools.lru_cache(maxsize=1)
def _parse(source: str) -> ast.AST:
    # Parsing can fail for a notebook cell, or for a file that was edited after the script started.
    with contextlib.suppress(SyntaxError, ValueError):
        return ast.parse(source)
    return ast.Pass()


def _uses(node: ast.AST) -> Iterator[tuple[str, bool]]:
    """Yield a pair for each use of a variable in `node`, in the order of evaluation. The pair holds
    the variable's name, and True for a read or False for an assignment.

    Calls of `resume` are skipped, including their arguments.
    """
    children = list(ast.iter_child_nodes(node))
    match node:
        case ast.Name(name, context):
            yield name, isinstance(context, ast.Load)
        case ast.arg(name):
            yield name, False
        case ast.AugAssign(ast.Name(name)):
            yield name, True
        case ast.Call(function) if _name(function) == "resume":
            return
        case ast.Assign() | ast.AnnAssign() | ast.NamedExpr():
            children.reverse()
        case ast.For() | ast.comprehension():
            children[:2] = node.iter, node.target
        case ast.ListComp() | ast.SetComp() | ast.DictComp() | ast.GeneratorExp():
            children.sort(key=lambda child: not isinstance(child, ast.comprehension))
    for child in children:
        yield from _uses(child)


def _name(node: ast.AST) -> str:
    return (
        node.id
        if isinstance(node, ast.Name)
        else node.attr
        if isinstance(node, ast.Attribute)
        else ""
    )


def _mentions(node: ast.AST, names: set[str]) -> bool:
    return any(_name(each) in names for each in ast.walk(node))


def _saves(node: ast.AST) -> bool:
    return _mentions(node, {"checkpoint"})


def _is_fixed(items: ast.expr, values: dict[str, Any]) -> bool:
    """Return True if the iterable of a `for` loop yields the same items in every run. A range does,
    but a queue does not.
    """
    match items:
        case ast.Call(ast.Name("enumerate" | "sorted" | "zip"), [inner, *_]):
            return _is_fixed(inner, values)
        case ast.Call(ast.Name("range")) | ast.List() | ast.Tuple():
            return True
    return isinstance(items, ast.Name) and isinstance(values.get(items.id), list | tuple | range)


def _depends_on_state(loop: ast.For, restored: set[str]) -> bool:
    """Return True if a restored variable may decide which iterations run. We assume so if a
    condition, comparison or iterable in the loop mentions the variable.
    """
    parts = (getattr(node, field, None) for node in ast.walk(loop) for field in ("test", "iter"))
    comparisons = (node for node in ast.walk(loop) if isinstance(node, ast.Compare))
    return any(_mentions(part, restored) for part in (*parts, *comparisons) if part is not None)


def _summary(value: Any, depth: int = 2) -> object:
    """Return a small summary of a value. If two summaries differ, the values differ too.

    A `grid.Ref` or `grid.File` refers to data stored on the grid. Saving a checkpoint frees the
    data that no live `Ref` or `File` refers to. A summary must not hold such an object, because the
    data would then never be freed during the loop.
    """
    numpy, generators = sys.modules.get("numpy"), sys.modules.get("numpy.random")
    if isinstance(value, float | complex):
        # We compare the text, because NaN is not equal to itself.
        return repr(value)
    if isinstance(value, int | str | bytes):
        return value
    if isinstance(value, list | tuple | dict | set | deque):
        items = list(
            itertools.islice(
                value.values() if isinstance(value, dict) else value, ITEMS_MAX if depth else 0
            )
        )
        return len(value), [_summary(item, depth - 1) for item in items]
    if type(value) is random.Random:
        return value.getstate()
    if numpy is not None and (type(value) is numpy.ndarray or isinstance(value, numpy.number)):
        return value.shape, hash(value.flat[:: 1 + value.size // ITEMS_MAX**depth].tobytes())
    if generators is not None and isinstance(value, generators.Generator):
        return repr(value.bit_generator.state)
    if generators is not None and isinstance(value, generators.RandomState):
        return repr(value.get_state(legacy=False))
    return value is None
