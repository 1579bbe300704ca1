"""The tasks that a peer holds for one job: its own workers take from the head, others steal from
the tail.

- Stages stand in a row, and a stage's tasks in the order of their numbers. A stage that gets more
  tasks goes to the end, so that an endless one holds no other up; one that a task has made goes to
  the head, since that task waits for it.
- A task is held at most once. Only declared tasks are, whose number is bounded where they are
  declared.
- It does no I/O: how long a task takes and where segments end is asked of the caller.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable

from grid.protocol.ranges import Range, RangeSet, TaskRange, joined, size_of

STEAL_RANGES_MAX = 64
"""Ranges in one answer to a thief: a signed message of about a kilobyte."""
SECONDS_MIN = 1e-9
"""A task is never counted as free. Without any estimate, half the time is half the tasks."""


class TaskQueue:
    """A queue of task ranges. It never awaits."""

    def __init__(self) -> None:
        self.total = 0
        """Tasks held."""
        self.placed: dict[int, Callable[[int, RangeSet, int], Range | None]] = {}
        """Stages whose tasks go where their data is. None is stolen from the tail, and
        `placed[stage](stage, queued, count)` says which ones come next here, if any."""
        self._stages: OrderedDict[int, RangeSet] = OrderedDict()

    def push(self, work: TaskRange, first: bool = False) -> None:
        """Add tasks. first: if nothing of their stage is here, it goes to the head."""
        known = self._stages.get(work.stage)
        ranges = RangeSet() if known is None else known
        self.total += size_of(ranges.add(work.lo, work.hi))
        if ranges and (known is None or not first):
            self._stages[work.stage] = ranges
            self._stages.move_to_end(work.stage, last=not first)

    def take_head(self, count_of: Callable[[int], int]) -> TaskRange | None:
        """Take up to count_of(stage) tasks of the first stage that may run now; None if there is
        none.

        0 or less means: not now (its function has not arrived, say), look further on.
        """
        for stage, ranges in self._stages.items():
            count = count_of(stage)
            if count > 0 and stage in self.placed:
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

    def steal_tail(
        self,
        share: float,
        seconds_of: Callable[[int], float | None],
        boundary: Callable[[int, int], int],
    ) -> list[TaskRange]:
        """Take about this share of the remaining time from the tail; at least one task if any is
        held.

        seconds_of: how long a task of a stage takes; None: the thief can't run it, so it neither
        counts nor moves. boundary(stage, index) rounds a split point to a segment's edge nearby; an
        answer that does not lie inside the range is ignored.
        """
        stages = (stage for stage in self._stages if stage not in self.placed)
        seconds = {
            stage: max(SECONDS_MIN, each_s)
            for stage in stages
            if (each_s := seconds_of(stage)) is not None
        }
        left_s = share * sum(
            self._stages[stage].count * each_s for stage, each_s in seconds.items()
        )
        taken: list[TaskRange] = []  # tail first
        for stage, each_s in reversed(seconds.items()):
            ranges = self._stages[stage]
            while ranges and left_s > 0 and len(taken) < STEAL_RANGES_MAX:
                lo, hi = next(reversed(ranges))
                at = lo
                if (hi - lo) * each_s > left_s:
                    count = max(round(left_s / each_s), 0 if taken else 1)
                    at = max(lo, hi - count)
                    rounded = boundary(stage, at)
                    at = rounded if lo < rounded < hi else at
                left_s -= (hi - lo) * each_s
                if at < hi:
                    taken.append(TaskRange(stage, at, hi))
                    self.remove(*taken[-1])
        return joined(taken[::-1])

    def remove(self, stage: int, lo: int, hi: int) -> None:
        """Forget tasks that are taken, done elsewhere or cancelled."""
        ranges = self._stages.get(stage)
        if ranges is not None:
            self.total -= size_of(ranges.remove(lo, hi))
            if not ranges:
                del self._stages[stage]

    def __bool__(self) -> bool:
        return self.total > 0

    def count(self, stage: int) -> int:
        """Tasks held of a stage."""
        ranges = self._stages.get(stage)
        return ranges.count if ranges is not None else 0

    def of(self, stage: int) -> RangeSet:
        """The tasks held of a stage that has some; not to be changed."""
        return self._stages[stage]

    def stages(self) -> Iterable[int]:
        """Stages with tasks here, in their order."""
        return self._stages.keys()

    def ranges(self) -> list[TaskRange]:
        """What heartbeats claim, by stage and number."""
        return [
            TaskRange(stage, lo, hi)
            for stage in sorted(self._stages)
            for lo, hi in self._stages[stage]
        ]
