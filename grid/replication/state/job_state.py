"""The state of a job, which is built by applying the committed events of its log in order.

Every machine that holds a copy of the job's log keeps a `JobState`. If the job's leader dies, its
successor runs the script again and answers the script's calls from this state. That is called a
replay. This module does no I/O.

Most of the state consists of one `StageRecord` for each stage (see `records.py`). Events name a
stage's tasks by ranges [lo, hi) of their numbers. A task is *declared* when the log records its
arguments, which are pickled with those of neighbouring tasks in a *segment*. A `map` over 100 items
might log these events:

    StageOpened   stage 0 exists
    SegmentsCut   the tasks [0, 100) are declared, in two segments of 50
    StageClosed   there will be no further tasks
    RangeDone     the tasks [0, 60) are done, and here are their results
    TaskFailed    task 60 has failed

A new leader then answers the first 61 tasks from the state, and runs only [61, 100).

`JobState._apply` names the method for each type of event. All of them keep these rules:

- All copies must agree. The same events therefore always give the same state, even if the state was
  saved to a snapshot and restored in between.
- Applying an event never raises. A committed event cannot be removed from the log, so an error
  would stop every copy at that event. An event that is invalid or outdated is therefore ignored.
- A task can be reported more than once, for example by two machines. The first event that marks it
  as done, failed or cancelled counts. The task is reopened only if its result is lost (`Redo`), or
  if the log declares the task again during a replay.
- A script that takes results as they finish may depend on their order, so a replay must repeat that
  order. Each such result therefore gets a turn, which is a number that grows as results are
  recorded. A task keeps its turn when its result is recorded again or recomputed.
- The state must stay small. A checkpoint of the script drops the stages that a replay will skip,
  and other finished work is compacted into blobs called volumes (see `history.py`).
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final, TypeAlias, get_args

import msgspec

from grid.ipc.ranges import Range, RangeSet
from grid.protocol import limits
from grid.protocol.job import Stored
from grid.protocol.traits import NEEDS_MAX
from grid.replication.state import events, records
from grid.replication.state.actors import ActorTable
from grid.replication.state.events import JobEvent, Where
from grid.replication.state.history import FAILURES_KEPT_MAX, SealedWork
from grid.replication.state.range_table import Row
from grid.replication.state.records import NUMBER_MAX, Names, Results, Segments, StageRecord, among

FDS: Final = (1, 2)
"""The file descriptors of stdout and stderr."""
OUTPUT_KEPT_BYTES: Final = 4 << 20
"""The amount of the script's output that is kept in the state. Most jobs write less. A machine that
starts from a snapshot fetches any further output from another machine.
"""
TOLD_MAX: Final = 10_000
"""The limit on the keys in `JobState.told` and in `JobState.notes`. No real job comes close."""
TASK_CHECKPOINT_NOTE: Final = "task-checkpoint:"
"""The start of the keys of the notes that name the checkpoints of tasks."""
GROUPS_MAX: Final = 16
"""The most former Raft groups that a branch remembers (see `Provisional.groups`)."""
Groups: TypeAlias = tuple[tuple[bytes, ...], ...]
"""Raft groups, each given as the peer ids of its voters."""


def is_met(group: Iterable[bytes], voters: Iterable[bytes], revoked: Iterable[bytes]) -> bool:
    """Return whether `voters` include a majority of the members of `group` that are not revoked."""
    members = {*group}
    return 2 * len(members.intersection(voters)) > len(members.difference(revoked))


def distinct(groups: Iterable[Iterable[bytes]]) -> Groups:
    """Return each group once, and at most `GROUPS_MAX` groups.

    An empty group replaces the surplus ones. `is_met` never holds for it, so forgetting a group
    can't confirm a branch too early.
    """
    unique = tuple(dict.fromkeys(tuple(sorted({*group})) for group in groups))
    return unique if len(unique) <= GROUPS_MAX else (*unique[: GROUPS_MAX - 1], ())


class Provisional(msgspec.Struct, array_like=True, frozen=True):
    """The starting point of a branch that is not confirmed yet.

    If most copies of a job's log become unreachable, the remaining machines continue the job in a
    new Raft group, which is called a branch. The unreachable machines may still be running the job
    too. The branch's output is therefore held back from the user until the branch is confirmed. The
    leader confirms the branch when `met` holds for the voters that have joined it, or after waiting
    for `JobOptions.alone_after_s` seconds.
    """

    lengths: tuple[int, int]
    """The lengths of stdout and stderr when the branch was opened. Later output is held back."""
    groups: Groups
    """The voters of the group that lost its majority. There are several groups if the branch was
    opened from another unconfirmed branch.
    """

    def met(self, voters: Iterable[bytes], revoked: Iterable[bytes] = ()) -> bool:
        """Return whether `voters` include a majority of each old group.

        The old groups are those in `groups`. If the result is True, the remaining members of each
        old group are too few to form a majority, so they can't still be running the job. Peers in
        `revoked` have been expelled from the grid, and no member will accept one of them as leader.
        They therefore do not count towards a group's size.
        """
        voter_set = {*voters}
        revoked_set = {*revoked}
        return all(is_met(group, voter_set, revoked_set) for group in self.groups)


class Dropped(msgspec.Struct, array_like=True):
    """Statistics about the work that has left the state, through a checkpoint or into a volume."""

    first: int = -1
    """The index of the first stage that was removed, or -1 if there is none."""
    failed: int = 0
    """The number of failed tasks in the removed stages."""
    tallies: tuple[tuple[bytes, int], ...] = ()
    """The number of tasks that each peer completed in the removed stages."""

    @property
    def done(self) -> int:
        """The total number of completed tasks in the removed stages."""
        return sum(count for _, count in self.tallies)


class JobState:
    """Everything that the committed part of a job's log says about the job."""

    def __init__(self) -> None:
        self.stages: dict[int, StageRecord] = {}
        """The stages by index. A stage's `parent` is the (stage, task) that opened it, or None if
        the script did. Its `blobs` are those that each of its tasks has stored, by task number.
        """
        self.next_stage = 0
        """The index for the next new stage. It also counts the stages that have left `stages`."""
        self.output_length: dict[int, int] = dict.fromkeys(FDS, 0)
        self.output: dict[int, bytearray] = {fd: bytearray() for fd in FDS}
        """The start of stdout and stderr, up to `OUTPUT_KEPT_BYTES` in total. A machine that starts
        from a snapshot gets the output from here.
        """
        self.provisional: Provisional | None = None
        """The start of this log's branch while that is unconfirmed, and otherwise None."""
        self.outcome: bytes | None = None
        """The encoded `Outcome`, once the job has ended."""
        self.told: dict[str, Range] = {}
        """The byte range in stderr of each notice that the grid has inserted, by its key."""
        self._line_start = 0
        """The length that stderr had after the last write that ended a line."""
        self.tallies: dict[bytes, int] = {}
        """The number of tasks that each peer has completed, including those in `dropped`."""
        self.inline_bytes = 0
        """The size of the arguments and results that are stored in this state itself, and not in
        blobs. It is the sum of each stage's `weight`.
        """
        self.next_turn = 0
        """The first turn that no result has yet. All stages and actors share one sequence."""
        self.names = Names()
        """The small numbers by which the stages' tables refer to blobs and peers."""
        self.checkpoints: dict[int, events.Checkpointed] = {}
        """The latest checkpoint of each `grid.resume` loop in the script."""
        self.dropped = Dropped()
        self.answers: list[events.FilesAnswered] = []
        """The answers to the script's requests to `grid://`, which a replay gets again."""
        self.notes: dict[str, bytes] = {}
        """The values that the job's leaders have stored for later leaders, by key."""
        self.needs: tuple[str, ...] = ()
        """The traits and the release that the log has added to those in the job's spec."""
        self.actors = ActorTable()
        self.compacted_history = SealedWork()
        """The list of the volumes, and the few facts about their work that stay in memory."""
        self._apply: dict[type, Callable[[Any], None]] = {
            events.StageOpened: self._opened,
            events.SegmentsCut: self._declare_segments,
            events.StageClosed: self._closed,
            events.RangeDone: self._done,
            events.TaskFailed: self._failed,
            events.RangeCancelled: self._cancelled,
            events.Redo: self._redo,
            events.Discarded: self._discarded,
            events.Output: self._output,
            events.Ended: self._ended,
            events.Told: self._told,
            events.Confirmed: self._confirmed,
            events.Checkpointed: self._checkpointed,
            events.FilesAnswered: self.answers.append,
            events.Noted: self._noted,
            events.Needed: self._needed,
            events.Sealed: self._compacted,
            events.Unsealed: self._uncount_compacted,
            events.Restarted: self._restarted,
            **dict.fromkeys(get_args(events.ActorEvent), self._actor),
        }

    @property
    def has_calls(self) -> bool:
        """True once the script has submitted tasks."""
        return self.next_stage > 0

    def apply(self, event: JobEvent) -> None:
        """Apply the next committed event."""
        self._apply[type(event)](event)

    def vital_blobs(self) -> Iterator[Stored]:
        """Yield those of the `blobs` that hold saved state, which no task can compute again."""
        for checkpoint in self.checkpoints.values():
            yield from checkpoint.stored()
        yield from (Stored(blob, size, 0, size) for blob, size in self.actors.blobs())

    def blobs(self) -> Iterator[Stored]:
        """Yield every blob that the state refers to.

        Each item covers the whole blob, even if the state uses only a part. The blobs hold
        arguments, results, checkpoints, volumes, and values that tasks have stored. The blobs to
        which only a volume refers are not included.
        """
        yield from self.compacted_history.blobs()
        yield from self.vital_blobs()
        for stage in self.stages.values():
            yield from itertools.chain.from_iterable(stage.blobs.values())
        for number in self._blob_numbers():
            blob, size, peers = self.names.blobs[number]
            yield Stored(blob, size, 0, size, peers)

    def _blob_numbers(self) -> dict[int, None]:
        """Return the numbers in `names.blobs` that some stage's table uses, as an ordered set."""
        used: dict[int, None] = {}
        # The `left_` tables hold what a replay has set aside (see `_invalidate`).
        for stage in self.stages.values():
            for table in (stage.segments, stage.results, stage.left_segments, stage.left_results):
                if table is not None:
                    used |= dict.fromkeys(row.columns[table.BLOB] for row in table)
        # This number stands for data that is in no blob.
        used.pop(records.NOWHERE, None)
        return used

    @property
    def has_retired(self) -> bool:
        """True if a checkpoint has made earlier stages obsolete."""
        return bool(self.checkpoints)

    def failures(self) -> Iterator[events.TaskFailed]:
        """Yield the state's failures. Of the compacted ones, it has only the first few."""
        yield from (failure for _, failure in self.compacted_history.failures)
        for stage in self.stages.values():
            yield from stage.failures.values()

    def root_of(self, stage: StageRecord) -> int:
        """Return the index of the script's own stage from which `stage` descends."""
        # Requiring a lower index keeps an invalid log from causing an endless loop.
        while stage.parent is not None and (parent_index := stage.parent[0]) < stage.index:
            if parent_index not in self.stages:
                return parent_index
            stage = self.stages[parent_index]
        return stage.index

    # ---- stages ----

    def _opened(self, event: events.StageOpened) -> None:
        if event.stage in self.stages or not 0 <= event.stage < NUMBER_MAX:
            return
        stage = self.stages[event.stage] = StageRecord(self.names, event)
        # A replay may reopen a stage that was compacted. The stage then gets back the list of the
        # blobs that its tasks have stored.
        if event.stage in self.compacted_history.task_blobs:
            _, stage.blobs = self.compacted_history.task_blobs.pop(event.stage)
        self.next_stage = max(self.next_stage, event.stage + 1)

    def _declare_segments(self, event: events.SegmentsCut) -> None:
        """Declare the tasks of new segments, in place of any earlier tasks with their numbers.

        A segment holds the pickled arguments of consecutive tasks. `event.arguments` is the
        concatenation of all new segments, and each of `event.pieces` describes one of them.
        """
        stage = self.stages.get(event.stage)
        if stage is None or not event.pieces or not _is_in_bounds(event.arguments):
            return
        # Check all pieces first, so that an invalid event changes nothing.
        end = event.first
        total_bytes = 0
        for count, size, digest in event.pieces:
            if count <= 0 or not 0 <= size < NUMBER_MAX or len(digest) != events.DIGEST_BYTES:
                return
            end += count
            total_bytes += size
        if event.first < 0 or end > limits.TASKS_MAX:
            return
        self._clear_earlier_run(stage, event.first, end)
        # A replay has declared more tasks than the run that closed the stage, so it is open again.
        if stage.total is not None and end > stage.total:
            stage.total = None
        # Arguments of the wrong length can't be split into the pieces, and count as not kept.
        all_arguments = (
            event.arguments
            if event.arguments is not None and _length(event.arguments) == total_bytes
            else None
        )
        if isinstance(all_arguments, bytes):
            self.inline_bytes += total_bytes
        # Give each segment its own slice of the arguments.
        task = event.first
        offset = 0
        for count, size, digest in event.pieces:
            arguments = _part(all_arguments, offset, size) if all_arguments is not None else None
            stage.segments.record(task, task + count, task, count, size, digest, arguments)
            task += count
            offset += size
        stage.declared.add(event.first, end)
        # If the stage was cancelled as a whole, that includes the tasks that are declared later.
        if stage.cancelled:
            stage.cancelled_ranges.add(event.first, end)

    def _closed(self, event: events.StageClosed) -> None:
        """Record the stage's final number of tasks."""
        stage = self.stages.get(event.stage)
        if stage is None or not 0 <= event.total <= limits.TASKS_MAX:
            return
        # An earlier run of the script may have declared tasks beyond this total.
        self._clear_earlier_run(stage, event.total, limits.TASKS_MAX)
        stage.total = event.total

    def _clear_earlier_run(self, stage: StageRecord, lo: int, hi: int) -> None:
        """Remove anything that an earlier run of the script has recorded for the tasks [lo, hi).

        `stage.weight` is the stage's share of `inline_bytes`, which shrinks accordingly.
        """
        # Outside a replay, no segment overlaps the range, and there is nothing to remove.
        if stage.blobs or stage.left_segments or not stage.segments.is_free(lo, hi):
            old_bytes = stage.weight
            self._invalidate(stage, lo, hi)
            self.inline_bytes += stage.weight - old_bytes

    def _invalidate(self, stage: StageRecord, lo: int, hi: int) -> None:
        """Invalidate all segments that overlap [lo, hi), because these tasks are declared again.

        A segment holds the arguments of consecutive tasks, so it may also have tasks outside [lo,
        hi). The arguments and results of those tasks move to the stage's `left_segments` and
        `left_results`. A replay can still find them there.

        For example, an old segment has the tasks [0, 10), and a replay declares [0, 4). All ten
        stop being declared or done. The records of [0, 4) are deleted, and those of [4, 10) move.
        """
        # 1. Delete what was set aside for [lo, hi) before, and forget these tasks' blobs. `cut`
        # removes a range from a table, and `among` lists a dictionary's keys within a range.
        for table in (stage.left_segments, stage.left_results):
            if table is not None:
                table.cut(lo, hi)
        for task in among(stage.blobs, lo, hi):
            del stage.blobs[task]
        overlapped = stage.segments.overlapping(lo, hi)
        if not overlapped:
            return
        # 2. The overlapped segments span [first, last). Withdraw those tasks and their outcomes,
        # and the turns that `stage.lost` keeps for those whose results were lost (see `_redo`).
        first = overlapped[0].lo
        last = overlapped[-1].hi
        stage.declared.remove(first, last)
        stage.cancelled_ranges.remove(first, last)
        if stage.lost is not None:
            stage.lost.cut(first, last)
        for lo_failed, hi_failed in stage.failed.remove(first, last):
            for index in range(lo_failed, hi_failed):
                del stage.failures[index]
        self._subtract_from_tallies(stage.results.between(first, last), stage)
        # 3. Set aside the parts before `lo` and after `hi`, and delete the rest. `cut` returns
        # the rows that it has removed.
        for side_lo, side_hi in ((first, lo), (hi, last)):
            if side_lo < side_hi:
                if stage.left_segments is None or stage.left_results is None:
                    stage.left_segments, stage.left_results = (
                        Segments(self.names),
                        Results(self.names),
                    )
                for row in stage.segments.cut(side_lo, side_hi):
                    stage.left_segments.put(*row)
                for row in stage.results.cut(side_lo, side_hi):
                    stage.left_results.put(*row)
        stage.segments.cut(first, last)
        stage.results.cut(first, last)

    def _subtract_from_tallies(self, rows: list[Row], stage: StageRecord) -> None:
        """Subtract the tasks in `rows` from the tallies of the peers that completed them."""
        for row in rows:
            done = stage.results.read(row)
            self.tallies[done.peer] -= done.hi - done.lo
            if not self.tallies[done.peer]:
                del self.tallies[done.peer]

    # ---- tasks ----

    def _done(self, event: events.RangeDone) -> None:
        """Record a result for those of the event's tasks that have no outcome yet.

        `event.turn` is usually -1, which leaves the choice of turns to `_assign_turns`.
        """
        stage = self.stages.get(event.stage)
        lo = event.lo
        hi = event.hi
        result = event.result
        # `result` holds the values of consecutive tasks, beginning with that of `event.first`.
        if (
            stage is None
            or not 0 <= lo < hi <= limits.TASKS_MAX
            or not -NUMBER_MAX < event.first <= lo
            or not _is_in_bounds(result)
        ):
            return
        if not 0 <= event.elapsed_us < NUMBER_MAX:
            return
        parts: list[Range] = [(lo, hi)]
        # Usually the whole range is declared and has no outcome, and the search can be skipped.
        if (
            stage.failed.count
            or stage.cancelled_ranges.count
            or not stage.declared.covers(lo, hi)
            or not stage.results.is_free(lo, hi)
        ):
            parts = self._unfinished_parts(stage, lo, hi, event.turn)
            if not parts:
                return
        inline_size = len(result) if isinstance(result, bytes) else 0
        for part_lo, part_hi in parts:
            for row_lo, row_hi, turn in self._assign_turns(stage, lo, part_lo, part_hi, event.turn):
                stage.results.record(
                    row_lo, row_hi, event.first, result, event.peer, event.elapsed_us, turn
                )
                self.inline_bytes += inline_size
            self.tallies[event.peer] = self.tallies.get(event.peer, 0) + part_hi - part_lo
        # These are the blobs that the tasks themselves have stored, by offset from `lo`.
        for offset, blobs in event.blobs:
            if 0 <= offset < hi - lo:
                stage.blobs[lo + offset] = blobs

    def _discarded(self, event: events.Discarded) -> None:
        """Mark the blobs that the script has discarded, also in stages that were compacted.

        A blob's entry stays, but gets the `size` 0 to show that its bytes are not needed.
        """
        for index, task, blob in event.blobs:
            stage = self.stages.get(index)
            # A compacted stage's entry in `task_blobs` is (root stage, blobs by task).
            blobs = (
                stage.blobs if stage else self.compacted_history.task_blobs.get(index, (0, {}))[1]
            )
            if task in blobs:
                blobs[task] = tuple(
                    Stored(blob, stored.blob_size, 0, 0) if stored.blob == blob else stored
                    for stored in blobs[task]
                )

    def _unfinished_parts(self, stage: StageRecord, lo: int, hi: int, turn: int) -> list[Range]:
        """Return the parts of [lo, hi) that are declared and not done, failed or cancelled.

        There is one exception, in stages whose results get turns. Suppose that the script received
        a result and later cancelled the whole stage. If a replay declares that task again, the task
        is marked as cancelled at once. But the script must still receive the same result. The
        replay therefore records the result again, in an event whose `turn` is zero or more. For
        such an event, this method also returns the cancelled tasks, and stops marking them as
        cancelled.
        """
        parts = [
            gap for a, b in stage.declared.intersect(lo, hi) for gap in stage.results.gaps(a, b)
        ]
        if stage.failed:
            parts = [gap for a, b in parts for gap in stage.failed.gaps(a, b)]
        if stage.cancelled_ranges:
            # This is the exception above. `queues` is true if the stage's results get turns, which
            # is the case for the unordered stages that the script itself has opened.
            if turn >= 0 and stage.queues:
                for a, b in parts:
                    stage.cancelled_ranges.remove(a, b)
            else:
                parts = [gap for a, b in parts for gap in stage.cancelled_ranges.gaps(a, b)]
        return parts

    def _assign_turns(
        self, stage: StageRecord, event_lo: int, start: int, end: int, event_turn: int
    ) -> list[tuple[int, int, int]]:
        """Assign turns to the tasks [start, end), and return a list of (lo, hi, first turn).

        The tasks belong to an event whose range starts at `event_lo`. If `event_turn` is not
        negative, it is the turn of that task. Otherwise, tasks whose results were lost get their
        old turns, and the others get new ones.

        For example, if only task 5 was lost and had turn 2, and the next free turn is 9, the tasks
        [4, 8) get [(4, 5, 9), (5, 6, 2), (6, 8, 10)].
        """
        # This is `not stage.queues`: the stage's results get no turns, which -1 stands for.
        if stage.ordered or stage.parent is not None:
            return [(start, end, -1)]
        # `stage.lost` keeps the old turns of lost results. Usually there are none, and all the
        # tasks get new turns.
        if stage.lost is None and event_turn < 0:
            return [(start, end, self._reserve_turns(end - start))]
        # A replay dictates the turn. The bound leaves room to add task numbers within 64 bits.
        if 0 <= event_turn < NUMBER_MAX // 2:
            self.next_turn = max(self.next_turn, event_turn + end - event_lo)
            if stage.lost is not None:
                stage.lost.cut(start, end)
            return [(start, end, event_turn + start - event_lo)]
        # Move `start` through the range. Lost results get their old turns, and gaps get new ones.
        turn_ranges = []
        if stage.lost is not None:
            for row in stage.lost.cut(start, end):
                lost_result = stage.lost.read(row)
                if start < lost_result.lo:
                    turn_ranges.append(
                        (start, lost_result.lo, self._reserve_turns(lost_result.lo - start))
                    )
                turn_ranges.append((lost_result.lo, lost_result.hi, lost_result.turn))
                start = lost_result.hi
        if start < end:
            turn_ranges.append((start, end, self._reserve_turns(end - start)))
        return turn_ranges

    def _reserve_turns(self, count: int) -> int:
        """Reserve `count` consecutive turns, and return the first."""
        turn = self.next_turn
        self.next_turn += count
        return turn

    def _failed(self, event: events.TaskFailed) -> None:
        """Record a failure, unless the task has an outcome. It gets a turn as a result would."""
        stage = self.stages.get(event.stage)
        if stage is None or event.index not in stage.declared:
            return
        if not self._unfinished_parts(stage, event.index, event.index + 1, event.turn):
            return
        ((_, _, turn),) = self._assign_turns(
            stage, event.index, event.index, event.index + 1, event.turn
        )
        stage.failed.add(event.index, event.index + 1)
        if event.files:
            stage.blobs[event.index] = event.files
        stage.failures[event.index] = (
            event if event.turn == turn else msgspec.structs.replace(event, turn=turn)
        )

    def _cancelled(self, event: events.RangeCancelled) -> None:
        """Cancel those of the event's tasks that have no outcome yet.

        An `event.hi` of -1 means all tasks from `event.lo` on, even those that are declared later.
        """
        stage = self.stages.get(event.stage)
        if (
            stage is None
            or event.lo < 0
            or not -1 <= event.hi <= limits.TASKS_MAX
            or -1 < event.hi <= event.lo
        ):
            return
        hi = event.hi if event.hi >= 0 else limits.TASKS_MAX
        if event.hi < 0:
            stage.cancelled = True
        if event.lo < hi:
            for a, b in self._unfinished_parts(stage, event.lo, hi, -1):
                stage.cancelled_ranges.add(a, b)

    def _redo(self, event: events.Redo) -> None:
        """Reopen tasks whose results were lost, so that they run again.

        The script may already have received those results. `stage.lost` therefore keeps their
        turns, and `_assign_turns` gives the same turns to the new results.
        """
        stage = self.stages.get(event.stage)
        if stage is None or not 0 <= event.lo < event.hi <= limits.TASKS_MAX:
            return
        old_bytes = stage.weight
        rows = stage.results.cut(event.lo, event.hi)
        self._subtract_from_tallies(rows, stage)
        # A failed task has blobs if its exception refers to files that it wrote. It is reopened
        # when those are forgotten. Other failed tasks are reopened only with `with_failures`.
        for task in among(stage.blobs, event.lo, event.hi):
            del stage.blobs[task]
            if stage.failures.pop(task, None):
                stage.failed.remove(task, task + 1)
        for lo, hi in stage.failed.remove(event.lo, event.hi) if event.with_failures else ():
            for task in range(lo, hi):
                del stage.failures[task]
        if stage.left_results is not None:
            stage.left_results.cut(event.lo, event.hi)
        # `queues` means that the stage's results have turns. The rows in `lost` hold no result.
        if stage.queues and rows:
            if stage.lost is None:
                stage.lost = Results(self.names)
            for row in rows:
                lost = stage.results.read(row)
                stage.lost.record(lost.lo, lost.hi, 0, None, lost.peer, 0, lost.turn)
        self.inline_bytes += stage.weight - old_bytes

    # ---- the job ----

    def _checkpointed(self, event: events.Checkpointed) -> None:
        """Store a checkpoint, and drop the work that a replay from there will skip.

        `event.stages` has the stages that existed when the checkpoint's loop began. They stay, as
        do the earlier `answers`, because a replay needs them to reach that loop again.
        """
        if not 0 <= event.loop < limits.LOOPS_MAX or not all(
            0 <= lo < hi < NUMBER_MAX for lo, hi in event.stages
        ):
            return
        self.checkpoints[event.loop] = event
        kept_roots = RangeSet(event.stages)
        dropped_parts = []
        # A stage that a task created is kept only if its parent (that task's own stage) is kept. A
        # parent has a lower index than its children, so the sorted loop handles the parent first.
        for index, stage in sorted(self.stages.items()):
            if not (
                index in kept_roots if stage.parent is None else stage.parent[0] in self.stages
            ):
                dropped_parts.append((self.stages.pop(index), 0, limits.TASKS_MAX))
        # `event.calls` is the range of the script's calls to actors that a replay will skip.
        self.actors.checkpointed(kept_roots, event.calls)
        self.compacted_history.keep_only(kept_roots)
        # Loops are numbered in the script's order, so this keeps the answers from before this one.
        # The list is changed in place, because `_apply` holds its `append` method.
        self.answers[:] = [answer for answer in self.answers if answer.loop < event.loop]
        self._drop_tasks(dropped_parts)

    def _compacted(self, event: events.Sealed) -> None:
        """Remove the finished work that has moved to a volume on disk (see `history.py`).

        The stages in `event.finished` leave the state whole, and those in `event.parts` lose a
        range of tasks. The first failures, and the lists of the tasks' blobs, stay in memory. Each
        is filed under its stage's root (`root_of`), by which a checkpoint keeps or drops it.
        """
        stage_ranges = [*event.parts, *((index, 0, limits.TASKS_MAX) for index in event.finished)]
        # Find all roots before any stage is removed, because `root_of` follows the parents.
        rooted_ranges = sorted(
            (index, self.root_of(self.stages[index]), lo, hi)
            for index, lo, hi in stage_ranges
            if index in self.stages and 0 <= lo < hi <= limits.TASKS_MAX
        )
        if not rooted_ranges or not 0 <= event.size < NUMBER_MAX:
            return
        compacted_history = self.compacted_history
        finished = {*event.finished}
        compacted_history.add(event, [root for _, root, _, _ in rooted_ranges])
        dropped_parts = [(self.stages[index], lo, hi) for index, _, lo, hi in rooted_ranges]
        for (stage, lo, hi), (index, root, _, _) in zip(dropped_parts, rooted_ranges, strict=True):
            room = FAILURES_KEPT_MAX - len(compacted_history.failures)
            failed = sorted(among(stage.failures, lo, hi))[:room]
            compacted_history.failures += [(root, stage.failures[task]) for task in failed]
            if index in finished:
                self.stages.pop(index, None)
                if stage.blobs:
                    # Loading a snapshot sorts `stage.blobs`. Sort here too, so that all replicas
                    # encode the same bytes, whether or not they have loaded one.
                    compacted_history.task_blobs[index] = root, dict(sorted(stage.blobs.items()))
        self._drop_tasks(dropped_parts)

    def _drop_tasks(self, parts: list[tuple[StageRecord, int, int]]) -> None:
        """Remove the tasks [lo, hi) of each stage, and add their outcomes to `dropped`."""
        dropped = self.dropped
        tallies = Counter(dict(self.dropped.tallies))
        for stage, lo, hi in parts:
            dropped.first = stage.index if dropped.first < 0 else dropped.first
            for row in stage.results.cut(lo, hi):
                tallies[self.names.peers[row.columns[records.PEER]]] += row.hi - row.lo
            for task in among(stage.failures, lo, hi):
                del stage.failures[task]
                dropped.failed += 1
            # A stage that stays in the state loses only this range. Any other is already removed.
            if stage.index in self.stages:
                stage.segments.cut(lo, hi)
                for tasks in (stage.declared, stage.failed, stage.cancelled_ranges):
                    tasks.remove(lo, hi)
        dropped.tallies = tuple(sorted(tallies.items()))
        # Copying the stages to new `Names` frees the entries that only dropped tasks used.
        if self.names.blobs:
            self.names = Names()
            self.stages = {index: stage.copy(self.names) for index, stage in self.stages.items()}
        self.inline_bytes = sum(stage.weight for stage in self.stages.values())

    def _uncount_compacted(self, event: events.Unsealed) -> None:
        """Stop counting the outcomes of compacted tasks that a replay is about to declare again.

        The replay records those outcomes anew, so they would otherwise be counted twice.
        """
        dropped = Counter(dict(self.dropped.tallies))
        # `&` takes the minimum for each peer, so no more is subtracted than was counted.
        restored_tallies = dropped & Counter(dict(event.tallies))
        self.tallies = dict(Counter(self.tallies) - restored_tallies)
        self.dropped.tallies = tuple(sorted((dropped - restored_tallies).items()))
        self.dropped.failed -= max(0, min(self.dropped.failed, event.failed))

    def _restarted(self, event: events.Restarted) -> None:
        """Forget all calls and checkpoints, so that the script starts afresh. The output stays."""
        # The stages get the same numbers again, and so their tasks get the same seeds.
        self.next_stage = 0
        for key in [key for key in self.notes if key.startswith(TASK_CHECKPOINT_NOTE)]:
            del self.notes[key]
        self.stages = {}
        self.tallies = {}
        self.checkpoints = {}
        self.names, self.dropped = Names(), Dropped()
        self.actors, self.compacted_history = ActorTable(), SealedWork()
        self.answers.clear()
        self.inline_bytes = 0

    def _actor(self, event: events.ActorEvent) -> None:
        self.actors.apply(event, self._reserve_turns)

    def _output(self, event: events.Output) -> None:
        self._write(event.fd, event.at, event.data)

    @property
    def is_mid_line(self) -> bool:
        """True if stderr ends in an unfinished line, or may do so because a snapshot can't say."""
        return self.output_length[2] != self._line_start

    def _write(self, fd: int, at: int, data: bytes) -> bool:
        """Append output and return True, or return False if `at` is not the end of the stream."""
        if self.output_length.get(fd) != at:
            return False
        self.output_length[fd] += len(data)
        if fd == 2 and data.endswith(b"\n"):
            self._line_start = self.output_length[2]
        kept = self.output[fd]
        # `kept` must be a prefix of the stream, so nothing is added once a write has not fitted.
        if len(kept) == at and sum(map(len, self.output.values())) + len(data) <= OUTPUT_KEPT_BYTES:
            kept += data
        return True

    def branched(self, voters: tuple[bytes, ...]) -> Provisional:
        """Return the `Provisional` for a branch that starts from this state.

        `voters` are the voters of the group that has lost its majority.
        """
        if self.provisional is not None:
            return Provisional(
                self.provisional.lengths, distinct((*self.provisional.groups, voters))
            )
        return Provisional((self.output_length[1], self.output_length[2]), (voters,))

    def _confirmed(self, event: events.Confirmed) -> None:
        self.provisional = None

    def _ended(self, event: events.Ended) -> None:
        if self.outcome is None:
            self.outcome = event.outcome

    def _noted(self, event: events.Noted) -> None:
        if event.key in self.notes or len(self.notes) < TOLD_MAX:
            self.notes[event.key] = event.data

    def _needed(self, event: events.Needed) -> None:
        self.needs = tuple(dict.fromkeys((*self.needs, *event.needs)))[:NEEDS_MAX]

    def _told(self, event: events.Told) -> None:
        """Append one of the grid's own notices to stderr, and remember where it is."""
        if self._write(2, event.at, event.data) and len(self.told) < TOLD_MAX:
            self.told[event.key] = event.at, event.at + len(event.data)


def _is_in_bounds(where: Where) -> bool:
    """Return whether `where`, if it refers to a part of a blob, lies within that blob."""
    if not isinstance(where, Stored):
        return True
    return (
        0 <= where.offset <= where.offset + where.size <= where.blob_size < NUMBER_MAX
        and where.size >= 0
    )


def _length(where: Where) -> int:
    """Return the size of some data, whether it is inline or a part of a blob."""
    return where.size if isinstance(where, Stored) else len(where or b"")


def _part(where: Where, offset: int, size: int) -> Where:
    """Return a slice of some data, whether it is inline or a part of a blob."""
    if isinstance(where, Stored):
        return Stored(where.blob, where.blob_size, where.offset + offset, size, where.peers)
    return None if where is None else where[offset : offset + size]
