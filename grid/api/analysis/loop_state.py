"""Finds what a loop with checkpoints carries from one round to the next outside of its state.

The source says which variables the loop reads before it assigns them, and which of those come from
`grid.resume`; their values say whether the others have changed. This catches the usual slips, not
all: it looks into no function that the loop calls, and into no object of the script's own classes.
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
"""Compared of each container, on two levels: a few milliseconds at most."""


class LoopState:
    """The variables of the frame that is calling `grid.resume`, or iterating over a stream with
    this `state`.
    """

    def __init__(self, frame: FrameType, state: object = None) -> None:
        self.restarts = 0
        """The line of a `for` that would begin with its first item again, or 0."""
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
        # What only says when a checkpoint is due, such as the time of the last one, may begin anew.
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
            and not _steered(loop, restored)
        ):
            self.restarts = loop.lineno

    def forgotten(self) -> str:
        """Return the name of a variable that has changed and would not be restored, or ""."""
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
    """Return the statements from the one that the frame is at to the loop; none if that can't be
    told.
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
    # a notebook's cell, or a file that was edited since
    with contextlib.suppress(SyntaxError, ValueError):
        return ast.parse(source)
    return ast.Pass()


def _uses(node: ast.AST) -> Iterator[tuple[str, bool]]:
    """Yield each variable, and whether it is read, in the order of evaluation. Calls of `resume`
    are left out.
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
    """Return whether a `for` gets the same items in each run, unlike one over a queue."""
    match items:
        case ast.Call(ast.Name("enumerate" | "sorted" | "zip"), [inner, *_]):
            return _is_fixed(inner, values)
        case ast.Call(ast.Name("range")) | ast.List() | ast.Tuple():
            return True
    return isinstance(items, ast.Name) and isinstance(values.get(items.id), list | tuple | range)


def _steered(loop: ast.For, restored: set[str]) -> bool:
    """Return whether the state may decide which rounds are made."""
    parts = (getattr(node, field, None) for node in ast.walk(loop) for field in ("test", "iter"))
    comparisons = (node for node in ast.walk(loop) if isinstance(node, ast.Compare))
    return any(_mentions(part, restored) for part in (*parts, *comparisons) if part is not None)


def _summary(value: Any, depth: int = 2) -> object:
    """Return something that differs only if the value does, and that keeps no Ref or File alive."""
    numpy, generators = sys.modules.get("numpy"), sys.modules.get("numpy.random")
    if isinstance(value, float | complex):
        return repr(value)  # NaN equals nothing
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
    return value is None
