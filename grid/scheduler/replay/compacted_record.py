"""Indexes a job's compacted history, so that a replay finds any stage with little memory.

In a replay, a new leader runs the job's script again, and answers its calls with the results that
earlier leaders have recorded. In a long job, most of that record has been *compacted*: moved from
memory into blobs called *volumes*. A volume consists of *fragments*, which each hold the arguments
and results of consecutive tasks of one stage. The part that is still in memory is called `live`.

A script usually repeats its calls in order, but it need not: it may skip stages, make them from
several threads, or diverge. The fragments are therefore copied into a temporary SQLite database,
which serves one replay. The database is filled in a thread. Afterwards each lookup is a read of a
few pages, and happens on the peer's thread.

For example, the replayed script calls `grid.map(f, rows)`. `take` pairs that new stage with the
earliest recorded stage of `f` that began with the same arguments. `view` then assembles a few of
its tasks at a time from their fragments, so that the replay can compare and answer them.

The database has three tables:

- `fragments` has each fragment, without the tasks that were recorded again later.
- `turns` has the ranges of *turns* that compacted results have. A turn is a result's place in the
  order in which the script received unordered results (see `order.py`).
- `stages` has a row for each stage, whether live or compacted:

      kind      a hash of (function, ordered, parent task). Only stages of one kind are paired.
      first     the number of tasks and the digest of its first *segment* (batch of arguments)
      total     its number of tasks, or NULL if more could have been added
      usable    its number of stored results and failures, or 0 if a task has opened the stage
      is_free   true until `take` has paired it with a stage of the new run
      is_spent  true once none of its results may be used any more
"""

from __future__ import annotations

import errno
import functools
import heapq
import itertools
import sqlite3
import weakref
from collections import Counter
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, Final

from blake3 import blake3

from dht.core.bounded import BoundedTable
from grid.ipc.ranges import Range, RangeSet, StageRange
from grid.ipc.segment_hints import StageCuts
from grid.protocol import codec
from grid.protocol.job import Stored
from grid.replication.state.events import StageOpened
from grid.replication.state.history import Volume
from grid.replication.state.job_state import Dropped, JobState
from grid.replication.state.records import Names, StageRecord
from grid.scheduler.history.fragments import FRAGMENT_TASKS, Fragment, decoder, newest_first
from grid.scheduler.replay.entries import covered, first_segment
from grid.scheduler.replay.record import First, JobRecord, Kind, kept_count, stored_arguments
from grid.storage.copy_plan import BLOBS_MAX

VIEWS_MAX: Final = 16
"""The number of stages for which the latest result of `CompactedRecord.view` is cached."""
ROWS_AT_ONCE: Final = 256
"""The number of rows that a long query fetches at a time."""

_SCHEMA: Final = """
    PRAGMA journal_mode = OFF;
    PRAGMA synchronous = OFF;
    PRAGMA locking_mode = EXCLUSIVE;
    CREATE TABLE fragments (stage INTEGER, lo INTEGER, hi INTEGER, data BLOB);
    CREATE INDEX fragments_by_place ON fragments (stage, lo, hi);
    CREATE TABLE stages (
        stage INTEGER PRIMARY KEY, kind BLOB, first BLOB, total INTEGER, usable INTEGER,
        is_free INTEGER DEFAULT 1, is_spent INTEGER DEFAULT 0
    );
    CREATE INDEX free_by_first ON stages (kind, first, stage) WHERE is_free;
    CREATE INDEX free_by_kind ON stages (kind, stage) WHERE is_free;
    CREATE INDEX unspent_by_kind ON stages (kind, stage) WHERE NOT is_spent;
    CREATE TABLE turns (lo INTEGER, hi INTEGER, PRIMARY KEY (lo, hi)) WITHOUT ROWID;
    BEGIN;
"""
# Records are added newest first, so a stage keeps its newest `total` and first segment.
_ADD_STAGE: Final = """
    INSERT INTO stages (stage, kind, first, total, usable) VALUES (?, ?, ?, ?, ?)
    ON CONFLICT (stage) DO UPDATE
    SET first = coalesce(first, excluded.first), usable = usable + excluded.usable
"""


