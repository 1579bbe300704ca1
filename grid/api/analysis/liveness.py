"""Finds the variables that the running script may still read after its current call returns.

A task runs in another process, so its changes to the script's data are lost. `lost_updates.py`
reports that as an error only if the script reads the data afterwards. This module looks for such
reads in the script's process, while the script is inside a call such as `grid.map`.

The module walks the stack to find the current position in each of the user's active functions. It
then parses their source. A read counts if it comes after that position, or if it is inside a loop
that contains the position. If such a read names another function, all reads in that function count
too. In this example, `seen` is read later but `cache` is not:

    print(len(cache))
    results = list(grid.map(work, items))
    print(seen)

The analysis compares only names, and when in doubt it assumes that a name is read. It does not
distinguish variables that share a name. There is one exception. A read of a function's local
variable `x` is listed as `x@`, so it doesn't count as a read of a global `x`.

The analysis also records how each name is read, because that limits which changes the script could
notice. For example, `len(rows)` does not reveal a change inside one row.
"""

from __future__ import annotations

import ast
import functools
import itertools
import linecache
import sys
import threading
import types
from collections.abc import Iterable, Iterator
from typing import Any, Final, NamedTuple, TypeAlias

from grid.api.pickling.module_origin import is_user_code

OPTIMIZED: Final = 1
"""The value of `inspect.CO_OPTIMIZED`, the flag that marks the code of a function."""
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
"""An ordinary read of a variable. Each constant from `VALUE` to `STORED` stands for one way in
which a name can be read.
"""
ATTRIBUTE: Final = "attribute"
"""The name is read as an attribute, as in `x.name`."""
CALLED: Final = "called"
"""The name is called as a method, as in `x.name()`."""
LENGTH: Final = "length"
"""The code reads only the variable's length."""
ITEMS: Final = "items"
"""The variable is iterated over or searched with `in`. For a dictionary, this reads only the
keys.
"""
WHOLE: Final = "whole"
"""The variable is read with all of its attributes, as in `vars(x)`."""
TEXT: Final = "text"
"""The variable is converted to text, as in `print(x)`."""
MEMBER: Final = "member"
"""One of the variable's attributes or methods is used, as in `x.name`."""
APPLIED: Final = "applied"
"""The variable is called or indexed, as in `x(1)` and `x[1]`."""
SENT: Final = "sent"
"""The variable is passed to further tasks, as in `grid.submit(work, x)`."""
METHOD: Final = "method"
"""One of the variable's methods is called. This way is listed in addition to `MEMBER`."""
STORED: Final = "stored"
"""An item of the variable is assigned. This way is listed in addition to `APPLIED`."""
COMMAND: Final = "command"
"""A method is called as a statement, and so for its effect. This way and the next are listed under
`.name`, as are the ways in which the value of an attribute is read.
"""
WITH_ARGUMENTS: Final = "with arguments"
"""A method is called with arguments."""
KEY: Final = "key"
"""The name is a string in a subscript, as in `x["name"]`. This way is listed under `[name`."""
_READS_BY_FUNCTION: Final = {
    "len": LENGTH,
    **dict.fromkeys(("enumerate", "list", "set", "sorted", "tuple", "zip"), ITEMS),
    **dict.fromkeys(("asdict", "astuple", "dump", "dumps", "vars"), WHOLE),
    **dict.fromkeys(("format", "pprint", "print", "repr", "str"), TEXT),
}
"""The way in which each well-known function reads its arguments, by the function's name."""

Position: TypeAlias = tuple[int, int]
"""A line and a column in a source file."""


class Later(NamedTuple):
    """The reads that may happen after the current call."""

    names: dict[str, set[str]]
    """The ways in which each variable or attribute may be read, by name."""
    values: list[tuple[Any, set[str]]]
    """The current values of those variables and attributes, each with the ways in which it may be
    read. A variable is left out if the current statement is about to assign to it.
    """


def read_later(tasks: set[tuple[str, int, str]]) -> Later:
    """Return the reads that may follow the current call. This covers the user's active functions,
    and any functions that they may call.

    `tasks` identifies the functions that run in workers, each by its file, first line and name.
    Their reads are ignored.
    """
    places: dict[str, dict[tuple[int, str], Position]] = {}
    namespaces: dict[int, dict[str, Any]] = {}
    tops = [sys._getframe(1)]
    # The main thread also continues from its current position, so its stack counts too.
    if threading.current_thread() is not threading.main_thread():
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
                    namespaces[id(frame)] = locals_of(frame)
            frame = frame.f_back
    # The script may call other functions from the files that define the tasks, so those files are
    # parsed even if none of their code is on the stack.
    for file, *_ in tasks:
        places.setdefault(file, {})
    files = tuple(
        (file, _scopes(file, "".join(linecache.getlines(file))), tuple(active.items()))
        for file, active in places.items()
    )
    read, bound = _names_read(files, frozenset(tasks))
    return Later(read, list(_values(read, bound, list(namespaces.values()))))


