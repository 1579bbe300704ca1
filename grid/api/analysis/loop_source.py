"""Reads the source of a loop that saves checkpoints, for `loop_state.py`.

`loop_state.py` warns about variables that a loop changes but doesn't save, and that a restart would
therefore lose. For that, it must know what the loop's code does with each variable.

This module only looks at syntax trees. It finds the loop that follows a call of `grid.resume`,
lists the variables that the loop uses, and finds the statements that load and save the state.

    saved = grid.resume(None)                        # `loading`
    if saved: model.load_state_dict(saved)           # `loading`: it uses the result
    while not converged(model):                      # `find_loop`
        train(model)
        grid.checkpoint(model.state_dict())          # `saving`

A loop over a data stream saves its checkpoints automatically, so it needs neither call. Functions
are matched by name alone, so all findings are approximate.

Three functions list what a piece of code mentions. For `loss = model.step(batch)`, they give:

    words   {"loss", "model", "step", "batch"}: all names of variables and attributes
    named   the same, but without the variables that occur only inside `resume(...)`
    uses    a read of `batch`, a read of `model`, and then an assignment to `loss`
"""

from __future__ import annotations

import ast
import contextlib
import functools
import linecache
import sys
from collections import defaultdict
from collections.abc import Iterator
from typing import Any, Final, NamedTuple, TypeAlias

from grid.api.analysis.liveness import Position, end_of, start_of
from grid.api.module_lookup import top_package
from grid.api.pickling.main_module import Namespace
from grid.api.pickling.module_origin import is_user_code

_FUNCTIONS: Final = (ast.FunctionDef, ast.AsyncFunctionDef)
_JUMPS: Final = (ast.Break, ast.Continue, ast.Raise, ast.Return)

Path: TypeAlias = tuple[str, ...]
"""A variable with the attributes that follow it, such as `("self", "model")`."""


class Use(NamedTuple):
    """One use of a variable."""

    path: Path
    binds: bool = False
    """True if the code assigns to the variable, and False if it reads it."""
    is_certain: bool = True
    """False if the use is in a branch that an iteration may skip."""


class Program:
    """The functions in the user's source files, by name. Equal names are not told apart."""

    def __init__(self, *trees: ast.Module) -> None:
        self.functions: dict[str, list[Any]] = defaultdict(list)
        self._mentions: dict[str, set[str]] = defaultdict(set)
        """The names that each function's code contains, by the function's name."""
        for node in _walk(*trees):
            match node:
                case ast.FunctionDef(name) | ast.AsyncFunctionDef(name):
                    self.functions[name].append(node)
                    # `checkpoint` counts only where it is called, because training code often has a
                    # variable of that name.
                    self._mentions[name] |= words(node) - {"checkpoint"} | _callees(node)
                # An alias, as in `save = grid.checkpoint`, counts as a function that calls it.
                case ast.alias("checkpoint", str(name)) | ast.Assign(
                    [ast.Name(name)], ast.Name("checkpoint") | ast.Attribute(_, "checkpoint")
                ):
                    self._mentions[name].add("checkpoint")

    def reach(self, names: set[str]) -> set[str]:
        """Return `names`, and the names in all functions that they lead to."""
        reached = set(names)
        while names := {word for name in names for word in self._mentions.get(name, ())} - reached:
            reached |= names
        return reached

    def saves(self, node: ast.AST) -> bool:
        """Return True if `node` may call `grid.checkpoint`, directly or through functions."""
        return "checkpoint" in self.reach(words(node))


class LoopSource(NamedTuple):
    """A loop with checkpoints, and the statements around it."""

    program: Program
    function: str
    """The name of the function that contains the loop, as its code object has it."""
    loop: ast.For | ast.While
    before: list[ast.stmt]
    """The statements from the one that resumes up to the loop. It is empty if the loop's own head
    resumes.
    """
    read_after: set[str]
    """The variables that the code after the loop reads before it assigns them."""