@functools.lru_cache(maxsize=256)
def _kind_key(kind: Kind) -> bytes:
    return blake3(codec.encode(kind)).digest(16)


def _first_key(first: First) -> bytes | None:
    return None if first is None else codec.encode(first)


class CompactedRecord(JobRecord):
    """The record of a job that has volumes. Any method may raise OSError."""

    has_volumes = True

    def __init__(self, job_state: JobState, path: Path) -> None:
        """Create the database at `path`. Call `add` for each volume next, newest first."""
        super().__init__(job_state)
        self.blobs: dict[bytes, Stored] = {}
        """The blobs with compacted arguments and results, as far as a leader can track them."""
        self._fragment_tasks_max = 0
        """The largest number of tasks in a fragment."""
        self._views = BoundedTable[int, tuple[int, int, StageRecord]](VIEWS_MAX)
        """The latest result of `view` for each stage, as (lo, hi, record)."""
        path.unlink(missing_ok=True)
        try:
            self._database = sqlite3.connect(path, isolation_level=None, check_same_thread=False)
            weakref.finalize(self, self._database.close)
            self._database.executescript(_SCHEMA)
        except sqlite3.Error as error:
            raise _unusable(error) from error
        finally:
            # The open file stays usable, and its space is freed however this process ends.
            path.unlink(missing_ok=True)
        for stage in self.live.values():
            self._add_stage(
                stage.opened, first_segment(stage), stage.total, self._usable_live(stage.index)
            )

    def _query(self, statement: str, *values: object) -> list[Any]:
        try:
            return self._database.execute(statement, values).fetchall()
        except sqlite3.Error as error:
            raise _unusable(error) from error

    def _scan(self, statement: str, *values: object) -> Iterator[Any]:
        """Yield the rows of a query that may have too many to hold in memory."""
        try:
            cursor = self._database.execute(statement, values)
            while rows := cursor.fetchmany(ROWS_AT_ONCE):
                yield from rows
        except sqlite3.Error as error:
            raise _unusable(error) from error

    # ---- filling ----

    def add(self, volume: Volume, data: bytes) -> None:
        """Index a volume that is older than all those so far. Raises ValueError if it's damaged."""
        # Also count the compacted tasks that each peer has completed, and those that have failed.
        tallies = Counter(dict(self.compacted_counts.tallies))
        failed = self.compacted_counts.failed
        for full_fragment in newest_first(volume, data):
            stage = full_fragment.opened.stage
            # The newest record of a task wins. Both the fragments that are already indexed and the
            # stages in the job's state (`live`) are newer than this fragment.
            superseded_tasks = RangeSet(
                self._overlapping("lo, hi", stage, full_fragment.lo, full_fragment.hi)
            )
            # `covered` returns the tasks for which a live stage has segments.
            superseded_tasks.update(covered(self.live[stage]) if stage in self.live else ())
            fragment = full_fragment.without(superseded_tasks)
            self._add_fragment(fragment)
            failed += len(fragment.failures)
            for done in fragment.results:
                tallies[done.peer] += done.hi - done.lo
        # Only the counts matter here. The -1 means that no first removed stage is recorded.
        self.compacted_counts = Dropped(-1, failed, tuple(tallies.items()))

    def _add_fragment(self, fragment: Fragment) -> None:
        """Insert a fragment into all three tables, and note the blobs that it refers to."""
        opened = fragment.opened
        segments = fragment.segments
        results = fragment.results
        row = opened.stage, fragment.lo, fragment.hi, codec.encode(fragment)
        self._query("INSERT INTO fragments VALUES (?, ?, ?, ?)", *row)
        self._fragment_tasks_max = max(self._fragment_tasks_max, fragment.hi - fragment.lo)
        usable = kept_count(results) + len(fragment.failures) if opened.parent is None else 0
        self.usable_total += usable
        # The fragment tells the stage's `first` only if it has the whole segment from task 0 on. It
        # may have only the part [lo, hi) of a segment that had `count` tasks.
        first = None
        if segments and (segments[0].lo, segments[0].hi) == (0, segments[0].count):
            first = segments[0].count, segments[0].digest
        self._add_stage(opened, first, fragment.total, usable)
        for location in (
            *(piece.arguments for piece in segments),
            *(done.result for done in results),
        ):
            if isinstance(location, Stored) and len(self.blobs) < BLOBS_MAX:
                self.blobs[location.blob] = location
        # Only unordered stages have turns. They include those of `grid.submit`, whose calls are
        # matched one by one, so the replay also needs their arguments.
        if not opened.ordered:
            self.arguments += stored_arguments(segments)
            turns = [(done.turn, done.turn + done.hi - done.lo) for done in results]
            turns += [(failure.turn, failure.turn + 1) for failure in fragment.failures]
            # A negative turn means that none was recorded.
            for lo, hi in RangeSet((turn, end) for turn, end in turns if turn >= 0):
                self._query("INSERT OR IGNORE INTO turns VALUES (?, ?)", lo, hi)

    def _add_stage(self, opened: StageOpened, first: First, total: int | None, usable: int) -> None:
        """Insert a stage's row, or add an older part of the stage to its existing row."""
        # The base class also indexes the stage's function, for scripts that write other files.
        self._read_key(opened)
        kind = _kind_key((opened.function, opened.ordered, opened.parent))
        self._query(_ADD_STAGE, opened.stage, kind, _first_key(first), total, usable)

    # ---- reading ----

    def _overlapping(self, columns: str, stage: int, lo: int, hi: int) -> list[Any]:
        """Return these SQL columns of the stage's fragments that overlap the tasks [lo, hi)."""
        # The lower limit on `lo` follows from the others, but it lets SQLite use the index.
        where = "stage = ? AND lo >= ? AND lo < ? AND hi > ?"
        return self._query(
            f"SELECT {columns} FROM fragments WHERE {where}",
            stage,
            lo - self._fragment_tasks_max,
            hi,
            lo,
        )

    def fragments(self, stage: int, lo: int, hi: int) -> list[Fragment]:
        """Return the stage's fragments that overlap the tasks [lo, hi)."""
        return [decoder.decode(data) for (data,) in self._overlapping("data", stage, lo, hi)]

    def take(self, kind: Kind, first: First) -> int | None:
        """Mark a free stage of this kind as paired, and return its index, or None if there is none.

        The earliest stage that starts with `first` is preferred, and otherwise the earliest of all
        is taken. If `first` is None, the new stage is empty, and only an empty one will do.
        """
        query = "SELECT stage FROM stages WHERE is_free AND kind = ? {} ORDER BY stage LIMIT 1"
        rows = self._query(query.format("AND first IS ?"), _kind_key(kind), _first_key(first))
        if not rows and first is not None:
            rows = self._query(query.format(""), _kind_key(kind))
        for (stage,) in rows:
            self._query("UPDATE stages SET is_free = 0 WHERE stage = ?", stage)
            return int(stage)
        return None

    def upcoming(self, kind: Kind, count: int) -> Iterator[Fragment]:
        """Yield the fragment of each of the next `count` free stages of this kind, in order.

        Stop at the first stage that is live, or that is not wholly in a single fragment.
        """
        query = "SELECT stage, total FROM stages WHERE is_free AND kind = ? ORDER BY stage LIMIT ?"
        for stage, total in self._query(query, _kind_key(kind), count):
            fragments = self.fragments(stage, 0, total or 0) if stage not in self.live else []
            if len(fragments) != 1 or (fragments[0].lo, fragments[0].hi) != (0, total):
                return
            yield fragments[0]

    def knows(self, stage: int) -> bool:
        """Return True if the stage is recorded."""
        return bool(self._query("SELECT 1 FROM stages WHERE stage = ?", stage))

    def view(self, stage: int, lo: int = 0, hi: int = 0) -> StageRecord | None:
        """Return a record of the stage that is complete for the tasks [lo, hi), or None if the
        stage is unknown. The record combines live and compacted tasks.
        """
        # With an empty range, the caller wants only facts about the whole stage, so any view does.
        if cached := self._views.get(stage):
            cached_lo, cached_hi, cached_record = cached
            if lo == hi or cached_lo <= lo < hi <= cached_hi:
                return cached_record
        totals = self._query("SELECT total FROM stages WHERE stage = ?", stage)
        if not totals:
            return None
        # The next request most likely concerns the following tasks.
        hi += FRAGMENT_TASKS
        fragments = self.fragments(stage, lo, hi)
        live = self.live.get(stage)
        # Start from the stage's record in memory if it has any of these tasks. Otherwise start from
        # an empty one, for which any fragment can supply the event that opened the stage. `Names`
        # numbers a record's blobs and peers. The view gets its own, so the job's doesn't grow.
        if live is not None and covered(live).touches(lo, hi):
            record = live.copy(Names())
        else:
            query = "SELECT data FROM fragments WHERE stage = ? LIMIT 1"
            any_part = live or (
                fragments[0] if fragments else decoder.decode(self._query(query, stage)[0][0])
            )
            record = StageRecord(Names(), any_part.opened)
            record.total = totals[0][0]
        for fragment in fragments:
            fragment.add_to(record)
        self._views[stage] = lo, hi, record
        return record

    def parts(self, kind: Kind) -> Iterator[StageRange]:
        """Yield (stage, lo, hi) for the recorded tasks of this kind's stages that aren't spent."""
        query = "SELECT stage FROM stages WHERE NOT is_spent AND kind = ? ORDER BY stage"
        for (stage,) in self._scan(query, _kind_key(kind)):
            tasks = RangeSet(self._scan("SELECT lo, hi FROM fragments WHERE stage = ?", stage))
            tasks.update(covered(self.live[stage]) if stage in self.live else ())
            yield from ((stage, lo, hi) for lo, hi in tasks)

    def usable(self, stage: int) -> int:
        """Return the number of stored results and failures of one of the script's own stages."""
        rows = self._query("SELECT usable FROM stages WHERE stage = ?", stage)
        return rows[0][0] if rows else 0

    def spend(self, stage: int) -> None:
        """Note that none of the stage's results may be used any more."""
        self._query("UPDATE stages SET is_spent = 1 WHERE stage = ?", stage)

    def is_spent(self, stage: int) -> bool:
        return bool(self._query("SELECT 1 FROM stages WHERE stage = ? AND is_spent", stage))

    def compacted_turns(self, lo: int = 0) -> Iterator[Range]:
        """Yield the ranges of turns in order, from the last one that starts at or before `lo`."""
        start = "SELECT coalesce(max(lo), 0) FROM turns WHERE lo <= ?"
        return self._scan(f"SELECT lo, hi FROM turns WHERE lo >= ({start}) ORDER BY lo", lo)

    def cuts(self) -> Iterator[StageCuts]:
        """Yield the number of tasks in each segment, for each of the script's own `map` calls.

        The replayed script uses these numbers to batch its arguments as the earlier run did.
        """
        rows = self._scan("SELECT data FROM fragments ORDER BY stage, lo, hi")
        compacted = (
            (fragment.opened, fragment.segments)
            for fragment in (decoder.decode(row[0]) for row in rows)
        )
        live = ((stage.opened, list(stage.segments.all())) for stage in self.live.values())
        # Both sources yield (opening event, segments) in the order of the stages.
        merged: Iterable[Any] = heapq.merge(compacted, live, key=lambda pair: pair[0].stage)
        for _, group in itertools.groupby(merged, lambda pair: pair[0].stage):
            opened, segments = next(group)
            # Leave out the stages that tasks have opened, and those of `grid.submit`.
            if opened.parent is None and not opened.submitted:
                rest = (piece for _, later_segments in group for piece in later_segments)
                segment_ranges = sorted(
                    (piece.lo, piece.hi) for piece in itertools.chain(segments, rest)
                )
                if segment_ranges:
                    yield StageCuts(
                        opened.name, opened.ordered, tuple(b - a for a, b in segment_ranges)
                    )


def _unusable(error: sqlite3.Error) -> OSError:
    code = errno.ENOSPC if error.sqlite_errorcode == sqlite3.SQLITE_FULL else errno.EIO
    why = (
        f"the index of the job's history can't be used: {error}. "
        "Run `grid doctor` on the machine that leads the job to check its disk"
    )
    return OSError(code, why)
