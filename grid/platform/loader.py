"""Environment variables that the dynamic loader and the interpreter read when a process starts.

Most variables can be set in a worker after it has been forked. These can't: the loader reads
`LD_LIBRARY_PATH` and `LD_PRELOAD` once, before Python runs, and Python reads `PYTHONHOME` or
`PYTHONMALLOC` before any of our code. They have to be there when the fork server is started.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable
from typing import Final

from grid.platform.processes import initial_environment

LIBRARY_PATH: Final = "DYLD_LIBRARY_PATH" if sys.platform == "darwin" else "LD_LIBRARY_PATH"
_NEEDED_TO_START: Final = "LD_", "DYLD_", "PYTHONHOME"
"""The prefixes of the variables that decide whether an interpreter starts at all."""


def started_with() -> dict[str, str]:
    """Return this process's first environment, without what the interpreter was told to ignore."""
    found = {
        os.fsdecode(name): os.fsdecode(value)
        for name, value in initial_environment().items()
        if name
    }
    if sys.flags.ignore_environment:
        return {name: value for name, value in found.items() if not name.startswith("PYTHON")}
    return found


def restarting_environment() -> dict[str, str]:
    """Return `os.environ`, with the variables that let this interpreter start as they were then.

    A script may have replaced or removed them since, for the programs that it runs.
    """
    now = {
        name: value for name, value in os.environ.items() if not name.startswith(_NEEDED_TO_START)
    }
    return now | {
        name: value for name, value in started_with().items() if name.startswith(_NEEDED_TO_START)
    }


def library_path() -> tuple[str, ...]:
    """Return the folders in which this process's loader looks for libraries first.

    Relative entries are left out, since they would mean other folders in a job's processes.
    """
    entries = started_with().get(LIBRARY_PATH, "").split(os.pathsep)
    return tuple(dict.fromkeys(filter(os.path.isabs, entries)))


def variables(folders: Iterable[str]) -> dict[str, str]:
    """Return the variable that has a new process look for libraries in these folders, if any."""
    path = os.pathsep.join(dict.fromkeys(folders))
    return {LIBRARY_PATH: path} if path else {}
