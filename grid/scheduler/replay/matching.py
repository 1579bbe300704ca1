"""Which recorded results belong to the calls that a restarted script makes.

Rules:
- a stage continues a recorded stage with the same function, parent and ordering; each recorded
  stage is continued once;
- a segment that was recorded with the same place, size and digest takes its recorded results;
- in other segments, submitted calls are matched one by one (`items.py`): first with what was
  recorded under the same number, then with any recorded call of that function and parent, lowest
  turn first;
- each recorded result is used once: if n equal calls were recorded, n calls get a result;
- other items are matched by their place alone. Where their bytes differ, the driver compares them
  (`Differing`, `compared`).

The record is a copy, because the job's state goes on changing. No I/O: `needed` names the arguments
that lie in blobs, `supply` takes them.
"""

from __future__ import annotations

import itertools
from collections.abc import Container, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, NamedTuple, TypeAlias

import msgspec

from grid.ipc.segment_format import CALL
from grid.protocol.job import Stored
from grid.protocol.ranges import Range, RangeSet
from grid.protocol.signed import StageOptions
from grid.replication.state.events import RangeDone, TaskFailed, Where
from grid.replication.state.job_state import JobState
from grid.replication.state.records import Piece, StageRecord, among
from grid.scheduler.replay.calls import Arguments, Call, Pool
from grid.scheduler.replay.entries import Entry, entries, first_segment, known_count, pieces
from grid.scheduler.replay.items import Keys, kind_of
from grid.scheduler.replay.order import Order

Parent: TypeAlias = tuple[int, int] | None
Kind: TypeAlias = tuple[bytes, bool, Parent]
"""A stage's function, whether it is ordered, and its parent."""


class Reuse(NamedTuple):
    """Tasks [lo, hi) have the recorded results of the tasks from `source_first` on in stage
    `result.stage`.

    event: records them under their present numbers, unless the segment was recorded as it is now.
    """

    lo: int
    hi: int
    result: RangeDone | TaskFailed
    source_first: int
    event: RangeDone | TaskFailed


@dataclass(frozen=True, slots=True)
class Verdict:
    """What the record says of a segment.

    same: it was recorded as it is now, so it needs no event. cancelled: its tasks that the driver
    had cancelled.
    """

    same: bool
    reuse: list[Reuse] = field(default_factory=list)
    compare: Where = None
    cancelled: list[Range] = field(default_factory=list)


