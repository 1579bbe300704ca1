"""The queue of tasks that one machine holds for one job.

The machine's own workers take tasks from the head of the queue, and idle peers (thieves) steal from
the tail, unless the machine has no workers. Tasks are stored as ranges of indices within a stage.

- The queue is a sequence of stages. Within a stage, tasks are ordered by index.
- A stage that receives more tasks moves to the tail, so that an endless stage can't starve the
  others.
- A stage that was created by a running task starts at the head, because that task is waiting for
  the stage's results.
- A task is queued at most once. The queue has no size limit of its own, because other code limits
  how many tasks the script may have outstanding.

Two sorts of stage are special. A *placed* stage's tasks should run where their data is, so a
callback chooses among them, and thieves don't get them from the tail. A *limited* stage, such as
that of an executor with `max_workers`, may start only a few more tasks, which is its *room*. Its
tasks leave strictly in order. If a stage is both, the limit wins.

The queue does no I/O. Callers supply task durations and split points as functions.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Callable, Iterable
from typing import Protocol

from grid.ipc.ranges import Range, RangeSet, StageRange, StageTasks, TaskRange, joined, size_of

STEAL_RANGES_MAX = 64
"""The maximum number of ranges that one steal takes. The stolen ranges are sent as a signed list,
and this limit keeps the list's size to about a kilobyte.
"""
SECONDS_MIN = 1e-9
"""The least duration assumed for a task.

`steal` divides the queue by estimated run time. A stage that has not been timed yet has an
estimate of 0, so its tasks get this duration instead. If no stage has been timed, all tasks count
equally, and the queue is divided by the number of tasks.
"""


class Steering(Protocol):
    """Makes exceptions for single tasks that should run on certain machines."""

    def pushed(self, work: TaskRange) -> None:
        """Note that tasks have been queued. The method may remove some of them again."""

    def first(self, stage: int, queued: RangeSet) -> int | None:
        """Return the queued task that this machine should run before the stage's others, if any."""


