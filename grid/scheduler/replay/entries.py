"""Reads what a job's log says about a range of tasks, for a script that is being run again.

The log has a record for each stage. The record keeps results, failures and lost results in separate
tables. A result is lost if all its copies are gone. An earlier rerun of the script may also have
replaced part of a segment (the pickled arguments of consecutive tasks). The rest of the old segment
is then in further tables, whose names begin with `left_`. The functions here merge all these tables
into one view for `matching.py`. They do no I/O.
"""

from __future__ import annotations

from typing import NamedTuple

from grid.ipc.ranges import Range, RangeSet
from grid.protocol import limits
from grid.replication.state.events import TaskFailed, Where
from grid.replication.state.records import Done, Piece, StageRecord


class Entry(NamedTuple):
    """The recorded outcome of tasks [lo, hi) of a stage."""

    stage: int
    lo: int
    hi: int
    turn: int
    """The position of task `lo` in the delivery order of results, or -1 if it has none."""
    what: tuple[int, Where, bytes, int] | TaskFailed | None
    """The outcome: a result as (first, result, peer, elapsed_us), a failure, or None if the result
    is lost. `result` can hold the values of several tasks, and `first` is the number of the first
    of those tasks.
    """

    @property
    def turns(self) -> Range:
        """The positions of the tasks in the delivery order, if `turn` is not -1."""
        return self.turn, self.turn + self.hi - self.lo

    def part(self, lo: int, hi: int) -> Entry:
        """Return the entry for the subrange [lo, hi)."""
        return Entry(
            self.stage, lo, hi, self.turn if self.turn < 0 else self.turn + lo - self.lo, self.what
        )

    def is_followed_by(self, other: Entry) -> bool:
        """Return True if `other` directly continues this entry within the same result."""
        if (
            (self.stage, self.hi) != (other.stage, other.lo)
            or isinstance(self.what, TaskFailed)
            or self.what != other.what
        ):
            return False
        return other.turn == (self.turn if self.turn < 0 else self.turn + self.hi - self.lo)


def first_segment(record: StageRecord) -> tuple[int, bytes] | None:
    """Return the number of tasks and the digest of the stage's first segment, or None."""
    piece = record.segments.starting(0)
    return None if piece is None else (piece.count, piece.digest)


def covered(record: StageRecord) -> RangeSet:
    """Return the tasks that have a segment, including the remains of replaced segments."""
    tasks = record.declared.copy()
    tasks.update((row.lo, row.hi) for row in record.left_segments or ())
    return tasks


def known_count(record: StageRecord) -> int:
    """Return the number of tasks that have an entry, including those whose results are lost."""
    tables = (record.results, record.left_results, record.lost)
    return sum(table.count for table in tables if table is not None) + len(record.failures)


def pieces(record: StageRecord, lo: int = 0, hi: int = limits.TASKS_MAX) -> list[Piece]:
    """Return the segments that overlap [lo, hi), including the remains of replaced segments."""
    segments = [*record.segments.of(lo, hi)]
    if record.left_segments is not None:
        segments += record.left_segments.of(lo, hi)
    return segments


def entries(record: StageRecord, lo: int = 0, hi: int = limits.TASKS_MAX) -> list[Entry]:
    """Return the entries for [lo, hi), including those of replaced segments."""
    results: list[Done] = record.results.of(lo, hi)
    if record.left_results is not None:
        results += record.left_results.of(lo, hi)
    stage = record.index
    outcomes = [
        Entry(stage, row_lo, row_hi, turn, (first, result, peer, elapsed_us))
        for row_lo, row_hi, first, result, peer, elapsed_us, turn in results
    ]
    if record.lost is not None:
        outcomes += [
            Entry(stage, done.lo, done.hi, done.turn, None) for done in record.lost.of(lo, hi)
        ]
    for failed_lo, failed_hi in record.failed.intersect(lo, hi) if record.failed else ():
        events = map(record.failures.__getitem__, range(failed_lo, failed_hi))
        outcomes += [
            Entry(stage, event.index, event.index + 1, event.turn, event) for event in events
        ]
    if record.lost is not None or record.failed or record.left_results is not None:
        outcomes.sort(key=lambda entry: entry.lo)
    return outcomes
