"""Reads what one Python file imports and mentions, and remembers that for later submissions.

Analysing a file takes a hundred times as long as hashing it. The results are therefore kept in the
user's `HashCache`. They are valid for the file's exact bytes, so its size and times don't matter,
and for the exact code of the analysis, so another release of peergrid doesn't use them.

What a file imports follows from its text alone. Where those modules lie is found anew each time
(`imports.py`), so a new file that hides a module is seen.

The paths that it mentions also depend on the disk: if `"data" + "/a.csv"` names a file, the
analysis skips the expression's parts. We therefore remember each question that the analysis has put
to its `Finder`, with the answer. A later submission asks the same questions in the same order,
which also tells the finder of those paths. If all answers are the same, so is the result. At the
first that differs, the file is analysed again.
"""

from __future__ import annotations

import ast
import contextlib
import functools
import json
import os
import re
import sys
from collections.abc import Iterator
from importlib.util import decode_source
from pathlib import Path
from typing import Any, NamedTuple

from blake3 import blake3

from grid.ipc.errors import PackError
from grid.ipc.phrases import command
from grid.packing import path_literals
from grid.packing.hash_cache import HashCache
from grid.packing.path_literals import Finder, References, last_name
from grid.packing.tarball import BYTES_MAX
from grid.packing.terms import top_level

CALLERS = frozenset({"grid", "joblib", "dask"})
"""The modules through which a script can make calls."""
NAMES_GRID = re.compile(r"(?i)(backend|scheduler|parallel_config|import_module|__import__).*'grid'")
"""Matches a line of `ast.unparse` that chooses the backend "grid", or imports `grid` by its name.
The word alone is no sign, since programs also use it for plots and for searches of parameters.
"""


class Import(NamedTuple):
    """One module in an import statement."""

    name: str
    line: int
    may_fail: bool
    is_unconditional: bool
    """True if the statement stands at the module's top level."""


class ImportFacts(NamedTuple):
    """All that a file's import statements say."""

    statements: list[Import]
    mentioned: list[str]
    """The first part of the name of each absolute import, even under `if TYPE_CHECKING`."""
    may_call: bool
    """True if the file imports one of `CALLERS` anywhere, or names the backend "grid"."""


class SourceFile:
    """A module of the `package`, or a script whose `tree` is known. The methods raise PackError."""

    def __init__(
        self, path: Path, package: str, cache: HashCache, tree: ast.Module | None = None
    ) -> None:
        self._path = path
        self._package = package
        self._cache = cache
        self._tree = tree
        self._data: bytes | None = None
        # `parse` reports a file that can't be read.
        with contextlib.suppress(OSError):
            self._data = None if tree else _read(path)

    def imports(self) -> ImportFacts:
        """Return the file's imports."""
        context = "imports", self._package
        if known := self._recall(context):
            return ImportFacts([*map(Import._make, known[0])], *known[1:])
        facts = _read_imports(self._parsed(), self._package)
        self._remember(context, facts)
        return facts

    def references(self, finder: Finder) -> References:
        """Pass the paths that the file mentions to `finder`, and return its other references."""
        context = "paths", str(finder.cwd), str(finder.script), finder.module
        references = References()
        vars(references).update(known := self._recall(context) or {})
        if not (known and references.replay(finder, self._path.parent)):
            references = path_literals.read(self._parsed(), self._path, finder)
            self._remember(context, vars(references))
        return references

    def _parsed(self) -> ast.Module:
        self._tree = self._tree or parse(self._path, self._data)[1]
        return self._tree

    def _recall(self, context: tuple[str, ...]) -> Any:
        record = self._data is not None and self._cache.lookup(*self._identity(context))
        return json.loads(record) if record else None

    def _remember(self, context: tuple[str, ...], value: Any) -> None:
        if self._data is not None:
            self._cache.store(*self._identity(context), json.dumps(value).encode())

    def _identity(self, context: tuple[str, ...]) -> tuple[bytes, bytes]:
        """Return the key and the version of a record."""
        return ascii((str(self._path), context)).encode(), _analysis_id() + (self._data or b"")


@functools.cache
def _analysis_id() -> bytes:
    files = __file__, path_literals.__file__
    sources = (Path(file).read_bytes() for file in files)
    return blake3(b"".join([sys.version.encode(), *sources])).digest()


def _read(path: Path) -> bytes:
    """Return a source file's bytes. Raises OSError, or PackError if no job could hold the file."""
    # A syntax tree can take a hundred times the memory of its text, so this must come first.
    if path.stat().st_size > BYTES_MAX:
        raise PackError(
            f"{os.path.relpath(path)} is more than {BYTES_MAX >> 20} MiB, the limit for a script "
            "and its local modules",
            "move data out of the code, and send it with --file",
        )
    return path.read_bytes()


