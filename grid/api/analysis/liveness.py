"""Finds the variables that the running script may still read after its current call returns.

A task runs in another process, so its changes to the script's data are lost. `lost_updates.py`
reports that only if the script reads the data afterwards. This module looks for such
reads in the script's process, while the script is inside a call such as `grid.map`.

The module walks the stack to find the current position in each of the user's active functions. It
then parses their source. A read counts if it comes after that position, or if it is inside a loop
that contains the position. If such a read names another function, all reads in that function count
too. In this example, `seen` is read later but `cache` is not:

    print(len(cache))
    results = list(grid.map(work, items))
    print(seen)

A read doesn't count if the name is bound to another object on every path from the call to that
read, as in a loop that makes a new list in each round. A read is *doubtful* if it needs another
round of a loop or a branch that may not be taken, or if the script may overwrite the data first.
All other reads are *certain*.

The analysis compares names. A read of a function's local variable `x` is listed as `x@`, so it
doesn't count as a read of a global `x`. Each frame's locals are judged by that frame's own
position, so the levels of a recursion are kept apart.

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
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final, NamedTuple, TypeAlias

from grid.api.pickling.module_origin import is_user_code

OPTIMIZED: Final = 1
"""The value of `inspect.CO_OPTIMIZED`, the flag that marks the code of a function."""
POSITIONS_MAX: Final = 1000
"""The number of positions of calls that are remembered."""
_SCOPES: Final = (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda)
_COMPREHENSIONS: Final = ("<listcomp>", "<setcomp>", "<dictcomp>", "<genexpr>")
_EVERY_NAME: Final = "*"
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
PICKED: Final = "picked"
"""An item with a computed index is passed to a task, as in `grid.submit(work, x[i])`. The next
round of a loop is taken to pick another item. Otherwise this way is listed as `SENT`.
"""
METHOD: Final = "method"
"""One of the variable's methods is called. This way is listed in addition to `MEMBER`."""
STORED: Final = "stored"
"""An item of the variable is assigned. This way is listed in addition to `APPLIED`. Under `=name`,
it means that an attribute is assigned.
"""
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
Span: TypeAlias = tuple[Position, Position]
Reads: TypeAlias = dict[str, set[str]]
_Key: TypeAlias = tuple[str, int, str]
"""The file, the first line and the name of a scope."""
_Frame: TypeAlias = tuple[_Key, Position, types.FrameType, dict[str, Any]]


class Later(NamedTuple):
    """The reads that may happen after the current call."""

    names: dict[str, set[str]]
    """The ways in which each variable or attribute may be read, by name."""
    values: list[tuple[Any, set[str]]]
    """The current values of those variables and attributes, each with the ways in which it may be
    read.
    """


def read_later(tasks: set[tuple[str, int, str]]) -> Callable[[bool], Later]:
    """Return a function that lists the reads that may follow the current call, or only the certain
    ones if its argument is true. This covers the user's active functions, and any functions that
    they may call.

    `tasks` identifies the functions that run in workers, each by its file, first line and name.
    Their reads are ignored.
    """
    frames = list(_user_frames())
    # The script may call other functions from the files that define the tasks, so those files are
    # parsed even if none of their code is on the stack.
    files = dict.fromkeys([*(key[0] for key, *_ in frames), *(file for file, *_ in tasks)])
    parsed = tuple((file, _scopes(file, "".join(linecache.getlines(file)))) for file in files)
    active = tuple(dict.fromkeys((key, place) for key, place, *_ in frames))
    return lambda certain: _later(frames, *_names_read(parsed, active, frozenset(tasks), certain))


