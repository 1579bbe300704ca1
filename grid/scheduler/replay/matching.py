"""Decides which recorded results belong to the calls that a restarted script makes.

After a leader has died, the new leader runs the script again and reuses the results in the
*record*, which is the job's log. The script declares its calls as stages and *segments*. A segment
holds the pickled arguments of consecutive tasks. The `Replayer` passes each stage and segment to
`RecordMatcher`, which applies these rules:

1. A new stage *continues* (is paired with) a recorded stage that has the same function, the same
   parent task, and the same choice of ordered or unordered results. The parent is the task that
   opened the stage, if any. Each recorded stage is continued at most once.
2. An unchanged segment gets its recorded results. A segment is unchanged if its position, number of
   tasks and digest (hash) match the record. This is the usual case.
3. In any other segment, submitted calls are matched one by one, because the script may have made
   them in another order. A call is first compared with the recorded call at the same position, and
   then with all recorded calls of the same function and parent.
4. The items of a `map` match only at their own position. If an item's pickle differs from the
   recorded pickle, the two values may still be equal, so the script's process is asked to compare
   them (`Verdict.compare`).

Each recorded result is used at most once. Suppose that the record has `f(1)` and `f(2)`, and the
script submits `f(2)`, `f(2)` and `f(1)`. The first and the third call get recorded results, and the
second call runs.

An unordered stage delivers results as they finish, and a restarted script must receive them in the
same order as before. Each recorded result of the script's unordered stages therefore has a *turn*,
which is its position in the order of delivery. Among equal recorded calls, the one with the lowest
turn is used first.

The matcher works on a copy of the record, because the job's state keeps changing. It does no I/O.
Some recorded arguments are in blobs, outside the log. `needed` lists them, and the caller reads
them and passes their bytes to `supply`.
"""

from __future__ import annotations

import itertools
from collections.abc import Container, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, NamedTuple, TypeAlias

import msgspec

from grid.ipc.ranges import Range, RangeSet
from grid.ipc.segment_format import CALL
from grid.ipc.wire import ACTOR_CALLS
from grid.protocol import limits
from grid.protocol.job import Stored
from grid.replication.state.actors import SCRIPT
from grid.replication.state.events import RangeDone, TaskFailed, Where
from grid.replication.state.job_state import JobState
from grid.replication.state.records import Piece, StageRecord, among
from grid.scheduler.replay.calls import Arguments, Call, Pool
from grid.scheduler.replay.entries import Entry, entries, first_segment, known_count, pieces
from grid.scheduler.replay.items import Keys, kind_of
from grid.scheduler.replay.order import Order

Parent: TypeAlias = tuple[int, int] | None
"""The stage and number of the task that opened a stage, or None if the script opened it."""
Kind: TypeAlias = tuple[bytes, bool, Parent]
"""The properties by which stages match: the function, whether it is ordered, and the parent."""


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
    compare: Where = None
    """The recorded arguments with which the script's process should compare the segment, if any."""
    cancelled: list[Range] = field(default_factory=list)
    """The segment's tasks that the script had cancelled in the earlier run."""