class RecordMatcher:
    """The record of earlier epochs, as one epoch uses it up."""

    def __init__(self, job_state: JobState) -> None:
        self._stages = {index: stage.copy() for index, stage in sorted(job_state.stages.items())}
        self._kinds: dict[int, Kind] = {}
        self._free: dict[Kind, list[int]] = {}
        self._arguments = Arguments()
        self._pools: dict[tuple[bytes, Parent], Pool] = {}
        self._used: dict[int, RangeSet] = {}
        self._used_turns = RangeSet()
        self._strayed: dict[int, RangeSet] = {}
        self._siblings: dict[Kind, list[int]] = {}
        self._called: set[int] = set()
        self._passed: dict[tuple[bytes, Parent], int] = {}
        self._blobs: dict[int, dict[int, list[Stored]]] = {}
        """What tasks and the calls that they made have stored, by stage and task."""
        for index, stage in reversed(self._stages.items()):  # a task's own stages follow its stage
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

    def _lost(self, stage: StageRecord, turns: RangeSet) -> list[Range]:
        """Return the turns of lost results. Forget those that were recorded elsewhere since."""
        assert stage.lost is not None
        found: list[Range] = []
        for lost in list(stage.lost.all()):
            end = lost.turn + lost.hi - lost.lo
            found += turns.gaps(lost.turn, end)
            for a, b in turns.intersect(lost.turn, end):
                lo, hi = lost.lo + a - lost.turn, lost.lo + b - lost.turn
                stage.lost.cut(lo, hi)
                self._strayed.setdefault(stage.index, RangeSet()).add(lo, hi)
        return found

    # ---- stages ----

    def open(
        self,
        function: bytes,
        name: str,
        ordered: bool,
        parent: Parent,
        options: StageOptions,
        first: tuple[int, bytes] | None,
    ) -> int | None:
        """Return the index of the recorded stage that this one continues, or None if it is new:
        then call `opened`.

        That is the stage whose first segment is `first` (count, digest), else the lowest. An empty
        stage (`first` is None) continues only an empty one.
        """
        free = self._free.get((function, ordered, parent), [])
        for index in free:
            if first_segment(self._stages[index]) == first:
                free.remove(index)
                return index
        return free.pop(0) if free and first is not None else None

    def opened(self, stage: int, function: bytes, ordered: bool, parent: Parent) -> None:
        """A stage that is not in the record has this index."""
        self._kinds[stage] = (function, ordered, parent)

    # ---- segments ----

    def is_alike(self, stage: int, first: int, count: int, digest: bytes) -> bool:
        """Return whether this very segment was recorded at this place."""
        record = self._stages.get(stage)
        piece = record.segments.starting(first) if record is not None else None
        return piece is not None and (piece.count, piece.digest) == (count, digest)

    def segment(
        self, stage: int, first: int, count: int, digest: bytes, data: bytes | None
    ) -> Verdict:
        """Tasks [first, first + count) are declared. Return what is recorded of them; tasks not in
        `reuse` must run.

        data: the segment's bytes, if they are at hand. Without them, only a single item can match a
        call elsewhere.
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
        if not is_call and (unmatched or data):  # a call may yet be made elsewhere
            self._strike(record, first, end)
        return Verdict(False, reuse)

    def _is_call(self, stage: int, count: int, data: bytes | None) -> bool:
        """Return whether the segment holds submitted calls, which may match elsewhere."""
        return (
            stage in self._kinds
            and not self._kinds[stage][1]
            and (kind_of(data) == CALL if data else count == 1)
        )

    def _looks_elsewhere(self, stage: int, lo: int, hi: int) -> bool:
        """Return whether tasks lack a result of their own that an equal call elsewhere may have."""
        record = self._stages[stage]
        known = entries(record, lo, hi)
        if any(map(self._is_used, known)) or (
            stage in self._strayed and self._strayed[stage].touches(lo, hi)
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
        """The driver has compared a segment: return the results of the tasks in `equal`, whose
        arguments are unchanged.

        Nobody waits for the other tasks' turns any more; `order.ready()` returns what may be
        delivered now.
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
        self._strike(record, first, first + count)
        return reuse

    def unused(self, cancelled: Container[int]) -> int:
        """Return how many recorded results of the driver's own calls were not used, though they
        could have been.

        Cancelled stages don't count: how far a script gets before it cancels is a matter of time.
        Submitted calls don't either: a leader that died during its replay may have recorded the
        same call in two places.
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
        """Return the arguments of calls that lie in blobs."""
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
        """Take arguments that `needed` has named, before anything is declared."""
        self._arguments.supply(stored, data)

    # ---- matching ----

    def _match(self, stage: int, first: int, keys: list[Keys]) -> Iterator[tuple[int, Entry]]:
        """Yield tasks with the records of equal ones, neighbours in one result together."""
        here = self._here(stage, first, first + len(keys))
        run: tuple[int, Entry] | None = None
        for task, own in enumerate(keys, first):
            known, entry = here.get(task, ((), None))
            if entry is None or set(own).isdisjoint(known) or self._is_used(entry):
                entry = self._elsewhere(stage, own)
                if entry is None:
                    continue
            self._note(entry)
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

    def _here(self, stage: int, lo: int, hi: int) -> dict[int, tuple[Keys, Entry]]:
        """Return what is recorded of the calls with these numbers, by number."""
        found: dict[int, tuple[Keys, Entry]] = {}
        record = self._stages.get(stage)
        for piece in pieces(record, lo, hi) if record is not None else ():
            keys = self._arguments.keys(piece)
            if keys is not None:
                for entry in entries(self._stages[stage], max(lo, piece.lo), min(hi, piece.hi)):
                    for task in range(entry.lo, entry.hi):
                        found[task] = (keys[task - piece.first], entry.part(task, task + 1))
        return found

    def _elsewhere(self, stage: int, keys: Keys) -> Entry | None:
        function, _, parent = self._kinds[stage]
        pool = self._pools.get((function, parent))
        if pool is None:
            pool = self._pools[function, parent] = Pool(self._calls(function, parent))
        call = pool.take(keys, self._is_call_used)
        return (
            None if call is None else entries(self._stages[call.stage], call.task, call.task + 1)[0]
        )

    def _calls(self, function: bytes, parent: Parent) -> Iterator[tuple[Keys, Call]]:
        for index in self._siblings.get((function, False, parent), ()):
            record = self._stages[index]
            for piece in pieces(record):
                keys = self._arguments.keys(piece)
                if keys is not None:
                    for entry in entries(record, piece.lo, piece.hi):
                        for task in range(entry.lo, entry.hi):
                            turn = entry.turn if entry.turn < 0 else entry.turn + task - entry.lo
                            yield keys[task - piece.first], Call(turn, index, task)

    def _is_call_used(self, call: Call) -> bool:
        return call.turn in self._used_turns or (
            call.stage in self._used and call.task in self._used[call.stage]
        )

    def _is_used(self, entry: Entry) -> bool:
        """Return whether any of it was used."""
        if entry.turn >= 0 and self._used_turns.touches(
            entry.turn, entry.turn + entry.hi - entry.lo
        ):
            return True
        return entry.stage in self._used and self._used[entry.stage].touches(entry.lo, entry.hi)

    def _note(self, entry: Entry) -> None:
        """It is used from now on."""
        self._used.setdefault(entry.stage, RangeSet()).add(entry.lo, entry.hi)
        if entry.turn >= 0:
            self._used_turns.add(entry.turn, entry.turn + entry.hi - entry.lo)

    def _take(self, stage: int, matched: Iterable[tuple[int, Entry]]) -> list[Reuse]:
        """Use up matched entries. Return the results that they have."""
        reuse: list[Reuse] = []
        for lo, entry in matched:
            hi = lo + entry.hi - entry.lo
            self._note(entry)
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

    def _strike(self, record: StageRecord, lo: int, hi: int) -> None:
        """Nobody waits any more for what is recorded of these tasks and was not used."""
        for entry in entries(record, lo, hi):
            if entry.turn >= 0:
                self.order.strike_turns(
                    self._used_turns.gaps(entry.turn, entry.turn + entry.hi - entry.lo)
                )


def _unmatched(record: StageRecord, lo: int, hi: int, reuse: list[Reuse]) -> Iterator[Piece]:
    """Yield recorded segments with arguments and with results among [lo, hi) that nothing
    matched."""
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
