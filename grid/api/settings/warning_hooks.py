"""Passes the warnings of tasks to a caller that records them, or that shows them in its own way.

A task's warning normally goes to the worker's stderr. A caller can intercept warnings with
`catch_warnings(record=True)` or by assigning `warnings.showwarning`. Its workers then send each
warning with the task's result (see `grid.worker.child.task_warnings`), and the caller shows it when
the result is read. The worker has already applied the filters, including the task's own.
"""

from __future__ import annotations

import pickle
import warnings
from collections.abc import Callable
from typing import Any

from grid.api.pickling import serialize

FORWARDED = "forwarded"
"""The setting's value in a worker that sends warnings to its caller. Otherwise it is a boolean."""
SHOWN_MAX = 10_000
"""The number of warnings that are remembered in order to hide their repetitions."""
HOOKS = vars(warnings)
print_warning: Callable[[warnings.WarningMessage], None] = HOOKS["_showwarnmsg_impl"]
forward = print_warning
"""The function that takes a warning for the caller. A worker sets it when it starts."""
_shown: dict[tuple[Any, ...], tuple[Any, ...]] = {}
"""Maps each warning that is shown only once to the hooks and filters under which it was shown."""


def _forward(warning: warnings.WarningMessage) -> None:
    forward(warning)


def read() -> bool | str:
    """Return whether this process intercepts warnings, or `FORWARDED`.

    `logging.captureWarnings` doesn't count, because workers get the configuration of logging.
    """
    recorder = HOOKS["_showwarnmsg_impl"]
    hook_module = getattr(warnings.showwarning, "__module__", None)
    is_hooked = hook_module not in ("warnings", "_py_warnings", "logging")
    # This module may have been imported while the script was recording, so compare by name.
    is_recording = getattr(recorder, "__name__", "") != "_showwarnmsg_impl"
    return FORWARDED if recorder is _forward else is_hooked or is_recording


def apply(value: bool | str) -> None:
    """Start or stop forwarding, through the variable that `catch_warnings` uses for recording."""
    HOOKS["_showwarnmsg_impl"] = _forward if value == FORWARDED else print_warning


def show(data: bytes) -> None:
    """Show a task's warning through this process's hooks, whose errors are propagated."""
    dumped, text, filename, line, is_once = pickle.loads(data)
    # The warning's class may be one that only the worker can import.
    message: Any = serialize.load_exception(dumped) or UserWarning(text)
    if is_once:
        # Python forgets what it has shown when the filters change or a new block begins.
        key = str(message), type(message), filename, line
        scope = HOOKS["_showwarnmsg_impl"], warnings.showwarning, *warnings.filters
        if _shown.get(key) == scope:
            return
        if len(_shown) < SHOWN_MAX or key in _shown:
            _shown[key] = scope
    warnings.showwarning(message, type(message), filename, line, None, None)
