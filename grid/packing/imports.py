"""Follows a script's imports, to find its local modules and the modules that packages must supply.

`pack.py` calls this module during `grid submit`. The source is parsed and never executed. Each
imported module is one of three kinds:

- A local module lies in the script's folder, or in a folder that the source adds to `sys.path`. It
  is packed with the script, and its imports are followed too.
- A module of the standard library needs nothing.
- Any other module is called foreign, and a package must provide it (see `packages/`).

An import may be allowed to fail, as in a `try` that catches ImportError or under
`if TYPE_CHECKING`. Its module doesn't count as foreign, because a false error would block a valid
script.
"""

from __future__ import annotations

import ast
import contextlib
import os
import re
import sys
import tokenize
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

from grid.ipc.errors import PackError
from grid.packing import path_literals
from grid.packing.auto_files import FileCollector
from grid.packing.path_literals import last_name

FILES_MAX = 20_000
"""The maximum number of files in a local package. A folder with more files is probably a data
folder that happens to have the name of an imported module.
"""
FOLLOWED_MAX = 300
"""A package's files might be imported dynamically, for example as plugins. Up to this many Python
files of each local package are therefore analysed even without an import statement.
"""
MODULE = re.compile(r"([A-Za-z_]\w*)(?:([.:\0])|\Z)")
"""Matches a string that may be a module's name or begin with one, such as "plugins.csv:load". NUL
stands for an unknown part of the string (see `path_literals.UNKNOWN`).
"""


@dataclass
class Imports:
    """The result of following a script's imports."""

    files: set[Path] = field(default_factory=set)
    """All files of the local modules, without the script itself."""
    foreign: dict[str, str] = field(default_factory=dict)
    """Maps the dotted name of each foreign module to the "file:line" of an import of it."""
    mentioned: set[str] = field(default_factory=set)
    """The top-level names in all absolute imports, including those that are allowed to fail."""
    search: list[Path] = field(default_factory=list)
    """The folders searched for local modules: the script's folder and additions to `sys.path`."""
    uses_grid: bool = False
    """True if the script or one of the modules that it imports has an import of `grid`."""


def walk(script: Path, tree: ast.Module, collector: FileCollector) -> Imports:
    """Return the imports of the script and of its local modules.

    `collector` receives every file path that appears in these modules. Raises PackError for a
    syntax error, and for a local module named `grid`.
    """
    search = [collector.script.parent]
    while True:
        found = _Walk(collector, search).run(tree)
        if len(found.search) == len(search):
            return found
        # The source adds folders to sys.path. Modules that seemed foreign may be in those folders,
        # so the walk is repeated.
        search = found.search


def local_modules(script: Path, tree: ast.Module) -> list[Path]:
    """Return the files of the local modules that the script imports directly."""
    return [
        file
        for name, _ in _imports(tree, "")
        if name.partition(".")[0] != "grid"
        for file, _ in _local(script.parent, name) or ()
    ]


