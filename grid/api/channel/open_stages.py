"""The stages of a session that are not over, and the end of a script or task, which waits for them.

Stages are told of what arrives by whichever thread read it, and never under the lock of this table.
"""

from __future__ import annotations

import contextlib
import threading
import weakref
from typing import Any

from grid.api.errors import GridError
from grid.ipc import wire
from grid.ipc.segment_hints import Record

UNREAD_MAX = 16
"""Stages with errors that nobody read, which the end of the script reports."""


class Stage:
    """What a session calls of a stage."""

    number: int
    reading = False
    """Whether somebody has begun to read it as a whole."""

    @property
    def idle(self) -> bool:
        """Whether nothing of it is under way: of a map that is not over, something is."""
        return False

    def on_result(
        self, lo: int, hi: int, body: bytes | bytearray, path: str, skip: int = 0
    ) -> None:
        """Tasks [lo, hi) are done: values [skip, skip + hi - lo) of the segment."""

    def on_failure(self, failure: wire.Failure, body: bytes | bytearray) -> None:
        """A task failed for good."""

    def on_cancelled(self, lo: int, hi: int) -> None:
        """Nothing more comes of these tasks."""

    def on_throttle(self, hold: bool) -> None:
        """The peer wants no pages for now, or wants them again."""

    def flush(self) -> None:
        """Send what waits, unless the peer says hold."""

    def fail(self, error: GridError) -> None:
        """The grid is gone."""

    def cancel(self, reason: str) -> None:
        """Nobody wants what is left of the stage."""

    def finish(self) -> None:
        """No more calls come and nobody reads any more: wait until the stage is over."""


class OpenStages:
    """The stages of one session by their numbers, which count up from 0."""

    def __init__(self, recorded_cuts: Record) -> None:
        self.lock = threading.RLock()
        """Guards the session's `error`, too: no stage opens unseen while the grid goes away."""
        self.by_number: dict[int, Stage] = {}
        self.maps: weakref.WeakSet[Any] = weakref.WeakSet()
        self.recorded_cuts = recorded_cuts
        self.count = 0
        self._unread: list[Stage] = []
        self.ended = 0
        """Results and failures that arrived, of a task or more each."""

    def add(self, stage: Stage) -> int:
        """Number a new stage."""
        with self.lock:
            number = self.count
            self.count += 1
            self.by_number[number] = stage
            return number

    def all(self) -> list[Stage]:
        """Return the stages that are not over."""
        with self.lock:
            return list(self.by_number.values())

    def busy(self) -> bool:
        """Whether calls are under way."""
        return any(not stage.idle for stage in self.all())

    def remove(self, stage: Stage) -> None:
        """Forget a stage of which nothing more will be heard."""
        with self.lock:
            self.by_number.pop(stage.number, None)

    def remember(self, stage: Stage, files: bool) -> None:
        """Have `finish` see to a stage whose tasks failed or left files and that nobody read."""
        with self.lock:
            if files or len(self._unread) < UNREAD_MAX:
                self._unread.append(stage)

    def forget_read(self) -> None:
        """Forget the remembered stages that were read after all."""
        with self.lock:
            self._unread = [stage for stage in self._unread if not stage.reading]

    def finish_some(self) -> bool:
        """Wait until the stages that are open now are over; return whether there were any."""
        with self.lock:
            stages, self._unread = [*self._unread, *self.by_number.values()], []
        # First those that are cancelled: they leave their slots to the others.
        for stage in sorted(stages, key=lambda stage: not stage.reading):
            stage.finish()
        return bool(stages)

    def cancel(self, reason: str) -> None:
        """Give up all stages."""
        for stage in self.all():
            with contextlib.suppress(GridError):
                stage.cancel(reason)
