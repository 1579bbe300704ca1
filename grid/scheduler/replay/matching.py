"""Decides which recorded results belong to the calls that a restarted script makes.

After a leader has died, the new leader runs the script again and reuses the results in the
*record*, which is the job's log. The script declares its calls as stages and *segments*. A segment
holds the pickled arguments of consecutive tasks: the items of a `map`, or *submitted calls*, which
were made one by one with `submit`. A task's *position* is its stage and its number in that stage.

The `Replayer` calls `RecordMatcher.open` for each stage, `segment` for each of its segments, and
`forget` when the stage has ended. Start reading at `segment`. The rules are:

1. A new stage *continues* (is paired with) a recorded stage that has the same function, the same
   parent task, and the same choice of ordered or unordered results. The parent is the task that
   opened the stage, if any. Each recorded stage is continued at most once.
2. An unchanged segment gets its recorded results. A segment is unchanged if its position, number of
   tasks and digest (hash) match the record. This is the usual case.
3. In any other segment, submitted calls are matched one by one, because the script may have made
   them in another order. A call is first compared with the recorded call at the same position, and
   then with all recorded calls of the same function and parent.
4. The items of a `map` match only at their own position.
5. If a task's pickle differs from the recorded pickle at its position, the two values may still be
   equal, so the script's process is asked to compare them (`Verdict.compare`).

Each recorded result is used at most once. Suppose that the record has `f(1)` and `f(2)`, and the
script submits `f(2)`, `f(2)` and `f(1)`. The first and the third call get recorded results, and the
second call runs.

An unordered stage delivers results as they finish, and a restarted script must receive them in the
same order as before. Each recorded result of the script's unordered stages therefore has a *turn*,
which is its position in the order of delivery. Among equal recorded calls, the one with the lowest
turn is used first.

The record describes finished tasks as entries. `Entry.what` has one of four forms, and tasks run
again in the last two cases:

- A result is a tuple, in which `what[1]` holds the values or their location.
- A failure is a `TaskFailed`.
- A *bare* result is a tuple whose `what[1]` is None, because the values were never stored.
- A *lost* result is None. A replay found its values missing, and only its turn remains.

A long job moves finished tasks from its state into blobs called *volumes*. Such tasks are
*compacted*. `record.live` has only what is still in the state, while `record.view` covers both.

`record.view(stage, lo, hi)` returns a `StageRecord`, from which `entries` gives the outcomes of
tasks, and `pieces` the parts of recorded segments that hold their arguments.

The matcher reads the record through `record.py`, and does no I/O of its own.
Some recorded arguments are in blobs, outside the log. `needed` lists them, and the caller reads
them and passes their bytes to `supply`.
"""

from __future__ import annotations

import itertools
import math
from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

import msgspec

from dht.core.bounded import BoundedTable
from grid.ipc.ranges import Range, RangeSet, StageTasks, size_of
from grid.ipc.segment_format import CALL
from grid.ipc.wire import ACTOR_CALLS
from grid.protocol.job import Stored
from grid.protocol.signed import segment_name
from grid.replication.state.actors import SCRIPT
from grid.replication.state.events import DIGEST_BYTES, RangeDone, TaskFailed
from grid.replication.state.job_state import JobState
from grid.replication.state.records import Piece, StageRecord, among
from grid.scheduler.history.fragments import Fragment
from grid.scheduler.replay.calls import Arguments, Call, Pool, keys_of
from grid.scheduler.replay.entries import Entry, entries, known_count, pieces
from grid.scheduler.replay.items import Keys, kind_of
from grid.scheduler.replay.order import Order
from grid.scheduler.replay.record import First, JobRecord, Kind, Parent, kept_count
from grid.worker.segments import Segment

POOL_CALLS_MAX: Final = 32_768
"""A call that has moved is looked for among this many of the earliest unused calls of its function.
The limit keeps the search from taking memory and time in proportion to the job's record.
"""
POOLS_MAX: Final = 256
"""The number of functions and parents whose unused calls stay indexed."""
USED_TURN_RANGES_MAX: Final = 4096
"""The limit on the number of ranges in the set of used turns. Beyond it, all turns before the next
expected one are marked as used, which joins their ranges. Those turns can't be delivered any more.
"""


