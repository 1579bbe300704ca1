"""Keeps a job's tasks from starting on a machine whose disk could not hold their output files.

A task that runs out of disk space fails, and a full disk also stops the peer's logs. The machine
therefore pauses beforehand. It expects each task to write as much as the earlier tasks of its stage
did. Other machines take over the waiting tasks, and if none can, the whole job pauses.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from grid.storage.job_blobs import JobData

NO_ROOM: Final = "its disk has no room for more output files"
"""The reason that a helper reports to the leader."""


class OutputRoom:
    """Decides whether one job's tasks may start here. `wake` starts the tasks that may."""

    def __init__(self, wake: Callable[[], None]) -> None:
        self.data: JobData | None = None
        """The job's blobs on this machine. Without them, there is always room."""
        self._wake = wake
        self._blocked_stage: int | None = None
        """The stage of the last task that did not fit even by itself, until another one starts."""

    @property
    def is_short(self) -> bool:
        """True while tasks or finished files wait for room."""
        return self._blocked_stage is not None or bool(self.data and self.data.files_waiting)

    def fits(self, stage: int, tasks: int = 1) -> bool:
        """Return True if there is room for this many tasks of a stage at once."""
        return self.data is None or self.data.has_room(stage, tasks)

    def admits(self, stage: int, running: int) -> bool:
        """Return True if a task of this stage may start beside the `running` ones."""
        if self.fits(stage, running + 1):
            self._blocked_stage = None
            return True
        if not running:
            self._blocked_stage = stage
        return False

    def look(self) -> None:
        """Continue if there is room again. Call this periodically."""
        if self._blocked_stage is not None and self.fits(self._blocked_stage):
            self._blocked_stage = None
            self._wake()
