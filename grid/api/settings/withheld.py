"""Keeps the secret variables of a process that has called `grid.connect` away from its tasks.

Such a process sends its environment with its calls, and any member can read those. In place of a
secret it sends a *marker*, which is an entry with "=" before the name and with no value. No real
variable can have such a name.

A worker keeps the markers here, out of its real environment, so a task that copies the environment
or starts a program sees nothing of them. `standard.py` counts them as part of the environment, so
they are restored between tasks and passed on to nested calls.

A task that asks for a marked name would have got a value at home, so it fails. A secret that a task
has set is its own, and is found as usual.
"""

from __future__ import annotations

import functools
import os
import sys
from collections.abc import Callable, Container
from typing import Any, Final

from grid.api import patches
from grid.ipc.masking import SECRET_CHARS_MIN
from grid.ipc.secrets import is_secret_variable

MARK: Final = b"="
_FORWARDING_MODULES: Final = "os", "collections.abc"
"""These modules turn `getenv`, `get` and `in` into a lookup with brackets."""
_EXEMPT_MODULES: Final = "grid.data.sql", "grid.ipc.secrets"
"""SQL has its own way to bring credentials to tasks, and its own errors if they are missing."""

markers: dict[bytes, bytes] = {}
"""The markers that this worker's task has received."""
fail: Callable[[str], object] = sys.exit
"""Fails the current task with a message. A worker makes it fail the job too."""


def replace_secrets(variables: dict[bytes, bytes], sent: Container[str]) -> dict[bytes, bytes]:
    """Return the variables with a marker in place of each secret, except those named in `sent`.

    A variable also counts if it contains a secret's value, as a URL with a password does.
    """
    unsent = {name: text for name, text in variables.items() if os.fsdecode(name) not in sent}
    secrets = {name for name in unsent if is_secret_variable(os.fsdecode(name))}
    values = [unsent[name] for name in secrets if len(unsent[name]) >= SECRET_CHARS_MIN]
    secrets |= {name for name, text in unsent.items() if any(value in text for value in values)}
    kept = {name: text for name, text in variables.items() if name not in secrets}
    return kept | {MARK + name: b"" for name in secrets}


def receive(variables: dict[bytes, bytes]) -> None:
    """Add the markers among these variables to the current ones."""
    markers.update({name: b"" for name in variables if name.startswith(MARK)})
    if markers:
        _guard()


@functools.cache
def _guard() -> None:
    """Make the lookup of a marked name fail, until the task sets or removes that variable."""

    def guard_getter(getter: Callable[[Any, Any], Any]) -> Callable[[Any, Any], Any]:
        def lookup(environ: Any, name: Any) -> Any:
            try:
                return getter(environ, name)
            except KeyError:
                if MARK + os.fsencode(name) in markers:
                    _refuse(os.fsdecode(name))
                raise

        return lookup

    patches.replace("os._Environ.__getitem__", guard_getter)
    patches.observe("os.unsetenv", after=_forget)


def _forget(call: patches.Call) -> None:
    if call.error is None:
        markers.pop(MARK + os.fsencode(call.args[0]), None)


def _refuse(name: str) -> None:
    """Fail the task that has asked for a withheld variable, unless the grid's SQL has asked."""
    frame = sys._getframe(2)
    while frame.f_back and frame.f_globals.get("__name__") in _FORWARDING_MODULES:
        frame = frame.f_back
    if not str(frame.f_globals.get("__name__")).startswith(_EXEMPT_MODULES):
        fail(
            f"a task reads the variable {name}, which seems to hold a secret and so stays in your "
            f"process. To send it, although every member could then read it, connect with "
            f"grid.connect(env=[{name!r}]). If tasks don't need it, first run "
            f"del os.environ[{name!r}]"
        )