@functools.lru_cache(64)
def _names_read(
    files: tuple[tuple[str, tuple[_Scope, ...], tuple[Any, ...]], ...],
    tasks: frozenset[tuple[str, int, str]],
) -> tuple[dict[str, set[str]], set[str]]:
    """Return `Later.names`, and the variables that the current statements assign.

    Each file comes with its scopes, and with the positions in those that are active. A loop asks
    the same question for each of its maps, so the result is shared and must not be changed.
    """
    read: dict[str, set[str]] = {}
    bound: set[str] = set()
    bodies: dict[str, list[_Scope]] = {}
    pending: list[tuple[str, str]] = []
    for file, scopes, positions in files:
        active = dict(positions)
        for scope in scopes:
            if (file, scope.line, scope.name) in tasks:
                continue
            if (scope.line, scope.name) in active:
                pending += scope.read_after(active[scope.line, scope.name])
                bound.update(scope.bound_by(active[scope.line, scope.name]))
            else:
                bodies.setdefault(scope.name, []).append(scope)
    while pending:
        name, way = pending.pop()
        read.setdefault(name, set()).add(way)
        for called in (name, "__repr__", "__str__") if way == TEXT else (name,):
            for scope in bodies.pop(called, ()):
                pending += [(name, way) for name, way, _ in scope.reads]
    return read, bound


def _values(
    read: dict[str, set[str]], bound: set[str], namespaces: list[dict[str, Any]]
) -> Iterator[tuple[Any, set[str]]]:
    for names in namespaces:
        for name, value in names.items():
            as_local = set() if "__name__" in names else read.get(f"{name}@", set())
            ways = (read.get(name, set()) | as_local) - {ATTRIBUTE, CALLED}
            if ways and name not in bound:
                yield value, ways
            if is_user_code(type(value).__module__):
                for attribute, part in list(getattr(value, "__dict__", {}).items()):
                    if ATTRIBUTE in read.get(attribute, ()):
                        yield part, read.get(f".{attribute}", set())


def locals_of(frame: types.FrameType) -> dict[str, Any]:
    """Return a copy of a frame's local variables.

    Before Python 3.13, reading `f_locals` leaves a dictionary in the frame that would keep the
    values alive. We clear that dictionary if it is safe to do so.
    """
    found = frame.f_locals
    copy = dict(found)
    # The frame, `found` and the argument of `getrefcount` make three references. A higher count
    # means that the script holds the dictionary through `locals()`, in which case the dictionary
    # must stay intact.
    if type(found) is dict and sys.getrefcount(found) <= 3:
        found.clear()
    return copy


