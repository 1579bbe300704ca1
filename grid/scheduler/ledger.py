"""Tracks which tasks of a job exist, which are finished, and which may be retried.

The job's leader keeps this ledger in memory. Tasks are numbered within a stage. A task is
*declared* when the leader has received its arguments. It is *settled* when it is done, has failed
for good, or is cancelled. A call that waits for futures is *reserved*: it has its number, but no
arguments yet. It can be cancelled, but it can't run, and it is never regarded as lost.

For example, a script submits three calls, of which the second takes a future as its argument. Tasks
0 and 2 arrive first, so `declared` is 3 and `reserved` is {1}. Task 1 leaves `reserved` when its
arguments arrive. The stage is *complete* when the script has closed it and all three are settled.

- Each task is settled only once. Later results for it are ignored.
- A result counts only if it names the function that the stage calls.
- Tasks are stored as ranges, so a million tasks that finish in order take a single entry.
- Finished stages are removed in time (see `Scheduler`), and only the sums of their counts remain.

This module does no I/O and reads no clock.
"""

from __future__ import annotations

from collections.abc import Collection, Reversible
from dataclasses import dataclass, field
from typing import NamedTuple, TypeAlias

from grid.ipc import wire
from grid.ipc.attempts import COMMAND, Cause, may_repeat
from grid.ipc.ranges import Range, RangeSet, size_of
from grid.protocol import limits
from grid.protocol.errors import RefusedError
from grid.protocol.signed import StageOptions
from grid.storage.stored_blobs import Task
from grid.worker.segment_store import forget_tasks

Table: TypeAlias = list[tuple[int, int, bytes]]
"""The segments that the script sends together (a page). Each is described by its number of tasks,
its size in bytes and its BLAKE3 hash.
"""
Pieces: TypeAlias = list[tuple[int, int, tuple[bytes, ...]]]
"""The segments of a page, each with its number of tasks, its size and the blobs it refers to."""


@dataclass(slots=True)
class StageState:
    """The state of one stage."""

    index: int
    name: str
    ordered: bool
    """True if the script reads the results in order. Such a stage can't have reserved tasks."""
    options: StageOptions
    function: bytes
    """The function's identifier, which is the same in every run of the script."""
    function_size: int
    parent: Task | None = None
    """The stage and number of the task that opened this stage, or None if the script opened it."""
    place: tuple[int, int] = (-1, -1)
    """If a task has opened this stage, this is the stage's position among that task's stages.
    Unlike `index`, it is the same in every attempt at the task. See `wire.Stage.place`.
    """
    declared: int = 0
    """The number of tasks that have been declared or reserved so far."""
    reserved: RangeSet = field(default_factory=RangeSet)
    """The tasks below `declared` that wait for their arguments. None of them is settled."""
    total: int | None = None
    """The final number of tasks, or None until the stage is closed to further tasks."""
    settled: RangeSet = field(default_factory=RangeSet)
    done: int = 0
    failed: int = 0
    failed_at_once: int = 0
    """The number of failed tasks whose last run was shorter than a heartbeat. The estimate of the
    remaining time treats them separately.
    """
    recorded: int = 0
    """The number of done or failed tasks whose outcome came from an earlier leader or job."""
    cancelled: bool = False
    attempts: dict[int, int] = field(default_factory=dict)
    """The number of failures of each unsettled task, not counting deaths of its worker."""
    lost: dict[int, int] = field(default_factory=dict)
    """The number of worker deaths of each unsettled task. They have their own retry limit."""
    reruns: dict[int, int] = field(default_factory=dict)
    """The number of times that each unsettled task's machine was lost. These have no limit."""

    @property
    def unsettled(self) -> int:
        """The number of tasks that have arguments and are not settled."""
        return self.declared - self.settled.count - self.reserved.count

    def has(self, lo: int, hi: int) -> bool:
        """Return True if all of the tasks [lo, hi) are declared, and none of them is reserved."""
        return 0 <= lo < hi <= self.declared and not (
            self.reserved and self.reserved.touches(lo, hi)
        )

    def runnable(self, lo: int, hi: int) -> list[Range]:
        """Return the parts of [lo, hi) that are neither settled nor reserved."""
        gaps = self.settled.gaps(lo, hi)
        if not self.reserved:
            return gaps
        return [part for gap in gaps for part in self.reserved.gaps(*gap)]

    @property
    def complete(self) -> bool:
        """True if the stage is closed and all of its tasks are settled."""
        return self.total is not None and self.settled.count >= self.declared


class RemovedStages(NamedTuple):
    """The sum of the stages that were removed, for the job's summary."""

    first: int = -1
    """The index of the first one, or -1 if there is none."""
    done: int = 0
    failed: int = 0


