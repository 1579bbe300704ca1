"""What a job's leader knows of its tasks: which exist, which are done, which may run again.

Rules:
- a task is settled once: done, failed for good, or cancelled;
- a completion counts only if it names the function that the stage declares;
- everything is kept by ranges: a million tasks that finish in order take one interval.

No I/O, no clock.
"""

from __future__ import annotations

from collections.abc import Collection, Reversible
from dataclasses import dataclass, field

from grid.ipc import wire
from grid.protocol import limits
from grid.protocol.errors import RefusedError
from grid.protocol.ranges import RangeSet, size_of
from grid.protocol.signed import StageOptions


@dataclass(slots=True)
class StageState:
    """One stage. Only declared tasks are settled. `total` is None until the stage is closed."""

    index: int
    name: str
    ordered: bool
    options: StageOptions
    function: bytes
    """Its name in every epoch (`grid.scheduler.tasks.dispatcher.Function.same`)."""
    function_size: int
    parent: tuple[int, int] | None = None
    declared: int = 0
    total: int | None = None
    settled: RangeSet = field(default_factory=RangeSet)
    done: int = 0
    failed: int = 0
    cancelled: bool = False
    attempts: dict[int, int] = field(default_factory=dict)
    lost: dict[int, int] = field(default_factory=dict)

    @property
    def unsettled(self) -> int:
        """How many declared tasks are not settled."""
        return self.declared - self.settled.count

    @property
    def complete(self) -> bool:
        """Whether no task of it can come or run any more."""
        return self.total is not None and self.settled.count >= self.declared


