"""Files that tasks write outside the job's folder, on another machine than the submitter's.

They stay there, so the script says so: one line for each folder and machine. Only what Python opens
is seen. Temporary files may well stay, as may what libraries keep beside their code and in folders
such as ~/.cache.

In a sandbox, /tmp and the home are the job's own and end with it. Whatever is left there is told of,
on any machine and whoever wrote it.
"""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Iterable
from typing import Any, Final

from grid.api import wire
from grid.api.folders import walls
from grid.api.folders.changes import OUTSIDE, Change

FOLDERS_MAX: Final = 5
"""Told of by one process: who has read so many lines knows."""
_LOST: Final = "what the job wrote to"
_SYSTEM: Final = ("/dev/", "/proc/", "/sys/")
_NO_RESULTS: Final = (".", "hsperfdata_")
"""How the names begin that programs leave by themselves; the second is Java's."""


class Outside:
    """The folders that this process, or a task that it called, has written to."""

    def __init__(self) -> None:
        self.new: list[Change] = []
        """In a worker: what the caller of its tasks hasn't heard."""
        self._known: set[Change] = set()
        self._setup: wire.Setup | None = None
        self._private: dict[str, set[str]] = {}
        """What the sandbox's private folders held at first."""

    def begin(self, setup: wire.Setup) -> None:
        """This process is a job's."""
        self._setup = setup
        self._private = {folder: _names(folder) for folder in (setup.walls.private if setup.walls else ())}

    def tell(self, text: str) -> None:
        """Have the script print this warning, once."""
        self._add(Change(text, OUTSIDE, data=""))

    def tell_left(self) -> None:
        """Tell of files that will go with the sandbox."""
        for folder, first in self._private.items():
            if _names(folder) - first:
                how = f"write to a relative path, which comes home, or use {walls.how_to_share('FOLDER', ':rw')}"
                self.tell(f"{_LOST} {folder} is in its sandbox, and is deleted when it ends: {how}")

    def note(self, file: Any) -> None:
        """A task has opened this file for writing."""
        if self._setup is None or not self._setup.away or isinstance(file, int):
            return
        import tempfile

        path = os.path.abspath(os.fsdecode(file))
        own = (f"{folder}/" for folder in (self._setup.code, self._setup.spool, tempfile.gettempdir(), sys.prefix))
        if "/." not in path and not path.startswith((*own, *_SYSTEM)) and not self._is_private(path):
            self._add(Change(os.path.dirname(path), OUTSIDE, data=self._setup.name))

    def _is_private(self, path: str) -> bool:
        return any(
            path.startswith(f"{folder}/") and path[len(folder) :].split("/")[1] not in first
            for folder, first in self._private.items()
        )

    def take(self) -> list[Change]:
        """Return what the caller hasn't heard."""
        self.tell_left()
        new, self.new = self.new, []
        return new

    def arrive(self, found: Iterable[Change]) -> list[Change]:
        """Take in what a task brought along, and return all else of it."""
        rest = []
        for change in found:
            if change.kind == OUTSIDE:
                self._add(change)
            else:
                rest.append(change)
        return rest

    def _add(self, place: Change) -> None:
        if place in self._known or (len(self._known) >= FOLDERS_MAX and not place.name.startswith(_LOST)):
            return
        self._known.add(place)
        if self._setup is not None and self._setup.role == "worker":
            self.new.append(place)
        elif not place.data:
            print(f"grid: {place.name}", file=sys.stderr)
        else:
            print(f"grid: what tasks wrote to {place.name} stays on {place.data}: only relative paths come home", file=sys.stderr)


def _names(folder: str) -> set[str]:
    with contextlib.suppress(OSError):
        return {name for name in os.listdir(folder) if not name.startswith(_NO_RESULTS)}
    return set()


current = Outside()
"""This process's."""
