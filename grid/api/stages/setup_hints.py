"""Adds a note that points to `grid.setup` to a task's error, if it looks like missing set-up.

A worker never runs the script's top level, so it lacks whatever the script did there to a library's
global state. The caller recognizes three signs of that, none of which depends on a library's name:

- The worker can't find a module that the caller has imported.
- A library says that something is not registered, parsed, initialised or configured.
- A library's error mentions a name, and the script has passed this name to the same library in a
  call that is made for its effect alone, as in `library.register("name", ...)`.

A note changes neither the exception's type nor its arguments. Ordinary errors should not get one,
so an error counts only if the library's own code has raised it.
"""

from __future__ import annotations

import ast
import functools
import linecache
import re
import sys
import traceback
import types
import warnings
from typing import Any, Final

from grid.api.pickling import main_module

TEXT_CHARS_MAX: Final = 2000
"""Only this much of an error's message is searched."""
SOURCES_MAX: Final = 512
"""The number of scripts and notebook cells whose calls are remembered."""
_LIBRARY: Final = re.compile(r"/(?:site|dist)-packages/(\w+)")
_NOT_DONE: Final = re.compile(
    r"(\bun|(\bnot|n't|\bnever) (yet |been |properly )*|\bbefore (\w+ ){1,3}(is|are|was|were) )"
    r"(registered|parsed|initiali[sz]ed|configured)\b",
    re.IGNORECASE,
)
_ADVICE: Final = "pass a function that does so to grid.setup, and each worker will call it too"


def add_hint(error: BaseException) -> None:
    """Add the note to a task's exception if it applies, unless a note speaks of set-up already."""
    try:
        notes = vars(error).get("__notes__", [])
        if not any("grid.setup" in note or "set-up" in note for note in notes) and (
            hint := _hint(error)
        ):
            vars(error)["__notes__"] = [*notes, f"grid: {hint}, {_ADVICE}"]
    # The methods of a user's exception may raise anything, and the error matters more than a hint.
    except Exception:
        return


def _hint(error: BaseException) -> str:
    if isinstance(error, ModuleNotFoundError) and sys.modules.get(error.name or "") is not None:
        return (
            f"the script has imported {error.name}, but the worker can't. "
            "If the script installs an import hook or creates the module"
        )
    files = [frame.f_code.co_filename for frame, _ in traceback.walk_tb(error.__traceback__)]
    found = _LIBRARY.search(files[-1]) if files else None
    if found is None or found[1] not in sys.modules or isinstance(error, OSError):
        return ""
    library, text = found[1], str(error)[:TEXT_CHARS_MAX]
    if _NOT_DONE.search(text) or any(
        _library_of(root) == library and re.search(rf"(?<!\w){re.escape(name)}(?!\w)", text)
        for file in _script_files()
        for root, name in _calls_for_effect(file)
    ):
        return f"workers don't run the script's top level. If the script prepares {library} there"
    return ""


def _script_files() -> list[str]:
    """Return the name of the script's file, or the names of a notebook's cells."""
    file = main_module.namespace().get("__file__")
    if isinstance(file, str):
        return [file]
    # Source code that comes from no file has no modification time.
    cells = [name for name, entry in list(linecache.cache.items()) if entry[1:2] == (None,)]
    return cells[-SOURCES_MAX:]


@functools.lru_cache(SOURCES_MAX)
def _calls_for_effect(file: str) -> list[tuple[str, str]]:
    """Return ("a", "name") for each statement or decorator of the form `a.b("name", ...)`."""
    try:
        with warnings.catch_warnings(action="ignore"):
            tree = ast.parse("".join(linecache.getlines(file)))
    except (SyntaxError, ValueError):
        return []
    found = []
    # Functions are not searched, because they may be tasks, which make their calls in the worker.
    left: list[ast.AST] = [tree]
    for node in left:
        calls = [node.value] if isinstance(node, ast.Expr) else getattr(node, "decorator_list", [])
        for call in calls:
            match call:
                case ast.Call(root, [ast.Constant(str(name)), *_]) if name.strip():
                    while isinstance(root, ast.Attribute):
                        root = root.value
                    if isinstance(root, ast.Name):
                        found.append((root.id, name))
        if not isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.expr):
            left += ast.iter_child_nodes(node)
    return found


def _library_of(name: str) -> str:
    """Return the package that the script's global `name` comes from, unless the global is data."""
    value: Any = main_module.namespace().get(name)
    if isinstance(value, types.ModuleType):
        return value.__name__.partition(".")[0]
    is_code = isinstance(value, type | types.FunctionType)
    return str(value.__module__).partition(".")[0] if is_code else ""
