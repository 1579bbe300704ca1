"""Reads what a job's log says about a range of tasks, for a script that is being run again.

After a change of leader, the script starts again, and gets the recorded outcomes of the tasks that
have already run. `matching.py` needs these as one list in the order of the tasks. The log's
`StageRecord` spreads them over several tables, which the functions here merge. They do no I/O.

    segments        the arguments. A *segment* is the pickled arguments of consecutive tasks.
    declared        the numbers of the tasks that have a segment
    results         the tasks that have succeeded
    failures        the error of each failed task. `failed` has the same tasks as ranges.
    lost            the tasks that have succeeded, but all copies of whose results are gone
    left_segments   the remains of replaced segments
    left_results    the results of the tasks in those remains

Remains come from an earlier rerun that divided its tasks differently. Suppose that a segment held
tasks [0, 100), and that the rerun sent one for [0, 40) before its leader died. The new segment
replaces the old one, whose tasks [40, 100) move to the `left_` tables. They can still be reused.

A script may take results as they finish. A rerun must deliver them in the same order, so the log
has each result's position in that order, which is called its *turn*.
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
    is lost. `result` is the pickled values of consecutive tasks, or says where they are stored. The
    first of these values belongs to the task `first`, which may lie before `lo`. `peer` ran them.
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
        # The turns must continue too, unless neither entry has any.
        return other.turn == (self.turn if self.turn < 0 else self.turn + self.hi - self.lo)


def first_segment(record: StageRecord) -> tuple[int, bytes] | None:
    """Return the number of tasks and the hash of the stage's first segment, or None."""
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
    """Return the entries for [lo, hi) in order of task, including those of replaced segments."""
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
    # Each table is in order already, so sorting is needed only if several have contributed.
    if record.lost is not None or record.failed or record.left_results is not None:
        outcomes.sort(key=lambda entry: entry.lo)
    return outcomes
