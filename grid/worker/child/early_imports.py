"""Imports a script's packages in a worker while the script itself is still importing them.

A program that imports SciPy and then makes one call would otherwise wait for those imports twice.
Under `--as-is`, the leader's first workers therefore get the order `wire.ImportEarly`.

Tasks must not be able to tell. The worker repeats only the import statements with which the script
begins, up to its first other statement or its first module of the user's. It thus does exactly what
the script has done, in the same order and from the same state, and a standard pool's processes
would have those packages too. A package may still read something that the script changes later and
before its first call, such as a variable or a file. `is_spoiled` detects that, and the peer then
replaces the worker with one that applies those changes first.

This happens after the worker's fork, so a package may start threads.
"""

from __future__ import annotations

import ast
import importlib.util
import io
from typing import Any

from grid.api.folders import folder
from grid.api.pickling.functions import States
from grid.api.pickling.module_origin import is_own
from grid.api.session.setups import SETUPS
from grid.api.settings.process import PROCESS
from grid.api.settings.standard import SYSTEM_SETTINGS


class EarlyImports:
    """The constructor runs the leading imports of the script at the path `script`."""

    def __init__(self, script: str) -> None:
        self._settings: dict[str, Any] | None = None
        """The system's settings after the imports, or None if an import has failed."""
        try:
            with io.open_code(script) as file:
                _run_leading_imports(ast.parse(file.read()), script)
        # The script reports its own errors, and a package may even call `sys.exit`.
        except BaseException:
            return
        self._settings = _system_settings()

    def is_spoiled(self, states: States) -> bool:
        """Return True if the imports might have gone differently under the first task's
        `states`.
        """
        if self._settings is None or SETUPS.name in states or folder.ASPECT.name in states:
            return True
        PROCESS.enter(states.get(PROCESS.name))
        return self._settings != _system_settings()


def _run_leading_imports(tree: ast.Module, script: str) -> None:
    has_docstring = ast.get_docstring(tree) is not None
    for statement in tree.body[has_docstring:]:
        if isinstance(statement, ast.Import):
            names = [alias.name for alias in statement.names]
        elif isinstance(statement, ast.ImportFrom) and statement.module and not statement.level:
            names = [statement.module]
        else:
            return
        if not all(map(_is_installed, names)):
            return
        exec(compile(ast.Module([statement], []), script, "exec"), {})


def _is_installed(module: str) -> bool:
    """Return True for a module of the standard library or of an installed package."""
    spec = importlib.util.find_spec(module.partition(".")[0])
    if spec is None:
        return False
    # A namespace package has folders instead of an origin.
    places = [spec.origin] if spec.origin else list(spec.submodule_search_locations or ())
    return not any(map(is_own, places))


def _system_settings() -> dict[str, Any]:
    # No import depends on the handlers of signals, which a script often sets.
    return {name: each.read() for name, each in SYSTEM_SETTINGS.items() if name != "signals"}
