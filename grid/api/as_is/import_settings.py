"""Finds the user's modules whose import may give other values in a worker than in the script.

A worker imports a module under the script's present working folder and environment variables. If
the script has changed one since its own import, the router compares the module's variables with a
worker's. But some differ after any two imports, such as an unseeded generator, and would keep the
pool local for nothing. A changed variable therefore counts only if it may have been read by the end
of the module's import. Earlier reads count too, because the module may use what they have left.

We see only the reads through `os.environ`. All variables count as read once a program has been
started, or once an import of the user's has listed them. So do those that the C library reads.
"""

from __future__ import annotations

import contextlib
import os
import sys
from typing import Any, Final, NamedTuple

from grid.api import patches
from grid.api.pickling.module_origin import is_own, is_own_module

_READ_BY_C: Final = ("TZ", "LANG", "LC_", "LD_")
"""The prefixes of the variables that the C library reads."""


class _Import(NamedTuple):
    """The state of the script's process at the end of a module's import."""

    folder: str
    variables: dict[str, str]
    read: frozenset[str] | None
    """The names of the variables that had been read, or None if any may have been."""


_imports: dict[str, _Import] = {}
_read: set[str] = set()
_is_all_read = False


def _variables() -> dict[str, str]:
    """Return the environment variables, without counting them as read."""
    data: dict[bytes, bytes] = vars(os.environ).get("_data", os.environ)
    return {os.fsdecode(name): os.fsdecode(value) for name, value in data.copy().items()}


def current() -> dict[str, str]:
    """Return the working folder and the environment variables, by the code that reads each."""
    by_code = {f"os.environ[{name!r}]": value for name, value in _variables().items()}
    return {"os.getcwd()": os.getcwd(), **by_code}


def watch() -> None:
    """Begin to record which variables this process reads."""
    patches.observe("os._Environ.__getitem__", before=_note_lookup)
    patches.observe("os._Environ.__iter__", before=_note_listing)
    for name in ("os.system", "subprocess.Popen._execute_child"):
        patches.notify(name, _note_program)


def _note_lookup(call: patches.Call) -> None:
    if isinstance(name := call.args[-1], str | bytes):
        _read.add(os.fsdecode(name))


def _note_listing(_: patches.Call) -> None:
    global _is_all_read
    frame: Any = sys._getframe()
    while frame is not None and not _is_all_read:
        if frame.f_code.co_name == "<module>" and frame.f_globals.get("__name__") != "__main__":
            _is_all_read = is_own(frame.f_globals.get("__file__"))
        frame = frame.f_back


def _note_program() -> None:
    global _is_all_read
    _is_all_read = True


def note_import(name: str) -> None:
    """Take note of a module that the script has just imported."""
    if is_own_module(name):
        read = None if _is_all_read else frozenset(_read)
        # The working folder may have been removed.
        with contextlib.suppress(OSError):
            _imports[name] = _Import(os.getcwd(), _variables(), read)


def have_changed(module: str) -> bool:
    """Return True if a setting has changed on which the import of a user's module may depend."""
    if (then := _imports.get(module)) is None:
        return False
    return then.folder != os.getcwd() or any(
        then.read is None or name in then.read or name.startswith(_READ_BY_C)
        for name, _ in then.variables.items() ^ _variables().items()
    )