def _later(
    frames: list[_Frame], read: Reads, by_frame: dict[tuple[_Key, Position], Reads]
) -> Later:
    values: list[tuple[Any, set[str]]] = []
    for names in {id(frame.f_globals): frame.f_globals for _, _, frame, _ in frames}.values():
        values += _values(read, dict(names), read.get)
    for key, place, frame, names in frames:
        own, shared = by_frame[key, place], (*frame.f_code.co_cellvars, *frame.f_code.co_freevars)
        ways = {
            name: own.get(f"{name}@", set()).union((read if name in shared else own).get(name, ()))
            for name in names
            if name in read or f"{name}@" in own
        }
        values += _values(read, names, ways.get)
    return Later(read, values)


def _user_frames() -> Iterator[_Frame]:
    """Yield each active frame of the user's code, with its scope, its position and its locals.

    A comprehension that has a frame of its own is merged into the frame that contains it.
    """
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
        inner: tuple[str, Position, dict[str, Any]] | None = None
        while frame is not None:
            code = frame.f_code
            if is_user_code(frame.f_globals.get("__name__")):
                first, last, _, column = _position_of(frame)
                place = last or frame.f_lineno, column or 0
                names = locals_of(frame) if code.co_flags & OPTIMIZED else {}
                if inner and inner[0] == code.co_filename and (first or 0, 0) < inner[1] <= place:
                    place, names = inner[1], names | inner[2]
                inner = (
                    (code.co_filename, place, names) if code.co_name in _COMPREHENSIONS else None
                )
                yield (code.co_filename, code.co_firstlineno, code.co_name), place, frame, names
            frame = frame.f_back


