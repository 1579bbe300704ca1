"""Parses the script to find the targets of its attribute assignments and `setattr` calls.

Some assignments can't be found by comparing a module with its earlier state: those to installed
modules (see `attributes.py`), and those made before `import grid` (see `modules.py`).
"""

from __future__ import annotations

import ast
import functools
import warnings
from collections import defaultdict
from typing import Final, NamedTuple

from grid.api.module_lookup import if_imported, top_package

ANY_NAME: Final = "*"
"""A wildcard for an attribute name that is computed at run time. All of the object's public numbers
and strings are then sent.
"""
CALL: Final = "()"
"""The part of a dotted name that stands for a call without arguments: `a.b().c` is "a.b.().c"."""
_DECLARATIONS: Final = (
    ast.Import,
    ast.ImportFrom,
    ast.FunctionDef,
    ast.AsyncFunctionDef,
    ast.ClassDef,
)


class Target(NamedTuple):
    """An attribute that the script may assign. For `a.b.c = 1`, `name` is "a", `rest` is "b.c"."""

    name: str
    rest: str
    imported: str
    """The dotted name of what the script imports as `name`, or "" if there is no such import. The
    import may be anywhere in the script.
    """
    function: str
    """The name of the innermost function around the assignment, or "" at the top level."""
    is_indirect: bool = False
    """True if the script reaches the attribute through a variable, as in `x = a.b; x.c = 1`."""


def assigned() -> list[Target]:
    """Return all attributes that the script may assign, in the order of its lines."""
    file = if_imported("__main__", "__file__")
    return _assigned_in(file) if isinstance(file, str) else []


def has_acted_before(line: int) -> bool:
    """Return True if the script's statements up to a line may have changed an imported module."""
    file = if_imported("__main__", "__file__")
    statements = parse(file).body if isinstance(file, str) else []
    imports = [each for each in statements if isinstance(each, ast.Import | ast.ImportFrom)]
    return any(
        imports[0].lineno <= each.lineno <= line and not isinstance(each, _DECLARATIONS)
        for each in (statements if imports else ())
    )


@functools.cache
def parse(file: str) -> ast.Module:
    try:
        # Python already showed any syntax warnings when it compiled the script.
        with open(file, "rb") as source, warnings.catch_warnings(action="ignore"):
            return ast.parse(source.read())
    # The script may run from a zip file, or may have been edited since it started.
    except (OSError, SyntaxError, ValueError, RecursionError):
        return ast.Module([], [])


@functools.cache
def _assigned_in(file: str) -> list[Target]:
    nodes = list(ast.walk(parse(file)))
    imports: dict[str, str] = {}
    # Each entry is (line, column, the parts of the dotted target).
    assignments: list[tuple[int, int, list[str]]] = []
    # `ast.walk` yields outer functions first, so inner ones replace them here.
    function_by_line: dict[int, str] = {}
    aliases: dict[str, list[list[str]]] = defaultdict(list)
    for node in nodes:
        match node:
            case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.Lambda():
                lines = range(node.lineno, (node.end_lineno or 0) + 1)
                function_by_line |= dict.fromkeys(lines, getattr(node, "name", "<lambda>"))
            case ast.Import(names):
                imports.update((alias.asname, alias.name) for alias in names if alias.asname)
                imports.update(
                    (top := top_package(alias.name), top) for alias in names if not alias.asname
                )
            case ast.ImportFrom(str(module), names, 0):
                imports.update(
                    (alias.asname or alias.name, f"{module}.{alias.name}") for alias in names
                )
            case ast.Assign([ast.Name(name)], value) | ast.AnnAssign(ast.Name(name), _, value):
                aliases[name].append(dotted(value))
            case ast.Attribute(ctx=ast.Store()):
                assignments.append((node.lineno, node.col_offset, dotted(node)))
            case ast.Call(ast.Name("setattr"), [owner, name, _]):
                attribute = (
                    name.value
                    if isinstance(name, ast.Constant) and isinstance(name.value, str)
                    else ANY_NAME
                )
                assignments.append((node.lineno, node.col_offset, [*dotted(owner), attribute]))
    targets = []
    for line, _, parts in sorted(assignments):
        indirect = [[*alias, *parts[1:]] for alias in aliases[parts[0]] if alias[0] in imports]
        function = function_by_line.get(line, "")
        targets += [
            Target(name, ".".join(rest), imports.get(name, ""), function, name != parts[0])
            for name, *rest in (parts, *indirect)
            if name
        ]
    return list(dict.fromkeys(targets))


def dotted(node: ast.expr | None) -> list[str]:
    """Return the parts of an expression such as `a.b.c` or `a.b().c`.

    The first part is "" if the expression doesn't begin with a name.
    """
    if isinstance(node, ast.Attribute):
        return [*dotted(node.value), node.attr]
    if isinstance(node, ast.Call) and not node.args and not node.keywords:
        return [*dotted(node.func), CALL]
    return [node.id if isinstance(node, ast.Name) else ""]
