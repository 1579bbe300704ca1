"""Files that tasks write outside the job's folder, on another machine than the submitter's.

They stay there, so the script says so: one line for each folder and machine. Only what Python opens
is seen. Temporary files may well stay, as may what libraries keep beside their code and in folders
such as ~/.cache.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable
from typing import Any, Final

from grid.api import wire
from grid.api.folders.changes import OUTSIDE, Change

FOLDERS_MAX: Final = 5
"""Told of by one process: who has read so many lines knows."""
_SYSTEM: Final = ("/dev/", "/proc/", "/sys/")


class Outside:
    """The folders that this process, or a task that it called, has written to."""

    def __init__(self) -> None:
        self.new: list[Change] = []
        """In a worker: what the caller of its tasks hasn't heard."""
        self._known: set[Change] = set()
        self._setup: wire.Setup | None = None

    def begin(self, setup: wire.Setup) -> None:
        """This process is a job's."""
        self._setup = setup

    def note(self, file: Any) -> None:
        """A task has opened this file for writing."""
        if self._setup is None or not self._setup.away or isinstance(file, int):
            return
        import tempfile

        path = os.path.abspath(os.fsdecode(file))
        own = (f"{folder}/" for folder in (self._setup.code, self._setup.spool, tempfile.gettempdir(), sys.prefix))
        if "/." not in path and not path.startswith((*own, *_SYSTEM)):
            self._add(Change(os.path.dirname(path), OUTSIDE, data=self._setup.name))

    def take(self) -> list[Change]:
        """Return what the caller hasn't heard."""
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
        if place in self._known or len(self._known) >= FOLDERS_MAX:
            return
        self._known.add(place)
        if self._setup is not None and self._setup.role == "worker":
            self.new.append(place)
        else:
            print(f"grid: what tasks wrote to {place.name} stays on {place.data}: only relative paths come home", file=sys.stderr)


current = Outside()
"""This process's."""