@functools.lru_cache(32)
def _parse(source: str) -> ast.Module:
    # Parsing can fail for a notebook cell, or for a file that was edited after the script started.
    with contextlib.suppress(SyntaxError, ValueError):
        return ast.parse(source)
    return ast.Module([], [])


def find_loop(file: str, place: Position, is_stream: bool) -> LoopSource | None:
    """Return the first loop with checkpoints that runs after `place`, a line and a column.

    `place` is the call of `grid.resume` in `file`. If `is_stream`, it is instead the head of a loop
    over a stream, and that loop is returned. The result is None if no loop is found.
    """
    modules = (module for name, module in list(sys.modules.items()) if is_user_code(name))
    files = sorted({getattr(module, "__file__", None) or file for module in modules} - {file})
    # The loop may save through a function in another of the user's modules. Parsing all modules of
    # a large project would take seconds, so we take only those that have one of the two words.
    texts = ("".join(linecache.getlines(path)) for path in files)
    other_trees = [_parse(text) for text in texts if "checkpoint" in text or "resume" in text]
    return _find_loop(place, is_stream, _parse("".join(linecache.getlines(file))), *other_trees)


@functools.lru_cache(32)
def _find_loop(place: Position, is_stream: bool, *trees: ast.Module) -> LoopSource | None:
    """Do the search of `find_loop`. The first of `trees` is the file that contains `place`."""
    program = Program(*trees)
    enclosing_functions = [
        node
        for node in ast.walk(trees[0])
        if isinstance(node, _FUNCTIONS) and start_of(node.body[0]) <= place < end_of(node)
    ]
    # The loop may be in the scope that resumes, or in a function that it calls afterwards, as in
    # `state = grid.resume(0); train(state)`. We search breadth-first through the functions that may
    # save. `pending` pairs each scope with the statements from `place` up to its call.
    innermost = enclosing_functions[-1] if enclosing_functions else trees[0]
    pending: list[tuple[Any, list[ast.stmt]]] = [(innermost, [])]
    for scope, caller_statements in pending:
        # The first scope is read from `place` on, and a called function from its start.
        statements = list(_statements_from(scope, (0, 0) if caller_statements else place, program))
        for index, statement in enumerate(statements[:1] if is_stream else statements):
            preamble = caller_statements + statements[:index]
            if isinstance(statement, ast.For | ast.While) and (
                is_stream or program.saves(statement)
            ):
                # This is the loop. The code after it depends on a variable if its first use there
                # is a read. The uses are reversed so that the first one wins in the dictionary.
                first_use_binds = {
                    use.path[0]: use.binds for use in reversed(uses(*statements[index + 1 :]))
                }
                read_after = {name for name, binds in first_use_binds.items() if not binds}
                return LoopSource(
                    program, name_of(scope) or "<module>", statement, preamble, read_after
                )
            # Queue each function that the statement mentions and that may save, but only once.
            pending += [
                (function, [*preamble, statement])
                for name in sorted(words(statement))
                for function in program.functions.get(name, ())
                if program.saves(function) and all(function is not seen for seen, _ in pending)
            ]
    return None


def _statements_from(node: ast.AST, place: Position, program: Program) -> Iterator[ast.stmt]:
    """Yield the statements in `node` from `place` on.

    A compound statement is replaced with its parts if `place` is in its body, or if it encloses a
    loop with checkpoints.
    """
    for part in ast.iter_child_nodes(node):
        if isinstance(part, ast.ExceptHandler | ast.match_case):
            yield from _statements_from(part, place, program)
        elif isinstance(part, ast.stmt) and end_of(part) > place:
            # Definitions are left out unless `place` is inside them, since their bodies don't run
            # here.
            body = getattr(part, "body", None)
            encloses = isinstance(part, ast.If | ast.With | ast.Try) and program.saves(part)
            if body and (start_of(body[0]) <= place or encloses):
                yield from _statements_from(part, place, program)
            elif not isinstance(part, (*_FUNCTIONS, ast.ClassDef)):
                yield part