class _Scope:
    """The reads, assignments and loops of a module or function, without nested functions."""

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
        """The name, the way of reading and the position of each read."""
        self._ways: dict[ast.AST, str] = {}
        """The way in which each expression is read. Ordinary `VALUE` reads are left out."""
        self.loops: list[tuple[tuple[Position, Position], tuple[Position, Position]]] = []
        """The start and end of each loop, and the start and end of its iterable. The iterable is
        evaluated only once, so its reads do not repeat.
        """
        self.bound: list[tuple[str, Position, Position]] = []
        """Each assigned variable, with the start and end of the assignment statement."""
        self.assigned: set[str] = set()
        self.outer: set[str] = set()
        """The variables that are declared `global` or `nonlocal`."""
        self.inner: list[ast.AST] = []
        pending = list(ast.iter_child_nodes(node))
        while pending:
            part = pending.pop()
            if isinstance(part, _SCOPES):
                self.inner.append(part)
                pending += getattr(part, "decorator_list", ())
                continue
            pending += self._note(part)
        self._mark_locals(node)

    def _mark_locals(self, node: ast.AST) -> None:
        """Rename the reads of a function's local variables to `name@`, to separate them from outer
        variables.
        """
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

    def _note_ways(self, part: ast.AST) -> None:
        """Record the ways in which a syntax node reads the expressions inside it."""
        match part:
            case ast.Call(func=ast.Name(name) | ast.Attribute(_, name), args=args) if (
                name in _READS_BY_FUNCTION
            ):
                self._ways.update(dict.fromkeys(args, _READS_BY_FUNCTION[name]))
            case ast.Call(func=ast.Attribute(_, "map" | "map_unordered" | "submit"), args=args):
                for argument in (*args, *part.keywords):
                    self._ways.update(dict.fromkeys(ast.walk(argument), SENT))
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
            case ast.Expr(ast.Call() as call):
                self._ways[call] = COMMAND
        match part:
            case ast.Attribute(value) | ast.Call(func=ast.Attribute(value)):
                if self._ways.get(value) in (None, SENT):
                    self._ways[value] = MEMBER
            case ast.Call(func=value) | ast.Subscript(value):
                self._ways.setdefault(value, APPLIED)

    def _note(self, part: ast.AST) -> Iterable[ast.AST]:
        """Record one syntax node, and return the child nodes to visit next."""
        self._note_ways(part)
        match part:
            case ast.Call(func=ast.Attribute(value, name)):
                self.reads.append((name, CALLED, end_of(part)))
                if self._ways.get(part) == COMMAND:
                    self.reads.append((f".{name}", COMMAND, end_of(part)))
                if part.args or part.keywords:
                    self.reads.append((f".{name}", WITH_ARGUMENTS, end_of(part)))
                if isinstance(value, ast.Name) and self._ways.get(value) == MEMBER:
                    self.reads.append((value.id, METHOD, end_of(value)))
                elif isinstance(value, ast.Attribute):
                    self.reads.append((f".{value.attr}", METHOD, end_of(value)))
                return [value, *part.args, *part.keywords]
            case ast.Subscript(ast.Name(name) as value, _, ast.Store()):
                self.reads.append((name, STORED, end_of(value)))
            case ast.Subscript(_, index):
                keys = (getattr(each, "value", None) for each in ast.walk(index))
                self.reads += [(f"[{key}", KEY, end_of(part)) for key in keys if type(key) is str]
            case ast.Name(name, ast.Store()):
                self.assigned.add(name)
            case ast.Global(names) | ast.Nonlocal(names):
                self.outer.update(names)
            case ast.Name(name, ast.Load()):
                self.reads.append((name, self._ways.get(part, VALUE), end_of(part)))
            case ast.Attribute(_, name, ast.Load()):
                self.reads.append((name, ATTRIBUTE, end_of(part)))
                way = self._ways.get(part)
                way = way if way in (MEMBER, APPLIED, SENT) else VALUE
                self.reads.append((f".{name}", way, end_of(part)))
            case ast.AugAssign(ast.Name(name)):
                self.reads.append((name, VALUE, start_of(part)))
            case ast.Assign(targets):
                self.bound += [
                    (target.id, start_of(part), end_of(part))
                    for target in targets
                    if isinstance(target, ast.Name)
                ]
        if isinstance(part, _LOOPS):
            once = getattr(part, "iter", None) or (
                part.generators[0].iter if hasattr(part, "generators") else None
            )
            self.loops.append(
                (
                    (start_of(part), end_of(part)),
                    (start_of(once), end_of(once)) if once else ((0, 0), (0, 0)),
                )
            )
        return ast.iter_child_nodes(part)

    def read_after(self, place: Position) -> Iterator[tuple[str, str]]:
        """Yield each read that may follow the call that ends at `place`.

        A read is a pair of the name and the way in which it is read, such as `VALUE` or `LENGTH`.
        """
        loops = [(whole, once) for whole, once in self.loops if whole[0] < place <= whole[1]]
        for name, way, at in self.reads:
            if at > place or any(
                whole[0] <= at <= whole[1] and not once[0] <= at <= once[1] for whole, once in loops
            ):
                yield name, way

    def bound_by(self, place: Position) -> Iterator[str]:
        """Return the variables that are assigned by the statement whose call ends at `place`."""
        return (name for name, start, end in self.bound if start < place <= end)


def start_of(node: Any) -> Position:
    return node.lineno, node.col_offset


def end_of(node: Any) -> Position:
    return node.end_lineno, node.end_col_offset


@functools.lru_cache(256)
def _scopes(file: str, source: str) -> tuple[_Scope, ...]:
    """Return all scopes in a source file, or an empty tuple if the source can't be parsed."""
    try:
        found = [_Scope(ast.parse(source))]
    except (SyntaxError, ValueError, RecursionError):
        # A notebook cell may contain commands that are not Python.
        return ()
    for scope in found:
        found += map(_Scope, scope.inner)
    return tuple(found)
