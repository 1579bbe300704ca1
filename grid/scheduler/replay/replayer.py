"""Answers the calls of a restarted script with the results that an earlier leader recorded.

When a job's leader dies, its successor runs the script again from the start. This is a *replay*.
The *record* is the job's log as the earlier leaders left it. The script declares its tasks in
*segments*, each of which holds the pickled arguments of consecutive tasks. The matcher
(`matching.py`) finds those segments in the record, without any I/O. The `Replayer` acts on the
matcher's verdicts: it fetches results, writes to the log, and lets the remaining tasks run.

A task is *settled* once it has a result, has failed for good, or is cancelled. The scheduler passes
new segments to `declare`, which sends each task down one of four paths:

1. Its outcome is in the log itself, and settles it at once (`_reuse_outcome`).
2. Its outcome is in a blob or refers to blobs, and is fetched in the background (`_fetch_result`).
   If one of those blobs is lost, the task runs.
3. Its pickled arguments differ from the recorded ones, although the values may be equal. The
   script's process compares them (`_compare_arguments`), and its answer (`same`) leads to one of
   the other paths.
4. It has no usable outcome, and runs (`_to_run`).

For example, a script maps `f` over 100 items. The log has the results of tasks 0-39, and names a
blob with those of tasks 40-59. `declare` settles the first 40 tasks and starts to fetch the blob.
Tasks 60-99 take path 4.

Three more rules apply:

- Other peers (*helpers*) may still be running tasks for the old leader. Tasks on path 4 therefore
  wait during a *grace period* at the start of the replay. In that time each helper can *claim* its
  tasks by reporting that it holds them. If a helper claims 60-69 above, only 70-99 are queued.
- An *unordered* stage normally delivers its results as they finish, and the script's next call may
  depend on which came first. A replay therefore delivers them in their recorded order (`in_order`).
  It abandons that order if the script gets stuck on it (`sweep`).
- Before a recorded task runs again, the log must be ready for its new result. If the log lists the
  task as done, a `Redo` event withdraws the old result. If the task has been *compacted* (moved
  from the job's state into a blob), the `Restorer` first declares it again.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import accumulate, groupby
from typing import TYPE_CHECKING, Final, cast

import trio

from dht.core.identity import PeerId
from grid.ipc import segment_hints, wire
from grid.ipc.attempts import cause_in
from grid.ipc.file_use import KeyTail
from grid.ipc.ranges import Range, RangeSet, TaskRange
from grid.ipc.segment_format import CALL
from grid.protocol import limits
from grid.protocol.errors import RefusedError
from grid.protocol.job import Stored
from grid.replication.state.events import (
    DIGEST_BYTES,
    Redo,
    TaskBlobs,
    TaskFailed,
    Where,
)
from grid.replication.state.records import Piece
from grid.scheduler.ledger import Table
from grid.scheduler.replay import items
from grid.scheduler.replay.causes import Causes
from grid.scheduler.replay.changed_files import ChangedFiles
from grid.scheduler.replay.matching import Reuse
from grid.scheduler.replay.record import First
from grid.scheduler.replay.restorer import Restorer
from grid.scheduler.tasks.dispatcher import Dispatcher, Item
from grid.storage import payload as payloads
from grid.storage.payload import FileSlice, Payload
from grid.storage.stored_blobs import StoredBlobs, Task

if TYPE_CHECKING:
    from grid.scheduler.ledger import StageState
    from grid.scheduler.recorder import EventRecorder
    from grid.scheduler.replay.reading import Recorded
    from grid.storage.copies import CopyManager

GRACE_S: Final = 0.4
"""Helpers need about this long to learn of the new leader and to claim the tasks that they hold."""
CLAIM_DELAY_S: Final = 0.1
"""A helper first proves that an earlier leader gave it tasks, and then claims them. The claim
follows the proofs within about this time.
"""
GRACE_MAX_S: Final = 1.0
"""The grace period ends after this time, even if such proofs are still arriving."""
RECALLS_MAX: Final = 8
"""The maximum number of recorded results or arguments that are fetched from other peers at once."""
COMPARE_S: Final = 5.0
"""The script's process has this long to compare two segments. The limit is needed because the
process may be too busy running the script to answer.
"""
PREVIEW_BYTES_MAX: Final = 512 << 10
"""The limit on the bytes that `Replayer.preview` returns, which must fit into a frame's header."""
REGROUPED_BYTES_MAX: Final = 2 * wire.INLINE_BYTES_MAX
"""`Replayer.has_same_call` doesn't search a larger segment. A call of half this size is sent in a
segment of its own, so each run groups it in the same way.
"""
QUIET_SWEEPS_MAX: Final = 2
"""The recorded order is abandoned after this many calls of `Replayer.sweep` without progress."""
log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class _Comparison:
    """A segment whose bytes differ from the record, although its arguments may still be equal.

    `segment` is the new segment's range of tasks, and `new` is its bytes. `old` is a recorded
    segment that overlaps it, and `work` is the overlap, whose arguments are compared.
    """

    stage: StageState
    work: TaskRange
    segment: Range
    new: bytes
    old: Piece