class Ledger:
    """The stages of one job."""

    def __init__(self, next_stage: int = 0) -> None:
        """next_stage: the index of the first stage that no earlier leader opened."""
        self.next_stage = next_stage
        self.dropped = (-1, 0, 0)
        """Of the stages before checkpoints: the first one's index, tasks done, tasks failed."""
        self._stages: dict[int, StageState] = {}
        self._live: dict[int, StageState] = {}  # `live` removes complete ones

    @property
    def live(self) -> Collection[StageState]:
        """Stages that are not complete."""
        for index in [index for index, stage in self._live.items() if stage.complete]:
            del self._live[index]
        return self._live.values()

    @property
    def unsettled(self) -> int:
        """How many declared tasks are not settled."""
        count = 0
        for stage in self.live if len(self._live) > 1 else self._live.values():
            count += stage.unsettled
        return count

    @property
    def stages(self) -> Reversible[StageState]:
        """All stages, in the order of opening."""
        return self._stages.values()

    def stage(self, index: int) -> StageState:
        """Return a stage. Raises RefusedError if it was never opened."""
        stage = self._stages.get(index)
        if stage is None:
            raise RefusedError(f"the job has no stage {index}")
        return stage

    def __contains__(self, index: int) -> bool:
        return index in self._stages

    def remove(self, index: int) -> None:
        """Forget a complete stage, but for its counts."""
        stage, (first, done, failed) = self._stages.pop(index), self.dropped
        self._live.pop(index, None)
        self.dropped = index if first < 0 else first, done + stage.done, failed + stage.failed

    def open_stage(
        self,
        name: str,
        ordered: bool,
        options: StageOptions,
        function: bytes,
        function_size: int,
        parent: tuple[int, int] | None = None,
        index: int | None = None,
    ) -> StageState:
        """Return a new stage. index: if an earlier leader opened it. Raises RefusedError."""
        if len(self._stages) >= limits.STAGES_MAX:
            raise RefusedError(
                f"a job can have {limits.STAGES_MAX} stages between two calls of grid.checkpoint"
            )
        if index is None:
            index = self.next_stage
            self.next_stage += 1
        assert index < self.next_stage
        assert index not in self._stages
        stage = StageState(index, name, ordered, options, function, function_size, parent)
        self._stages[index] = self._live[index] = stage
        return stage

    def add_segments(
        self, index: int, first: int, pieces: list[tuple[int, int, tuple[bytes, ...]]]
    ) -> tuple[int, int]:
        """Declare segments (count, size, refs) from task `first` on. Return their range [lo,
        hi)."""
        stage = self.stage(index)
        if stage.total is not None and not stage.cancelled:
            raise RefusedError(f"stage {index} is closed")
        if first != stage.declared:
            raise RefusedError(f"stage {index} goes on at task {stage.declared}, not {first}")
        end = first
        for count, size, _ in pieces:
            if count <= 0 or size < 0:
                raise RefusedError("a segment without tasks")
            end += count
        if end > limits.TASKS_MAX:
            raise RefusedError("too many tasks in one stage")
        stage.declared = end
        if stage.cancelled:
            stage.settled.add(first, stage.declared)
        return first, stage.declared

    def close_stage(self, index: int, total: int) -> None:
        """No task follows. Closing twice with the same total is allowed. Raises RefusedError."""
        stage = self.stage(index)
        if total != stage.declared or (
            stage.total is not None and stage.total != total and not stage.cancelled
        ):
            raise RefusedError(
                f"stage {index} was declared with {stage.declared} tasks, not {total}"
            )
        stage.total = total

    def complete(self, index: int, function: bytes, lo: int, hi: int) -> list[tuple[int, int]]:
        """Tasks [lo, hi) are done. Return the newly settled parts. Raises RefusedError."""
        stage = self.stage(index)
        if function != stage.function:
            raise RefusedError(f"a completion of another function than stage {index} declares")
        if not 0 <= lo < hi <= stage.declared:
            raise RefusedError(f"stage {index} has {stage.declared} tasks, not [{lo}, {hi})")
        new = stage.settled.add(lo, hi)
        stage.done += size_of(new)
        _forget_failures(stage, lo, hi)
        return new

    def fail(self, index: int, function: bytes, task: int, kind: str) -> bool | None:
        """Return whether a failed task is to run again, None if it was settled. Raises
        RefusedError."""
        stage = self.stage(index)
        if function != stage.function:
            raise RefusedError(f"a failure of another function than stage {index} declares")
        if not 0 <= task < stage.declared:
            raise RefusedError(f"stage {index} has {stage.declared} tasks, not {task}")
        if task in stage.settled:
            return None
        table, allowed = stage.attempts, stage.options.retries
        if kind == wire.DIED:
            table, allowed = stage.lost, limits.RETRIES_LOST_MAX
        table[task] = table.get(task, 0) + 1
        if table[task] <= allowed:
            return True
        stage.settled.add(task, task + 1)
        stage.failed += 1
        _forget_failures(stage, task, task + 1)
        return False

    def attempt(self, index: int, task: int) -> int:
        """Return how often the task has failed; 0 once it is settled."""
        stage = self.stage(index)
        return stage.attempts.get(task, 0) + stage.lost.get(task, 0)

    def cancel(self, index: int, lo: int, hi: int) -> list[tuple[int, int]]:
        """Settle [lo, hi) (hi = -1: all, with what comes later). Return the newly settled parts."""
        stage = self.stage(index)
        if hi < 0:
            stage.cancelled = True
            if stage.total is None:
                stage.total = stage.declared
            hi = stage.declared
        lo, hi = max(lo, 0), min(hi, stage.declared)
        if lo >= hi:
            return []
        _forget_failures(stage, lo, hi)
        return stage.settled.add(lo, hi)

    def missing(self, index: int) -> list[tuple[int, int]]:
        """Return the declared tasks that are not settled."""
        stage = self.stage(index)
        return list(stage.settled.gaps(0, stage.declared)) if stage.declared else []


def _forget_failures(stage: StageState, lo: int, hi: int) -> None:
    """Forget how often settled tasks have failed, so that the tables stay small."""
    for table in (stage.attempts, stage.lost):
        if table:
            for task in (
                range(lo, hi)
                if hi - lo <= len(table)
                else [task for task in table if lo <= task < hi]
            ):
                table.pop(task, None)