def parse(path: Path, data: bytes | None = None) -> tuple[str, ast.Module]:
    """Return the text and syntax tree of a file, whose `data` may be known. Raises PackError."""
    # A notebook's JSON is valid Python, which would do nothing.
    if path.suffix == ".ipynb":
        raise PackError(
            f"{path.name} is a notebook, which can only run as a job of its own",
            f"type: {command('grid', 'submit', os.path.relpath(path))}",
        )
    try:
        text = decode_source(_read(path) if data is None else data)
        return text, ast.parse(text, str(path))
    except SyntaxError as error:
        hint = ""
        if path.suffix != ".py":
            hint = "if it isn't Python, name its interpreter: grid submit -- PROGRAM FILE"
        raise PackError(f"{path}:{error.lineno or 1}: syntax error: {error.msg}", hint) from None
    except (ValueError, RecursionError) as error:  # UnicodeDecodeError, null bytes
        raise PackError(
            f"{path} is not Python source: {error}",
            "save it as UTF-8 text. If it is another kind of program, type: grid submit -- PROGRAM",
        ) from None
    except OSError as error:
        raise PackError(
            f"{path} can't be read: {error.strerror}", "check the file's path and permissions"
        ) from None


def _imports(tree: ast.Module, package: str) -> Iterator[tuple[str, ast.stmt, bool]]:
    """Yield the module name and statement of each import, and whether it is allowed to fail.

    Relative imports are resolved against `package`. They count as required even if the source
    catches their ImportError. Imports under `if TYPE_CHECKING` are left out.
    """
    queue: list[tuple[ast.AST, bool]] = [(tree, False)]
    while queue:
        node, guarded = queue.pop()
        if isinstance(node, ast.Import):
            yield from ((alias.name, node, guarded) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            may_fail = guarded and not node.level
            yield from ((name, node, may_fail) for name in _from_import_names(node, package))
        elif isinstance(node, ast.Try | ast.TryStar):
            catches = any(_catches_import_error(handler.type) for handler in node.handlers)
            handling = [child for handler in node.handlers for child in handler.body]
            queue += ((child, guarded or catches) for child in node.body + handling)
            queue += ((child, guarded) for child in node.orelse + node.finalbody)
        elif isinstance(node, ast.If) and last_name(node.test) == "TYPE_CHECKING":
            queue += ((child, guarded) for child in node.orelse)
        elif isinstance(node, ast.With) and any(
            _suppresses(item.context_expr) for item in node.items
        ):
            queue += ((child, True) for child in node.body)
        # An expression contains no statement.
        elif not isinstance(node, ast.expr):
            queue += ((child, guarded) for child in ast.iter_child_nodes(node))


def _read_imports(tree: ast.Module, package: str) -> ImportFacts:
    unconditional = {*tree.body}
    statements = [
        Import(name, node.lineno, may_fail, node in unconditional)
        for name, node, may_fail in _imports(tree, package)
    ]
    mentioned: set[str] = set()
    has_name = False
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            mentioned.update(top_level(alias.name) for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
            mentioned.add(top_level(node.module))
        elif isinstance(node, ast.Constant):
            has_name |= node.value == "grid"
    # Few modules have the string, and only those are worth turning back into text.
    names_backend = has_name and bool(NAMES_GRID.search(ast.unparse(tree)))
    return ImportFacts(statements, sorted(mentioned), names_backend or bool(CALLERS & mentioned))


def _from_import_names(node: ast.ImportFrom, package: str) -> Iterator[str]:
    """Yield "a" and "a.b" for `from a import b`, because `b` may be a submodule."""
    if not node.level:
        base = node.module or ""
    else:
        parts = package.split(".") if package else []
        parts = parts[: len(parts) - (node.level - 1)]
        if node.module:
            parts.append(node.module)
        base = ".".join(parts)
        if not base:
            return
    yield base
    yield from (f"{base}.{alias.name}" for alias in node.names if alias.name != "*")


def _catches_import_error(handler: ast.expr | None) -> bool:
    if handler is None:
        return True
    if isinstance(handler, ast.Tuple):
        return any(map(_catches_import_error, handler.elts))
    return last_name(handler) in (
        "ImportError",
        "ModuleNotFoundError",
        "Exception",
        "BaseException",
    )


def _suppresses(expression: ast.expr) -> bool:
    return (
        isinstance(expression, ast.Call)
        and last_name(expression.func) == "suppress"
        and any(map(_catches_import_error, expression.args))
    )
