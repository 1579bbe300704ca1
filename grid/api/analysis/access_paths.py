"""Describes which part of a variable's value an expression reads.

A task changes only its own copy of the script's data. We warn of that only if the script could
notice (see `lost_updates.py`), which depends on how it reads the data: `len(rows)` reveals a new
row, but not an edited one.

An *access path* describes one read. It is a tuple of steps into the value, followed by the *way* in
which the part that they lead to is used.

- A step is ".name" for an attribute, "[name" for a string key, an integer for an index, `ANY` for a
  computed index, or `ITEMS` for iteration.
- A way is `LENGTH`, `TEXT` (converted to text), `WHOLE` (with all attributes), `SENT` (passed to
  further tasks), `STORED` (replaced, not read), `CALLED`, or `VALUE` for any other read.

A value is also followed into the variable that gets it: that of a loop, the parameter of a function
in the same file, or the `y` of `y = x[i]`.

| Source                                | Path of `x`             |
| ------------------------------------- | ----------------------- |
| `len(x)`                              | `(LENGTH,)`             |
| `print(x.rate)`                       | `(".rate", TEXT)`       |
| `x["dt"] * 2`                         | `("[dt", VALUE)`        |
| `x[i].run()`                          | `(ANY, ".run", CALLED)` |
| `for row in x: total += row[0]`       | `(ITEMS, 0, VALUE)`     |

Paths are sent to workers, so they consist of strings and integers only. `ways.py` defines the
constants.
"""

from __future__ import annotations

import ast
import functools
from collections.abc import Set
from typing import Any, Final

from grid.api.analysis.ways import (
    ANY,
    CALLED,
    COMMAND,
    ITEMS,
    LENGTH,
    SENT,
    STORED,
    TEXT,
    VALUE,
    WHOLE,
    WITH_ARGUMENTS,
    Path,
)

STEPS_MAX: Final = 6
"""A longer path is cut off, and then reads all of the part that it has reached."""
PATHS_MAX: Final = 200
"""At most this many paths are followed through one variable, the shortest ones. A recursive
function that passes on any of n attributes would otherwise have about n**3 of them.
"""
_BY_FUNCTION: Final[dict[str, Path]] = {
    "len": (LENGTH,),
    **dict.fromkeys(("enumerate", "list", "set", "sorted", "sum", "tuple", "zip"), (ITEMS, VALUE)),
    **dict.fromkeys(("asdict", "astuple", "dump", "dumps", "vars"), (WHOLE,)),
    **dict.fromkeys(("format", "pprint", "print", "repr", "str"), (TEXT,)),
}
"""The path with which each well-known function reads its arguments, by the function's name."""
_SENDING: Final = ("apply", "imap", "map", "starmap", "submit")
"""The methods that pass their arguments to tasks have names that begin with one of these."""


