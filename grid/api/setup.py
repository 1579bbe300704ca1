"""`grid.setup`, which repeats a script's preparations in every worker.

A function that is passed to it is called a *set-up*. `SETUPS` (see `session/setups.py`) calls it,
keeps the list of set-ups, and repeats them in workers. This module decides how a worker gets one:

- Normally the function is pickled and sent.
- If a module calls `grid.setup` while it is being imported, only the module's name is sent. The
  worker imports the module, which makes the same call there.

The *session* is this process's connection to the grid, and is None until the first use of the grid.
A task may call `grid.setup` too, and `session.worker` is then true.
"""

from __future__ import annotations

import importlib
import sys
import traceback
import types
from collections.abc import Callable
from typing import TypeVar

import cloudpickle

from grid.api.errors import warn
from grid.api.pickling.classes import set_namespace
from grid.api.pickling.module_origin import is_installed
from grid.api.session import current, process_state
from grid.api.session.function_table import function_name
from grid.api.session.session import Session
from grid.api.session.setups import SETUPS

F = TypeVar("F", bound=Callable[[], object])


def setup(function: F, /) -> F:
    """Call `function` now, and once in each worker before it runs the tasks of any later call.

    Use it for global state that the grid can't send, such as a library's registry or an import
    hook. It returns `function`, so it also serves as a decorator.

        @grid.setup
        def resolvers():
            OmegaConf.register_new_resolver("double", lambda x: 2 * x)

    A worker calls these functions in the order of their registration, in the thread that runs
    tasks, and before it unpickles a task. A function sees the script's globals as they are now.
    Tasks see their own worker's value of a global that it assigns, unless the script changes that
    global afterwards.

    If `function` raises an exception here, the exception propagates and nothing is registered. If
    it raises one in a worker, the task fails with that exception.

    Raises `TypeError` if `function` is not callable or can't be pickled.
    """
    if not callable(function):
        raise TypeError(
            f"grid.setup needs a function, not {type(function).__name__}: "
            "pass the function without calling it, as in grid.setup(prepare)"
        )
    session = current.attached()
    # In two cases the function is only called, and not registered. A set-up inside another one is
    # repeated as a part of the outer one. With GRID_IN_PROCESS, a script runs its tasks itself, so
    # no worker needs the set-up.
    if SETUPS.is_running or (current.wants_in_process() and not (session and session.worker)):
        function()
        return function
    if session is None:
        # Pickling gives each class an identifier, which must be the same if the script is run
        # again. It is normally derived from the job's id, but there is no job yet.
        set_namespace("setup")
    elif not session.worker and not current.is_forked():
        _warn_of_running_maps(session)
    # From now on, the list of set-ups is sent along with each function.
    process_state.include_setups()
    if module_frame := _importable_module_frame(session):
        SETUPS.add_import(function, function_name(function), module_frame)
    else:
        SETUPS.add(function, function_name(function))
    return function


def _warn_of_running_maps(session: Session) -> None:
    """Warn about each earlier `grid.map` that still has unread results."""
    for stage in list(session.stages.maps):
        if stage.unread:
            warn(
                f"the map of {stage.name} began before this grid.setup, so its tasks may run "
                "without it: call grid.setup before the map, or after reading its results"
            )


def _importable_module_frame(session: Session | None) -> types.FrameType | None:
    """Return the top-level frame of the module whose import has called `setup`.

    Return None if there is no such module, or if workers can't import it.
    """
    # Find the innermost caller that is the top-level code of a module other than the script.
    for frame, _ in traceback.walk_stack(sys._getframe(1)):
        name = frame.f_globals.get("__name__", "")
        module = sys.modules.get(name)
        if frame.f_code.co_name == "<module>" and name != "__main__" and module is not None:
            break
    else:
        return None
    # In a worker, the module has evidently been imported.
    if session is not None and session.worker:
        return frame
    # importlib marks a module while it imports or reloads it. A module that was loaded from a file
    # by its path has neither mark, and a worker could not import it by name.
    is_importing = getattr(module.__spec__, "_initializing", False)
    if not is_importing and name not in getattr(importlib, "_RELOADING", ()):
        return None
    # `session.callers` exists only after `grid.connect`. Other machines then get no copy of a newly
    # imported module of the user, so its code must travel inside the pickles.
    if session is not None and session.callers and not is_installed(module.__file__ or ""):
        cloudpickle.register_pickle_by_value(module)
        return None
    return frame