class _Walk:
    """One traversal of the script's imports, with a fixed list of folders to search."""

    def __init__(self, collector: FileCollector, search: list[Path]) -> None:
        self._collector = collector
        self._found = Imports(search=[*search])
        self._folders = search
        self._beside = {name.partition(".")[0] for folder in search for name in os.listdir(folder)}
        self._seen = {collector.script}
        self._taken: set[str] = set()
        self._queue: list[tuple[Path, ast.Module, str]] = []
        # These modules might be imported dynamically. Errors in them are ignored.
        self._later: list[Path] = []
        # The `FileCollector` makes one group of files for each path or pattern in the source. Some
        # of those files may be Python modules. This counts the groups that have already been
        # searched for modules.
        self._groups = 0

    def run(self, tree: ast.Module) -> Imports:
        """Return the modules that are reachable from the script, whose syntax tree is `tree`."""
        self._queue = [(self._collector.script, tree, "")]
        self._follow(strict=True)
        while self._later:
            path = self._later.pop()
            if path in self._seen:
                continue
            self._seen.add(path)
            # A file that does not parse may be a template that is never imported.
            with contextlib.suppress(PackError):
                self._queue = [(path, parse(path)[1], self._package(path))]
                self._follow(strict=False)
        self._found.files.discard(self._collector.script)
        return self._found

    def _follow(self, strict: bool) -> None:
        """Analyse the queued modules. Record their foreign imports only if `strict` is true."""
        while self._queue:
            path, tree, package = self._queue.pop()
            for name, line in _imports(tree, package):
                self._import(
                    name, f"{os.path.relpath(path, self._collector.script.parent)}:{line}", strict
                )
            self._found.mentioned.update(_mentioned(tree) if strict else ())
            self._names(path, tree)

    def _import(self, name: str, where: str, strict: bool) -> None:
        top = name.partition(".")[0]
        if top == "grid":
            _check_grid(self._folders[0])
            self._found.uses_grid |= strict
            return
        if top in sys.builtin_module_names or top == "__future__":
            return
        local = self._local(name)
        if local is None:
            if strict and top not in sys.stdlib_module_names and top != "__main__":
                self._found.foreign.setdefault(name, where)
            return
        for file, inside in local:
            if file not in self._seen and file.suffix == ".py":
                self._seen.add(file)
                self._queue.append((file, parse(file)[1], inside))

    def _local(self, name: str) -> list[tuple[Path, str]] | None:
        """Return the files that run when `name` is imported, or None if it is not a local module.

        The module's whole top-level package is added to the files to pack.
        """
        top = name.partition(".")[0]
        for folder in self._folders:
            local = _local(folder, name)
            if local is None:
                continue
            if top not in self._taken:
                self._taken.add(top)
                files = module_files(folder, top)
                self._found.files.update(files)
                self._later += [file for file in files if file.suffix == ".py"][:FOLLOWED_MAX]
            return local
        return None

    def _names(self, path: Path, tree: ast.Module) -> None:
        """Search a module's strings for paths, additions to `sys.path` and module names, and follow
        them.
        """
        named = path_literals.read(tree, path, self._collector)
        for text in named.search:
            folder = Path(os.path.normpath(self._collector.cwd / text.lstrip(path_literals.ROOTED)))
            if folder.is_dir() and folder not in self._found.search:
                self._found.search.append(folder)
        for text in named.modules:
            match = MODULE.match(text)
            if (
                match
                and (match[2] or named.imports_by_name)
                and match[1] in self._beside - sys.stdlib_module_names
            ):
                with contextlib.suppress(PackError):
                    self._local(match[1])
        for group in [*self._collector.groups.values()][self._groups :]:
            self._groups += 1
            self._later += [Path(file) for file in group.files or () if file.endswith(".py")][
                :FOLLOWED_MAX
            ]

    def _package(self, path: Path) -> str:
        for folder in self._folders:
            if path.is_relative_to(folder):
                return ".".join(path.parent.relative_to(folder).parts)
        return ""


def parse(path: Path) -> tuple[str, ast.Module]:
    """Return a Python file's text and syntax tree. Raises PackError."""
    try:
        with tokenize.open(path) as file:
            text = file.read()
        return text, ast.parse(text, str(path))
    except SyntaxError as error:
        hint = "if it isn't Python, name its interpreter: grid submit -- PROGRAM FILE"
        raise PackError(
            f"{path}:{error.lineno or 1}: syntax error: {error.msg}", hint * (path.suffix != ".py")
        ) from None
    except (ValueError, RecursionError) as error:  # UnicodeDecodeError, null bytes
        raise PackError(f"{path} is not Python source: {error}") from None
    except OSError as error:
        raise PackError(f"{path} can't be read: {error.strerror}") from None


def _check_grid(folder: Path) -> None:
    for path in (folder / "grid.py", folder / "grid" / "__init__.py"):
        if path.exists() and not path.samefile(Path(__file__).parents[1] / "__init__.py"):
            shown = path if path.name == "grid.py" else path.parent
            raise PackError(
                f"{shown} shadows the grid package that the script imports", "rename it"
            )


# ---- reading imports ----


