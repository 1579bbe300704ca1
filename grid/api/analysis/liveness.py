"""What a running script may still read after a call that it makes now, according to its source.

Only names count: variables that share a name are not told apart, and in doubt a name is read. A
function's own variable is called `name@`. How a name is read says what of its value is looked at.
"""

from __future__ import annotations

import ast
import functools
import itertools
import linecache
import sys
import threading
import types
from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import Any, Final, NamedTuple, TypeAlias

from grid.api.pickling.module_origin import is_user_code

OPTIMIZED: Final = 1
"""inspect.CO_OPTIMIZED: of a function's code."""
_SCOPES: Final = (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda)
_LOOPS: Final = (
    ast.For,
    ast.AsyncFor,
    ast.While,
    ast.ListComp,
    ast.SetComp,
    ast.DictComp,
    ast.GeneratorExp,
)

VALUE: Final = "value"
ATTRIBUTE: Final = "attribute"
CALLED: Final = "called"
"""As a method."""
LENGTH: Final = "length"
ITEMS: Final = "items"
"""Gone over or searched: of a dictionary that looks only at the keys."""
WHOLE: Final = "whole"
"""With all its attributes."""
TEXT: Final = "text"
_BY: Final = {
    "len": LENGTH,
    **dict.fromkeys(("enumerate", "list", "set", "sorted", "tuple", "zip"), ITEMS),
    **dict.fromkeys(("asdict", "astuple", "dump", "dumps", "vars"), WHOLE),
    **dict.fromkeys(("format", "pprint", "print", "repr", "str"), TEXT),
}
"""How functions read a variable that they are given."""

Position: TypeAlias = tuple[int, int]
"""Line and column in a source."""


class Later(NamedTuple):
    """What is read after a call."""

    names: dict[str, set[str]]
    """Of variables and attributes: how they are read."""
    values: list[tuple[Any, set[str]]]
    """Of variables and attributes that keep them until then, and how these are read."""


