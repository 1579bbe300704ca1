"""Finds the environment variables that a Python module reads or sets by name.

A read leads to a refusal (see `variables.py`), so only certain ones count. A name that is partly
unknown, as in `os.getenv(f"APP_{key}")`, doesn't, and neither does a loop over the environment.

A *reader* is an expression that takes a variable's name: `os.environ`, a copy of it, its `get`,
`os.getenv`, an alias of these, or a function that passes its first parameter on to one.

The module *sets* a variable if it assigns or removes it without having read it first. A read in
another function doesn't count as first, because we don't know in which order functions run.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Callable, Iterable

MAGIC = re.compile(r"(?s)(?:!|%%bash|%%sh|%%script (?:ba)?sh|%sx|%system)(.*)")
"""Matches the string that `cells.py` makes of a notebook's shell code. The group is that code."""
SETTING_MAGIC = re.compile(r"%(?:set_)?env +(\w+)[ =]")


def is_main_block(node: ast.AST) -> bool:
    """Return True for `if __name__ == "__main__"`, which an imported module doesn't run."""
    match node:
        case ast.If(test=ast.Compare(left=ast.Name(id="__name__"), ops=[ast.Eq()])):
            return True
    return False


class EnvironUses:
    """Analyses a module's `statements`. `values` returns the strings that an expression may be."""

    def __init__(
        self, statements: list[ast.stmt], values: Callable[[ast.expr], Iterable[str]]
    ) -> None:
        self.reads: list[str] = []
        self.sets: list[str] = []
        self.shell_code: list[str] = []
        self._values = values
        self._readers = {"environ", "environb", "getenv"}
        # A reader may be defined below its use, so the module is walked until none is new.
        known_count = 0
        while known_count < len(self._readers):
            known_count = len(self._readers)
            self.sets.clear()
            self._walk(ast.Module(statements, []))

    def _walk(self, tree: ast.Module) -> None:
        """Visit the nodes in the order in which they run."""
        # Each node comes with its function, and with the names that have been read before it.
        stack: list[tuple[ast.AST, ast.AST, set[str]]] = [(tree, tree, set())]
        while stack:
            node, function, earlier_reads = stack.pop()
            if isinstance(node, ast.FunctionDef):
                function, earlier_reads = node, {*earlier_reads}
            self.sets += [name for name in self._set_by(node) if name not in earlier_reads]
            if key := self._visit(node):
                self.reads += self._values(key)
                earlier_reads.update(self._values(key))
                match function, key:
                    case ast.FunctionDef(name=name, args=ast.arguments(args=[first, *_])), ast.Name(
                        id=key_name
                    ) if first.arg == key_name:
                        self._readers.add(name)
            children = [(child, function, earlier_reads) for child in ast.iter_child_nodes(node)]
            # An assignment's value comes before its target.
            stack += children if isinstance(node, ast.Assign) else reversed(children)

    def _visit(self, node: ast.AST) -> ast.expr | None:
        """Return the expression for the name that `node` reads. Record aliases and shell code."""
        match node:
            case (
                ast.Subscript(value=reader, slice=key, ctx=ast.Load())
                | ast.AugAssign(target=ast.Subscript(value=reader, slice=key))
                | ast.Compare(left=key, ops=[ast.In() | ast.NotIn()], comparators=[reader])
                | ast.Call(func=reader, args=[key, *_])
                | ast.Call(func=reader, keywords=[ast.keyword(arg="key", value=key), *_])
            ) if self._is_reader(reader):
                return key
            # Click and Typer take an option's default from this variable.
            case ast.keyword(arg="envvar", value=key):
                return key
            case ast.alias(name="environ" | "getenv", asname=str(alias)):
                self._readers.add(alias)
            case ast.Assign(targets=[ast.Name(id=alias)], value=value) if self._is_reader(value):
                self._readers.add(alias)
            case ast.Assign(value=ast.Constant(value=str(text)), targets=[ast.Name(id="_")]):
                self.shell_code += MAGIC.findall(text)
                self.sets += SETTING_MAGIC.findall(text)
            case ast.Call(func=ast.Attribute(attr=name), args=[code, *_], keywords=keywords):
                given = {keyword.arg for keyword in keywords} & {"shell", "env"}
                if name in ("system", "popen", "getoutput", "expandvars") or given == {"shell"}:
                    self.shell_code += self._values(code)
        return None

    def _set_by(self, node: ast.AST) -> Iterable[str]:
        """Return the names that `node` assigns or removes."""
        match node:
            case ast.Subscript(value=reader, slice=key, ctx=ast.Store() | ast.Del()) | ast.Expr(
                ast.Call(func=ast.Attribute(value=reader, attr="pop"), args=[key, *_])
            ) if self._is_reader(reader):
                return self._values(key)
            # The second form is that of `mock.patch.dict`.
            case (
                ast.Call(func=ast.Attribute(value=reader, attr="update"))
                | ast.Call(func=ast.Attribute(attr="dict"), args=[reader, *_])
                | ast.AugAssign(target=reader, op=ast.BitOr())
            ) if self._is_reader(reader):
                return re.findall(r"(\w+)(?:=|': )", ast.unparse(node))
            case ast.Call(func=ast.Attribute(attr="putenv" | "setenv" | "delenv"), args=[key, *_]):
                return self._values(key)
        return ()

    def _is_reader(self, node: ast.expr) -> bool:
        match node:
            case (
                ast.Attribute(value=inner, attr="get" | "pop" | "setdefault")
                | ast.Call(func=ast.Attribute(value=inner, attr="copy"))
                | ast.Call(func=ast.Name(id="dict"), args=[inner], keywords=[])
            ):
                return self._is_reader(inner)
            case ast.Name(id=name):
                return name in self._readers
            case ast.Attribute(attr="environ" | "environb" | "getenv"):
                return True
        return False
