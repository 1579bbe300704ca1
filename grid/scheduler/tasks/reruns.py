"""Keeps `grid.context().attempt` right when a task runs again because its machine was lost.

The problem. A task's attempt number is the number of its earlier runs. A failed run is reported,
so it is easy to count. A run on a machine that disappears is not. That machine may have held a
million queued tasks, and only the few that it had started must get a higher number.

The approach. Each machine lists its running tasks in every heartbeat, and also when a task begins,
up to a rate limit (`TaskRunner.task_begins`). When the leader queues a lost machine's tasks again,
those that were listed get the next number. A lost run uses up none of the task's retries.

The leader may be lost too, so it saves the list as a *note*, a named value in the job's replicated
log. The next leader presumes that all those runs are lost, until a machine lists one again:

1. Machine A lists attempt 0 of task 7. The leader notes that (`running`), and then dies.
2. The new leader reads the note (`inherit`), and runs the script again from its first line. When
   the script reaches the task's stage, the task's number becomes 1 (`opened`).
3. If A is alive and lists attempt 0 again, the number goes back to 0 (`running`).

An attempt number is stored in two places, which this module updates together:

- The *ledger* is the leader's table of stages and tasks. `Ledger.attempt` adds up a task's
  failures, the deaths of its workers, and its lost runs. The lost runs are `StageState.reruns`.
- The *runner* starts tasks on the leader's own machine. Its table `attempts` has a copy of the sum.

A task is *settled* once it is done, has failed for good or is cancelled. It then needs no number.
"""

from __future__ import annotations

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
"""The name of the note in the job's log. Its value is a list of `Run`."""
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
    """The runs that have begun in one job, as its leader knows them."""

    def __init__(self, scheduler: _Dispatcher) -> None:
        self._scheduler = scheduler
        self._begun: dict[int, dict[int, int]] = {}
        """The highest attempt that has begun of each unsettled task, by stage and task."""
        self._presumed_lost: set[Run] = set()
        """The runs from an earlier leader's note that no machine has listed since."""
        self._is_noted = True
        """False while `_begun` has a run that is newer than the log's note."""
        self._urgent_note_limit = Buckets(limits.STARTS_PER_S, limits.STARTS_BURST)
        """The rate limit for notes that are written at once, without waiting for `sweep`."""

    def inherit(self, notes: Notes) -> None:
        """Load the runs that an earlier leader has noted in the log, and presume them lost.

        Their stages are not in the ledger yet, so the attempt numbers change only in `opened`.
        """
        for stage, task, attempt in codec.decode_note(notes, NOTE, list[Run]) or ():
            self._begun.setdefault(stage, {})[task] = attempt
            self._presumed_lost.add((stage, task, attempt))

    def opened(self, stage: int) -> None:
        """Set the attempt numbers in a stage that has just been added to the ledger.

        This concerns only runs that began under an earlier leader.
        """
        for task, attempt in self._begun.get(stage, {}).items():
            is_lost = (stage, task, attempt) in self._presumed_lost
            self._raise_attempt(stage, task, attempt + 1 if is_lost else attempt)

    def running(self, runs: Iterable[Run]) -> None:
        """Record a machine's running tasks, and note new ones at once if the rate limit allows."""
        self._record_begun(runs)
        if not self._is_noted and self._urgent_note_limit.allows(NOTE, trio.current_time()):
            self._write_note(is_urgent=True)

    def _record_begun(self, runs: Iterable[Run]) -> None:
        """Record runs that have begun. One that was presumed lost gets its attempt number back."""
        ledger = self._scheduler.ledger
        # A command compares its attempt number with its retries, so its lost runs must not count.
        for run in () if self._scheduler.runner.runs_commands else runs:
            stage, task, attempt = run
            attempt_by_task = self._begun.setdefault(stage, {})
            if attempt > attempt_by_task.get(task, -1):
                attempt_by_task[task], self._is_noted = attempt, False
                if stage in ledger:
                    # The machine may have restarted the task by itself, as after a pause.
                    self._raise_attempt(stage, task, attempt)
            elif run in self._presumed_lost:
                # The run has survived the change of leader. Undo the increase that `opened` made,
                # if the task's count of lost runs still has that value.
                self._presumed_lost.remove(run)
                if stage in ledger and ledger.stage(stage).reruns.get(task) == attempt + 1:
                    ledger.stage(stage).reruns[task] = attempt
                    self._scheduler.runner.store.stages[stage].attempts[task] = attempt

    def lost(self, ranges: Iterable[TaskRange]) -> None:
        """Give the next attempt number to each task in `ranges` that has begun.

        The caller is about to queue these tasks again, because their runs are lost.
        """
        for stage, lo, hi in ranges:
            for task, attempt in self._begun.get(stage, {}).items():
                if lo <= task < hi:
                    # The loss is certain now, so a late report of this run must not undo it.
                    self._presumed_lost.discard((stage, task, attempt))
                    self._raise_attempt(stage, task, attempt + 1)

    def _raise_attempt(self, stage_index: int, task: int, attempt: int) -> None:
        """Make sure that the task's next run has at least the number `attempt`."""
        ledger = self._scheduler.ledger
        stage = ledger.stage(stage_index)
        # Any earlier run that the ledger has not counted as a failure or a death was a lost run.
        uncounted_runs = attempt - ledger.attempt(stage_index, task)
        if uncounted_runs > 0 and task not in stage.settled:
            stage.reruns[task] = stage.reruns.get(task, 0) + uncounted_runs
            self._scheduler.runner.store.stages[stage_index].attempts[task] = attempt

    def sweep(self) -> None:
        """Record this machine's runs, and update the note if needed. Call once per heartbeat."""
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