def read_later(tasks: set[tuple[str, int, str]]) -> Later:
    """What is read after this call, by the functions that run now and those they may call, but for
    `tasks`.

    `tasks`: file, first line and name of functions.
    """
    places: dict[str, dict[tuple[int, str], Position]] = {}
    namespaces: dict[int, dict[str, Any]] = {}
    tops = [sys._getframe(1)]
    if threading.current_thread() is not threading.main_thread():  # where that is now
        tops += [
            frame
            for thread, frame in sys._current_frames().items()
            if thread == threading.main_thread().ident
        ]
    for top in tops:
        frame: types.FrameType | None = top
        while frame is not None:
            code = frame.f_code
            if is_user_code(frame.f_globals.get("__name__")):
                _, line, _, column = next(
                    itertools.islice(code.co_positions(), frame.f_lasti // 2, None), (None,) * 4
                )
                place = line or frame.f_lineno, column or 0
                places.setdefault(code.co_filename, {}).setdefault(
                    (code.co_firstlineno, code.co_name), place
                )
                namespaces.setdefault(id(frame.f_globals), dict(frame.f_globals))
                if code.co_flags & OPTIMIZED:
                    namespaces[id(frame)] = _locals_of(frame)
            frame = frame.f_back
    read: defaultdict[str, set[str]] = defaultdict(set)
    bound: set[str] = set()
    bodies: dict[str, list[_Scope]] = {}
    for file, *_ in tasks:  # of a module whose other functions may be called
        places.setdefault(file, {})
    left: list[tuple[str, str]] = []
    for file, active in places.items():
        for scope in _scopes(file, "".join(linecache.getlines(file))):
            if (file, scope.line, scope.name) in tasks:
                continue
            if (scope.line, scope.name) in active:
                left += scope.read_after(active[scope.line, scope.name])
                bound.update(scope.bound_by(active[scope.line, scope.name]))
            else:
                bodies.setdefault(scope.name, []).append(scope)
    while left:
        name, way = left.pop()
        read[name].add(way)
        for called in (name, "__repr__", "__str__") if way == TEXT else (name,):
            for scope in bodies.pop(called, ()):
                left += [(name, way) for name, way, _ in scope.reads]
    return Later(read, list(_values(read, bound, list(namespaces.values()))))


def _values(
    read: dict[str, set[str]], bound: set[str], namespaces: list[dict[str, Any]]
) -> Iterator[tuple[Any, set[str]]]:
    for names in namespaces:
        for name, value in names.items():
            ways = (read.get(name, set()) | read.get(f"{name}@", set())) - {ATTRIBUTE, CALLED}
            if ways and name not in bound:
                yield value, ways
            if is_user_code(type(value).__module__):
                for attribute, part in list(getattr(value, "__dict__", {}).items()):
                    if ATTRIBUTE in read.get(attribute, ()):
                        yield part, {VALUE}


def _locals_of(frame: types.FrameType) -> dict[str, Any]:
    """Return a function's variables. Before Python 3.13, `f_locals` would keep their values
    alive.
    """
    found = frame.f_locals
    copy = dict(found)
    if type(found) is dict and sys.getrefcount(found) <= 3:  # nobody has it from `locals()`
        found.clear()
    return copy


class _Scope:
    """A module's or function's own code, without that of the functions in it."""

    def __init__(self, node: ast.AST) -> None:
        self.name = (
            "<module>" if isinstance(node, ast.Module) else getattr(node, "name", "<lambda>")
        )
        self.line = min(
            [
                getattr(node, "lineno", 1),
                *(part.lineno for part in getattr(node, "decorator_list", ())),
            ]
        )
        self.reads: list[tuple[str, str, Position]] = []
        """Names, how they are read, and where."""
        self._ways: dict[ast.AST, str] = {}
        """How variables are read, if not simply as values."""
        self.loops: list[tuple[tuple[Position, Position], tuple[Position, Position]]] = []
        """Where each begins and ends, and so what it goes over, which is evaluated once."""
        self.bound: list[tuple[str, Position, Position]] = []
        """Variables, and the statements that give them a value."""
        self.assigned: set[str] = set()
        self.outer: set[str] = set()
        """Variables that are declared as `global` or `nonlocal`."""
        self.inner: list[ast.AST] = []
        left = list(ast.iter_child_nodes(node))
        while left:
            part = left.pop()
            if isinstance(part, _SCOPES):
                self.inner.append(part)
                left += getattr(part, "decorator_list", ())
                continue
            left += self._note(part)
        self._name_own(node)

    def _name_own(self, node: ast.AST) -> None:
        """Tell a function's own variables from those around it."""
        if not isinstance(node, _SCOPES):
            return
        own = {
            part.arg for part in ast.walk(node.args) if isinstance(part, ast.arg)
        } | self.assigned
        own -= self.outer
        self.reads = [
            (f"{name}@" if name in own and way not in (ATTRIBUTE, CALLED) else name, way, at)
            for name, way, at in self.reads
        ]

    def _note(self, part: ast.AST) -> Iterable[ast.AST]:
        """Take in one node, and return those to go on with."""
        match part:
            case ast.Call(func=ast.Name(name) | ast.Attribute(_, name), args=args) if name in _BY:
                self._ways.update(dict.fromkeys(args, _BY[name]))
            case ast.FormattedValue(value):
                self._ways[value] = TEXT
            case (
                ast.For(iter=over)
                | ast.comprehension(iter=over)
                | ast.Call(func=ast.Attribute(over, "keys"))
            ):
                self._ways[over] = ITEMS
            case ast.Compare(ops=[ast.In() | ast.NotIn()], comparators=[over]):
                self._ways[over] = ITEMS
        match part:
            case ast.Call(func=ast.Attribute(value, name)):
                self.reads.append((name, CALLED, _end(part)))
                return [value, *part.args, *part.keywords]
            case ast.Name(name, ast.Store()):
                self.assigned.add(name)
            case ast.Global(names) | ast.Nonlocal(names):
                self.outer.update(names)
            case ast.Name(name, ast.Load()):
                self.reads.append((name, self._ways.get(part, VALUE), _end(part)))
            case ast.Attribute(_, name, ast.Load()):
                self.reads.append((name, ATTRIBUTE, _end(part)))
            case ast.AugAssign(ast.Name(name)):
                self.reads.append((name, VALUE, _start(part)))
            case ast.Assign(targets):
                self.bound += [
                    (target.id, _start(part), _end(part))
                    for target in targets
                    if isinstance(target, ast.Name)
                ]
        if isinstance(part, _LOOPS):
            once = getattr(part, "iter", None) or (
                part.generators[0].iter if hasattr(part, "generators") else None
            )
            self.loops.append(
                (
                    (_start(part), _end(part)),
                    (_start(once), _end(once)) if once else ((0, 0), (0, 0)),
                )
            )
        return ast.iter_child_nodes(part)

    def read_after(self, place: Position) -> Iterator[tuple[str, str]]:
        """What is read once the call that ends at this place has returned."""
        loops = [(whole, once) for whole, once in self.loops if whole[0] < place <= whole[1]]
        for name, way, at in self.reads:
            if at > place or any(
                whole[0] <= at <= whole[1] and not once[0] <= at <= once[1] for whole, once in loops
            ):
                yield name, way

    def bound_by(self, place: Position) -> Iterator[str]:
        """The variables that get a value of the call that ends at this place."""
        return (name for name, start, end in self.bound if start < place <= end)


def _start(node: Any) -> Position:
    return node.lineno, node.col_offset


def _end(node: Any) -> Position:
    return node.end_lineno, node.end_col_offset


@functools.lru_cache(256)
def _scopes(file: str, source: str) -> tuple[_Scope, ...]:
    try:
        found = [_Scope(ast.parse(source))]
    except (SyntaxError, ValueError, RecursionError):  # a notebook's own commands
        return ()
    for scope in found:
        found += map(_Scope, scope.inner)
    return tuple(found)
