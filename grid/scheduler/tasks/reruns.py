"""Counts the runs that tasks lose with their machine, for `grid.context().attempt`.

A machine that is lost may hold a million tasks, of which it had started only a few. Each machine
therefore lists its running tasks, each with its attempt. It does so in every heartbeat, and also
when a task begins, as often as that is cheap (`TaskRunner.task_begins`). A listed task that is
queued again gets the next number. A lost run is no failure, and uses up none of the task's retries.

The count must survive the leader too, so the runs are noted in the job's log. A new leader presumes
that they are all lost, and takes that back for each run that a machine lists again. For example,
the log says that attempt 0 of a task has begun, so the new leader prepares attempt 1. If a machine
then lists attempt 0, that run has survived, and the task's number goes back to 0.

A task's attempt is the number of its earlier runs, which the ledger sums up. This module adds to
that sum through `StageState.reruns`, and copies the total to the runner's `attempts`.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Iterable
from typing import TYPE_CHECKING, Final, Protocol

import trio

from dht.core.rates import Buckets
from grid.ipc.ranges import TaskRange
from grid.protocol import codec, limits
from grid.replication.state.events import Notes

if TYPE_CHECKING:
    from grid.scheduler.ledger import Ledger
    from grid.scheduler.recorder import Recorder
    from grid.worker.runner import TaskRunner

NOTE: Final = "running"
NOTED_MAX: Final = 1_024
"""The number of running tasks that the log lists. This keeps a note below 16 KB."""

Run = tuple[int, int, int]
"""A run of a task: its stage, its number in the stage, and its attempt."""


class _Dispatcher(Protocol):
    ledger: Ledger
    recorder: Recorder
    runner: TaskRunner

    def is_over(self, stage: int, task: int) -> bool: ...


class Reruns:
    """Knows which tasks of one job have begun."""

    def __init__(self, scheduler: _Dispatcher) -> None:
        self._scheduler = scheduler
        self._begun: dict[int, dict[int, int]] = {}
        """The highest attempt that has begun of each unsettled task, by stage and task."""
        self._presumed_lost: set[Run] = set()
        """The runs from an earlier leader's note that no machine has listed since."""
        self._is_noted = True
        """False while `_begun` has a run that is newer than the log's note."""
        self._urgent_note_limit = Buckets(limits.STARTS_PER_S, limits.STARTS_BURST)
        """The rate limit for notes that are written at once, ahead of the next `sweep`."""

    def inherit(self, notes: Notes) -> None:
        """Take over the runs that an earlier leader has noted in the log."""
        with contextlib.suppress(codec.CodecError):
            runs = codec.decode(notes[NOTE], list[Run]) if NOTE in notes else []
            for stage, task, attempt in runs:
                self._begun.setdefault(stage, {})[task] = attempt
                self._presumed_lost.add((stage, task, attempt))

    def opened(self, stage: int) -> None:
        """Count the inherited runs of a stage that the replayed script has opened again."""
        for task, attempt in self._begun.get(stage, {}).items():
            is_lost = (stage, task, attempt) in self._presumed_lost
            self._raise_attempt(stage, task, attempt + 1 if is_lost else attempt)

    def running(self, runs: Iterable[Run]) -> None:
        """Take a machine's list of its running tasks."""
        self._record_begun(runs)
        if not self._is_noted and self._urgent_note_limit.allows(NOTE, trio.current_time()):
            self._write_note(is_urgent=True)

    def _record_begun(self, runs: Iterable[Run]) -> None:
        """Record runs that have begun. One that was presumed lost gets its attempt number back."""
        ledger = self._scheduler.ledger
        for run in runs:
            stage, task, attempt = run
            attempt_by_task = self._begun.setdefault(stage, {})
            if attempt > attempt_by_task.get(task, -1):
                attempt_by_task[task], self._is_noted = attempt, False
                if stage in ledger:
                    # The machine may have restarted the task by itself, as after a pause.
                    self._raise_attempt(stage, task, attempt)
            elif run in self._presumed_lost:
                self._presumed_lost.remove(run)
                if stage in ledger and ledger.stage(stage).reruns.get(task) == attempt + 1:
                    ledger.stage(stage).reruns[task] = attempt
                    self._scheduler.runner.store.stages[stage].attempts[task] = attempt

    def lost(self, ranges: Iterable[TaskRange]) -> None:
        """Count a run for each task in `ranges` that has begun. They are about to be queued."""
        for stage, lo, hi in ranges:
            for task, attempt in self._begun.get(stage, {}).items():
                if lo <= task < hi:
                    self._presumed_lost.discard((stage, task, attempt))
                    self._raise_attempt(stage, task, attempt + 1)

    def _raise_attempt(self, stage_index: int, task: int, attempt: int) -> None:
        """Make sure that the task's next run has at least the number `attempt`."""
        ledger = self._scheduler.ledger
        stage = ledger.stage(stage_index)
        uncounted_runs = attempt - ledger.attempt(stage_index, task)
        if uncounted_runs > 0 and task not in stage.settled:
            stage.reruns[task] = stage.reruns.get(task, 0) + uncounted_runs
            self._scheduler.runner.store.stages[stage_index].attempts[task] = attempt

    def sweep(self) -> None:
        """Note all runs in the log, including those on this machine, if there are new ones."""
        self._record_begun(self._scheduler.runner.running())
        if not self._is_noted:
            self._write_note(is_urgent=False)

    def _write_note(self, is_urgent: bool) -> None:
        """Forget the settled tasks, and write the runs of the others to the job's log."""
        is_over = self._scheduler.is_over
        self._begun = {
            stage: unsettled
            for stage, begun in self._begun.items()
            if (unsettled := {task: n for task, n in begun.items() if not is_over(stage, task)})
        }
        runs = ((stage, *each) for stage, begun in self._begun.items() for each in begun.items())
        note = codec.encode(list(itertools.islice(runs, NOTED_MAX)))
        self._scheduler.recorder.note(NOTE, note, is_urgent)
        self._is_noted = True