class RecordMatcher:
    """Hands out the recorded results to one rerun of the script, and remembers which are used."""

    def __init__(self, job_state: JobState) -> None:
        self._stages = {index: stage.copy() for index, stage in sorted(job_state.stages.items())}
        self._kinds: dict[int, Kind] = {}
        self._free: dict[Kind, list[int]] = {}
        """The recorded stages of each kind that have not been continued yet."""
        self._arguments = Arguments()
        self._pools: dict[tuple[bytes, Parent], Pool] = {}
        self._used: dict[int, RangeSet] = {}
        """The recorded tasks whose results have been handed out, by stage."""
        self._used_turns = RangeSet()
        self._moved: dict[int, RangeSet] = {}
        """The moved tasks of each stage. A task has moved if every copy of its result was lost, and
        the task then ran again and was recorded under a different stage or task number.
        """
        self._siblings: dict[Kind, list[int]] = {}
        """All recorded stages of each kind."""
        self._called: set[int] = set()
        """The stages that consist of submitted calls."""
        self._passed: dict[tuple[bytes, Parent], int] = {}
        """The number of skipped recorded calls, for each function and parent. A recorded call is
        skipped if the script makes a different call at its position. Later calls may still match a
        skipped call.
        """
        self._blobs: dict[int, dict[int, list[Stored]]] = {}
        """The blobs that each task has stored, by stage and task. They include the blobs stored by
        the tasks that it started.
        """
        # A stage has a higher index than its parent's stage, so the reverse order visits children
        # first.
        for index, stage in reversed(self._stages.items()):
            table = self._blobs.setdefault(index, {}) if stage.blobs else self._blobs.get(index, {})
            for task, stored in stage.blobs.items():
                table.setdefault(task, []).extend(stored)
            if table and stage.parent is not None:
                above = self._blobs.setdefault(stage.parent[0], {}).setdefault(stage.parent[1], [])
                above.extend(itertools.chain.from_iterable(table.values()))
        turns = RangeSet()
        for index, stage in self._stages.items():
            kind = self._kinds[index] = (stage.function, stage.ordered, stage.parent)
            self._free.setdefault(kind, []).append(index)
            self._siblings.setdefault(kind, []).append(index)
            for entry in entries(stage) if stage.queues else ():
                if entry.what is not None:
                    turns.add(entry.turn, entry.turn + entry.hi - entry.lo)
        for stage in self._stages.values():
            if stage.lost is not None:
                turns.update(self._lost(stage, turns))
        self.order: Order[Any] = Order(turns)
        self._has_actors = bool(job_state.actors.actors)
        script = job_state.actors.callers.get(SCRIPT.identity)
        for lo, hi, turn in script.turns() if script is not None else ():
            turns.add(turn, turn + hi - lo)
            self.order.place(ACTOR_CALLS, lo, hi, turn)

    def _lost(self, stage: StageRecord, turns: RangeSet) -> list[Range]:
        """Return the turns of a stage's lost results, except for those that are among `turns`.

        If a lost result's turn is among `turns`, the result has been recorded again at a different
        position. Its entry is therefore removed from `stage.lost`.
        """
        assert stage.lost is not None
        found: list[Range] = []
        for lost in list(stage.lost.all()):
            end = lost.turn + lost.hi - lost.lo
            found += turns.gaps(lost.turn, end)
            for a, b in turns.intersect(lost.turn, end):
                lo, hi = lost.lo + a - lost.turn, lost.lo + b - lost.turn
                stage.lost.cut(lo, hi)
                self._moved.setdefault(stage.index, RangeSet()).add(lo, hi)
        return found

    # ---- stages ----

    def open(
        self, function: bytes, ordered: bool, parent: Parent, first: tuple[int, bytes] | None
    ) -> int | None:
        """Return the index of the recorded stage that a new stage continues.

        `first` is the number of tasks and the digest of the new stage's first segment. A recorded
        stage that starts with the same segment is preferred, and otherwise the earliest candidate
        is chosen. An empty stage, for which `first` is None, can only continue an empty recorded
        stage. If there is no match, this returns None, and the caller must call `opened`.
        """
        free = self._free.get((function, ordered, parent), [])
        for index in free:
            if first_segment(self._stages[index]) == first:
                free.remove(index)
                return index
        return free.pop(0) if free and first is not None else None

    def opened(self, stage: int, function: bytes, ordered: bool, parent: Parent) -> None:
        """Note the index that was given to a stage which is not in the record."""
        self._kinds[stage] = (function, ordered, parent)

    # ---- segments ----

    def is_alike(self, stage: int, first: int, count: int, digest: bytes) -> bool:
        """Return True if this very segment was recorded at this position."""
        record = self._stages.get(stage)
        piece = record.segments.starting(first) if record is not None else None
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
        record = self._stages.get(stage)
        end = first + count
        known = entries(record, first, end) if record is not None else []
        cancelled = record.cancelled_ranges.intersect(first, end) if record is not None else []
        alike = self.is_alike(stage, first, count, digest)
        is_call = self._is_call(stage, count, data)
        if is_call:
            self._called.add(stage)
        if alike and not (is_call and self._looks_elsewhere(stage, first, end)):
            return Verdict(
                True, self._take(stage, [(entry.lo, entry) for entry in known]), cancelled=cancelled
            )
        reuse: list[Reuse] = []
        keys = self._arguments.keys_of(count, digest, data) if is_call else None
        if keys is not None:
            reuse = self._take(stage, self._match(stage, first, keys))
            own = sum(
                one.hi - one.lo
                for one in reuse
                if (one.result.stage, one.source_first) == (stage, one.lo)
            )
            if alike and own == sum(one.hi - one.lo for one in reuse) == sum(
                entry.hi - entry.lo for entry in known
            ):
                return Verdict(True, reuse, cancelled=cancelled)
            unused = sum(entry.hi - entry.lo for entry in known if not self._is_used(entry))
            function, _, parent = self._kinds[stage]
            self._passed[function, parent] = self._passed.get((function, parent), 0) + unused
        if record is None:
            return Verdict(False, reuse)
        unmatched = list(_unmatched(record, first, end, reuse))
        for piece in unmatched:
            if data is not None and (piece.first, piece.count) == (first, count):
                return Verdict(False, reuse, piece.arguments)
        # The results recorded at this position will never be used, so delivery must not wait for
        # their turns. Submitted calls keep their turns, because the script may still make those
        # calls later.
        if not is_call and (unmatched or data):
            self._drop_turns(record, first, end)
        return Verdict(False, reuse)

    def _is_call(self, stage: int, count: int, data: bytes | None) -> bool:
        """Return True if the segment holds submitted calls, which can match at any position."""
        return (
            stage in self._kinds
            and not self._kinds[stage][1]
            and (kind_of(data) == CALL if data else count == 1)
        )

    def _looks_elsewhere(self, stage: int, lo: int, hi: int) -> bool:
        """Return True if an unchanged segment's calls should still be matched one by one.

        That is worthwhile if some of the calls have no unused result at their own position, while
        an equal call at another position may have one.
        """
        record = self._stages[stage]
        known = entries(record, lo, hi)
        if any(map(self._is_used, known)) or (
            stage in self._moved and self._moved[stage].touches(lo, hi)
        ):
            return True
        settled = sum(entry.hi - entry.lo for entry in known)
        if settled + sum(b - a for a, b in record.cancelled_ranges.intersect(lo, hi)) == hi - lo:
            return False
        function, _, parent = self._kinds[stage]
        return self._passed.get((function, parent), 0) > 0 or any(
            known_count(self._stages[index])
            > (self._used[index].count if index in self._used else 0)
            for index in self._siblings[function, False, parent]
            if index != stage
        )

    def compared(self, stage: int, first: int, count: int, equal: Iterable[Range]) -> list[Reuse]:
        """Return the recorded results for a segment that the script's process has compared.

        `equal` lists the tasks whose arguments are unchanged. Delivery stops waiting for the turns
        of the other tasks. That can unblock later results, so the caller should then deliver the
        results of `order.ready()`.
        """
        record = self._stages.get(stage)
        if record is None:
            return []
        parts = RangeSet(
            (max(lo, first), min(hi, first + count))
            for lo, hi in equal
            if lo < first + count and first < hi
        )
        reuse = self._take(
            stage, [(entry.lo, entry) for lo, hi in parts for entry in entries(record, lo, hi)]
        )
        self._drop_turns(record, first, first + count)
        return reuse

    def unused(self, cancelled: Container[int]) -> int:
        """Return the number of recorded results of the script's own maps that were not used.

        A positive number shows that the script has diverged from its earlier run. The `cancelled`
        stages don't count, because timing decides how far a script gets before it cancels.
        Submitted calls don't count either, because a leader that died during its own rerun may
        have recorded one call at two positions. One of those two results then stays unused, even if
        the script has not diverged.
        """
        unused = 0
        for index, stage in self._stages.items():
            if stage.parent is None and index not in cancelled and index not in self._called:
                bare = sum(done.hi - done.lo for done in stage.results.all() if done.result is None)
                used = self._used[index].count if index in self._used else 0
                unused += max(0, stage.results.count + len(stage.failures) - bare - used)
        return unused

    # ---- arguments ----

    def needed(self) -> list[Stored]:
        """Return the parts of blobs with the arguments of recorded calls, joining adjacent ones."""
        found: list[Stored] = []
        for record in self._stages.values():
            for piece in pieces(record) if not record.ordered else ():
                where = piece.arguments
                if piece.count == 1 or not isinstance(where, Stored):
                    continue
                last = found[-1] if found else None
                if (
                    last is not None
                    and last.blob == where.blob
                    and last.offset + last.size == where.offset
                ):
                    found[-1] = msgspec.structs.replace(last, size=last.size + where.size)
                else:
                    found.append(where)
        return found

    def supply(self, stored: Stored, data: bytes) -> None:
        """Store the bytes of a part that `needed` has listed. Call this before any stage opens."""
        self._arguments.supply(stored, data)

    # ---- matching ----

    def _match(self, stage: int, first: int, keys: list[Keys]) -> Iterator[tuple[int, Entry]]:
        """Match a series of calls with the record. `keys` has their keys, and `first` is the task
        number of the first call.

        A key is a hash of a call's arguments. This yields each matched task with its recorded
        entry. Consecutive tasks that share one recorded result are yielded as a single entry.
        """
        here = {call[1].lo: call for call in self._calls_in(stage, first, first + len(keys))}
        run: tuple[int, Entry] | None = None
        for task, own in enumerate(keys, first):
            known, entry = here.get(task, ((), None))
            if entry is None or set(own).isdisjoint(known) or self._is_used(entry):
                entry = self._elsewhere(stage, own)
                if entry is None:
                    continue
            self._mark_used(entry)
            if (
                run is not None
                and run[0] + run[1].hi - run[1].lo == task
                and run[1].is_followed_by(entry)
            ):
                run = (run[0], run[1]._replace(hi=entry.hi))
                continue
            if run is not None:
                yield run
            run = (task, entry)
        if run is not None:
            yield run

    def _calls_in(self, stage: int, lo: int, hi: int) -> Iterator[tuple[Keys, Entry]]:
        """Yield the keys and the entry of each recorded call in [lo, hi)."""
        for piece in pieces(self._stages[stage], lo, hi) if stage in self._stages else ():
            if (keys := self._arguments.keys(piece)) is not None:
                for entry in entries(self._stages[stage], max(lo, piece.lo), min(hi, piece.hi)):
                    for task in range(entry.lo, entry.hi):
                        yield keys[task - piece.first], entry.part(task, task + 1)

    def _elsewhere(self, stage: int, keys: Keys) -> Entry | None:
        """Return an unused recorded call with these keys from any position, or None.

        In a job with actors, equal calls are not interchangeable. Each has made its own calls to
        the actors, which are recorded by its position.
        """
        if self._has_actors:
            return None
        function, _, parent = self._kinds[stage]
        pool = self._pools.get((function, parent))
        if pool is None:
            pool = self._pools[function, parent] = Pool(self._calls(function, parent))
        call = pool.take(keys, self._is_call_used)
        return (
            None if call is None else entries(self._stages[call.stage], call.task, call.task + 1)[0]
        )

    def _calls(self, function: bytes, parent: Parent) -> Iterator[tuple[Keys, Call]]:
        """Yield every recorded call of this function and parent, together with its keys."""
        for index in self._siblings.get((function, False, parent), ()):
            for keys, entry in self._calls_in(index, 0, limits.TASKS_MAX):
                yield keys, Call(entry.turn, index, entry.lo)

    def _is_call_used(self, call: Call) -> bool:
        return call.turn in self._used_turns or (
            call.stage in self._used and call.task in self._used[call.stage]
        )

    def _is_used(self, entry: Entry) -> bool:
        """Return True if the result of any task in the entry has been handed out."""
        if entry.turn >= 0 and self._used_turns.touches(
            entry.turn, entry.turn + entry.hi - entry.lo
        ):
            return True
        return entry.stage in self._used and self._used[entry.stage].touches(entry.lo, entry.hi)

    def _mark_used(self, entry: Entry) -> None:
        """Mark the entry as used."""
        self._used.setdefault(entry.stage, RangeSet()).add(entry.lo, entry.hi)
        if entry.turn >= 0:
            self._used_turns.add(entry.turn, entry.turn + entry.hi - entry.lo)

    def _take(self, stage: int, matched: Iterable[tuple[int, Entry]]) -> list[Reuse]:
        """Mark the matched entries as used, and return their results and failures.

        Entries whose results are lost or were not stored are left out.
        """
        reuse: list[Reuse] = []
        for lo, entry in matched:
            hi = lo + entry.hi - entry.lo
            self._mark_used(entry)
            if entry.turn >= 0:
                self.order.place(stage, lo, hi, entry.turn)
            if isinstance(entry.what, TaskFailed):
                failed_again = msgspec.structs.replace(entry.what, stage=stage, index=lo)
                reuse.append(Reuse(lo, hi, entry.what, entry.lo, failed_again))
            elif entry.what is not None and entry.what[1] is not None:
                stored = self._blobs.get(entry.stage, {})
                blobs = tuple(
                    (task - entry.lo, tuple(stored[task]))
                    for task in among(stored, entry.lo, entry.hi)
                )
                result = RangeDone(entry.stage, entry.lo, entry.hi, *entry.what, entry.turn, blobs)
                again = msgspec.structs.replace(
                    result, stage=stage, lo=lo, hi=hi, first=result.first + lo - entry.lo
                )
                reuse.append(Reuse(lo, hi, result, entry.lo, again))
        return reuse

    def _drop_turns(self, record: StageRecord, lo: int, hi: int) -> None:
        """Stop the delivery from waiting for the unused recorded results of tasks [lo, hi)."""
        for entry in entries(record, lo, hi):
            if entry.turn >= 0:
                self.order.strike_turns(
                    self._used_turns.gaps(entry.turn, entry.turn + entry.hi - entry.lo)
                )


def _unmatched(record: StageRecord, lo: int, hi: int, reuse: list[Reuse]) -> Iterator[Piece]:
    """Yield the recorded segments in [lo, hi) that are worth comparing by value.

    Such a segment still has its arguments, and has results or failures that `reuse` does not cover.
    """
    open_ = RangeSet(((lo, hi),))
    for one in reuse:
        open_.remove(one.lo, one.hi)
    for piece in pieces(record, lo, hi):
        left = (
            open_.intersect(max(lo, piece.lo), min(hi, piece.hi))
            if piece.arguments is not None
            else ()
        )
        whats = [entry.what for a, b in left for entry in entries(record, a, b)]
        if any(
            isinstance(what, TaskFailed) or (what is not None and what[1] is not None)
            for what in whats
        ):
            yield piece