def _position_of(frame: types.FrameType) -> tuple[Any, ...]:
    """Return the lines and columns of a frame's instruction. Finding them takes linear time."""
    code = frame.f_code
    key = code.co_linetable, code.co_firstlineno, frame.f_lasti
    if (found := _positions.get(key)) is None:
        if len(_positions) >= POSITIONS_MAX:
            _positions.clear()
        rest = itertools.islice(code.co_positions(), frame.f_lasti // 2, None)
        found = _positions[key] = next(rest, (None,) * 4)
    return found


_positions: dict[tuple[bytes, int, int], tuple[Any, ...]] = {}


@functools.lru_cache(64)
def _names_read(
    files: tuple[tuple[str, tuple[_Scope, ...]], ...],
    active: tuple[tuple[_Key, Position], ...],
    tasks: frozenset[_Key],
    certain: bool,
) -> tuple[Reads, dict[tuple[_Key, Position], Reads]]:
    """Return `Later.names`, and the reads in the rest of each active frame.

    A loop asks the same question for each of its maps, so the result is shared and must not be
    changed.
    """
    read: Reads = {}
    by_frame: dict[tuple[_Key, Position], Reads] = {each: {} for each in active}
    bodies: dict[str, list[_Scope]] = {}
    pending: list[tuple[str, str]] = []
    overwritten: set[str] = set()
    for file, scopes in files:
        for scope in scopes:
            if (key := (file, scope.line, scope.name)) in tasks:
                continue
            places = [place for other, place in active if other == key]
            for place in places:
                for name, way in scope.read_after(place, certain):
                    pending.append((name, way))
                    by_frame[key, place].setdefault(name, set()).add(way)
                overwritten.update(name for name, at in scope.writes if certain and at > place)
            if not places:
                bodies.setdefault(scope.name, []).append(scope)
    replaced: set[str] = set()
    while pending:
        name, way = pending.pop()
        read.setdefault(name, set()).add(way)
        for called in (name, "__repr__", "__str__") if way == TEXT else (name,):
            for scope in bodies.pop(called, ()):
                pending += [(name, way) for name, way, _ in scope.reads if name not in overwritten]
                replaced |= scope.outer & scope.assigned if certain else set()
    return {name: ways for name, ways in read.items() if name not in replaced}, by_frame


def _values(
    read: Reads, names: dict[str, Any], ways_of: Callable[[str], set[str] | None]
) -> Iterator[tuple[Any, set[str]]]:
    for name, value in names.items():
        if (ways := ways_of(name)) and (ways := ways - {ATTRIBUTE, CALLED}):
            yield value, ways
        if type(value).__module__ != "builtins" and is_user_code(type(value).__module__):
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
        self.loops: list[tuple[Span, Span]] = []
        """The start and end of each loop, and the start and end of its iterable. The iterable is
        evaluated only once, so its reads do not repeat.
        """
        self._bindings: list[tuple[str, Position, Span]] = []
        """Each name that is bound for certain, with the position at which that happens and the
        block that it happens in. Leaving the function counts as binding `_EVERY_NAME`.
        """
        self.writes: list[tuple[str, Position]] = []
        """The names whose data a statement may overwrite, each with the position of that write."""
        self._jumps: list[Position] = []
        self._branches: list[tuple[Span, Span]] = []
        """Each block that may not run, with the alternative that excludes it."""
        self.assigned: set[str] = set()
        self.outer: set[str] = set()
        """The variables that are declared `global` or `nonlocal`."""
        self.inner: list[ast.AST] = []
        self._note_flow(node)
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
                    for each in ast.walk(argument):
                        if isinstance(each, ast.Subscript) and _names_in(each.slice):
                            self._ways[each.value] = PICKED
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
                if self._ways.get(value) in (None, SENT, PICKED):
                    self._ways[value] = MEMBER
            case ast.Call(func=value) | ast.Subscript(value):
                self._ways.setdefault(value, APPLIED)

    def _note_flow(self, part: ast.AST) -> None:
        """Record the bindings, writes and branches that a syntax node contains directly."""
        for field in ("body", "orelse", "finalbody"):
            block = getattr(part, field, None)
            for statement in block if isinstance(block, list) else ():
                bound = _bound_by(statement)
                self._bindings += [(name, end_of(statement), _span(block)) for name in bound]
        match part:
            case ast.For(target, body=body) | ast.AsyncFor(target, body=body):
                self._bind(target, start_of(body[0]), _span(body))
            case ast.With(items, body) | ast.AsyncWith(items, body):
                for target in filter(None, (item.optional_vars for item in items)):
                    self._bind(target, start_of(body[0]), _span(body))
            case ast.If(_, body, orelse) | ast.IfExp(_, body, orelse):
                self._branches += [(_span(body), _span(orelse)), (_span(orelse), _span(body))]
            case ast.ExceptHandler(body=body) | ast.match_case(body=body):
                self._branches.append((_span(body), _span([])))
            case ast.Assign(targets) | ast.Delete(targets):
                # In `x[i] = value`, the read of `x` itself reveals nothing.
                for target in targets:
                    self.writes += [(name, end_of(part)) for name in _bound_in(target)]
                    if isinstance(target, ast.Subscript | ast.Attribute):
                        owner = target.value if isinstance(target, ast.Subscript) else target
                        self.writes.append((_last_name(owner), start_of(part)))
            case ast.Break() | ast.Continue():
                self._jumps.append(start_of(part))
            case ast.NamedExpr(ast.Name(name)):
                self.writes.append((name, end_of(part)))
            case ast.Call(ast.Attribute(owner, "clear" | "fill")):
                self.writes.append((_last_name(owner), start_of(part)))
        for generator in getattr(part, "generators", ()):
            self._bind(generator.target, start_of(part), _span(part))

    def _bind(self, target: ast.AST, at: Position, block: Span) -> None:
        self._bindings += [(name, at, block) for name in _bound_in(target)]

    def _note(self, part: ast.AST) -> Iterable[ast.AST]:
        """Record one syntax node, and return the child nodes to visit next."""
        self._note_ways(part)
        self._note_flow(part)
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
                way = way if way in (MEMBER, APPLIED, SENT, PICKED) else VALUE
                self.reads.append((f".{name}", way, end_of(part)))
            case ast.AugAssign(ast.Name(name)):
                self.reads.append((name, VALUE, start_of(part)))
            case ast.Attribute(_, name, ast.Store()):
                self.reads.append((f"={name}", STORED, end_of(part)))
        if isinstance(part, _LOOPS):
            once = getattr(part, "iter", None) or (
                part.generators[0].iter if hasattr(part, "generators") else None
            )
            self.loops.append((_span(part), _span(once or [])))
        return ast.iter_child_nodes(part)

    def read_after(self, place: Position, certain: bool) -> Iterator[tuple[str, str]]:
        """Yield each read that may follow the call that ends at `place`, or only the certain ones.

        A read is a pair of the name and the way in which it is read, such as `VALUE` or `LENGTH`.
        """
        loops = sorted((loop for loop in self.loops if _within(place, loop[0])), reverse=True)
        avoidable = [pair for pair in self._branches if not _within(place, pair[0])]
        for name, way, at in self.reads:
            branches = [other for block, other in avoidable if _within(at, block)]
            variable = name.strip(".@")
            # An attribute is not affected by the binding of a variable with the same name.
            bound = "" if name[0] == "." or way in (ATTRIBUTE, CALLED) else variable
            if (
                at > place
                and not any(_within(place, other) for other in branches)
                and not self._is_rebound(bound, place, at, place, at)
            ):
                if not certain or not (
                    branches
                    or any(each == variable and place <= to <= at for each, to in self.writes)
                ):
                    yield name, SENT if way == PICKED else way
            elif not certain and way != PICKED:
                for (start, end), once in loops:
                    repeats = start <= at <= end and not _within(at, once)
                    if repeats and not self._is_rebound(bound, place, end, start, at):
                        yield name, way
                        break

    def _is_rebound(
        self, name: str, place: Position, end: Position, start: Position, read: Position
    ) -> bool:
        """Return True if every path from the call at `place` to `read` binds `name` anew.

        The path runs from `place` to `end`, and then from `start` to `read`. A binding on the first
        part must be in a block that contains the call, and one on the second part in a block that
        contains the read. Any other binding can be bypassed, as can one that follows a `break` or a
        `continue`.
        """
        end = min([end, *(jump for jump in self._jumps if jump > place)])
        return any(
            (place <= at <= end and _within(place, block))
            or (start <= at <= read and _within(read, block))
            for bound, at, block in self._bindings
            # The reads in a `return` statement end no later than the statement, but precede it.
            if bound in (name, _EVERY_NAME) and at != read
        )


def _bound_by(statement: ast.AST) -> set[str]:
    """Return the names that a statement binds or deletes on all of its paths."""
    match statement:
        case ast.Assign(targets) | ast.Delete(targets):
            return set().union(*map(_bound_in, targets))
        case ast.AnnAssign(target, value=ast.expr()):
            return _bound_in(target)
        case ast.If(_, body, orelse):
            return set().union(*map(_bound_by, body)) & set().union(*map(_bound_by, orelse))
        case ast.With(_, body):
            return set().union(*map(_bound_by, body))
    return {_EVERY_NAME} if isinstance(statement, ast.Return) else set()


def _bound_in(target: ast.AST) -> set[str]:
    return {each.id for each in _names_in(target) if not isinstance(each.ctx, ast.Load)}


def _names_in(node: ast.AST) -> list[ast.Name]:
    return [each for each in ast.walk(node) if isinstance(each, ast.Name)]


def _last_name(node: ast.AST) -> str:
    """Return `b` for the expressions `b` and `a.b`, and "" for all others."""
    return node.id if isinstance(node, ast.Name) else getattr(node, "attr", "")


def _span(block: Any) -> Span:
    """Return the start and the end of a node or a list of nodes, which may be empty."""
    nodes = block if isinstance(block, list) else [block]
    return (start_of(nodes[0]), end_of(nodes[-1])) if nodes else ((0, 0), (0, 0))


def _within(place: Position, span: Span) -> bool:
    return span[0] < place <= span[1]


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
