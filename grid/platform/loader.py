"""Handles the environment variables that the dynamic loader and Python read when a process starts.

Worker processes are forked from a long-lived process, the fork server. Most variables can be set in
a worker after the fork, but some are read too early for that. The loader reads `LD_LIBRARY_PATH`
and `LD_PRELOAD` once, before Python runs. Python reads `PYTHONHOME` and `PYTHONMALLOC` before it
runs any of our code. Such variables must already be set when the fork server is started.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable
from typing import Final

from grid.platform.processes import initial_environment

LIBRARY_PATH: Final = "DYLD_LIBRARY_PATH" if sys.platform == "darwin" else "LD_LIBRARY_PATH"
LIBRARY_SUFFIX: Final = ".dylib" if sys.platform == "darwin" else ".so"
_NEEDED_TO_START: Final = "LD_", "DYLD_", "PYTHONHOME"
"""The prefixes of the variables that decide whether an interpreter starts at all."""


def started_with() -> dict[str, str]:
    """Return the environment with which this process was started.

    The `PYTHON*` variables are left out if the interpreter ignores them (`python -E`).
    """
    environment = {
        os.fsdecode(name): os.fsdecode(value)
        for name, value in initial_environment().items()
        if name
    }
    if sys.flags.ignore_environment:
        return {name: value for name, value in environment.items() if not name.startswith("PYTHON")}
    return environment


def restarting_environment() -> dict[str, str]:
    """Return an environment in which this interpreter can be started again.

    This is `os.environ`, except for the variables that Python needs in order to start. Those have
    their original values. A script may have changed or removed those variables for the programs
    that it runs.
    """
    current_variables = {
        name: value for name, value in os.environ.items() if not name.startswith(_NEEDED_TO_START)
    }
    return current_variables | {
        name: value for name, value in started_with().items() if name.startswith(_NEEDED_TO_START)
    }


def library_path() -> tuple[str, ...]:
    """Return the folders in which this process's dynamic loader looks for libraries first.

    Relative entries are left out, because a job's processes have a different working folder.
    """
    entries = started_with().get(LIBRARY_PATH, "").split(os.pathsep)
    return tuple(dict.fromkeys(filter(os.path.isabs, entries)))


def variables(folders: Iterable[str]) -> dict[str, str]:
    """Return the environment variable that makes a new process look for libraries in `folders`. The
    result is empty if there are no folders.
    """
    path = os.pathsep.join(dict.fromkeys(folders))
    return {LIBRARY_PATH: path} if path else {}