class Reuse(NamedTuple):
    """A recorded result or failure that is reused for tasks [lo, hi) of the current run."""

    lo: int
    hi: int
    result: RangeDone | TaskFailed
    """The event as it was recorded, possibly for another stage or other task numbers."""
    source_first: int
    """The number of the recorded task that corresponds to task `lo`."""
    event: RangeDone | TaskFailed
    """The same event with the current run's stage and task numbers. It must be logged unless
    `Verdict.same` is True.
    """


@dataclass(frozen=True, slots=True)
class Verdict:
    """The matcher's findings about one segment."""

    same: bool
    """True if the log already has this very segment at this position."""
    reuse: list[Reuse] = field(default_factory=list)
    compare: list[Piece] = field(default_factory=list)
    """The parts of recorded segments with which the script's process should compare this one."""
    cancelled: list[Range] = field(default_factory=list)
    """The segment's tasks that the script had cancelled in the earlier run."""


class RecordMatcher:
    """Hands out the recorded results to one rerun of the script, and remembers which are used.

    The attributes serve four purposes:

    - Finding a match: `_kinds` and `_functions_by_loose_id` for stages, and `_arguments` and
      `_pools` for calls. A *pool* is an index of unused calls by the hashes of their arguments.
    - Using each result once: `_used` and `_used_turns`, which `_mark_used` updates together.
    - Knowing when rule 2 would miss a result: `_moved_tasks` and `_functions_with_skips`.
    - Telling the user at the end how many results were wasted (see `unused`): `diverged`,
      `_submit_stages`, `_cancelled_stages` and `_accounted`.

    The matcher also fills `order`, which holds each result back until its turn has come.
    """

    def __init__(self, job_state: JobState, record: JobRecord | None = None) -> None:
        """`record` must be given if the job has volumes (blobs of compacted history)."""
        self.record = record = record or JobRecord(job_state)
        self._kinds: dict[int, Kind] = {
            index: (stage.function, stage.ordered, stage.parent)
            for index, stage in record.live.items()
        }
        """The (function, ordered, parent) of each stage, which rule 1 compares."""
        self._arguments = Arguments()
        self._functions_by_loose_id: dict[tuple[bytes, bool], deque[bytes]] = {}
        """The recorded functions that `open_alike` has yet to try, by (loose identity, ordered)."""
        self.diverged: set[int] = set()
        """The stages in which a call's pickled arguments were not found in the record."""
        self._pools = BoundedTable[tuple[bytes, Parent], Pool](POOLS_MAX)
        """An index of the unused recorded calls for each (function, parent), built on demand."""
        self._used: StageTasks = {}
        """The recorded tasks whose results have been handed out, by stage."""
        self._used_turns = RangeSet()
        """The turns of those results. An earlier replay may have logged one result at a second
        position. Both entries then have the same turn, so using one of them uses up the other.
        """
        self._moved_tasks: StageTasks = {}
        """The moved tasks of each stage. A task has moved if every copy of its result was lost, and
        the task then ran again and was recorded under a different stage or task number.
        """
        self._used_count = 0
        """The number of tasks marked as used so far, which tells when a pool must be rebuilt."""
        self._accounted = 0
        """The recorded results of forgotten stages that `unused` must not count."""
        self._submit_stages: set[int] = set()
        """The stages that consist of submitted calls."""
        self._cancelled_stages: set[int] = set()
        self._functions_with_skips: set[tuple[bytes, Parent]] = set()
        """The functions and parents of which a recorded call was skipped. A recorded call is
        skipped if the script makes a different call at its position. Later calls may still match a
        skipped call.
        """
        self._task_blobs: dict[int, dict[int, list[Stored]]] = {}
        """The blobs that each task has stored, by stage and task. They include the blobs stored by
        the tasks that it started.
        """
        # Fill that table from the compacted stages and from the live ones.
        blobs_by_stage = {
            index: blobs for index, (_, blobs) in job_state.compacted_history.task_blobs.items()
        }
        blobs_by_stage |= {index: stage.blobs for index, stage in record.live.items()}
        for index in sorted(blobs_by_stage, reverse=True):
            for task, blobs in blobs_by_stage[index].items():
                self._attribute_blobs((index, task), blobs)
        # Collect the turns for which delivery must wait: those of recorded outcomes, of lost
        # results, and of the actors' answers to the script. Lost results need a second pass,
        # because `_lost_turns` compares them with the outcomes of all stages.
        turns = RangeSet()
        for stage in record.live.values():
            # `queues` is true for the stages that have turns: the script's unordered ones.
            # `entry.turns` is the range of turns of the entry's tasks, and `entry.turn` is the
            # first of them, or -1 if they have none.
            for entry in entries(stage) if stage.queues else ():
                if entry.what is not None:
                    turns.add(*entry.turns)
        for stage in record.live.values():
            if stage.lost is not None:
                turns.update(self._lost_turns(stage, turns))
        self.order: Order[Any] = Order(turns, record.compacted_turns())
        self._has_actors = bool(job_state.actors.actors)
        script_calls = job_state.actors.callers.get(SCRIPT.identity)
        # The script's calls to actors numbered [lo, hi) were answered from `turn` on. `order`
        # shares the set `turns`, so it expects these additions too. `place` gives tasks their
        # turns, and `ACTOR_CALLS` stands in for the number of a stage.
        for lo, hi, turn in script_calls.turns() if script_calls is not None else ():
            turns.add(turn, turn + hi - lo)
            self.order.place(ACTOR_CALLS, lo, hi, turn)

    def _attribute_blobs(self, task: Parent, blobs: Iterable[Stored]) -> None:
        """Attribute blobs to the task that stored them, and to each of its ancestors.

        A parent's result may refer to blobs that its nested calls have stored.
        """
        while task is not None:
            index, number = task
            stage = self.record.view(index)
            self._task_blobs.setdefault(index, {}).setdefault(number, []).extend(blobs)
            # Requiring a lower index keeps an invalid log from causing an endless loop.
            task = stage.parent if stage and stage.parent and stage.parent[0] < index else None

    def _lost_turns(self, stage_record: StageRecord, turns: RangeSet) -> list[Range]:
        """Return the turns of a stage's lost results, except for those that are among `turns`.

        If a lost result's turn is among `turns`, the result has been recorded again at a different
        position. Its entry is therefore removed from `stage.lost`.
        """
        assert stage_record.lost is not None
        lost_turns: list[Range] = []
        for lost in list(stage_record.lost.all()):
            end = lost.turn + lost.hi - lost.lo
            # The new entry may be compacted, so first add the compacted turns near this range.
            for compacted in self.record.compacted_turns(lost.turn):
                if compacted[0] >= end:
                    break
                turns.add(*compacted)
            lost_turns += turns.gaps(lost.turn, end)
            # Turns [a, b) were recorded again. Convert them to the tasks [lo, hi) of this stage.
            for a, b in turns.intersect(lost.turn, end):
                lo = lost.lo + a - lost.turn
                hi = lost.lo + b - lost.turn
                stage_record.lost.cut(lo, hi)
                self._moved_tasks.setdefault(stage_record.index, RangeSet()).add(lo, hi)
        return lost_turns

    # ---- stages ----

    def open(self, function: bytes, ordered: bool, parent: Parent, first: First) -> int | None:
        """Return the index of the recorded stage that a new stage continues.

        `first` is the number of tasks and the digest of the new stage's first segment. A recorded
        stage that starts with the same segment is preferred, and otherwise the earliest candidate
        is chosen. An empty stage, for which `first` is None, can only continue an empty recorded
        stage. If there is no match, this returns None, and the caller must call `opened`.
        """
        # `take` chooses the stage and marks it as paired, so that it is never returned again.
        index = self.record.take((function, ordered, parent), first)
        if index is not None:
            self.opened(index, function, ordered, parent)
        return index

    def open_alike(self, loose: bytes, ordered: bool, first: First) -> int | None:
        """Do what `open` does for one of the script's stages, but ignore the script's files.

        A function's identity is a hash that also covers the files that the script has written. A
        script that writes the time to a log file would thus never match its earlier stages. `loose`
        is the identity without those files (see `changed_files.py`). A job with actors gets no such
        match, because calls to actors are recorded by their callers' positions.
        """
        if self._has_actors:
            return None
        if (functions := self._functions_by_loose_id.get((loose, ordered))) is None:
            # This maps each full identity with that loose one to the index of its first stage.
            recorded = self.record.alike.get(loose, {})
            # Try the loose identity first, because it is the full one of a run that wrote no files.
            # The others follow in the order of their first stages.
            functions = deque([loose, *sorted(recorded, key=recorded.__getitem__)])
            if recorded:
                self._functions_by_loose_id[loose, ordered] = functions
        while functions:
            if (index := self.open(functions[0], ordered, None, first)) is not None:
                return index
            # A stage with tasks accepts any unpaired stage, so its failure shows that this function
            # has none left. An empty stage accepts only empty ones, so the function must stay.
            if first is None:
                break
            functions.popleft()
        return None

    def opened(self, stage: int, function: bytes, ordered: bool, parent: Parent) -> None:
        """Note the index that was given to a stage which is not in the record."""
        self._kinds[stage] = (function, ordered, parent)

    def forget(self, stage: int, is_cancelled: bool) -> None:
        """Note that a stage has ended in this run, and free what the matcher knows about it.

        This keeps the replay of a long job from using ever more memory. Nothing is freed for the
        few stages in `record.live`, or for a stage with unused results of submitted calls, which
        the script may still make at another position.
        """
        if is_cancelled:
            self._cancelled_stages.add(stage)
        # This is the number of the stage's results and failures that the record can supply.
        usable = self.record.usable(stage)
        if stage in self.record.live or (
            stage in self._submit_stages and self._used_in(stage) < usable
        ):
            return
        self._accounted += self._accounted_in(stage, usable)
        # `spend` marks the whole stage as used, which replaces its entry in `_used`.
        self.record.spend(stage)
        self._submit_stages.discard(stage)
        self.diverged.discard(stage)
        self._cancelled_stages.discard(stage)
        self._kinds.pop(stage, None)
        self._used.pop(stage, None)
        self._task_blobs.pop(stage, None)

    def upcoming(self, function: bytes, count: int) -> Iterator[Fragment]:
        """Yield up to `count` stages that the script's next ordered maps of `function` would
        continue. The script prefetches these to save a round trip per map (`wire.Preview`).

        A `Fragment` holds a stage's compacted tasks. This stops at the first stage that needs a
        blob or has tasks to run. Each yielded stage has a single segment, its arguments and all its
        results are inline, and it has stored no blob.
        """
        for fragment in self.record.upcoming((function, True, None), count):
            # The fragment has the tasks up to `hi`. Inline data is `bytes`, whereas other data is a
            # `Stored` (part of a blob) or None (not kept). `opened.stage` is the stage's index.
            piece = fragment.segments[0]
            results = fragment.results
            if (
                (piece.lo, piece.hi, piece.count) != (0, fragment.hi, fragment.hi)
                or not isinstance(piece.arguments, bytes)
                or not all(isinstance(done.result, bytes) for done in results)
                or kept_count(results) != fragment.hi
                or fragment.opened.stage in self._task_blobs
            ):
                return
            yield fragment

    def use_up(self, function: bytes, stage: int) -> Fragment | None:
        """Use all results of the first stage that `upcoming` yields, if it is `stage`."""
        fragment = next(self.upcoming(function, 1), None)
        if fragment is None or fragment.opened.stage != stage:
            return None
        self.record.take((function, True, None), (fragment.hi, fragment.segments[0].digest))
        self.record.spend(stage)
        self._accounted += fragment.hi
        return fragment

    def _used_in(self, stage: int) -> int:
        return self._used[stage].count if stage in self._used else 0

    # ---- segments ----

    def is_alike(self, stage: int, first: int, count: int, digest: bytes) -> bool:
        """Return True if this very segment was recorded at this position."""
        stage_record = self.record.view(stage, first, first + count)
        piece = stage_record.segments.starting(first) if stage_record is not None else None
        return piece is not None and (piece.count, piece.digest) == (count, digest)

    def segment(
        self, stage: int, first: int, count: int, digest: bytes, data: bytes | None
    ) -> Verdict:
        """Match the segment of tasks [first, first + count) with the record.

        Tasks that the verdict neither reuses nor cancels must run, unless `compared` later finds
        results for them. `data` holds the segment's bytes if they are available. Without the bytes,
        only a segment with a single task can match a call at another position. The segment's digest
        then identifies that task's arguments.
        """
        end = first + count
        stage_record = self.record.view(stage, first, end)
        recorded_entries = entries(stage_record, first, end) if stage_record is not None else []
        cancelled = (
            stage_record.cancelled_ranges.intersect(first, end) if stage_record is not None else []
        )
        is_unchanged = self.is_alike(stage, first, count, digest)
        is_call = self._is_call(stage, count, data)
        if is_call:
            self._submit_stages.add(stage)
            # Cancelled calls have no results, so nothing else marks them as used. `_unused_calls`
            # would then read them from the volumes again each time that it builds a pool.
            for tasks in cancelled if self.record.has_volumes else ():
                self._used.setdefault(stage, RangeSet()).add(*tasks)
        # Rule 2 at the top of this file: an unchanged segment gets its recorded results.
        if (
            stage_record
            and is_unchanged
            and not (is_call and self._should_match_singly(stage_record, first, end))
        ):
            return Verdict(
                same=True,
                reuse=self._hand_out(stage, [(entry.lo, entry) for entry in recorded_entries]),
                cancelled=cancelled,
            )
        reuse: list[Reuse] = []
        # Rule 3: submitted calls are matched one by one. `keys` has a tuple of hashes (keys) for
        # each call's arguments. Two calls are equal if they have a key in common.
        keys = keys_of(count, digest, data) if is_call else None
        if keys is not None:
            reuse = self._hand_out(stage, self._match(stage, first, keys))
            # If exactly the outcomes recorded here were reused, each at its own position, an
            # unchanged segment need not be logged again.
            in_place_count = sum(
                part.hi - part.lo
                for part in reuse
                if (part.result.stage, part.source_first) == (stage, part.lo)
            )
            reused_count = sum(part.hi - part.lo for part in reuse)
            recorded_count = sum(entry.hi - entry.lo for entry in recorded_entries)
            if is_unchanged and in_place_count == reused_count == recorded_count:
                return Verdict(same=True, reuse=reuse, cancelled=cancelled)
            # A recorded call at these positions is left over, so later calls should search for it.
            if not all(map(self._is_used, recorded_entries)):
                function, _, parent = self._kinds[stage]
                self._functions_with_skips.add((function, parent))
        if stage_record is None:
            return Verdict(same=False, reuse=reuse)
        # Rule 5: find the recorded arguments that the script's process should compare by value.
        unmatched = list(self._unmatched(stage_record, first, end, reuse))
        if is_call and unmatched:
            self.diverged.add(stage)
        # Submitted calls can be cut out of their segments and compared singly. A map's items can't,
        # so the old and the new segment must cover exactly the same tasks. A piece's `first` and
        # `count` describe the whole segment of which it is the part [lo, hi). Its `arguments` are
        # None if the record has not kept them.
        compare = [
            piece
            for piece in unmatched
            if piece.arguments and (is_call or (piece.first, piece.count) == (first, count))
        ]
        if compare and data:
            return Verdict(same=False, reuse=reuse, compare=compare)
        # The results recorded at this position will never be used, so delivery must not wait for
        # their turns. Submitted calls keep their turns, because the script may still make those
        # calls later.
        if not is_call and (unmatched or data):
            self._drop_turns(stage_record, first, end)
        return Verdict(same=False, reuse=reuse)

    def _unmatched(
        self, stage_record: StageRecord, lo: int, hi: int, reuse: list[Reuse]
    ) -> Iterator[Piece]:
        """Yield the parts of recorded segments in [lo, hi) that have unused results or failures for
        tasks that `reuse` does not cover.
        """
        covered = RangeSet((part.lo, part.hi) for part in reuse)
        for piece in pieces(stage_record, lo, hi):
            a = max(lo, piece.lo)
            b = min(hi, piece.hi)
            # Comparing is worthwhile only for a failure or a stored value, not a bare or lost one.
            if any(
                isinstance(entry.what, TaskFailed) or (entry.what and entry.what[1] is not None)
                for entry in self._unused_in(stage_record, covered.gaps(a, b))
            ):
                yield msgspec.structs.replace(piece, lo=a, hi=b)

    def _unused_in(self, stage_record: StageRecord, parts: Iterable[Range]) -> Iterator[Entry]:
        """Yield the entries of these tasks whose results have not been handed out."""
        used = self._used.get(stage_record.index, RangeSet())
        for part in parts:
            for gap in used.gaps(*part):
                yield from itertools.filterfalse(self._is_used, entries(stage_record, *gap))

    def has_same_call(
        self, stage: int, task: int, name: bytes, segment: Segment, digest: bytes, data: bytes
    ) -> bool:
        """Return True if a submitted call is the same in `segment` as in the recorded one `name`.

        Another peer may report the result of a call that it took from the earlier run's segment
        `name`. `segment` is this run's, with its `digest` and `data`. The two may differ even if
        the call doesn't, because timing decides which calls share a segment.
        """
        stage_record = self.record.view(stage, task, task + 1)
        if (
            stage_record is None
            or self._has_actors
            or not self._is_call(stage, segment.count, data)
        ):
            return False
        for piece in pieces(stage_record, task, task + 1):
            recorded_keys = self._arguments.keys(piece)
            new_keys = keys_of(segment.count, digest[:DIGEST_BYTES], data)
            if (
                recorded_keys
                and new_keys
                and name.startswith(segment_name(piece.first, piece.digest))
            ):
                return not set(recorded_keys[task - piece.first]).isdisjoint(
                    new_keys[task - segment.first]
                )
        return False

    def _is_call(self, stage: int, count: int, data: bytes | None) -> bool:
        """Return True if the segment holds submitted calls, which can match at any position.

        The header in `data` says so. Without `data`, a single task is taken for a submitted call.
        """
        return (
            stage in self._kinds
            # Submitted calls are always in unordered stages.
            and not self._kinds[stage][1]
            and (kind_of(data) == CALL if data else count == 1)
        )

    def _should_match_singly(self, stage_record: StageRecord, lo: int, hi: int) -> bool:
        """Return True if an unchanged segment's calls should still be matched one by one.

        That is worthwhile if some of the calls have no unused result at their own position, while
        an equal call at another position may have one.
        """
        stage = stage_record.index
        recorded_entries = entries(stage_record, lo, hi)
        # Another call has taken a result from this position, or a result was recorded elsewhere.
        if any(map(self._is_used, recorded_entries)) or (
            stage in self._moved_tasks and self._moved_tasks[stage].touches(lo, hi)
        ):
            return True
        settled = sum(entry.hi - entry.lo for entry in recorded_entries)
        if settled + size_of(stage_record.cancelled_ranges.intersect(lo, hi)) == hi - lo:
            return False
        function, _, parent = self._kinds[stage]
        # Some of the calls have no entry. Search for them only if spare results may exist: in
        # volumes, which are not counted here, among skipped calls, or in the function's other
        # stages. `parts` lists the unordered stages of this function and parent, and `known_count`
        # counts a stage's tasks that have an entry.
        return (
            self.record.has_volumes
            or (function, parent) in self._functions_with_skips
            or any(
                known_count(self.record.live[index]) > self._used_in(index)
                for index, _, _ in self.record.parts((function, False, parent))
                if index != stage
            )
        )

    def bare(self, stage: int, lo: int, hi: int) -> list[Range]:
        """Return the tasks of [lo, hi) that are recorded as done, but whose values weren't kept."""
        stage_record = self.record.view(stage, lo, hi)
        results = stage_record.results.of(lo, hi) if stage_record is not None else ()
        return list(RangeSet((done.lo, done.hi) for done in results if done.result is None))

    def outcomes(self, stage: int, lo: int, hi: int) -> list[RangeDone | TaskFailed]:
        """Return the events that record the outcomes of tasks [lo, hi) as they were."""
        stage_record = self.record.view(stage, lo, hi)
        recorded_entries = entries(stage_record, lo, hi) if stage_record is not None else ()
        return [event for entry in recorded_entries if (event := self._event(entry)) is not None]

    def compared(self, stage: int, first: int, count: int, equal: Iterable[Range]) -> list[Reuse]:
        """Return the recorded results for a segment that the script's process has compared.

        `equal` lists the tasks whose arguments are unchanged. Delivery stops waiting for the turns
        of a map's other tasks. That can unblock later results, so the caller should then deliver
        the results of `order.ready()`.
        """
        end = first + count
        stage_record = self.record.view(stage, first, end)
        if stage_record is None:
            return []
        parts = RangeSet(
            (max(lo, first), min(hi, end)) for lo, hi in equal if lo < end and first < hi
        )
        reuse = self._hand_out(
            stage, [(entry.lo, entry) for entry in self._unused_in(stage_record, parts)]
        )
        # Submitted calls keep their turns, because the script may still make them later. But if the
        # stage's very first segment differs, the script has probably diverged. Its results would
        # then wait in vain for those turns.
        if stage not in self._submit_stages or first == 0:
            self._drop_turns(stage_record, first, end)
        return reuse

    def unused(self) -> int:
        """Return the number of recorded results of the script's own maps that were not used.

        A positive number shows that the script has diverged from its earlier run. The cancelled
        stages don't count, because timing decides how far a script gets before it cancels.
        Submitted calls don't count either, because a leader that died during its own rerun may
        have recorded one call at two positions. One of those two results then stays unused, even if
        the script has not diverged. Neither exemption applies to the stages in `diverged`.
        """
        stages = {*self._used, *self._submit_stages, *self._cancelled_stages}
        explained = sum(self._accounted_in(stage, self.record.usable(stage)) for stage in stages)
        return self.record.usable_total - self._accounted - explained

    def has_leftovers(self, stage: int) -> bool:
        """Return True if a stage has diverged, and has not used all of its recorded results."""
        return stage in self.diverged and self._used_in(stage) < self.record.usable(stage)

    def _accounted_in(self, stage: int, usable: int) -> int:
        """Return how many of a stage's `usable` results don't count as unused."""
        is_exempt = stage not in self.diverged and (
            stage in self._submit_stages or stage in self._cancelled_stages
        )
        return usable if is_exempt else min(usable, self._used_in(stage))

    # ---- arguments ----

    def needed(self) -> list[Stored]:
        """Return the parts of blobs with the arguments of recorded calls, joining adjacent ones."""
        joined_parts: list[Stored] = []
        for location in sorted(self.record.arguments, key=lambda part: (part.blob, part.offset)):
            last = joined_parts[-1] if joined_parts else None
            if (
                last is not None
                and last.blob == location.blob
                and location.offset <= last.offset + last.size
            ):
                size = max(last.size, location.offset + location.size - last.offset)
                joined_parts[-1] = msgspec.structs.replace(last, size=size)
            else:
                joined_parts.append(location)
        return joined_parts

    def supply(self, stored: Stored, data: bytes) -> None:
        """Store the bytes of a part that `needed` has listed. Call this before any stage opens."""
        self._arguments.supply(stored, data)

    # ---- matching ----

    def _match(self, stage: int, first: int, keys: list[Keys]) -> Iterator[tuple[int, Entry]]:
        """Match a series of calls with the record. `keys` has the hashes of their arguments, and
        `first` is the task number of the first call.

        This yields each matched task with its recorded entry. Consecutive tasks that share one
        recorded result are yielded as a single entry.
        """
        recorded_by_task = {
            recorded.lo: (recorded_keys, recorded)
            for recorded_keys, recorded in self._calls_in(stage, first, first + len(keys))
        }
        # The consecutive matches that are not yielded yet, as (first new task, joined entry).
        streak: tuple[int, Entry] | None = None
        for task, call_keys in enumerate(keys, first):
            recorded_keys, entry = recorded_by_task.get(task, ((), None))
            # Search elsewhere unless an equal, unused call was recorded at this very position.
            if entry is None or set(call_keys).isdisjoint(recorded_keys) or self._is_used(entry):
                entry = self._find_at_any_position(stage, call_keys)
                if entry is None:
                    continue
            self._mark_used(entry)
            if streak is not None:
                streak_start, joined = streak
                if streak_start + joined.hi - joined.lo == task and joined.is_followed_by(entry):
                    streak = (streak_start, joined._replace(hi=entry.hi))
                    continue
                yield streak
            streak = (task, entry)
        if streak is not None:
            yield streak

    def _calls_in(self, stage: int, lo: int, hi: int) -> Iterator[tuple[Keys, Entry]]:
        """Yield the keys and the entry of each recorded call in [lo, hi)."""
        if (stage_record := self.record.view(stage, lo, hi)) is None:
            return
        for piece in pieces(stage_record, lo, hi):
            if (keys := self._arguments.keys(piece)) is not None:
                for entry in entries(stage_record, max(lo, piece.lo), min(hi, piece.hi)):
                    for task in range(entry.lo, entry.hi):
                        yield keys[task - piece.first], entry.part(task, task + 1)

    def _find_at_any_position(self, stage: int, keys: Keys) -> Entry | None:
        """Return an unused recorded call with these keys from any position, or None.

        In a job with actors, equal calls are not interchangeable. Each has made its own calls to
        the actors, which are recorded by its position.
        """
        if self._has_actors:
            return None
        function, _, parent = self._kinds[stage]
        pool = self._pools.get((function, parent))
        if pool is None or self._used_count >= pool.stale_at:
            calls = list(itertools.islice(self._unused_calls(function, parent), POOL_CALLS_MAX))
            # A pool that lacks some calls is rebuilt after half as many uses as it has calls. Its
            # `stale_at` is the value that `_used_count` will have then.
            is_cut = len(calls) == POOL_CALLS_MAX
            pool = Pool(calls, self._used_count + len(calls) // 2 if is_cut else math.inf)
            self._pools.renew((function, parent), pool)
        call = pool.take(keys, self._is_call_used)
        stage_record = call and self.record.view(call.stage, call.task, call.task + 1)
        return entries(stage_record, call.task, call.task + 1)[0] if call and stage_record else None

    def _unused_calls(self, function: bytes, parent: Parent) -> Iterator[tuple[Keys, Call]]:
        """Yield the unused recorded calls of this function and parent, each with its keys."""
        for index, lo, hi in self.record.parts((function, False, parent)):
            for a, b in self._used.get(index, RangeSet()).gaps(lo, hi):
                for start in range(a, b, POOL_CALLS_MAX):
                    for keys, entry in self._calls_in(index, start, min(b, start + POOL_CALLS_MAX)):
                        yield keys, Call(entry.turn, index, entry.lo)

    def _is_call_used(self, call: Call) -> bool:
        return (
            call.turn in self._used_turns
            or call.task in self._used.get(call.stage, ())
            or self.record.is_spent(call.stage)
        )

    def _is_used(self, entry: Entry) -> bool:
        """Return True if the result of any task in the entry has been handed out."""
        if entry.turn >= 0 and self._used_turns.touches(*entry.turns):
            return True
        return entry.stage in self._used and self._used[entry.stage].touches(entry.lo, entry.hi)

    def _mark_used(self, entry: Entry) -> None:
        added = self._used.setdefault(entry.stage, RangeSet()).add(entry.lo, entry.hi)
        self._used_count += size_of(added)
        if entry.turn >= 0:
            self._used_turns.add(*entry.turns)
            if self._used_turns.ranges > USED_TURN_RANGES_MAX:
                self._used_turns.add(0, max(0, self.order.next_turn))

    def _hand_out(self, stage: int, matched: Iterable[tuple[int, Entry]]) -> list[Reuse]:
        """Mark the matched entries as used, and return their results and failures.

        Each item of `matched` is (first task in this run, entry). Lost and bare results are left
        out. Their tasks still get the recorded turns, so the new results arrive in the old order.
        """
        reuse: list[Reuse] = []
        for lo, entry in matched:
            hi = lo + entry.hi - entry.lo
            self._mark_used(entry)
            if entry.turn >= 0:
                self.order.place(stage, lo, hi, entry.turn)
            event = self._event(entry)
            if isinstance(event, TaskFailed):
                renumbered_failure = msgspec.structs.replace(event, stage=stage, index=lo)
                reuse.append(Reuse(lo, hi, event, entry.lo, renumbered_failure))
            elif event is not None and event.result is not None:
                # `event.first` is the task whose value comes first in `event.result`, so it shifts
                # by as much as the tasks do.
                renumbered_result = msgspec.structs.replace(
                    event, stage=stage, lo=lo, hi=hi, first=event.first + lo - entry.lo
                )
                reuse.append(Reuse(lo, hi, event, entry.lo, renumbered_result))
        return reuse

    def _event(self, entry: Entry) -> RangeDone | TaskFailed | None:
        """Return the event that has recorded an entry, or None if its result is lost."""
        if not isinstance(entry.what, tuple):
            return entry.what
        blobs_by_task = self._task_blobs.get(entry.stage, {})
        blobs = tuple(
            (task - entry.lo, tuple(blobs_by_task[task]))
            for task in among(blobs_by_task, entry.lo, entry.hi)
        )
        # `what` is (first, result, peer, elapsed_us), which are the event's next four fields.
        return RangeDone(entry.stage, entry.lo, entry.hi, *entry.what, entry.turn, blobs)

    def _drop_turns(self, stage_record: StageRecord, lo: int, hi: int) -> None:
        """Stop the delivery from waiting for the unused recorded results of tasks [lo, hi)."""
        for entry in entries(stage_record, lo, hi):
            if entry.turn >= 0:
                self.order.strike_turns(self._used_turns.gaps(*entry.turns))
