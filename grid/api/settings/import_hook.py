"""Observes imports, so that `modules.py` can take a snapshot of each of the job's own modules.

`import grid` loads this file, so every script loads whatever this file imports. Its top-level
imports must therefore be fast and must have no side effects on the script.
"""

from __future__ import annotations

import builtins
import functools
import sys
import types
from collections.abc import Callable
from importlib.machinery import SourceFileLoader
from typing import TYPE_CHECKING, Any, Final

from grid.api import patches
from grid.api.pickling.module_origin import SIZES_AT_IMPORT, is_own
from grid.api.settings import compiled
from grid.api.settings.sources import SOURCES, on_cell_end

if TYPE_CHECKING:
    from grid.api.settings.modules import Modules

on_import: Callable[[types.ModuleType], None] | None = None
"""An optional callback, which is called with each module after its import or reload."""
loader_for: Callable[[SourceFileLoader], Any] | None = None
"""An optional callback, which may replace the loader of one of the job's own modules."""
OWN_BUILTINS: Final = dict(vars(builtins))
"""The builtins of the grid's own modules, which no patch and no script changes."""
_USED: Final = ("hashlib", "json", "pickle", "platform", "subprocess", "time")
"""The grid needs these modules, but scripts often replace functions in them. An example is
`time.time = lambda: 0`.
"""


@functools.cache
def _own_modules() -> Modules:
    """Return the tracker of the job's own modules, which is loaded when the first one appears."""
    from grid.api.settings.modules import MODULES

    return MODULES


def watch(imported: Callable[[types.ModuleType], None]) -> None:
    """Patch the import system to call `Modules.note` and `imported` after each module's import.

    Both are also called for the modules that are already loaded. The patch also copies the builtins
    and the modules in `_USED`. The grid's own modules use these private copies, so a script's
    monkeypatching doesn't affect the grid.
    """
    execute = SourceFileLoader.exec_module
    copies: dict[str, types.ModuleType] = {}
    own_folders: set[str] = set()

    def ended(
        module: types.ModuleType,
        is_fresh: bool = True,
        source: bytes | None = None,
        is_users: bool | None = None,
    ) -> None:
        if module.__name__ in _USED:
            copy = copies[module.__name__] = types.ModuleType(module.__name__)
            vars(copy).update(vars(module))
        SIZES_AT_IMPORT[module.__name__] = len(vars(module))
        if on_import is not None:
            on_import(module)
        if is_users is None:
            is_users = is_own(getattr(module, "__file__", None))
        if is_users or source is not None:
            _own_modules().note(module, is_fresh, source)
        imported(module)

    def exec_module(self: SourceFileLoader, module: types.ModuleType) -> None:
        is_grid_module = module.__name__.startswith(
            ("grid.api.", "grid.ipc.", "grid.platform.", "grid.worker.")
        )
        if is_grid_module:
            vars(module)["__builtins__"] = OWN_BUILTINS
        # All modules of a package's folder have one owner, and a large package has hundreds.
        package_folder = str(self.path).rpartition("/")[0] if "." in module.__name__ else None
        is_users = package_folder in own_folders or is_own(self.path)
        if is_users and package_folder is not None:
            own_folders.add(package_folder)
        end_import = _own_modules().begin_import(module.__name__) if is_users else None
        try:
            if (source := SOURCES.source_for(module)) is not None:
                SOURCES.execute(module, source)
            # A subclass, such as that of a type checker, may compile other code than the file's.
            elif is_users and loader_for is not None and type(self) is SourceFileLoader:
                execute(loader_for(self), module)
            else:
                execute(self, module)
            if is_grid_module:
                # Rebind a global such as `time` in the grid's module to the private copy.
                vars(module).update(
                    {name: copy for name, copy in copies.items() if name in vars(module)}
                )
            ended(module, source=source, is_users=is_users)
        finally:
            if end_import is not None:
                end_import()

    # Python omits the import system's frames from tracebacks. Giving our function the import
    # system's file name hides its frame too.
    exec_module.__code__ = exec_module.__code__.replace(
        co_filename="<frozen importlib._bootstrap_external>"
    )
    patches.replace("importlib.machinery.SourceFileLoader.exec_module", lambda _: exec_module)
    compiled.watch(ended)
    for module in list(sys.modules.values()):
        if isinstance(module, types.ModuleType) and module.__name__ != "__main__":
            spec: Any = getattr(module, "__spec__", None)
            if getattr(spec, "_initializing", False) and is_own(spec.origin):
                _after_import(module, ended)
            else:
                ended(module, is_fresh=False)
    on_cell_end(SOURCES.refresh)


def _after_import(module: types.ModuleType, ended: Callable[[types.ModuleType], None]) -> None:
    """Call `ended` at the end of an import that began too early for `watch` to see it.

    This is the import of a module that itself imports `grid`. The import system marks its end only
    by clearing `_initializing` on the module's spec. To intercept that assignment, the spec
    temporarily becomes an instance of a subclass with its own `__setattr__`.
    """
    kind: Any = type(module.__spec__)

    def set_attribute(spec: Any, name: str, value: Any) -> None:
        kind.__setattr__(spec, name, value)
        if name == "_initializing":
            spec.__class__ = kind
            # A module whose import has failed is no longer listed.
            if spec.name in sys.modules:
                ended(module)

    module.__spec__.__class__ = type(kind.__name__, (kind,), {"__setattr__": set_attribute})