class AccessPaths:
    """Finds the access paths of the expressions in one syntax tree."""

    def __init__(self, tree: ast.AST) -> None:
        self.parents: dict[ast.AST, Any] = {}
        # The loop also visits the nodes that it appends.
        nodes = [tree]
        for node in nodes:
            for child in ast.iter_child_nodes(node):
                self.parents[child] = node
                nodes.append(child)
        self._functions = {
            each.name: each for each in self.parents if type(each) is ast.FunctionDef
        }
        # Many routes lead to the same variable. Following it anew for each would take time that is
        # exponential in `STEPS_MAX`.
        self._of_variable = functools.cache(self._follow_variable)
        self._mentions_in = functools.cache(_mentions_in)

    def of(self, node: ast.AST, room: int = STEPS_MAX) -> Set[Path]:
        """Return the paths with which the code around `node` reads the value of `node`.

        The search climbs the syntax tree. For `x` in `print(x.rate)`, the parent `x.rate` gives the
        step ".rate". The search then repeats for `x.rate`, whose parent is the call of `print`,
        which ends the path with `TEXT`. The comments below write `x` for `node`.

        `room` is the number of steps that may still be followed. Following a variable or a
        parameter uses one up too, so the search ends even in a recursive function.
        """

        def after(step: str | int, part: ast.AST) -> set[Path]:
            """Return the paths of the enclosing expression `part`, each with `step` in front."""
            return {(step, *path) for path in self.of(part, room - 1)}

        parent = self.parents[node]
        # `x = 1` and `del x` don't read the old value, but `x += 1` does.
        if isinstance(getattr(node, "ctx", None), ast.Store | ast.Del):
            return {(VALUE if isinstance(parent, ast.AugAssign) else STORED,)}
        if not room:
            return {(VALUE,)}
        if target_and_loop := self._loop_over(node):
            return {(ITEMS, *path) for path in self._of_target(*target_and_loop, room - 1)}
        grandparent = self.parents.get(parent)
        match parent, grandparent:
            # `x.get("key")` reads the same as `x["key"]`.
            case ast.Attribute(_, "get"), ast.Call(_, [ast.Constant(str(key)), *_]):
                return after(f"[{key}", grandparent)
            # The type of `x` is unknown, so `x.items()` gets two readings. For a dictionary, the
            # step leads to the call's result. For another object, it leads to a method that is
            # called.
            case ast.Attribute(_, "items" | "keys" | "values" as name), ast.Call(called, []) if (
                called is parent
            ):
                return after(f".{name}", grandparent) | after(f".{name}", parent)
            case ast.Attribute(_, name), _:
                return after(f".{name}", parent)
            case ast.Subscript(value, index), _ if value is node:
                return after(_step_of(index), parent)
            case ast.Call(called, args, keywords), _ if called is node:
                # `x(...)` gets `CALLED`, and up to two more paths: `COMMAND` if the result is
                # discarded, and `WITH_ARGUMENTS` if there are any.
                ways = {CALLED: True, COMMAND: type(grandparent) is ast.Expr}
                ways[WITH_ARGUMENTS] = bool(args or keywords)
                return {(way,) for way, applies in ways.items() if applies}
            # After `y = x[i]`, where `node` is `x[i]`, the uses of `y` count.
            case ast.Assign([ast.Name() as target], ast.Subscript()), _:
                return self._of_target(target, grandparent, room - 1)
            # For `f(x)` with `f` in this tree, the uses of its parameter count.
            case ast.Call(ast.Name(name), args), _ if function := self._functions.get(name):
                for argument, parameter in zip(args, function.args.args, strict=False):
                    if argument is node:
                        return self._of_target(parameter, function, room - 1)
            # `f"{x}"`
            case ast.FormattedValue(), _:
                return {(TEXT,)}
            # `item in x`
            case ast.Compare(_, [ast.In() | ast.NotIn()], [over]), _ if over is node:
                return {(ITEMS, VALUE)}
        name = _called_name(parent)
        # No further step applies, so the path ends here. In `grid.submit(f, len(x))`, only the
        # length is sent, and not `x`.
        if name != "len" and self._is_sent(parent):
            return {(SENT,)}
        return {_BY_FUNCTION.get(name, (VALUE,))}

    def _is_sent(self, node: Any) -> bool:
        """Return True if `node` is a call that starts tasks, or is inside its arguments."""
        while not isinstance(node, ast.stmt):
            if _called_name(node).startswith(_SENDING) and type(node.func) is ast.Attribute:
                return True
            node = self.parents[node]
        return False

    def _loop_over(self, node: ast.AST) -> tuple[ast.AST, ast.AST] | None:
        """Return the target that a loop binds to each item of `node`, and the loop, if any.

        For `x` in `for i, row in enumerate(x)` or in `for a, row in zip(y, x)`, the target is
        `row`.
        """
        parent = self.parents[node]
        if getattr(parent, "iter", None) is node:
            # The `for` clause of a comprehension has no body. Its scope is the whole comprehension.
            return parent.target, parent if hasattr(parent, "body") else self.parents[parent]
        name = _called_name(parent)
        if name in ("enumerate", "zip") and node in parent.args:
            index = parent.args.index(node)
            # `enumerate` puts the counter before the item.
            if name == "enumerate":
                index += 1
            match self._loop_over(parent):
                case ast.Tuple(targets), loop if index < len(targets):
                    return targets[index], loop
        return None

    def _of_target(self, target: ast.AST, scope: Any, room: int) -> Set[Path]:
        """Return the paths with which the code in `scope` reads the value that `target` gets."""
        match target:
            case ast.Name(name) | ast.arg(name):
                return self._of_variable(name, scope, room)
            # With the target `a, b`, a use of `b` reads item 1. A `*rest` makes positions unknown.
            case ast.Tuple(parts) if ast.Starred not in map(type, parts):
                return {
                    (index, *path)
                    for index, part in enumerate(parts)
                    for path in self._of_target(part, scope, room)
                }
        return {(VALUE,)}

    def _follow_variable(self, name: str, scope: ast.AST, room: int) -> frozenset[Path]:
        """Return up to `PATHS_MAX` paths with which the code in `scope` reads a variable."""
        mentions = self._mentions_in(scope).get(name, ())
        paths = frozenset(path for node in mentions for path in self.of(node, room))
        if len(paths) <= PATHS_MAX:
            return paths
        # The text breaks ties, so that every run keeps the same paths.
        return frozenset(sorted(paths, key=lambda path: (len(path), repr(path)))[:PATHS_MAX])


def _mentions_in(scope: ast.AST) -> dict[str, list[ast.Name]]:
    """Return the nodes in `scope` that mention each variable."""
    mentions: dict[str, list[ast.Name]] = {}
    for node in ast.walk(scope):
        if type(node) is ast.Name:
            mentions.setdefault(node.id, []).append(node)
    return mentions


def _step_of(index: ast.AST) -> str | int:
    """Return the step for the subscript `x[index]`."""
    match index:
        case ast.Constant(str(key)):
            return f"[{key}"
        case ast.Constant(int(position)):
            return position
    return ANY


def _called_name(node: ast.AST) -> str:
    """Return `f` for the calls `f(x)` and `a.f(x)`, and "" for any other node."""
    match node:
        case ast.Call(ast.Name(name) | ast.Attribute(_, name)):
            return name
    return ""