def uses(*nodes: ast.AST) -> list[Use]:
    """Return the uses of variables in `nodes`, in the order of evaluation.

    Calls of `resume` are skipped, including their arguments.
    """
    return [use for node in nodes for use in _uses(node)]


def _uses(node: ast.AST) -> list[Use]:
    children = list(ast.iter_child_nodes(node))
    match node:
        case ast.Name() | ast.Attribute() if path := path_of(node):
            return [Use(path, isinstance(node.ctx, ast.Store))]
        case ast.Call(function) if name_of(function) == "resume":
            return []
        # A method may read any part of its object, so `model.step()` is a use of `model`.
        case ast.Call(ast.Attribute(owner)) if path := path_of(owner):
            return [*uses(*children[1:]), Use(path)]
        # `x += 1` reads `x` before it assigns it.
        case ast.AugAssign(target):
            return [*(Use(use.path) for use in uses(target)), *uses(*children)]
        # An `if` that mentions `checkpoint` skips this case and is read as if it always ran,
        # because variables are compared only in the iterations that save.
        case ast.If() if "checkpoint" not in words(node):
            return _uses_in_branches(node)
        case ast.Lambda(arguments, body):
            return _without(uses(body), uses(arguments))
        case ast.ListComp() | ast.SetComp() | ast.DictComp() | ast.GeneratorExp():
            return _without(uses(*children), uses(*(part.target for part in node.generators)))
        # The tree lists a target before its value or iterable, which Python evaluates first.
        case ast.Assign() | ast.AnnAssign() | ast.NamedExpr():
            children.reverse()
        case ast.For():
            children[:2] = node.iter, node.target
    # Definitions, parameters, imports and patterns bind a name without an `ast.Name`.
    if not isinstance(node, ast.expr | ast.keyword) and (name := name_of(node)):
        return [Use((name,), binds=True), *uses(*children)]
    return uses(*children)


def _without(found: list[Use], own: list[Use]) -> list[Use]:
    """Drop from `found` the variables that `own` binds, which are a lambda's or comprehension's."""
    names = {use.path[0] for use in own if use.binds}
    return [use for use in found if use.path[0] not in names]


def _uses_in_branches(node: ast.If) -> list[Use]:
    """Return the uses in an `if`.

    An assignment is certain if every branch makes it. A branch that ends in a jump, such as
    `continue`, need not, because it never reaches the code after the `if`.
    """
    # Each branch is (its uses, a list with its last statement). That is empty if `else` is missing.
    branches = [(uses(*block), block[-1:]) for block in (node.body, node.orelse)]
    assigned_by_branch = [
        {use.path for use in branch_uses if use.binds and use.is_certain}
        for branch_uses, last in branches
        if not (last and isinstance(last[0], _JUMPS))
    ]
    return uses(node.test) + [
        use._replace(is_certain=all(use.path in paths for paths in assigned_by_branch))
        for branch_uses, _ in branches
        for use in branch_uses
    ]


def path_of(node: ast.AST) -> Path:
    """Return the path that an expression consists of, or () for any other expression."""
    if isinstance(node, ast.Attribute):
        owner = path_of(node.value)
        return (*owner, node.attr) if owner else ()
    return (node.id,) if isinstance(node, ast.Name) else ()


def name_of(node: ast.AST) -> str:
    """Return the variable, attribute or definition that a node names, or ""."""
    names = (getattr(node, field, None) for field in ("id", "attr", "arg", "asname", "name"))
    return next((top_package(name) for name in names if isinstance(name, str)), "")


def _walk(*nodes: ast.AST) -> list[ast.AST]:
    return [part for node in nodes for part in ast.walk(node)]


