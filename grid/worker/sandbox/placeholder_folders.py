"""Creates the placeholders for unsent files that a sandboxed process should not make itself.

A process normally creates its own (`grid.api.folders.placeholders`), and skips those that exist.
The peer builds each folder here where no job can write, so it follows none of a job's links.
"""

from __future__ import annotations

import os
from contextlib import suppress
from typing import Final

import trio

from grid.ipc import placeholder_layout, project_listing, wire

COPIED_MAX: Final = 1500
"""Each worker creates this many placeholders itself, which is as fast as a mount."""


class SharedPlaceholders:
    """One job's placeholders as a lower layer of all its workers' overlays."""

    def __init__(self) -> None:
        self._lock = trio.Lock()

    async def folders(self, setup: wire.Setup) -> list[str]:
        """Return the layer's path in a list, or none if it doesn't pay. Raises OSError."""
        folder = f"{os.path.dirname(setup.base_snapshot)}/{placeholder_layout.SHARED}"
        async with self._lock:
            return await trio.to_thread.run_sync(_provide_layer, setup, folder)


def _provide_layer(setup: wire.Setup, folder: str) -> list[str]:
    if not placeholder_layout.are_wanted(setup):
        return []
    listing = project_listing.read(setup.unsent)
    if listing.count <= COPIED_MAX:
        return []
    if not os.path.lexists(folder):
        placeholder_layout.create(f"{folder}.partial", listing.unsent_below(), setup.base_snapshot)
        os.rename(f"{folder}.partial", folder)
    return [folder]


async def add_oversized(setup: wire.Setup, file_bytes_max: int) -> None:
    """Put the placeholders into a new process's folder that exceed its limit on a file's size."""

    def add() -> None:
        listing = project_listing.read(setup.unsent)
        if placeholder_layout.are_wanted(setup) and listing.largest_bytes > file_bytes_max:
            oversized = (each for each in listing.unsent_below() if each[1].size > file_bytes_max)
            partial = f"{setup.base_snapshot}.{os.path.basename(setup.code)}"
            placeholder_layout.create(partial, oversized, setup.base_snapshot)
            os.rename(partial, setup.code)

    with suppress(OSError):
        await trio.to_thread.run_sync(add)