def _imports(tree: ast.Module, package: str) -> Iterator[tuple[str, int]]:
    """Yield the module name and line number of each import that is not allowed to fail.

    Relative imports are resolved against `package`. They are yielded even if the source catches
    their ImportError.
    """
    queue: list[tuple[ast.AST, bool]] = [(tree, False)]
    while queue:
        node, guarded = queue.pop()
        if isinstance(node, ast.Import):
            if not guarded:
                yield from ((alias.name, node.lineno) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield from _from(node, package, guarded)
        elif isinstance(node, ast.Try | ast.TryStar):
            catches = any(_catches_import_error(handler.type) for handler in node.handlers)
            queue += ((child, guarded or catches) for child in node.body)
            queue += (
                (child, guarded or catches) for handler in node.handlers for child in handler.body
            )
            queue += ((child, guarded) for child in (*node.orelse, *node.finalbody))
        elif isinstance(node, ast.If) and _is_type_checking(node.test):
            queue += ((child, guarded) for child in node.orelse)
        elif isinstance(node, ast.With) and any(
            _suppresses(item.context_expr) for item in node.items
        ):
            queue += ((child, True) for child in node.body)
        else:
            queue += ((child, guarded) for child in ast.iter_child_nodes(node))


def _mentioned(tree: ast.Module) -> Iterator[str]:
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from (alias.name.partition(".")[0] for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
            yield node.module.partition(".")[0]


def _from(node: ast.ImportFrom, package: str, guarded: bool) -> Iterator[tuple[str, int]]:
    if not node.level:
        base = node.module or ""
    else:
        parts = package.split(".") if package else []
        parts = parts[: len(parts) - (node.level - 1)]
        base = ".".join([*parts, *([node.module] if node.module else [])])
        if not base:
            return
    if guarded and not node.level:
        return
    yield base, node.lineno
    yield from ((f"{base}.{alias.name}", node.lineno) for alias in node.names if alias.name != "*")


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


def _is_type_checking(test: ast.expr) -> bool:
    return last_name(test) == "TYPE_CHECKING"


# ---- local modules ----


def _local(folder: Path, name: str) -> list[tuple[Path, str]] | None:
    """Return the files that run when the dotted `name` is imported from `folder`.

    Each file is paired with the name of its package. The last part of `name` may be an attribute
    instead of a module. Return None if `folder` has no such top-level module.
    """
    files: list[tuple[Path, str]] = []
    here = folder
    parts = name.split(".")
    for position, part in enumerate(parts):
        if (here / part / "__init__.py").is_file():
            here = here / part
            files.append((here / "__init__.py", ".".join(parts[: position + 1])))
        elif (file := here / f"{part}.py").is_file():
            files.append((file, ".".join(parts[:position])))
            break
        elif _extensions(here, part):
            break
        elif (
            (here / part).is_dir()
            and _has_python(here / part)
            and (files or part not in sys.stdlib_module_names)
        ):
            here = here / part
        elif position == 0:
            return None
        else:
            break
    return files


def _has_python(folder: Path) -> bool:
    """Return whether a folder without __init__.py is a namespace package rather than data."""
    return any(folder.glob("*.py")) or any(folder.glob("*/*.py"))


def _extensions(folder: Path, name: str) -> list[Path]:
    return [
        path for path in (*folder.glob(f"{name}.*.so"), folder / f"{name}.so") if path.is_file()
    ]


def module_files(folder: Path, top: str) -> list[Path]:
    """Return all files of the top-level module `top` in `folder`, including its data files.

    Raises PackError if there are more than `FILES_MAX`.
    """
    if not (folder / top).is_dir():
        return [
            path for path in (folder / f"{top}.py", *_extensions(folder, top)) if path.is_file()
        ]
    if (folder / f"{top}.py").is_file() and not (folder / top / "__init__.py").is_file():
        return [folder / f"{top}.py"]
    files = []
    for path in (folder / top).rglob("*"):
        relative = path.relative_to(folder)
        if "__pycache__" in relative.parts or any(part.startswith(".") for part in relative.parts):
            continue
        if path.is_file():
            files.append(path)
        if len(files) > FILES_MAX:
            raise PackError(
                f"the local package {top} holds more than {FILES_MAX} files",
                "move data out of it and send it with --file",
            )
    return files