class Replayer:
    """The replay of one job on its new leader."""

    def __init__(
        self,
        recorded: Recorded,
        scheduler: Dispatcher,
        recorder: EventRecorder,
        copies: CopyManager,
        nursery: trio.Nursery,
        stored_blobs: StoredBlobs,
        require_fingerprints: Callable[[], object],
    ) -> None:
        """Begin the replay and its grace period.

        `recorder` appends events to the job's log. Its method `record` takes a ready-made event.
        `copies` fetches blobs from other peers. `stored_blobs` tracks which tasks have stored which
        blobs. `require_fingerprints` is called once a stage is matched across changed files.
        """
        self._stored_blobs = stored_blobs
        self._needs_discarded = recorded.needs_discarded
        """True if an earlier run has turned out to need a blob that the script had discarded."""
        self._comparisons: dict[int, _Comparison] = {}
        """The comparisons that the script's process has yet to answer, by their numbers."""
        self._replay = recorded.matcher
        """The matcher (`matching.py`), which pairs this run's stages and segments with recorded
        ones. Despite its name, it is only that part of the replay.
        """
        self.order = recorded.matcher.order
        """Holds back the results of unordered stages until it is their recorded turn."""
        self._scheduler = scheduler
        self._recorder = recorder
        self._copies = copies
        self._nursery = nursery
        self._fetch_limit = trio.Semaphore(RECALLS_MAX)
        self._fetching: dict[int, TaskRange] = {}
        """The tasks whose recorded results are being fetched, by the number of the fetch."""
        self._fetch_count = 0
        self._comparison_count = 0
        self._after_grace: list[TaskRange] | None = []
        """The tasks that wait for the end of the grace period, or None once it has ended."""
        self._grace = trio.CancelScope(deadline=trio.current_time() + GRACE_S)
        self._grace_limit_s = trio.current_time() + GRACE_MAX_S
        self.record = recorded.matcher.record
        """The recorded stages, with their segments and outcomes."""
        self._restorer = Restorer(recorded.matcher, recorder.record)
        self.files = ChangedFiles(recorded.first_mixed, recorder, require_fingerprints)
        """Rejects the recorded results that depend on a file which differs in this run."""
        self._causes = Causes(self.record.first_parts)
        """The reasons why finished calls run again, which `end` reports to the user."""
        self._stuck_sweeps = 0
        self._last_progress = (-1, -1)
        """The numbers of the script's messages and of settled tasks at the last `sweep`."""
        self.stopped = False
        """True once a checkpoint has replaced the record (see `stop`)."""
        self.frames = 0
        """The number of messages that the script has sent. A rising count shows progress."""
        nursery.start_soon(self._end_grace)

    async def prepare(self, hints_path: str = "") -> None:
        """Get ready for the script. Raises OSError.

        This writes the boundaries of the recorded segments to `hints_path`, if given, so that the
        script can cut its maps in the same places. It also fetches the recorded arguments that
        matching will need.
        """
        if hints_path:
            cuts = self.record.cuts()
            await trio.to_thread.run_sync(segment_hints.write, hints_path, cuts)
        async with trio.open_nursery() as nursery:
            for stored in self._replay.needed():
                nursery.start_soon(self._fetch_arguments, stored)

    async def _fetch_arguments(self, stored: Stored) -> None:
        async with self._fetch_limit:
            body = await self._copies.fetch(stored)
            if body is not None:
                self._replay.supply(stored, payloads.read(body))
                payloads.release(body)

    # ---- declaring ----

    def open(
        self,
        function: bytes,
        ordered: bool,
        parent: Task | None,
        first_segment: First,
        message: wire.Stage | None = None,
    ) -> int | None:
        """Return the index of the recorded stage that a new stage continues, or None.

        `first_segment` is (number of tasks, hash), or None if the stage has no segment.
        `message` is given if the script itself opens the stage.
        """
        first_as_logged = (
            (first_segment[0], first_segment[1][:DIGEST_BYTES])
            if first_segment is not None
            else None
        )
        index = self._replay.open(function, ordered, parent, first_as_logged)
        if message is None:
            return index
        # A function's id can depend on files that the script has written. If no stage has this id,
        # try the *loose* id, which ignores them. `self.files` then checks each recorded result
        # against those files (see `changed_files.py`).
        key_tail = KeyTail.of(message.key)
        # A stage that is found only by its loose id is *mixed*: the log will hold results that were
        # computed with the old files, and results that were computed with the new ones.
        is_mixed = index is None
        loose_id = key_tail.loose or function
        if is_mixed:
            index = self._replay.open_alike(loose_id, ordered, first_as_logged)
        if index is None:
            self._causes.unmatched(message.name, key_tail.parts)
        else:
            self.files.opened(index, loose_id, message.files, is_mixed)
        return index

    def opened(self, stage: StageState) -> None:
        """Note a stage that does not continue a recorded one."""
        self._replay.opened(stage.index, stage.function, stage.ordered, stage.parent)

    def forget(self, stage: StageState) -> None:
        """Note that the scheduler removes a stage, whose tasks are all settled and delivered."""
        # The stage has diverged (see `same`), and has left some recorded results unused.
        if self._replay.has_leftovers(stage.index):
            self._causes.differs(f"an argument of {stage.name}")
        self._replay.forget(stage.index, stage.cancelled)
        self._restorer.forget(stage.index)
        self.files.forget(stage.index)

    def preview(self, function: bytes, count: int) -> list[wire.Previewed]:
        """Return up to `count` of the next recorded maps of `function`, with their results.

        A script that runs many small maps would need a round trip for each. It therefore reads
        their records in advance, compares the arguments itself, and reports each map whose results
        it has taken (`repeated`).
        """
        previews = []
        size = 0
        for recorded_map in self._replay.upcoming(function, count):
            # From the first mixed stage on (see `open`), each result must be checked against the
            # script's files. A preview would bypass that check.
            if recorded_map.opened.stage >= self.files.first_mixed:
                break
            arguments = cast(bytes, recorded_map.segments[0].arguments)
            # Each result is (lo, hi, values to skip in the segment, segment).
            results = [
                (done.lo, done.hi, done.lo - done.first, cast(bytes, done.result))
                for done in recorded_map.results
            ]
            size += len(arguments) + sum(len(segment) for *_, segment in results)
            if size > PREVIEW_BYTES_MAX:
                break
            previews.append(wire.Previewed(recorded_map.opened.stage, arguments, results))
        return previews

    def repeated(self, function: bytes, stage: int) -> None:
        """Count a previewed stage, whose results the script has taken, as finished and removed."""
        scheduler = self._scheduler
        if (recorded_map := self._replay.use_up(function, stage)) is None:
            raise RefusedError(f"stage {stage} is not the next recorded map of its function")
        # The ledger is the scheduler's table of stages. Mark the index as used, and add the map's
        # tasks (`hi` done, 0 failed) to the totals of removed stages.
        scheduler.ledger.opened.add(stage, stage + 1)
        scheduler.ledger.sum_up(stage, recorded_map.hi, 0)
        for done in recorded_map.results:
            scheduler.tallies[PeerId(done.peer)].done += done.hi - done.lo
        scheduler.changed()

    def knows(self, stage: int) -> bool:
        """Return True if the record has this stage."""
        return self.record.knows(stage)

    def has_same_call(self, stage: int, task: int, name: bytes) -> bool:
        """Return True if `task` has the same call now as in the recorded segment called `name`.

        A helper's result names the segment from which its task came, which may be one of the
        earlier run. Timing decides which calls of `grid.submit` share a segment, so that name may
        be unknown in this run although the task's call is unchanged.
        """
        # Look up this run's segment of the task, and its pickled arguments.
        stage_data = self._scheduler.runner.store.stages[stage]
        segment = stage_data.segments.at(task)
        if segment is None or segment.size > REGROUPED_BYTES_MAX:
            return False
        arguments = stage_data.held[segment.first]
        data = payloads.read(arguments.body or b"")
        return self._replay.has_same_call(stage, task, name, segment, arguments.digest, data)

    def is_closed(self, stage: int, total: int) -> bool:
        """Return True if the record says that the stage was closed with `total` tasks."""
        stage_record = self.record.view(stage)
        return stage_record is not None and stage_record.total == total

    def declare(
        self, stage: StageState, lo: int, table: Table, data: bytes | None
    ) -> list[TaskRange]:
        """Settle the recorded tasks of a page, and return the tasks that must be queued at once.

        A page is the set of segments that the script sends together. It starts at task `lo`.
        `table` lists each segment as (number of tasks, size in bytes, hash), and `data` holds their
        concatenated bytes if they are in memory.
        """
        next_task = lo
        offset = 0
        # Each segment that the log lacks is listed here as (first task, position in `table`).
        differing: list[tuple[int, int]] = []
        comparisons: list[_Comparison] = []
        # A `Reuse` assigns a recorded outcome to tasks of this run. Its `result` is the event as it
        # was logged, and its `event` is the same under this run's stage and task numbers. The flag
        # is True if the segment is unchanged. If not, `event` must be logged for the new segment.
        reuses: list[tuple[Reuse, bool]] = []
        cancelled: list[Range] = []
        # 1. Match each segment with the record.
        for position, (count, size, digest) in enumerate(table):
            segment_bytes = data and data[offset : offset + size]
            verdict = self._replay.segment(
                stage.index, next_task, count, digest[:DIGEST_BYTES], segment_bytes
            )
            if not verdict.same:
                differing.append((next_task, position))
            reuses += [(reuse, verdict.same) for reuse in verdict.reuse]
            cancelled += verdict.cancelled
            # These recorded segments have other bytes, but may hold equal values (path 3).
            for old in verdict.compare:
                work = TaskRange(stage.index, old.lo, old.hi)
                comparisons.append(
                    _Comparison(
                        stage, work, (next_task, next_task + count), segment_bytes or b"", old
                    )
                )
            next_task += count
            offset += size
        # 2. Log the changed segments before their reused outcomes, because logging a segment
        # invalidates the results that the log has for its tasks.
        self._log_segments(stage.index, differing, table, data)
        for reuse, is_unchanged in reuses:
            if not is_unchanged:
                self._recorder.record(reuse.event)
        # 3. Settle tasks, and start the fetches and comparisons. Only the remaining tasks must run.
        for reuse, _ in reuses:
            self._reuse_outcome(stage, reuse)
        for cancelled_lo, cancelled_hi in cancelled:
            self._scheduler.cancel(stage.index, cancelled_lo, cancelled_hi)
        for comparison in comparisons:
            self._comparison_count += 1
            self._comparisons[self._comparison_count] = comparison
            self._nursery.start_soon(self._compare_arguments, self._comparison_count, comparison)
        self._deliver(self.order.ready())
        return self._to_run(stage, lo, next_task)

    def _to_run(self, stage: StageState, lo: int, hi: int) -> list[TaskRange]:
        """Return the tasks of [lo, hi) that the record can't answer, and prepare the log for them.

        During the grace period, this returns nothing, and `_end_grace` queues the tasks later.
        """
        runnable = [TaskRange(stage.index, *part) for part in self._unanswered(stage, lo, hi)]
        for work in runnable:
            self._restorer.restore(*work)
            # `bare` finds the tasks that the log lists as done, but whose values it has not kept.
            for redo_lo, redo_hi in self._replay.bare(*work):
                self._recorder.record(Redo(stage.index, redo_lo, redo_hi))
        if self._after_grace is None:
            return [part for work in runnable for part in self._unclaimed(stage, work)]
        self._after_grace += runnable
        return []

    def _unanswered(self, stage: StageState, lo: int, hi: int) -> list[Range]:
        """Return the unsettled tasks of [lo, hi) that wait for no fetch and no comparison."""
        awaiting = RangeSet(
            (work.lo, work.hi) for work in self._awaiting_record() if work.stage == stage.index
        )
        return [part for gap in stage.settled.gaps(lo, hi) for part in awaiting.gaps(*gap)]

    def _unclaimed(self, stage: StageState, work: TaskRange) -> list[TaskRange]:
        """Return the parts of `work` that are neither settled nor claimed by a helper."""
        parts = RangeSet(stage.settled.gaps(work.lo, work.hi))
        for peer in self._scheduler.claims.holders():
            for part in self._scheduler.claims.held(peer, work.stage):
                parts.remove(*part)
        return [TaskRange(work.stage, *part) for part in parts]

    def _log_segments(
        self, stage: int, differing: list[tuple[int, int]], table: Table, data: bytes | None
    ) -> None:
        """Log the segments that differ from the record. Adjacent segments share one event.

        `differing` lists them as (first task, position in `table`).
        """
        offsets = [0, *accumulate(size for _, size, _ in table)]
        # Group by the position in `table` minus the position in `differing`, which is constant for
        # adjacent segments: positions 2, 3 and 7 give 2, 2 and 5. A group is then `table[lo:hi]`.
        shifted = [(position - n, task, position) for n, (task, position) in enumerate(differing)]
        for _, group in groupby(shifted, lambda each: each[0]):
            adjacent = list(group)
            _, first_task, lo = adjacent[0]
            hi = lo + len(adjacent)
            part = data[offsets[lo] : offsets[hi]] if data is not None else None
            task_count = sum(count for count, _, _ in table[lo:hi])
            # If these tasks were compacted, their stage must be in the job's state again, and their
            # old outcomes must stop counting.
            self._restorer.make_way(stage, first_task, first_task + task_count)
            self._recorder.segments(stage, first_task, table[lo:hi], part)

    # ---- taking from the record ----

    def _reuse_outcome(self, stage: StageState, reuse: Reuse) -> None:
        """Settle tasks with their recorded result or failure, or start to fetch the result."""
        outcome = reuse.result
        if isinstance(outcome, TaskFailed):
            # A large exception is stored in a blob, which is listed after the task's files.
            exception_blobs = (each for each in outcome.files if not each.is_file)
            location: Where = next(exception_blobs, outcome.exception)
            blobs: TaskBlobs = ((0, outcome.files),) if outcome.files else ()
        else:
            location = outcome.result
            blobs = outcome.blobs
        # Even an inline outcome goes through `_fetch_result` if its tasks have stored blobs, which
        # must still exist. So does one for which `objection` names a file that differs in this run.
        # In that second case, `_fetch_result` withdraws the outcome and runs the tasks again.
        if (
            isinstance(location, bytes)
            and not blobs
            and not self.files.objection(stage.index, reuse.lo, location)
        ):
            self._settle(stage, reuse, location)
        else:
            self._fetch_count += 1
            self._fetching[self._fetch_count] = TaskRange(stage.index, reuse.lo, reuse.hi)
            self._nursery.start_soon(
                self._fetch_result, self._fetch_count, stage, reuse, location, blobs
            )

    def _settle(self, stage: StageState, reuse: Reuse, body: Payload) -> None:
        """Settle tasks with their recorded outcome. `body` is the result or the exception."""
        outcome = reuse.result
        if isinstance(outcome, TaskFailed):
            texts = outcome.kind, outcome.type_name, outcome.message, outcome.traceback
            cause = cause_in(outcome.message)
            failure = wire.Failed(0, reuse.lo, *texts, elapsed_us=0, final=False, cause=cause)
            self._scheduler.recorded_failure(stage, failure, payloads.read(body), outcome.peer)
            payloads.release(body)
        else:
            # `body` starts with the value of the recorded task `outcome.first`, whereas the first
            # value that we need is that of the recorded task `source_first`.
            skip = reuse.source_first - outcome.first
            self._scheduler.recorded(stage, reuse.lo, reuse.hi, skip, body, outcome.peer)

    async def _fetch_result(
        self,
        fetch_id: int,
        stage: StageState,
        reuse: Reuse,
        location: Where,
        task_blobs: TaskBlobs,
    ) -> None:
        """Fetch a recorded result and settle its tasks.

        The result may refer to blobs that its tasks stored. If the result or any of those blobs is
        lost, the tasks run again. They also run again if they may have used a file that differs in
        this run. Each entry of `task_blobs` has a task's offset from `reuse.lo`, and its blobs.
        """
        body: Payload | None = None
        offsets_and_blobs = [
            (task_offset, blob) for task_offset, blobs in task_blobs for blob in blobs
        ]
        # A `size` of 0 with a positive `blob_size` marks a blob that the script has discarded. It
        # may be missing, unless an earlier run has turned out to need a discarded blob.
        needed_blobs = [
            blob
            for _, blob in offsets_and_blobs
            if blob.size or (blob.blob_size and self._needs_discarded)
        ]
        # Register the tasks' references to the blobs before checking that the blobs exist.
        # Otherwise a blob could be deleted as unused right after the check.
        for task_offset, blob in offsets_and_blobs:
            self._stored_blobs.add(blob.blob, (stage.index, reuse.lo + task_offset))
        try:
            async with self._fetch_limit:
                if all([await self._copies.has(blob) for blob in needed_blobs]):
                    body = (
                        await self._copies.fetch(location)
                        if isinstance(location, Stored)
                        else location
                    )
            if body is not None and (
                changed_file := self.files.objection(stage.index, reuse.lo, body)
            ):
                self._causes.outdated(reuse.hi - reuse.lo, changed_file)
                payloads.release(body)
                body = None
        # The disk may be full, for example. The tasks then run again, as for a lost result.
        except Exception as error:
            log.warning(
                "a recorded result could not be fetched: %s. "
                "No action is needed: its tasks run again",
                error,
            )
            body = None
        work = self._fetching.pop(fetch_id)
        if body is not None:
            self._settle(stage, reuse, body)
            return
        # The result is unusable. Undo the references above, withdraw it from the log, and rerun.
        for _, blob in offsets_and_blobs:
            self._stored_blobs.withdraw(blob.blob)
        self._restorer.restore(*work)
        self._recorder.record(Redo(*work))
        self._scheduler.run_again(work)

    # ---- comparing ----

    async def _compare_arguments(self, number: int, comparison: _Comparison) -> None:
        """Ask the script's process which arguments of a segment equal the recorded ones.

        Equal values can have different pickles, and only that process may unpickle them. If it does
        not answer in time, all tasks of the segment run.
        """
        location = comparison.old.arguments
        (_, lo, hi) = comparison.work
        old_bytes = location if isinstance(location, bytes) else b""
        if isinstance(location, Stored):
            async with self._fetch_limit:
                body = await self._copies.fetch(location)
            if body is not None:
                old_bytes = payloads.read(body)
                payloads.release(body)
        self._causes.lacks_arguments |= not old_bytes
        new_bytes = comparison.new
        (first, end) = comparison.segment
        with contextlib.suppress(items.NotItemsError):
            # A segment of kind `CALL` holds calls of `grid.submit`. The runs may group those
            # differently, so cut both segments to the overlap.
            if items.kind_of(new_bytes) == CALL:
                old_bytes = items.part(
                    old_bytes, lo - comparison.old.first, hi - comparison.old.first
                )
                new_bytes = items.part(new_bytes, lo - first, hi - first)
                first = lo
                end = hi
            # A stage whose tasks were settled meanwhile may have been removed.
            is_needed = old_bytes and comparison.stage.settled.gaps(lo, hi)
            if is_needed and self._scheduler.compare(
                number, comparison.stage, first, end - first, old_bytes, new_bytes
            ):
                await trio.sleep(COMPARE_S)
        # Conclude that no task is equal. If the answer has arrived during the sleep, it has removed
        # the comparison, and this call does nothing.
        self.same(number, ())

    def same(self, number: int, ranges: Sequence[Range], difference: str = "") -> None:
        """Handle the answer to comparison `number`.

        The tasks in `ranges` have the same arguments as in the record. The segment's other tasks
        run again. `difference`, if not empty, tells the user what differs (see `wire.Same`).
        """
        comparison = self._comparisons.pop(number, None)
        if comparison is None:
            return
        if difference:
            self._causes.differs(difference)
            # `forget` uses this mark to tell the user why recorded results were left unused.
            self._replay.diverged.add(comparison.stage.index)
        # A call may already have got the result of an equal call at another position.
        unanswered = RangeSet(
            self._unanswered(comparison.stage, comparison.work.lo, comparison.work.hi)
        )
        equal = [part for each in ranges for part in unanswered.intersect(*each)]
        for reuse in self._replay.compared(
            comparison.stage.index, comparison.work.lo, comparison.work.size, equal
        ):
            self._recorder.record(reuse.event)
            self._reuse_outcome(comparison.stage, reuse)
        self._deliver(self.order.ready())
        for work in self._to_run(comparison.stage, comparison.work.lo, comparison.work.hi):
            self._scheduler.run_again(work)

    def end(self) -> None:
        """Tell the user of the finished calls whose results the script did not get again."""
        for stage in self._scheduler.ledger.stages:
            self.forget(stage)
        if line := self._causes.line(self._replay.unused()):
            self._recorder.tell("calls", line)

    def stop(self) -> None:
        """End the replay, because the script is saving a checkpoint, which replaces the record."""
        self.stopped = True
        self._deliver(self.order.give_up())
        self._comparisons.clear()

    def _awaiting_record(self) -> list[TaskRange]:
        """Return the tasks that wait for a recorded result or for a comparison of arguments."""
        return [
            *self._fetching.values(),
            *(comparison.work for comparison in self._comparisons.values()),
        ]

    def in_order(
        self, stage: int, lo: int, hi: int, item: Item
    ) -> list[tuple[int, int, int, Item]]:
        """Take a result of an unordered stage, and return the results that may be delivered.

        Each is returned as (stage, lo, hi, item), in the order of delivery.
        """
        # No recorded result is awaited any longer, so there is no order to keep.
        if self.order.over:
            return [(stage, lo, hi, item)]
        # The tasks may have been delivered at different times in the earlier run, so the result is
        # split. Each part needs its own reference to the file.
        parts = self.order.cuts(stage, lo, hi)
        if isinstance(item.body, FileSlice):
            item.body.file.owners += len(parts) - 1
        deliverable: list[tuple[int, int, int, Item]] = []
        for part_lo, part_hi, _ in parts:
            part = Item(item.body, item.skip + part_lo - lo, item.failure, item.exception)
            deliverable += self.order.offer(stage, part_lo, part_hi, part)
        return deliverable

    def _deliver(self, offers: Sequence[tuple[int, int, int, Item]]) -> None:
        for offer in offers:
            self._scheduler.deliver(*offer)

    def strike(self, stage: int, lo: int, hi: int) -> None:
        """Stop waiting for the cancelled tasks [lo, hi), so that later results can be delivered.

        If `hi` is -1, the range extends to the end of the stage.
        """
        self._deliver(self.order.strike(stage, lo, limits.TASKS_MAX if hi < 0 else hi))

    # ---- waiting ----

    def held(self) -> list[TaskRange]:
        """Return the unsettled tasks that the replay delays, which must not be treated as lost."""
        return [*self._awaiting_record(), *(self._after_grace or ())]

    def expect_claim(self) -> None:
        """Extend the grace period, if necessary, because a helper has begun to report its tasks.

        A helper sends a proof of each of its grants before it claims their tasks. If the grace
        period ended in between, all of the helper's tasks would run a second time.
        """
        needed_s = min(trio.current_time() + CLAIM_DELAY_S, self._grace_limit_s)
        self._grace.deadline = max(self._grace.deadline, needed_s)

    async def _end_grace(self) -> None:
        """Wait for the grace period, and then queue the tasks that no helper has claimed."""
        with self._grace:
            await trio.sleep_forever()
        works = self._after_grace or []
        self._after_grace = None
        for work in works:
            for part in self._unclaimed(self._scheduler.ledger.stage(work.stage), work):
                # `first=False` puts the tasks at the back of the queue.
                self._scheduler.run_again(part, first=False)

    def sweep(self) -> None:
        """Abandon the recorded order if the script is stuck on it.

        The script is stuck if results are held back (`order.held`), no work is unfinished, and
        neither a message nor a settled task has been added since the last sweep.

        Call this method every `limits.HEARTBEAT_S` seconds.
        """
        order = self.order
        settled_count = (
            sum(stage.settled.count for stage in self._scheduler.ledger.stages)
            if order.held
            else -1
        )
        progress = (self.frames, settled_count)
        idle = not self._awaiting_record() and self._scheduler.is_idle
        # Count the consecutive sweeps that find the script stuck.
        self._stuck_sweeps = (
            self._stuck_sweeps + 1 if progress == self._last_progress and idle and order.held else 0
        )
        self._last_progress = progress
        if self._stuck_sweeps >= QUIET_SWEEPS_MAX:
            log.debug(
                "the script has diverged from its earlier run, so the recorded order is abandoned"
            )
            self._deliver(order.give_up())
