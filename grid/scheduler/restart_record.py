"""Keeps a job's record of restarts, for its script and its commands alike."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from grid.protocol import codec, restarts

if TYPE_CHECKING:
    from grid.scheduler.recorder import Recorder


class RestartRecord:
    """The job's restarts, including those that its log may not have committed yet."""

    def __init__(self, recorder: Recorder, notes: Mapping[str, bytes]) -> None:
        self._recorder = recorder
        self.total = self._saved = restarts.read_note(notes)

    def add(self, restart: restarts.Restart) -> None:
        """Count a restart. A job may have thousands in a second, so only `save` writes the log."""
        before = self.total
        latest = (*before.latest, restart)[-restarts.LISTED_MAX :]
        self.total = restarts.Restarts(before.count + 1, before.lost_s + restart.lost_s, latest)

    def save(self) -> None:
        """Write the record to the job's log, if it has changed."""
        if self.total is not self._saved:
            self._saved = self.total
            self._recorder.note(restarts.NOTE, codec.encode(self.total))
