"""Answers questions about modules without importing them.

The grid must not import a library that the user's program hasn't, since that takes time and may
change what the program does.
"""

import sys
from types import FrameType
from typing import Any


def if_imported(module: str, name: str, default: object = None) -> Any:
    """Return an attribute of a module, or `default` if it is missing or the module isn't loaded."""
    return getattr(sys.modules.get(module), name, default)


def top_package(module: object) -> str:
    """Return the first part of a module's name. A `__module__` may also be None, or any object."""
    return str(module).partition(".")[0]


def frame_module(frame: FrameType) -> str:
    """Return the name of the module whose code a frame runs, or "None" if it has no name."""
    return str(frame.f_globals.get("__name__"))
