"""Loads `../hooks.py` into a program, before Python runs the program's first line.

The program may have modules with any names, such as `grid` or `token`, also in folders that it adds
to the path itself. The hooks are therefore imported without its folders, and all that they have
imported is then taken out of `sys.modules`. If one of the program's imports leads to the very same
file, it gets that module back, because a second copy would lack the hooks' patches.

This file imports nothing that a module of the program could replace.
"""

import builtins
import marshal
import os
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

GRID_FOLDER = __file__.rpartition("/worker/child/")[0]

_import = builtins.__import__
_hidden: dict[str, dict[str, "Any"]] = {}
"""The modules that were taken out of `sys.modules`, by their top-level package and their name."""
_dependencies: dict[str, list[str]] = {}
"""The modules that each of those packages has imported while it was loading."""


def _recording_import(
    name: str, globals: "Any" = None, locals: "Any" = None, fromlist: "Any" = (), level: int = 0
) -> "Any":
    module = _import(name, globals, locals, fromlist, level)
    caller = sys._getframe(1)
    if not level and caller.f_code.co_name == "<module>":
        importer = caller.f_globals.get("__name__", "").partition(".")[0]
        _dependencies.setdefault(importer, []).append(name)
    return module


class _Finder:
    """Leaves each search to the other finders, and notices if they find a hidden module."""

    def find_spec(self, name: str, path: "Any" = None, target: "Any" = None) -> "Any":
        if name not in _hidden:
            return None
        for finder in sys.meta_path[sys.meta_path.index(self) + 1 :]:
            spec: Any = hasattr(finder, "find_spec") and finder.find_spec(name, path, target)
            if spec:
                if spec.origin == _hidden[name][name].__spec__.origin:
                    spec.loader = _Loader(_hidden[name][name])
                return spec
        return None


class _Loader:
    """Puts a hidden module back, with all that its own import would have loaded."""

    def __init__(self, module: "Any") -> None:
        self._module, self._spec = module, module.__spec__

    def __getattr__(self, name: str) -> object:
        return getattr(self._spec.loader, name)

    def create_module(self, spec: object) -> object:
        return self._module

    def exec_module(self, module: "Any") -> None:
        module.__spec__ = self._spec
        sys.modules.update(_hidden.pop(self._spec.name, ()))
        for name in _dependencies.get(self._spec.name, ()):
            try:  # noqa: SIM105
                _import(name)
            except ImportError:
                pass  # The module has what it needs, even if the program has since blocked it.


def install(orders: str) -> None:
    libraries, arguments = marshal.loads(bytes.fromhex(orders))
    path = sys.path
    earlier_modules = set(sys.modules)
    builtins.__import__ = _recording_import
    try:
        # The standard library has two entries: its own folder, and that of its compiled modules.
        first = path.index(os.path.dirname(os.__file__))
        sys.path = path[first : first + 2] + libraries
        # This empty package skips `grid/__init__.py`, whose import hook only a script needs.
        package = sys.modules["grid"] = type(sys)("grid")
        package.__path__ = [GRID_FOLDER]
        from grid.worker.child.program import hooks

        hooks.install(*arguments)
    finally:
        sys.path = path
        builtins.__import__ = _import
        for name in sorted(sys.modules.keys() - earlier_modules):
            top, module = name.partition(".")[0], sys.modules.pop(name)
            if top != "grid" and top not in earlier_modules:
                _hidden.setdefault(top, {})[name] = module
        sys.meta_path.insert(0, _Finder())
        sys.path_importer_cache.clear()
