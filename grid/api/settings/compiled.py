"""Reports the end of the import of each of the job's own compiled modules, written in C or Cython.

`modules.py` needs a module's state at that moment, in order to tell what the script changes later.
The finder here stands just before Python's own, and claims only such modules.

`import grid` loads this file, so its imports must be fast and must have no side effects.
"""

from __future__ import annotations

import sys
import types
from collections.abc import Callable, Sequence
from importlib.machinery import EXTENSION_SUFFIXES, ExtensionFileLoader, ModuleSpec, PathFinder
from itertools import pairwise

from grid.api.pickling.module_origin import is_installed, is_own


def is_compiled(module: object) -> bool:
    """Return True if `module` was loaded from a shared library."""
    return str(getattr(module, "__file__", "")).endswith(tuple(EXTENSION_SUFFIXES))


def watch(imported: Callable[[types.ModuleType], None]) -> None:
    """Call `imported` with each of the job's compiled modules, when its import ends."""

    class Loader(ExtensionFileLoader):
        def exec_module(self, module: types.ModuleType) -> None:
            super().exec_module(module)
            imported(module)

    class Finder:
        @staticmethod
        def find_spec(
            name: str, path: Sequence[str] | None, target: types.ModuleType | None = None
        ) -> ModuleSpec | None:
            # Most imports are within installed packages, and are left to Python's own finder.
            if path is not None and all(is_installed(str(folder)) for folder in path):
                return None
            spec = PathFinder.find_spec(name, path, target)
            if spec and type(spec.loader) is ExtensionFileLoader and is_own(spec.origin):
                spec.loader = Loader(name, str(spec.origin))
                return spec
            # Within a package, Python's own finder would only repeat this search if it comes next.
            is_next = (Finder, PathFinder) in pairwise(sys.meta_path)
            return spec if path is not None and is_next else None

    if PathFinder in sys.meta_path:
        sys.meta_path.insert(sys.meta_path.index(PathFinder), Finder)
