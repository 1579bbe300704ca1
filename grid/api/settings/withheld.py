"""Keeps a connected process's secrets from its tasks, and fails those that miss a variable.

A process that has called `grid.connect` sends its environment with its calls, and any member can
read those. In place of a secret it sends a *marker*, which is an entry with "=" before the name and
with no value. No real variable can have such a name.

Of the variables from the process's shell, only the plain ones are sent, as under `grid submit` (see
`grid.ipc.inherited_variables`). The others are many, and every function carries the markers, so
they share the marker `SHELL`. Only the job's own code is refused for reading one.

A worker keeps the markers here, out of its real environment, so a task that copies the environment
or starts a program sees nothing of them. `standard.py` counts them as part of the environment, so
they are restored between tasks and passed on to nested calls.

A task that asks for a marked name would have got a value at home, so it fails. A secret that a task
has set is its own, and is found as usual.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import os
import sys
from collections.abc import Callable, Container, Iterator
from pathlib import Path
from typing import Any, Final

from grid.api import patches
from grid.api.pickling.module_origin import is_installed
from grid.ipc.inherited_variables import Code, divide, is_machines
from grid.ipc.masking import SECRET_CHARS_MIN
from grid.ipc.secrets import has_login, is_secret_variable
from grid.platform import processes

MARK: Final = b"="
SHELL: Final = b"=="
"""The marker whose value has the names of the shell's variables, with `MARK` between them."""
_FORWARDING_MODULES: Final = "os", "collections.abc", "posixpath"
"""These modules turn `getenv`, `get`, `in` and `expandvars` into a lookup with brackets."""
_TASK_CALLERS: Final = "grid.worker.child.tasks", "grid.api.pickling.serialize"
"""These modules call a task's function, which may be `os.getenv` itself."""
_EXEMPT_MODULES: Final = "grid.data.sql", "grid.ipc.secrets"
"""SQL has its own way to bring credentials to tasks, and its own errors if they are missing."""

markers: dict[bytes, bytes] = {}
"""The markers that this worker's task has received."""
fail: Callable[[str], object] = sys.exit
"""Fails the current task with a message. A worker makes it fail the job too."""


def is_per_machine(name: bytes, text: bytes) -> bool:
    return is_machines(os.fsdecode(name), os.fsdecode(text))


def plain_inherited() -> list[str]:
    """Return the names of the variables from this process's shell that are sent unasked."""
    inherited = processes.initial_environment().items()
    variables = {os.fsdecode(name): os.fsdecode(text) for name, text in inherited}
    return divide(variables, Code(_own_sources()), os.getcwd()).sent


def _own_sources() -> Iterator[bytes]:
    """Yield the command line, and the source of each of the user's modules that is loaded."""
    yield os.fsencode(" ".join(sys.orig_argv))
    for name, module in [*sys.modules.items()]:
        # An attribute's lookup would load a lazy module.
        file = inspect.getattr_static(module, "__file__", None)
        if isinstance(file, str) and not (name.startswith("grid.") or is_installed(file)):
            with contextlib.suppress(OSError):
                yield Path(file).read_bytes()


def replace_secrets(variables: dict[bytes, bytes], sent: Container[str]) -> dict[bytes, bytes]:
    """Return the variables with a marker in place of each secret, except those named in `sent`.

    A variable also counts if it contains a secret's value, or a URL with a password.
    """
    unsent = {name: text for name, text in variables.items() if os.fsdecode(name) not in sent}
    secrets = {name for name in unsent if is_secret_variable(os.fsdecode(name))}
    values = [unsent[name] for name in secrets if len(unsent[name]) >= SECRET_CHARS_MIN]
    secrets |= {name for name, text in unsent.items() if has_login(text)}
    secrets |= {name for name, text in unsent.items() if any(value in text for value in values)}
    kept = {name: text for name, text in variables.items() if name not in secrets}
    return kept | {MARK + name: b"" for name in secrets}


def receive(variables: dict[bytes, bytes]) -> None:
    """Add the markers among these variables to the current ones."""
    markers.update({name: text for name, text in variables.items() if name.startswith(MARK)})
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
                _refuse_if_marked(os.fsdecode(name))
                raise

        return lookup

    patches.replace("os._Environ.__getitem__", guard_getter)
    patches.observe("os.unsetenv", after=_forget)


def _forget(call: patches.Call) -> None:
    if call.error is None:
        name = os.fsencode(call.args[0])
        markers.pop(MARK + name, None)
        if name in _shell_names():
            markers[SHELL] = MARK.join(each for each in _shell_names() if each != name)


def _shell_names() -> list[bytes]:
    return markers[SHELL].split(MARK) if markers.get(SHELL) else []


def _refuse_if_marked(name: str) -> None:
    """Fail the task if the code that has asked for a missing variable must not do without it."""
    frame = sys._getframe(2)
    while frame.f_back and frame.f_globals.get("__name__") in _FORWARDING_MODULES:
        frame = frame.f_back
    module = str(frame.f_globals.get("__name__"))
    is_library = module.startswith("grid.") or is_installed(str(frame.f_globals.get("__file__")))
    is_own = not is_library or module in _TASK_CALLERS
    is_secret = MARK + os.fsencode(name) in markers and not module.startswith(_EXEMPT_MODULES)
    if is_secret or (is_own and os.fsencode(name) in _shell_names()):
        why = "seems to hold a secret" if is_secret else "comes from your shell"
        fail(
            f"a task reads the variable {name}, which {why} and so stays in your "
            "process. To send it to the members who run the tasks, set it before you call "
            f"grid.connect(env=[{name!r}]). If tasks don't need it, first run "
            f"del os.environ[{name!r}]"
        )
