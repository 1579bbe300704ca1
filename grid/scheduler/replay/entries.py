"""What a stage's record says of a range of tasks, from all of its tables. No I/O."""

from __future__ import annotations

from typing import NamedTuple

from grid.protocol import limits
from grid.replication.state.events import TaskFailed, Where
from grid.replication.state.records import Done, Piece, StageRecord


class Entry(NamedTuple):
    """Recorded tasks [lo, hi) of a stage.

    turn: of task `lo`, -1 if it has none. what: (first, result, peer, elapsed_us), a failure, or
    None if no copy is left.
    """

    stage: int
    lo: int
    hi: int
    turn: int
    what: tuple[int, Where, bytes, int] | TaskFailed | None

    def part(self, lo: int, hi: int) -> Entry:
        return Entry(
            self.stage, lo, hi, self.turn if self.turn < 0 else self.turn + lo - self.lo, self.what
        )

    def is_followed_by(self, other: Entry) -> bool:
        """Return whether the two are neighbours in one result."""
        if (
            (self.stage, self.hi) != (other.stage, other.lo)
            or isinstance(self.what, TaskFailed)
            or self.what != other.what
        ):
            return False
        return other.turn == (self.turn if self.turn < 0 else self.turn + self.hi - self.lo)


def first_segment(record: StageRecord) -> tuple[int, bytes] | None:
    piece = record.segments.starting(0)
    return None if piece is None else (piece.count, piece.digest)


def known_count(record: StageRecord) -> int:
    """Return how many tasks have a record, even if it only says that their results are lost."""
    tables = (record.results, record.left_results, record.lost)
    return sum(table.count for table in tables if table is not None) + len(record.failures)


def pieces(record: StageRecord, lo: int = 0, hi: int = limits.TASKS_MAX) -> list[Piece]:
    """Return the segments that hold any of [lo, hi), with what is left of voided ones."""
    return [
        *record.segments.of(lo, hi),
        *(record.left_segments.of(lo, hi) if record.left_segments is not None else ()),
    ]


def entries(record: StageRecord, lo: int = 0, hi: int = limits.TASKS_MAX) -> list[Entry]:
    """Return what is recorded of [lo, hi), also of voided segments, in order of the tasks."""
    dones: list[Done] = record.results.of(lo, hi)
    if record.left_results is not None:
        dones += record.left_results.of(lo, hi)
    stage = record.index
    found = [
        Entry(stage, a, b, turn, (first, result, peer, us))
        for a, b, first, result, peer, us, turn in dones
    ]
    if record.lost is not None:
        found += [
            Entry(stage, done.lo, done.hi, done.turn, None) for done in record.lost.of(lo, hi)
        ]
    for a, b in record.failed.intersect(lo, hi) if record.failed else ():
        events = map(record.failures.__getitem__, range(a, b))
        found += [Entry(stage, event.index, event.index + 1, event.turn, event) for event in events]
    if record.lost is not None or record.failed or record.left_results is not None:
        found.sort(key=lambda entry: entry.lo)
    return found
