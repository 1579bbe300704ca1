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
read, as in a loop that makes a new list in each round. Nor does the read of an attribute or a key
that the script assigns first.

Almost all reads are only *possible*. A read is *sure* if the calling function goes straight on to
it: it is the next mention of its name, and no branch and none of the user's functions lies between.
A lost change is an error only if its read is sure, and otherwise a warning.

The analysis compares names, which it writes in four forms:

    x     a variable that is not local to the reading function: a global or an outer function's
    x@    a local variable, which must not count as a read of a global `x`
    .x    the attribute `x` of any object
    [x    the key "x" of any object

Each frame's locals are judged by that frame's own position, so the levels of a recursion are kept
apart.

Each read has an access path (see `access_paths.py`), because that limits which changes the script
could notice. For example, `len(rows)` has the path `(LENGTH,)`, and does not reveal a change inside
one row. `print(rows[0])` has `(0, TEXT)`. A path's *summary* says only how the outermost object is
used, such as that one of its methods is called. It serves for objects of libraries, whose insides
we can't follow.

There is no control-flow graph. `_Scope` records the source positions of one function's reads,
assignments, branches and loops, and answers questions by comparing them. `_names_read` combines the
answers for the whole stack, and `Later` looks up the objects that the names refer to.

The user's code may be a large package. A file is therefore parsed, and a function analysed, only
once a read names one of its functions (see `_Source`), and `SOURCE_CHARS_MAX` limits the files.
"""

from __future__ import annotations

import ast
import bisect
import functools
import itertools
import linecache
import re
import sys
import threading
import types
from collections.abc import Iterable, Iterator
from operator import attrgetter, itemgetter
from typing import Any, Final, NamedTuple, TypeAlias

from grid.api.analysis.access_paths import AccessPaths
from grid.api.analysis.ways import (
    ANY,
    ATTRIBUTE,
    CALLED,
    CALLS,
    SENT,
    STORED,
    TEXT,
    Path,
    summary,
)
from grid.api.pickling.main_module import Namespace
from grid.api.pickling.module_origin import is_user_code

OPTIMIZED: Final = 1
"""The value of `inspect.CO_OPTIMIZED`, the flag that marks the code of a function."""
SOURCE_CHARS_MAX: Final = 250_000
"""The total size of the files, apart from those on the stack, in which reads are looked for. A
megabyte takes about two processor seconds. The reads in further files are missed.
"""
_DEFINITION: Final = re.compile(r"def[ \t]+(\w+)[ \t]*[(\[]")
_SCOPES: Final = (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda)
_COMPREHENSIONS: Final = ("<listcomp>", "<setcomp>", "<dictcomp>", "<genexpr>")
_EVERY_NAME: Final = "*"
"""A `return` is recorded as assigning this wildcard, since it too hides the reads after it."""
_NOWHERE: Final = (0, 0), (0, 0)
"""The span that contains no position."""

Position: TypeAlias = tuple[int, int]
"""A line and a column in a source file."""
Span: TypeAlias = tuple[Position, Position]
Reads: TypeAlias = dict[str, set[Path]]
"""The access paths of each name, in the four forms above."""
_Key: TypeAlias = tuple[str, int, str]
"""The file, the first line and the name of a scope."""
_Frame: TypeAlias = tuple[_Key, Position, types.FrameType, dict[str, Any]]
"""An active frame's scope, the end of its current call, the frame itself, and its locals."""


class Later:
    """The reads that may follow the current call, in the user's active functions and in any
    functions that they may call.

    `tasks` has the code of the functions that run in workers. Their reads are ignored.

    `paths` and `names` describe the reads by name. `roots`, `values` and `sure` pair them with the
    objects that those names refer to now. If only `print(len(seen))` follows the call, `paths` has
    `{(LENGTH,)}` for "seen", and `roots` and `sure` each have an entry with the list `seen` itself.
    """

    def __init__(self, tasks: list[types.CodeType]) -> None:
        frames = list(_user_frames())
        # Frames at the same position, as in a recursion, need only one analysis of the source.
        active = tuple(dict.fromkeys((key, position) for key, position, *_ in frames))
        all_reads, by_frame, sure_reads, summaries = _names_read(
            _sources((key[0] for key, _ in active), tasks), active, frozenset(map(_key, tasks))
        )
        self.paths = all_reads
        """The paths of each variable and attribute, by name."""
        self.names = summaries
        """The summaries of those paths. An attribute is also listed without its dot, as
        `ATTRIBUTE` or `CALLED`.
        """
        self.roots: list[tuple[Any, set[Path]]] = []
        """The current values of the variables and attributes in `paths`, each with its paths."""
        self.sure: list[tuple[str, Any, set[Path]]] = []
        """The name, the current value and the paths of each variable that is sure to be read."""
        # Turn the names into objects, starting with the globals of each module on the stack.
        for namespace in {
            id(frame.f_globals): frame.f_globals for _, _, frame, _ in frames
        }.values():
            self._add_roots(dict(namespace), all_reads)
        # A local can be read only by the rest of its own frame, unless a closure shares it. Other
        # functions then read it too, under its name without the @.
        for key, position, frame, namespace in frames:
            frame_reads = by_frame.get((key, position), {})
            closure_names = (*frame.f_code.co_cellvars, *frame.f_code.co_freevars)
            reads_of_locals = {
                name: frame_reads.get(f"{name}@", set()).union(
                    (all_reads if name in closure_names else frame_reads).get(name, ())
                )
                for name in namespace
            }
            self._add_roots(namespace, reads_of_locals)
            # Only the innermost frame, whose position is first in `by_frame`, has sure reads. In a
            # recursion, outer frames may have the same position, and must not replace them.
            if (key, position) == next(iter(by_frame), None) and not self.sure:
                values = frame.f_globals | namespace
                self.sure = [(name, values.get(name), each) for name, each in sure_reads.items()]

    @functools.cached_property
    def values(self) -> list[tuple[Any, set[str]]]:
        """The entries of `roots`, with the summaries of their paths."""
        return [(value, set().union(*map(summary, paths))) for value, paths in self.roots]

    def _add_roots(self, variables: Namespace, reads: Reads) -> None:
        """Add to `roots` the variables that are read, and the read attributes of the user's
        objects.
        """
        for name, value in variables.items():
            if paths := reads.get(name):
                self.roots.append((value, paths))
            # Asking an object with only slots for its `__dict__` would run its `__getattr__`.
            kind = type(value)
            if (
                kind.__module__ != "builtins"
                and is_user_code(kind.__module__)
                and kind.__dictoffset__
            ):
                for attribute, part in list(getattr(value, "__dict__", {}).items()):
                    if ATTRIBUTE in self.names.get(attribute, ()):
                        self.roots.append((part, self.paths[f".{attribute}"]))


def reads_through(reads: tuple[tuple[str, Path], ...], tasks: list[types.CodeType]) -> Reads:
    """Return `reads`, and those of the functions that they name in the files of `tasks`.

    A worker uses this to complete the analysis for modules that the script hasn't loaded.
    """
    return _names_read(_sources((), tasks), (), frozenset(map(_key, tasks)), reads).paths


_key = attrgetter("co_filename", "co_firstlineno", "co_name")
"""Returns the `_Key` of a code object."""


def _sources(active_files: Iterable[str], tasks: list[types.CodeType]) -> tuple[_Source, ...]:
    """Return the files on the stack and those of `tasks`, as a tuple that `_names_read` can cache.

    The script may call other functions from the files that define the tasks, so those files count
    even if none of their code is on the stack.
    """
    on_stack = dict.fromkeys(active_files)
    sources = []
    chars_left = SOURCE_CHARS_MAX
    for file in on_stack | dict.fromkeys(code.co_filename for code in tasks):
        text = "".join(linecache.getlines(file))
        chars = 0 if file in on_stack else len(text)
        is_searched = chars <= chars_left
        chars_left -= chars if is_searched else 0
        sources.append(_source(file, text, is_searched))
    return tuple(sources)


def _user_frames() -> Iterator[_Frame]:
    """Yield each active frame of the user's code, with its scope, its position and its locals.

    A comprehension that has a frame of its own is merged into the frame that contains it.
    """
    innermost_frames = [sys._getframe(1)]
    # The main thread also continues from its current position, so its stack counts too.
    if threading.current_thread() is not threading.main_thread():
        innermost_frames += [
            frame
            for thread, frame in sys._current_frames().items()
            if thread == threading.main_thread().ident
        ]
    for innermost_frame in innermost_frames:
        frame: types.FrameType | None = innermost_frame
        # The file, position and locals of the previous user frame, if it is a comprehension's.
        comprehension: tuple[str, Position, Namespace] | None = None
        while frame is not None:
            code = frame.f_code
            if is_user_code(frame.f_globals.get("__name__")):
                first_line, last_line, _, column = position_of(code, frame.f_lasti)
                position = last_line or frame.f_lineno, column or 0
                # From Python 3.12 on, a module's frame holds the variables of its comprehensions.
                variables = locals_of(frame) if code.co_flags & OPTIMIZED or code.co_nlocals else {}
                if comprehension:
                    # If this frame's current expression contains the comprehension, the position
                    # inside that is the more exact one, and its variables count as this frame's.
                    inner_file, inner_position, inner_variables = comprehension
                    expression_start = first_line or 0, 0
                    if (
                        inner_file == code.co_filename
                        and expression_start < inner_position <= position
                    ):
                        position = inner_position
                        variables = variables | inner_variables
                comprehension = (
                    (code.co_filename, position, variables)
                    if code.co_name in _COMPREHENSIONS
                    else None
                )
                yield _key(code), position, frame, variables
            frame = frame.f_back


@functools.lru_cache(1024)
def position_of(code: types.CodeType, offset: int) -> tuple[Any, ...]:
    """Return the lines and columns of the instruction at `offset`. That takes linear time."""
    return next(itertools.islice(code.co_positions(), offset // 2, None), (None,) * 4)


class _ReadsInSource(NamedTuple):
    """The part of `Later` that depends only on the source and on the positions in it."""

    paths: Reads
    """The access paths of each name that may be read, anywhere."""
    by_frame: dict[tuple[_Key, Position], Reads]
    """The reads in the rest of each active function, from the innermost one outwards."""
    sure: Reads
    """The reads that the innermost function is sure to make."""
    names: dict[str, set[str]]
    """The summaries of `paths`, as in `Later.names`."""


@functools.lru_cache(64)
def _names_read(
    sources: tuple[_Source, ...],
    active: tuple[tuple[_Key, Position], ...],
    tasks: frozenset[_Key],
    known: tuple[tuple[str, Path], ...] = (),
) -> _ReadsInSource:
    """Find the reads that may follow the positions in `active`, which lists the stack's frames.

    The first pass collects the reads in the rest of each active function. The second adds all reads
    of each function that those reads name, transitively, except for the functions in `tasks`.
    The reads in `known` count as results of the first pass.

    A loop asks the same question for each of its maps, so the result is cached and must not be
    changed.
    """
    # These are the files of the functions that the second pass may enter, by the function's name.
    # It removes each name that it visits, so recursion in the script can't make it loop.
    unvisited: dict[str, list[_Source]] = {}
    for source in sources:
        for name in source.function_names:
            unvisited.setdefault(name, []).append(source)
    not_entered = tasks.union(key for key, _ in active)
    by_file = {source.file: source for source in sources}
    found = _ReadsInSource({}, {}, {}, {})
    pending = [*known]
    # These attributes and keys are assigned before they are read, as in `model.loss = 0` after the
    # call. A read through one of them can't see a task's change.
    overwritten = set()
    # First pass: the rest of each active function.
    for key, position in active:
        for scope in () if key in tasks else by_file[key[0]].scopes_at(key):
            # This is the innermost function, the only one that is known to continue next.
            if not found.by_frame:
                found.sure.update(scope.sure_after(position, set(unvisited)))
                overwritten = scope.overwritten_after(position)
            frame_reads = found.by_frame.setdefault((key, position), {})
            for name, path in scope.read_after(position):
                # Skip a read that passes through an overwritten attribute or key. A path's last
                # element says how the value is used, and those before it are the steps to the
                # value. `STORED` means that the value is replaced and not read.
                if overwritten.isdisjoint((name, *path[:-1])) or path[-1] == STORED:
                    pending.append((name, path))
                    frame_reads.setdefault(name, set()).add(path)
    # Second pass: record each read, and queue the reads of any function that has its name.
    while pending:
        name, path = pending.pop()
        if path in found.paths.setdefault(name, set()):
            continue
        found.paths[name].add(path)
        # A method call such as `x.fit(data)` gives the name `.fit` paths such as `(CALLED,)`. Each
        # has one of `CALLS`, which describe the call, and is its own summary.
        is_call = name[0] == "." and path[0] in CALLS
        found.names.setdefault(name, set()).update(path if is_call else summary(path))
        # An attribute that is read or called is also listed without its dot.
        if name[0] == "." and path != (STORED,):
            found.names.setdefault(name[1:], set()).add(CALLED if is_call else ATTRIBUTE)
        # Turning a value into text calls these two methods without naming them.
        for callee in (name.strip("."), *(("__repr__", "__str__") if TEXT in path else ())):
            for source in unvisited.pop(callee, ()):
                pending += [
                    (read_name, read_path)
                    for key in source.keys_of(callee)
                    if key not in not_entered
                    for scope in source.scopes_at(key)
                    for read_name, read_path, _ in scope.reads
                    if read_name not in overwritten
                ]
    return found


def locals_of(frame: types.FrameType) -> Namespace:
    """Return a copy of a frame's local variables.

    Before Python 3.13, reading `f_locals` leaves a dictionary in the frame that would keep the
    values alive. We clear that dictionary if it is safe to do so.
    """
    frame_locals = frame.f_locals
    copy = dict(frame_locals)
    # The frame, `frame_locals` and the argument of `getrefcount` make three references. A higher
    # count means that the script holds the dictionary through `locals()`, in which case the
    # dictionary must stay intact.
    if type(frame_locals) is dict and sys.getrefcount(frame_locals) <= 3:
        frame_locals.clear()
    return copy


class _Source:
    """A source file, which is parsed and analysed only as far as it is asked about.

    It has no scopes if it can't be parsed, or unless `is_searched` is true.
    """

    def __init__(self, file: str, text: str, is_searched: bool) -> None:
        self.file = file
        self.function_names = frozenset(_DEFINITION.findall(text))
        """The names of the file's functions, and of any that its strings and comments define."""
        self._text = text if is_searched else ""
        self._scopes: dict[_Key, list[_Scope]] = {}

    def keys_of(self, name: str) -> Iterable[_Key]:
        """Return the keys of the functions with this name."""
        return self._parsed[1].get(name, {})

    def scopes_at(self, key: _Key) -> list[_Scope]:
        """Return the scopes with this key. The lambdas of one line share theirs."""
        if key not in self._scopes:
            path_finder, nodes = self._parsed
            try:
                scopes = [_Scope(node, path_finder) for node in nodes.get(key[2], {}).get(key, ())]
            except RecursionError:
                scopes = []
            self._scopes[key] = scopes
        return self._scopes[key]

    @functools.cached_property
    def _parsed(self) -> tuple[AccessPaths, dict[str, dict[_Key, list[ast.AST]]]]:
        """The file's access paths, and the syntax nodes of its scopes by name and key."""
        try:
            tree = ast.parse(self._text)
        except (SyntaxError, ValueError, RecursionError):
            # A notebook cell may contain commands that are not Python.
            return AccessPaths(ast.Module([], [])), {}
        path_finder = AccessPaths(tree)
        nodes: dict[str, dict[_Key, list[ast.AST]]] = {
            "<module>": {(self.file, 1, "<module>"): [tree]}
        }
        for node in path_finder.parents:
            if isinstance(node, _SCOPES):
                name = getattr(node, "name", "<lambda>")
                # A function's code begins at its first decorator.
                line = [*getattr(node, "decorator_list", ()), node][0].lineno
                nodes.setdefault(name, {}).setdefault((self.file, line, name), []).append(node)
        return path_finder, nodes


_source = functools.lru_cache(256)(_Source)


class _Scope:
    """The reads, assignments and loops of a module or function, without nested functions."""

    def __init__(self, node: Any, path_finder: AccessPaths) -> None:
        is_function = isinstance(node, _SCOPES)
        self.loops: list[tuple[Span, Span]] = []
        """The start and end of each loop, and the start and end of its iterable. The iterable is
        evaluated only once, so its reads do not repeat.
        """
        self._bindings: list[tuple[str, Position, Position]] = []
        """Each assignment as (variable, where it takes effect, where its target is written).

        The first position orders it among the reads: `x = f(x)` takes effect after its read of `x`.
        The second tells which branches and loops it is in.
        """
        self._jumps: list[Position] = []
        """The position of each `break` and `continue`."""
        self._branches: list[tuple[Span, Span]] = []
        """Each block that may not run, paired with the other arm of its `if`, or `_NOWHERE`."""
        reads = []
        local_names = set()
        outer_names = set()
        # Walk the scope breadth first. The loop also visits the nodes that it appends.
        nodes = list(ast.iter_child_nodes(node))
        for child in nodes:
            if isinstance(child, _SCOPES):
                continue
            nodes += ast.iter_child_nodes(child)
            self._note_flow(child)
            match child:
                case ast.Global(names) | ast.Nonlocal(names):
                    outer_names.update(names)
                case ast.Name(name, ast.Store()) | ast.arg(name) if is_function:
                    local_names.add(name)
            if name := _name_of(child):
                position = _takes_effect(child, path_finder)
                access_paths = path_finder.of(child)
                # A variable that is only assigned is a binding, and everything else is a read.
                if isinstance(child, ast.Name) and access_paths == {(STORED,)}:
                    self._bindings.append((name, position, end_of(child)))
                else:
                    reads += [(name, path, position) for path in access_paths]
        # A name that both arms of an `if` assign counts as assigned by the whole statement.
        assignments = sorted((position, name) for name, position, _ in self._bindings)
        for child in nodes:
            if isinstance(child, ast.If) and child.orelse:
                in_both = _names_in(assignments, child.body) & _names_in(assignments, child.orelse)
                self._bindings += [
                    (name, end_of(child), _first_position_in(child)) for name in in_both
                ]
        self._bindings_by_name: dict[str, list[tuple[Position, Position]]] = {}
        for name, position, target in self._bindings:
            self._bindings_by_name.setdefault(name, []).append((position, target))
        local_names -= outer_names
        in_order = sorted(reads, key=lambda read: read[2])
        self.reads = [
            (f"{name}@" if name in local_names else name, path, position)
            for name, path, position in in_order
        ]
        """The name, the access path and the position of each read, in the order of the source.

        Assignments to attributes and keys are listed here too, with the path `(STORED,)`.
        """

    def _note_flow(self, part: ast.AST) -> None:
        """Record a syntax node if it is a branch, a jump or a loop."""
        match part:
            case ast.If(_, body, orelse) | ast.IfExp(_, body, orelse):
                self._branches += [(_span(body), _span(orelse)), (_span(orelse), _span(body))]
            case (
                ast.ExceptHandler(body=body) | ast.match_case(body=body) | ast.BoolOp(_, [_, *body])
            ):
                self._branches.append((_span(body), _NOWHERE))
            case ast.Break() | ast.Continue():
                self._jumps.append(start_of(part))
            case ast.Return():
                self._bindings.append((_EVERY_NAME, end_of(part), _first_position_in(part)))
            case ast.While():
                self.loops.append((_span(part), _NOWHERE))
            case ast.For(_, iterable) | ast.AsyncFor(_, iterable):
                self.loops.append((_span(part), _span(iterable)))
            case _ if generators := getattr(part, "generators", None):
                self.loops.append((_span(part), _span(generators[0].iter)))

    def read_after(self, call_end: Position) -> Iterator[tuple[str, Path]]:
        """Yield the name and the path of each read that may follow `call_end`."""
        loops = sorted((loop for loop in self.loops if _within(call_end, loop[0])), reverse=True)
        # If the call is in one arm of an `if`, only a loop's next round can reach the other arm.
        other_arms = [block for block, other in self._branches if _within(call_end, other)]
        for name, path, position in self.reads:
            variable = name.strip("@")
            if (
                position > call_end
                and not any(_within(position, block) for block in other_arms)
                and not self._is_rebound(variable, call_end, position, call_end, position)
            ):
                yield name, path
            # Otherwise the read may still come in the next round of a loop around the call. The
            # exception is `grid.submit(work, rows[i])`, in which a computed index (`ANY`) picks an
            # item that is `SENT` to a task. We assume that the next round sends another item.
            elif path != (ANY, SENT):
                for (start, end), iterable_span in loops:
                    repeats = start <= position <= end and not _within(position, iterable_span)
                    if repeats and not self._is_rebound(variable, call_end, end, start, position):
                        yield name, path
                        break

    def sure_after(self, call_end: Position, functions: set[str]) -> Reads:
        """Return the sure reads after `call_end`. `functions` names the user's functions."""
        # Certainty ends at the next branch, jump, mention of a user's function, or `return`.
        certainty_ends = [start for (start, _), _ in self._branches] + self._jumps
        certainty_ends += [
            position for name, _, position in self.reads if name.strip(".@") in functions
        ]
        certainty_ends += [position for name, position, _ in self._bindings if name == _EVERY_NAME]
        # Only a variable's first mention is sure, because that mention may change the value. Begin
        # with its next assignment, which the loop below replaces with any earlier read.
        first_mention = {
            name: position
            for name, position, _ in sorted(self._bindings, reverse=True)
            if position >= call_end
        }
        certain_until = min(
            (position for position in certainty_ends if position > call_end),
            default=(sys.maxsize, 0),
        )
        sure_reads: Reads = {}
        for name, path, position in self.reads:
            variable = name.strip("@")
            if call_end < position < certain_until and position <= first_mention.get(
                variable, position
            ):
                first_mention[variable] = position
                if self._is_unavoidable(position, call_end):
                    sure_reads.setdefault(variable, set()).add(path)
        return sure_reads

    def overwritten_after(self, call_end: Position) -> set[str]:
        """Return the attributes and keys whose first mention after `call_end` assigns them."""
        # The reads are reversed so that each name's first mention overwrites its later ones.
        first = {name: path for name, path, at in reversed(self.reads) if at > call_end}
        return {name for name, path in first.items() if name[0] in ".[" and path == (STORED,)}

    def _is_rebound(
        self, name: str, call_end: Position, end: Position, start: Position, read: Position
    ) -> bool:
        """Return True if every path from the call at `call_end` to `read` binds `name` anew.

        Execution has two legs: from `call_end` to `end`, and then from `start` to `read`. For a
        read in a loop's next round, `end` and `start` are those of the loop. For a read further
        down, both legs are the stretch from the call to the read.

            for batch in batches:        # `start`
                rows = load(batch)       # a binding on the second leg
                print(rows)              # `read`, which never sees the old list
                grid.map(work, rows)     # `call_end` and `end`

        A binding counts only if it can't be bypassed. On the first leg, its block must contain the
        call, and no `break` or `continue` may lie between them. On the second leg, its block must
        contain the read.
        """
        end = min([end, *(jump for jump in self._jumps if jump > call_end)])
        return any(
            (call_end <= position <= end and self._is_unavoidable(target, call_end))
            or (start <= position <= read and self._is_unavoidable(target, read))
            for variable in (name, _EVERY_NAME)
            for position, target in self._bindings_by_name.get(variable, ())
            # The reads in a `return` statement end no later than the statement, but precede it.
            if position != read
        )

    def _is_unavoidable(self, at: Position, other: Position) -> bool:
        """Return True if no branch or loop lets execution reach `other` but skip `at`.

        That is so if each block that contains `at` also contains `other`. A loop's iterable is
        exempt, because it is evaluated even if the loop has no rounds.
        """
        # A branch's `exempt` is the other arm of its `if`, which never overlaps the block.
        return all(
            _within(other, block)
            for block, exempt in self._branches + self.loops
            if _within(at, block) and not _within(at, exempt)
        )


def _names_in(assignments: list[tuple[Position, str]], block: list[ast.stmt]) -> set[str]:
    """Return the names that are assigned within `block`. `assignments` must be sorted."""
    first, end = (bisect.bisect_right(assignments, at, key=itemgetter(0)) for at in _span(block))
    return {name for _, name in assignments[first:end]}


def _takes_effect(node: Any, path_finder: AccessPaths) -> Position:
    """Return the position at which a name, an attribute or a key is read or assigned.

    That is not always where it is written. In `x = f(x)`, the target is assigned at the statement's
    end. In `[f(x) for x in xs]`, it is assigned before `f(x)`, and so at the opening bracket.
    """
    parent = path_finder.parents[node]
    while isinstance(parent, ast.Tuple | ast.List | ast.Starred):
        parent = path_finder.parents[parent]
    match node.ctx, parent:
        case ast.Store(), ast.Assign() | ast.AnnAssign() | ast.NamedExpr():
            return end_of(parent)
        case ast.Store(), ast.comprehension():
            return _first_position_in(path_finder.parents[parent])
    return end_of(node)


def _name_of(node: ast.AST) -> str:
    """Return `a` for the expression `a`, `.b` for `a.b` and `[c` for `a["c"]`, or else ""."""
    match node:
        case ast.Name(name):
            return name
        case ast.Attribute(_, name):
            return f".{name}"
        case ast.Subscript(_, ast.Constant(str(key))):
            return f"[{key}"
    return ""


def _span(block: Any) -> Span:
    """Return the start and the end of a node or a list of nodes, which may be empty."""
    nodes = block if isinstance(block, list) else [block]
    return (start_of(nodes[0]), end_of(nodes[-1])) if nodes else _NOWHERE


def _within(place: Position, span: Span) -> bool:
    """Return True if a position is in a span. Positions are ends of nodes, so the start is not."""
    return span[0] < place <= span[1]


def _first_position_in(node: Any) -> Position:
    """Return the first position that is within the span of `node`."""
    return node.lineno, node.col_offset + 1


def start_of(node: Any) -> Position:
    return node.lineno, node.col_offset


def end_of(node: Any) -> Position:
    return node.end_lineno, node.end_col_offset
