"""Distinguishes the user's own modules from those of installed packages and of Python itself.

The user's own modules lie beside the script or on PYTHONPATH. The difference matters because these
modules are sent with a job and count as part of the script, while other modules count as libraries.

`import grid` loads this file. To avoid side effects on the script, the file imports only basic
standard modules.
"""

from __future__ import annotations

import functools
import os
import sys
from typing import Any

_GRID = tuple(
    os.path.join(os.path.dirname(sys.modules["grid"].__path__[0]), name) + os.sep
    for name in ("cli", "dht", "grid")
)
_PACKAGES = ("site-packages", "dist-packages")
_LIBRARY = os.path.dirname(os.__file__) + os.sep


def is_installed(path: str) -> bool:
    """Return True if `path` belongs to an installed package or to the standard library."""
    return path.startswith(_LIBRARY) or any(part in path for part in _PACKAGES)


def is_own(path: Any) -> bool:
    """Return True if the file at `path` is one of the user's own modules.

    Such a file lies below the script's folder, the first entry of `sys.path` or an entry of
    PYTHONPATH, and was not installed there by pip.
    """
    # Installed files are ruled out first, because Python itself may lie in the project's folder.
    if not isinstance(path, str) or path.startswith(_GRID) or is_installed(path):
        return False
    script = os.path.dirname(os.path.abspath(sys.argv[0])) if sys.argv and sys.argv[0] else ""
    folders = [script, *sys.path[:1], *os.environ.get("PYTHONPATH", "").split(os.pathsep)]
    roots = [
        root
        for folder in folders
        if folder and path.startswith(root := os.path.join(os.path.abspath(folder), ""))
    ]
    return bool(roots) and not any(
        path[len(root) :].partition(os.sep)[0] in _installed_in(root) for root in roots
    )


@functools.lru_cache(256)
def _installed_in(folder: str) -> frozenset[str]:
    """Return the names of the entries that `pip install --target` has put into `folder`."""
    names: set[str] = set()
    try:
        for name in os.listdir(folder):
            if name.endswith(".dist-info"):
                with open(
                    os.path.join(folder, name, "RECORD"), encoding="utf-8", errors="replace"
                ) as record:
                    names.update(line.partition(",")[0].partition("/")[0] for line in record)
    except OSError:
        pass
    return frozenset(names)


def is_own_module(name: str) -> bool:
    """Return True if the module with this name is loaded and is one of the user's own modules."""
    return is_own(getattr(sys.modules.get(name), "__file__", None))


@functools.lru_cache(4096)
def is_user_code(name: Any) -> bool:
    """Return True if `name` is "__main__" or the name of one of the user's own modules."""
    return name == "__main__" or (name not in sys.stdlib_module_names and is_own_module(name))
