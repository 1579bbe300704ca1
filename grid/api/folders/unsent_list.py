"""Reads the list of the names that stayed on the user's machine (see `grid.packing.unsent`)."""

from __future__ import annotations

import functools
import json
from collections.abc import Collection

from grid.ipc import wire


def entries(setup: wire.Setup) -> list[str]:
    """Return all entries of the job's list, which may be empty."""
    return _read(setup.unsent) if setup.unsent else []


def marked(setup: wire.Setup, prefix: str) -> Collection[str]:
    """Return the entries that have this prefix, without the prefix."""
    return _marked(setup.unsent, prefix) if setup.unsent else ()


@functools.cache
def _marked(path: str, prefix: str) -> Collection[str]:
    found = (entry for entry in _read(path) if entry.startswith(prefix))
    return dict.fromkeys(entry.removeprefix(prefix) for entry in found)


@functools.cache
def _read(path: str) -> list[str]:
    with open(path, encoding="ascii") as file:
        return list(json.load(file))