def words(*nodes: ast.AST) -> set[str]:
    """Return the names of all variables and attributes in `nodes`."""
    return {name_of(part) for part in _walk(*nodes) if isinstance(part, ast.Name | ast.Attribute)}


def named(*nodes: ast.AST) -> set[str]:
    """Return the variables and attributes in `nodes` outside `resume(...)`, and all callees."""
    return {word for use in uses(*nodes) for word in use.path} | _callees(*nodes)


def _callees(*nodes: ast.AST) -> set[str]:
    return {name_of(part.func) for part in _walk(*nodes) if isinstance(part, ast.Call)} - {""}


def loading(source: LoopSource) -> list[Any]:
    """Return the call of `resume`, and the statements before the loop that use its result."""
    # The first statement of `before` is the one that calls `resume`. If there is none, the call is
    # in the loop's head, as in `for i in range(grid.resume(0), n)`. A `while` has no iterable, and
    # gets a placeholder.
    loading_nodes: list[Any] = source.before[:1] or [getattr(source.loop, "iter", ast.Pass())]
    for statement in source.before[1:]:
        # The result is followed through assignments: after `weights = saved[0]`, a statement that
        # uses `weights` counts too. One that only prints or logs it restores nothing.
        resumed_names = {use.path[-1] for use in uses(*loading_nodes) if use.binds}
        is_message = isinstance(statement, ast.Expr) and _callees(statement) & {"info", "print"}
        if resumed_names & named(statement) and not is_message:
            loading_nodes.append(statement)
    return loading_nodes


def saving(source: LoopSource) -> list[ast.AST]:
    """Return the loop's calls of `checkpoint`, and the expressions that build their arguments."""
    nodes = _walk(*source.loop.body)
    saving_nodes: list[ast.AST] = [
        node for node in nodes if isinstance(node, ast.Call) and source.program.saves(node.func)
    ]
    statements = [node for node in nodes if isinstance(node, ast.Assign | ast.Expr)]
    # Work backwards from the calls, through statements that fill a variable which they use:
    # `state = value`, `state[key] = value` and `state.update(value)`.
    for statement in sorted(statements, key=start_of, reverse=True):
        match statement:
            case ast.Assign([ast.Subscript(target) | target], value) | ast.Expr(
                ast.Call(ast.Attribute(target, "update")) as value
            ) if path := path_of(target):
                # An assignment that reads its own target updates the state instead of assembling
                # it: `w = w + velocity` does not save `velocity`.
                reads_own_target = any(path[: len(use.path)] == use.path for use in uses(value))
                if path[0] in words(*saving_nodes) and (
                    isinstance(statement, ast.Expr) or not reads_own_target
                ):
                    saving_nodes.append(value)
    return saving_nodes


def starts_over(loop: ast.For | ast.While, restored: set[str], values: Namespace) -> bool:
    """Return True for a `for` loop that would begin at its first item again after a restart.

    `restored` names the variables that `resume` restores, and `values` has the variables' values.
    We assume that a restored variable decides which iterations run if any condition, comparison or
    iterable in the loop mentions it.
    """
    parts = (getattr(node, field, None) for node in ast.walk(loop) for field in ("test", "iter"))
    comparisons = (node for node in ast.walk(loop) if isinstance(node, ast.Compare))
    control_names = words(*filter(None, parts), *comparisons)
    return (
        isinstance(loop, ast.For) and _is_fixed(loop.iter, values) and not control_names & restored
    )


def _is_fixed(items: ast.expr, values: Namespace) -> bool:
    """Return True if the iterable of a `for` loop yields the same items in every run. A range does,
    but a queue does not.
    """
    match items:
        case ast.Call(ast.Name("enumerate" | "sorted" | "zip"), [inner, *_]):
            return _is_fixed(inner, values)
        case ast.Call(ast.Name("range")) | ast.List() | ast.Tuple():
            return True
    return isinstance(items, ast.Name) and isinstance(values.get(items.id), list | tuple | range)
