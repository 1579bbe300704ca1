"""Replaces `grid.peer.peer` and `grid.packing.pack` with the fakes in this folder.

The tests put this folder on the import path of the commands that they run.
"""

from __future__ import annotations

import importlib.util
import sys
from importlib.machinery import ModuleSpec
from pathlib import Path
from typing import Any

FAKES = {"grid.peer.peer": "fake_peer.py", "grid.packing.pack": "fake_pack.py"}


class Finder:
    """An import hook that finds the fakes before the real modules."""

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        file = FAKES.get(name)
        return (
            importlib.util.spec_from_file_location(name, Path(__file__).with_name(file))
            if file
            else None
        )


sys.meta_path.insert(0, Finder())
