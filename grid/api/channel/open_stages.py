"""The table of a session's unfinished stages, and the interface that each stage implements.

A session is this process's connection to the peer. The stages' implementations are in
`grid.api.stages`. The session uses the table to pass each message from the peer to the right stage,
and to wait for all stages when the script or a task ends.

The `on_...` methods of a stage are called by the thread that has read the message, and never while
the table's lock is held.
"""

from __future__ import annotations

import contextlib
import threading
import weakref
from typing import Any

from grid.api.call_types import Body
from grid.api.errors import GridError
from grid.ipc import wire
from grid.ipc.segment_hints import RecordedHints

UNREAD_MAX = 16
"""A finished stage is kept if its results are unread, so that its errors can be reported at exit.
This is the maximum number of such stages.
"""


class Stage:
    """The methods and attributes of a stage that the session uses."""

    number: int
    reading = False
    """True once the caller has begun to iterate over the results of a map."""

    @property
    def idle(self) -> bool:
        """True if none of the stage's calls is in progress. An unfinished map is never idle."""
        return False

    def on_result(self, lo: int, hi: int, body: Body, path: str, skip: int = 0) -> None:
        """Take the results of the tasks [lo, hi).

        The pickled results are in `body`, or in the file `path` if that is given. The first `skip`
        values there belong to other tasks.
        """

    def on_failure(self, failure: wire.Failure, body: Body) -> None:
        """Take the error of a task that has failed and will not be retried."""

    def on_cancelled(self, lo: int, hi: int) -> None:
        """Note that the tasks [lo, hi) were cancelled and will have no results."""

    def on_throttle(self, hold: bool) -> None:
        """Handle the peer's request to pause sending calls (`hold` is true) or to resume."""

    def flush(self) -> None:
        """Send the buffered calls, unless the peer has asked for a pause."""

    def flush_if_due(self) -> None:
        """Do the same as `flush`, unless the calls may wait longer. The flusher calls this."""
        self.flush()

    def fail(self, error: GridError) -> None:
        """End all unfinished calls with `error`, because the session has failed."""

    def cancel(self, reason: str) -> None:
        """Cancel all unfinished calls."""

    def finish(self) -> None:
        """Wait until the stage has ended. The caller will add no calls and read no more results."""


class OpenStages:
    """The unfinished stages of one session. Stages are numbered from 0 in the order of creation."""

    def __init__(self, recorded_cuts: RecordedHints) -> None:
        self.lock = threading.RLock()
        """The lock of this table. It also guards `Session.error`. The session checks that field and
        adds a new stage in one step under this lock. A stage that opens while the session fails is
        therefore either refused, or added in time to be told of the failure.
        """
        self.by_number: dict[int, Stage] = {}
        self.maps: weakref.WeakSet[Any] = weakref.WeakSet()
        """All `MapStage` objects that are still referenced, including finished maps."""
        self.recorded_cuts = recorded_cuts
        """The batch sizes that an earlier run of the script used for its maps. A script runs again
        when another machine takes over its job. Using the same sizes makes it cheaper to match
        tasks with their recorded results.
        """
        self.previews: dict[str, Any] = {}
        """In a replay, the `grid.api.stages.previews.Preview` of each name of a mapped function."""
        self.count = 0
        """The number that the next stage will get."""
        self._unread: dict[Stage, None] = {}
        self.ended = 0
        """The number of result and failure messages so far. Each covers at least one task."""

    def all(self) -> list[Stage]:
        """Return the unfinished stages."""
        with self.lock:
            return list(self.by_number.values())

    def busy(self) -> bool:
        """Return whether any call is in progress."""
        return any(not stage.idle for stage in self.all())

    def remove(self, stage: Stage) -> None:
        """Forget a stage that expects no further messages."""
        with self.lock:
            self.by_number.pop(stage.number, None)

    def remember(self, stage: Stage, files: bool) -> None:
        """Keep a finished stage with unread results, so that `finish_some` can report its errors.

        At most `UNREAD_MAX` stages are kept for that purpose. `files` is true if the tasks' files
        or printed text must still be written. Such a stage is kept regardless of the limit.
        """
        with self.lock:
            if files or len(self._unread) < UNREAD_MAX:
                self._unread[stage] = None

    def forget(self, stage: Stage) -> None:
        """Drop a stage that `remember` may have kept, because the caller has begun to read it."""
        with self.lock:
            self._unread.pop(stage, None)

    def finish_some(self) -> bool:
        """Finish all open stages and those kept by `remember`. Return whether there were any."""
        with self.lock:
            stages = [*self._unread, *self.by_number.values()]
            self._unread = {}
        # Finishing a partly read map cancels it. Finish such maps first, to free their workers for
        # the other stages.
        for stage in sorted(stages, key=lambda stage: not stage.reading):
            stage.finish()
        return bool(stages)

    def cancel(self, reason: str) -> None:
        """Cancel all stages."""
        for stage in self.all():
            with contextlib.suppress(GridError):
                stage.cancel(reason)
