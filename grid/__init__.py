"""Run Python functions on a pool of machines that organises itself.

    import grid

    def count(path): ...
    for result in grid.map(count, grid.files("corpus/*.txt")):
        ...

This is the module that a user's script imports. To keep the import fast, each public name is loaded
from its own module on first use. The import also registers an exit handler and an import hook. The
handler waits for unfinished calls. The hook adds the grid as a backend when joblib or Dask is
imported.

docs/reference/api.md describes the public names, and ARCHITECTURE.md describes the packages.
"""

from __future__ import annotations

import atexit
import importlib
import sys
from typing import TYPE_CHECKING, Any

# On Windows, this import prints advice and exits. It must come first, because the other imports
# could fail there.
from grid import platform  # noqa: F401

__version__ = "0.16.0"

if TYPE_CHECKING:
    from grid.api.actors.handles import Actor as Actor
    from grid.api.calls import actor as actor
    from grid.api.calls import map as map
    from grid.api.calls import map_unordered as map_unordered
    from grid.api.calls import options as options
    from grid.api.calls import put as put
    from grid.api.calls import slots as slots
    from grid.api.calls import submit as submit
    from grid.api.checkpoints import checkpoint as checkpoint
    from grid.api.checkpoints import resume as resume
    from grid.api.connect import connect as connect
    from grid.api.context import Context as Context
    from grid.api.context import context as context
    from grid.api.context import output as output
    from grid.api.errors import GridError as GridError
    from grid.api.errors import MemoryExceeded as MemoryExceeded
    from grid.api.errors import RemoteTraceback as RemoteTraceback
    from grid.api.errors import TaskError as TaskError
    from grid.api.errors import TaskTimeout as TaskTimeout
    from grid.api.errors import UnpicklableResult as UnpicklableResult
    from grid.api.errors import WorkerDied as WorkerDied
    from grid.api.executor import Executor as Executor
    from grid.api.files import File as File
    from grid.api.files import files as files
    from grid.api.pool import Pool as Pool
    from grid.api.refs import Ref as Ref
    from grid.api.scratch import scratch as scratch
    from grid.api.setup import setup as setup
    from grid.api.storing import discard as discard
    from grid.api.storing import store as store
    from grid.data.dask import dask as dask
    from grid.data.sql.errors import SqlError as SqlError
    from grid.data.sql.query import sql as sql
    from grid.data.streams import Window as Window
    from grid.data.streams import windows as windows

_HOMES = {
    "actor": "calls",
    "Actor": "grid.api.actors.handles",
    "map": "calls",
    "map_unordered": "calls",
    "options": "calls",
    "slots": "calls",
    "submit": "calls",
    "checkpoint": "checkpoints",
    "resume": "checkpoints",
    "Window": "grid.data.streams",
    "windows": "grid.data.streams",
    "connect": "connect",
    "dask": "grid.data.dask",
    "Context": "context",
    "context": "context",
    "output": "context",
    "GridError": "errors",
    "MemoryExceeded": "errors",
    "RemoteTraceback": "errors",
    "TaskError": "errors",
    "TaskTimeout": "errors",
    "UnpicklableResult": "errors",
    "WorkerDied": "errors",
    "Executor": "executor",
    "Pool": "pool",
    "File": "files",
    "files": "files",
    "scratch": "scratch",
    "setup": "setup",
    "store": "storing",
    "discard": "storing",
    "Ref": "refs",
    "sql": "grid.data.sql.query",
    "SqlError": "grid.data.sql.errors",
    "put": "calls",
}
"""The module that defines each public name. A name without a dot is a module of `grid.api`."""

__all__ = [
    "Actor",
    "Context",
    "Executor",
    "File",
    "GridError",
    "MemoryExceeded",
    "Pool",
    "Ref",
    "RemoteTraceback",
    "SqlError",
    "TaskError",
    "TaskTimeout",
    "UnpicklableResult",
    "Window",
    "WorkerDied",
    "actor",
    "checkpoint",
    "connect",
    "context",
    "dask",
    "discard",
    "files",
    "map",
    "map_unordered",
    "options",
    "output",
    "put",
    "resume",
    "scratch",
    "setup",
    "slots",
    "sql",
    "store",
    "submit",
    "windows",
]


def __getattr__(name: str) -> Any:
    home = _HOMES.get(name)
    if home is None:
        raise AttributeError(f"module 'grid' has no attribute {name!r}")
    value = getattr(importlib.import_module(home if "." in home else f"grid.api.{home}"), name)
    globals()[name] = value
    return value


def _finish() -> None:
    """Wait for unfinished calls, and close this process's connection to the grid, if it has one.

    Exit handlers run in reverse order of registration. This handler is registered at import, so it
    runs after the script's own handlers, which may still use the grid.
    """
    current = sys.modules.get("grid.api.session.current")
    if current is not None and current.attached() is not None:
        from grid.api.session.shutdown import finish

        finish()


def _imported(module: Any) -> None:
    """Adapt joblib, Dask or a standard pool to the grid, if the new `module` is one of theirs."""
    if module.__name__ == "joblib.memory":
        importlib.import_module("grid.data.joblib_memory").install()
    if module.__name__ in ("joblib.parallel", "dask.base"):
        importlib.import_module("grid.data.hooks").register(module)
    # `grid.api.as_is` sends the calls of standard process pools to the grid, for `--as-is`. Nothing
    # is adapted unless it is already loaded.
    as_is: Any = sys.modules.get("grid.api.as_is")
    if module.__name__ in getattr(as_is, "MODULES", ()):
        as_is.adapt(module, _install_joblib_as_is)
    elif getattr(as_is, "script_pid", 0):
        as_is.import_settings.note_import(module.__name__)


def _install_joblib_as_is() -> None:
    importlib.import_module("grid.data.joblib_as_is").install()


atexit.register(_finish)
# The program `grid` sets this attribute. It runs no script in its own process, and starts sooner
# without the import hook.
if not hasattr(sys, "is_grid_program"):
    # The hook must not import anything while it runs, even under `-X lazy_imports=all`.
    if sys.version_info >= (3, 15):
        _mode = sys.get_lazy_imports()
        sys.set_lazy_imports("normal")
    from grid.api.settings.import_hook import watch

    watch(_imported)
    if sys.version_info >= (3, 15):
        sys.set_lazy_imports(_mode)


def __dir__() -> list[str]:
    return sorted({*globals(), *_HOMES})