class TaskQueue:
    """A queue of task ranges. None of its methods blocks."""

    def __init__(self) -> None:
        self.total = 0
        """The number of queued tasks."""
        self.placed: dict[int, Callable[[int, RangeSet, int], Range | None]] = {}
        """The tasks of some stages should run where their data is. This dictionary has a selection
        function for each such stage.

        `steal` skips these stages. `take_head` calls `placed[stage](stage, queued, count)`,
        which returns the range to run next on this machine, or None.
        """
        self.limits: dict[int, Callable[[int], float]] = {}
        """Maps each stage with a limit on its running tasks to a function that returns its `room`.

        While that room is finite, the stage's tasks leave the queue in their order, even if they
        are `placed` or stolen.
        """
        self.steering: Steering | None = None
        """It is set only while some task prefers certain machines."""
        self._stages: OrderedDict[int, RangeSet] = OrderedDict()
        """The queued tasks of each stage, from head to tail. No stage's set is empty."""

    def push(self, work: TaskRange, first: bool = False) -> None:
        """Add tasks, and move their stage to the tail.

        With `first`, a new stage is placed at the head instead, and a queued stage keeps its place.
        """
        existing = self._stages.get(work.stage)
        ranges = RangeSet() if existing is None else existing
        self.total += size_of(ranges.add(work.lo, work.hi))
        if ranges and (existing is None or not first):
            self._stages[work.stage] = ranges
            self._stages.move_to_end(work.stage, last=not first)
        if self.steering is not None:
            self.steering.pushed(work)

    def room(self, stage: int) -> float:
        """Return how many more tasks of a stage may start. It is usually infinite."""
        return self.limits[stage](stage) if stage in self.limits else math.inf

    def take_head(self, count_of: Callable[[int], int]) -> TaskRange | None:
        """Remove and return a range of the first stage that can run, or None if no stage can.

        `count_of(stage)` returns the most tasks to take from a stage. A count of 0 or less skips
        the stage, for example because its function has not arrived yet.
        """
        for stage, ranges in self._stages.items():
            room = self.room(stage) if self.limits else math.inf
            count = count_of(stage) if room > 0 else 0
            if count > 0 and self.steering is not None:
                task = self.steering.first(stage, ranges)
                if task is not None:
                    self.remove(stage, task, task + 1)
                    return TaskRange(stage, task, task + 1)
            # A placed stage's callback may choose no task, and the next stage then has its turn.
            if count > 0 and stage in self.placed and room == math.inf:
                if chosen := self.placed[stage](stage, ranges, count):
                    self.remove(stage, *chosen)
                    return TaskRange(stage, *chosen)
            elif count > 0:
                lo, hi = ranges.take_first(count)
                self.total -= hi - lo
                if not ranges:
                    del self._stages[stage]
                return TaskRange(stage, lo, hi)
        return None

    def steal(
        self,
        share: float,
        seconds_of: Callable[[int], float | None],
        boundary: Callable[[int, int], int],
        from_head: bool = False,
    ) -> list[TaskRange]:
        """Remove and return tasks from the tail. Together they make up about `share` of the queued
        run time.

        At least one task is taken if any can be stolen. For example, the head has 100 tasks of 1 s,
        and the tail has 10 tasks of 5 s. A share of 0.5 is then 75 s, so the thief gets the 10 slow
        tasks and the last 25 quick ones.

        - `seconds_of(stage)` estimates the duration of one task. If the thief can't run the stage,
          the function returns None and the stage is ignored.
        - `boundary(stage, index)` is called when only a part of a range is stolen. It moves the
          split point `index` to a nearby edge of a segment (a block of pickled arguments). The
          moved point is used only if it lies inside the range.
        - `from_head` is for a machine that runs no tasks itself. The first tasks would otherwise
          run last, and the script could use no result of a map until nearly all had arrived.
        """
        # Placed stages are left out, unless they are limited too.
        stages = (
            each for each in self._stages if each not in self.placed or self.room(each) < math.inf
        )
        task_s_by_stage = {
            stage: max(SECONDS_MIN, task_s)
            for stage in stages
            if (task_s := seconds_of(stage)) is not None
        }
        budget_s = share * sum(
            self._stages[stage].count * task_s for stage, task_s in task_s_by_stage.items()
        )
        taken: list[TaskRange] = []
        for stage in task_s_by_stage if from_head else reversed(task_s_by_stage):
            ranges, task_s = self._stages[stage], task_s_by_stage[stage]
            while ranges and budget_s > 0 and len(taken) < STEAL_RANGES_MAX:
                if (room := self.room(stage)) <= 0:
                    break
                is_in_order = from_head or room < math.inf
                lo, hi = next(iter(ranges) if is_in_order else reversed(ranges))
                range_s = (hi - lo) * task_s
                if range_s > budget_s:
                    # Round to whole tasks, but take one if the thief would otherwise get none.
                    count = max(round(budget_s / task_s), 0 if taken else 1)
                    split = lo + count if is_in_order else hi - count
                    rounded = boundary(stage, split)
                    split = rounded if lo < rounded < hi else split
                    lo, hi = (lo, split) if is_in_order else (split, hi)
                # The whole range is charged, so taking only a part of one always ends the steal.
                budget_s -= range_s
                if room < math.inf:
                    hi, budget_s = min(hi, lo + int(room)), 0
                if lo < hi:
                    taken.append(TaskRange(stage, lo, hi))
                    self.remove(*taken[-1])
        return joined(taken if from_head else taken[::-1])

    def remove(self, stage: int, lo: int, hi: int) -> None:
        """Remove those of the tasks [lo, hi) of a stage that are queued."""
        ranges = self._stages.get(stage)
        if ranges is not None:
            self.total -= size_of(ranges.remove(lo, hi))
            if not ranges:
                del self._stages[stage]

    def __bool__(self) -> bool:
        return self.total > 0

    def count(self, stage: int) -> int:
        """Return the number of queued tasks of a stage."""
        ranges = self._stages.get(stage)
        return ranges.count if ranges is not None else 0

    def has(self, stage: int, task: int) -> bool:
        """Return True if the task is queued."""
        return task in self._stages.get(stage, ())

    def of(self, stage: int) -> RangeSet:
        """Return the queued tasks of a stage, which must have some. Do not modify the result."""
        return self._stages[stage]

    def stages(self) -> Iterable[int]:
        """Return the stages that have queued tasks, from head to tail."""
        return self._stages.keys()

    def ranges(self) -> list[TaskRange]:
        """Return all queued ranges, sorted by stage and index."""
        return [
            TaskRange(stage, lo, hi)
            for stage in sorted(self._stages)
            for lo, hi in self._stages[stage]
        ]


def by_stage(works: Iterable[StageRange], table: StageTasks) -> StageTasks:
    """Add each range (stage, lo, hi) to its stage's set in `table`, and return the table."""
    for stage, lo, hi in works:
        table.setdefault(stage, RangeSet()).add(lo, hi)
    return table
