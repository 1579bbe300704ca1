"""Finds the variables to which a worker's import may give other values than the script's has.

A worker imports a module under the script's present working folder and environment variables. If
the script has changed one since its own import, the router compares the module's variables with a
worker's. A random generator is left out, since an unseeded one differs after any two imports, and
the grid reseeds it for each task anyway.
"""

from __future__ import annotations

import contextlib
import os

from grid.api.module_lookup import if_imported
from grid.api.pickling.module_origin import is_own_module

_at_import: dict[str, dict[str, str]] = {}
"""The result of `current` when each of the user's modules was imported."""


def current() -> dict[str, str]:
    """Return the working folder and the environment variables, by the code that reads each."""
    variables = {f"os.environ[{name!r}]": value for name, value in os.environ.items()}
    return {"os.getcwd()": os.getcwd(), **variables}


def note_import(name: str) -> None:
    """Take note of a module that the script has just imported."""
    if is_own_module(name):
        # The working folder may have been removed.
        with contextlib.suppress(OSError):
            _at_import[name] = current()


def may_differ(module: str, name: str) -> bool:
    """Return True if a variable may depend on a setting that has changed since its import."""
    # This file is loaded before every script, and few scripts get here.
    from grid.api.analysis.kinds import is_random_generator

    if module not in _at_import or _at_import[module] == current():
        return False
    return not is_random_generator(type(if_imported(module, name)))