class Ledger:
    """The stages of one job."""

    def __init__(self, next_stage: int = 0) -> None:
        """`next_stage` is the first stage index that no earlier leader of the job has used."""
        self.next_stage = next_stage
        self.opened = RangeSet()
        """The indices of all stages that this run of the script has opened, including removed ones.

        A checkpoint of the script *retires* the stages that a restart won't need, and so takes
        them out of this set.
        """
        self.dropped = RemovedStages()
        self.has_retired = False
        """True if a checkpoint has retired stages, in this run or in an earlier one."""
        self.has_given_up = False
        """True if the script has failed, was interrupted, or has gone without finishing its calls.

        A map that the script has cancelled or left, as after a task's error, doesn't count.
        """
        self.rests: dict[tuple[int, int], int] = {}
        """The number of times that rests have stopped each command, by (stage, task). It is not in
        `StageState`, because a new leader inherits it before the script opens the stage.
        """
        self._stages: dict[int, StageState] = {}
        # Each stage of `_stages` is in one of these two. `_live` may still contain complete stages,
        # until `_move_finished` moves them to `_finished`.
        self._live: dict[int, StageState] = {}
        self._finished: dict[int, StageState] = {}

    def _move_finished(self) -> None:
        for index in [index for index, stage in self._live.items() if stage.complete]:
            self._finished[index] = self._live.pop(index)

    @property
    def live(self) -> Collection[StageState]:
        """The stages that are not complete."""
        self._move_finished()
        return self._live.values()

    @property
    def finished(self) -> Collection[StageState]:
        """The complete stages that have not been removed, roughly in the order of completion."""
        self._move_finished()
        return self._finished.values()

    @property
    def unsettled(self) -> int:
        """The number of declared but unsettled tasks, summed over all stages."""
        count = 0
        # A complete stage adds 0, so with a single stage we skip the tidying that `live` does.
        for stage in self.live if len(self._live) > 1 else self._live.values():
            count += stage.unsettled
        return count

    @property
    def stages(self) -> Reversible[StageState]:
        """The stages that have not been removed, in the order in which they were opened."""
        return self._stages.values()

    def stage(self, index: int) -> StageState:
        """Return a stage. Raises RefusedError if it was never opened or has been removed."""
        stage = self._stages.get(index)
        if stage is None:
            raise RefusedError(f"the job has no stage {index}")
        return stage

    def __contains__(self, index: int) -> bool:
        return index in self._stages

    def remove(self, index: int) -> None:
        """Remove a stage that `finished` has listed, and add its counts to `dropped`."""
        stage = self._stages.pop(index)
        del self._finished[index]
        self.sum_up(index, stage.done, stage.failed)

    def sum_up(self, index: int, done: int, failed: int) -> None:
        """Add the counts of a stage that is not in the ledger to `dropped`."""
        first, done_before, failed_before = self.dropped
        self.dropped = RemovedStages(
            index if first < 0 else first, done_before + done, failed_before + failed
        )

    def open_stage(
        self,
        name: str,
        ordered: bool,
        options: StageOptions,
        function: bytes,
        function_size: int,
        parent: Task | None = None,
        index: int | None = None,
    ) -> StageState:
        """Add a stage and return it.

        `index` is given if the stage continues one that an earlier leader opened.
        """
        if index is None:
            index = self.next_stage
            self.next_stage += 1
        assert index < self.next_stage, (
            f"stage {index} is not below the next stage number, {self.next_stage}"
        )
        assert index not in self._stages, f"stage {index} is open already"
        stage = StageState(index, name, ordered, options, function, function_size, parent)
        self._stages[index] = self._live[index] = stage
        self.opened.add(index, index + 1)
        return stage

    def add_segments(self, index: int, first: int, pieces: Pieces) -> Range:
        """Declare tasks from number `first` on, and return their range [lo, hi).

        `pieces` describes consecutive segments, which are blocks of pickled arguments. Each is
        given as its number of tasks, its size in bytes, and the hashes of the blobs that it refers
        to. An unordered stage may skip tasks, which are then reserved.

        Raises RefusedError if the numbers are out of range, or if a task is neither reserved nor
        new. A closed stage takes no new tasks.
        """
        stage = self.stage(index)
        end = first
        for count, size, _ in pieces:
            if count <= 0 or size < 0:
                raise RefusedError(f"a segment has an invalid size: {count} tasks and {size} bytes")
            end += count
        if end > limits.TASKS_MAX:
            raise RefusedError(
                f"too many tasks in one stage: {end} (the limit is {limits.TASKS_MAX})"
            )
        next_task = stage.declared
        # A closed stage still accepts the arguments of its reserved tasks, which lie below
        # `next_task`.
        if stage.total is not None and not stage.cancelled and not first < end <= next_task:
            raise RefusedError(f"stage {index} is closed")
        if first != next_task:
            _skip_to(stage, first, end)
        stage.declared = max(next_task, end)
        # Calls that were on their way when the stage was cancelled are settled at once.
        if stage.cancelled:
            stage.reserved.clear()
            stage.settled.add(min(first, next_task), end)
        return first, end

    def close_stage(self, index: int, total: int) -> None:
        """Note that the stage has `total` tasks and gets no more.

        Closing it again with the same total is allowed. Raises RefusedError if the total is wrong.
        """
        stage = self.stage(index)
        if total != stage.declared or (
            stage.total is not None and stage.total != total and not stage.cancelled
        ):
            raise RefusedError(
                f"stage {index} can't be closed with a total of {total} tasks: "
                f"{stage.declared} were declared"
            )
        stage.total = total

    def complete(self, index: int, function: bytes, lo: int, hi: int) -> list[Range]:
        """Mark tasks [lo, hi) as done, and return the ranges that were not settled before.

        Raises RefusedError if the stage calls a different function or has no such tasks.
        """
        stage = self.stage(index)
        if function != stage.function:
            raise RefusedError(f"the result is from a function that stage {index} does not call")
        if not stage.has(lo, hi):
            raise RefusedError(
                f"tasks [{lo}, {hi}) are out of range: stage {index} has {stage.declared} tasks"
            )
        newly_settled = stage.settled.add(lo, hi)
        stage.done += size_of(newly_settled)
        _forget_failures(stage, lo, hi)
        return newly_settled

    def fail(self, index: int, function: bytes, task: int, kind: str) -> bool | None:
        """Count a failure of a task, and decide whether the task is retried.

        Returns True if the task should run again, False if it has failed for good, and None if it
        was already settled. Raises RefusedError if the stage calls a different function or has no
        such task.
        """
        stage = self.stage(index)
        if function != stage.function:
            raise RefusedError(f"the failure is from a function that stage {index} does not call")
        if not stage.has(task, task + 1):
            raise RefusedError(
                f"task {task} is out of range: stage {index} has {stage.declared} tasks"
            )
        if task in stage.settled:
            return None
        if kind == wire.DIED:
            cause, counts, retries = Cause.KILLED, stage.lost, 0
        else:
            cause, counts, retries = Cause.ERROR, stage.attempts, stage.options.retries
        counts[task] = counts.get(task, 0) + 1
        if may_repeat(COMMAND, cause, counts[task], retries):
            return True
        stage.settled.add(task, task + 1)
        stage.failed += 1
        _forget_failures(stage, task, task + 1)
        return False

    def rest(self, task: tuple[int, int], count: int) -> bool:
        """Count stops of a command by rests. Return True if it should avoid machines that rest."""
        self.rests[task] = self.rests.get(task, 0) + count
        return not may_repeat(COMMAND, Cause.RESTED, self.rests[task])

    def attempt(self, index: int, task: int) -> int:
        """Return the number of an unsettled task's earlier runs. For a settled task, return 0."""
        stage = self.stage(index)
        return sum(table.get(task, 0) for table in (stage.attempts, stage.lost, stage.reruns))

    def cancel(self, index: int, lo: int, hi: int) -> list[Range]:
        """Cancel tasks [lo, hi), and return the ranges that were not settled before.

        If `hi` is -1, the whole rest of the stage is cancelled, including tasks that are declared
        later.
        """
        stage = self.stage(index)
        if hi < 0:
            stage.cancelled = True
            if stage.total is None:
                stage.total = stage.declared
            hi = stage.declared
        lo = max(lo, 0)
        hi = min(hi, stage.declared)
        if lo >= hi:
            return []
        _forget_failures(stage, lo, hi)
        stage.reserved.remove(lo, hi)
        return stage.settled.add(lo, hi)

    def missing(self, index: int) -> list[Range]:
        """Return the tasks that have arguments and are not settled."""
        stage = self.stage(index)
        return stage.runnable(0, stage.declared) if stage.declared else []


def _skip_to(stage: StageState, first: int, end: int) -> None:
    """Update the reservations for the tasks [first, end), which don't begin at the stage's next
    task. Raises RefusedError if the stage is ordered, or if one of them has arguments already.
    """
    next_task = stage.declared
    if not stage.ordered and first > next_task:
        # The script has skipped some tasks, whose arguments will come later.
        stage.reserved.add(next_task, first)
    elif (
        not stage.ordered
        and 0 <= first < end
        and (stage.cancelled or stage.reserved.covers(first, min(end, next_task)))
    ):
        # These are the arguments of tasks that were skipped before.
        stage.reserved.remove(first, end)
    else:
        raise RefusedError(
            f"the next task of stage {stage.index} must be number {next_task}, not {first}"
        )


def _forget_failures(stage: StageState, lo: int, hi: int) -> None:
    """Forget how often settled tasks have failed, so that the tables stay small."""
    for table in (stage.attempts, stage.lost, stage.reruns):
        if table:
            forget_tasks(table, lo, hi)
