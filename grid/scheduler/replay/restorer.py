"""Declares compacted tasks in the log again, when a replay must change what is recorded about them.

Compacted tasks have moved from the job's state into a *volume*, which is an immutable blob (see
`grid.scheduler.history`). A restarted script may have to run such a task again, for example because
its result is lost, and the new result must then be logged.

A job's state ignores events about a stage or a task that it doesn't have. Such an event must
therefore be preceded by the events that open the stage and declare the task. The volume keeps its
version, which the newer one then hides. This module does no I/O of its own.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import TYPE_CHECKING

from grid.ipc.ranges import RangeSet, StageTasks
from grid.replication.state.events import (
    JobEvent,
    RangeCancelled,
    SegmentsCut,
    StageClosed,
    Unsealed,
)

if TYPE_CHECKING:
    from grid.scheduler.replay.matching import RecordMatcher


class Restorer:
    """Remembers which compacted tasks one replay has declared again."""

    def __init__(self, matcher: RecordMatcher, log: Callable[[JobEvent], None]) -> None:
        self._record = matcher.record
        self._matcher = matcher
        self._log = log
        self._declared: StageTasks = {}

    def forget(self, stage: int) -> None:
        """Forget a stage that has ended in this run."""
        self._declared.pop(stage, None)

    def make_way(self, stage: int, lo: int, hi: int) -> None:
        """Prepare the log for new segments with the tasks [lo, hi). The caller logs them next."""
        if stage not in self._declared:
            if (view := self._record.view(stage)) is None:
                return
            self._declared[stage] = RangeSet()
            if stage not in self._record.live:
                self._log(view.opened)
                if view.total is not None:
                    self._log(StageClosed(stage, view.total))
        self._declared[stage].add(lo, hi)
        # The compacted outcomes of these tasks are counted in `JobState.dropped`, and their new
        # outcomes will be counted again.
        tallies: Counter[bytes] = Counter()
        failed = 0
        for fragment in self._record.fragments(stage, lo, hi):
            failed += sum(lo <= failure.index < hi for failure in fragment.failures)
            for done in fragment.results:
                tallies[done.peer] += max(0, min(hi, done.hi) - max(lo, done.lo))
        # Unary plus drops a Counter's zeros. `Unsealed` subtracts the counts from `dropped`.
        if failed or +tallies:
            self._log(Unsealed(tuple((+tallies).items()), failed))

    def restore(self, stage: int, lo: int, hi: int) -> None:
        """Put the compacted segments that overlap [lo, hi) back into the log, with their outcomes.

        Call this before any of these tasks runs.
        """
        for fragment in self._record.fragments(stage, lo, hi):
            for piece in fragment.segments:
                declared = self._declared.get(stage, RangeSet())
                if piece.hi <= lo or hi <= piece.lo or declared.touches(piece.lo, piece.hi):
                    continue
                # The rest of a replaced segment can't be declared. Nor is that needed: no new
                # segment equals it, so `make_way` is called for its tasks before they run.
                if piece.hi - piece.lo < piece.count:
                    continue
                self.make_way(stage, piece.lo, piece.hi)
                table = ((piece.count, piece.size, piece.digest),)
                self._log(SegmentsCut(stage, piece.lo, table, piece.arguments))
                for event in self._matcher.outcomes(stage, piece.lo, piece.hi):
                    self._log(event)
                for tasks in RangeSet(fragment.cancelled).intersect(piece.lo, piece.hi):
                    self._log(RangeCancelled(stage, *tasks))
