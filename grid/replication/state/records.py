"""The state of one stage of a job, as recorded in the job's replicated log.

A stage's `StageRecord` says which tasks exist, and which are done, failed or cancelled.
`job_state.py` updates the records, and the scheduler reads them. This module does no I/O.

A stage can have millions of tasks, so it is stored as ranges of task numbers in tables of integers.
`Segments` holds the arguments. One segment contains the pickled arguments of consecutive tasks.
`Results` holds the results. A row covers the tasks [lo, hi). Small data is stored in the row, as
its *payload*, and large data lives in blobs. The type `Where` stands for either.

The tables refer to blobs and peers by small numbers, which the job's `Names` assigns. `Piece` and
`Done` are the decoded forms of the two tables' rows.

After a change of leader, the job's script runs again, which is called a replay. The replayed script
may use the same task numbers for different tasks, or group the tasks into different segments. An
old segment becomes invalid as a whole when a new segment overlaps it. The old segment's tasks
outside the overlap move to `left_segments` and `left_results`. The replay can still reuse their
results from there, until new segments cover those task numbers too. For example, if a new segment
with the tasks [0, 60) replaces one with [0, 100), then the tasks [60, 100) move.

In an unordered stage, the script receives results as they finish. A result's *turn* is its position
in that order of delivery, and is recorded so that a replay delivers the results in the same order.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple, Self

import msgspec

from grid.ipc.ranges import RangeSet
from grid.protocol.job import Stored
from grid.replication.state.events import DIGEST_BYTES, StageOpened, TaskFailed, Where
from grid.replication.state.range_table import RangeTable, Row

NO_TURN: Final = -(1 << 62)
"""The value in the last column of `Results` for tasks that have no turn (see `Done.turn`)."""
NOWHERE: Final = -1
"""The value in a blob column if the data is in the row's payload, or is not kept at all."""
PEER: Final = 4
"""The index of the column of `Results` that holds the peer's number."""
NUMBER_MAX: Final = 1 << 62
"""The largest number in a column. It leaves room to add and subtract within 64 bits."""


_HALVES: Final = struct.Struct(">qq")
"""Splits a segment's digest (its hash) into two integers, because columns hold only those."""
assert _HALVES.size == DIGEST_BYTES, f"{DIGEST_BYTES} bytes of digest do not fill two columns"


class Done(NamedTuple):
    """The tasks [lo, hi), which `peer` has completed."""

    lo: int
    hi: int
    first: int
    """The task that produced the first value in `result`, which holds a batch of values. It is less
    than `lo` if this row covers only a later part of the batch.
    """
    result: Where
    """The pickled batch: its bytes, its place in a blob (`Stored`), or None if it is not kept."""
    peer: bytes
    elapsed_us: int
    turn: int
    """The turn of task `lo`, or -1 if the task has no turn."""


class Piece(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The tasks [lo, hi) of a segment that originally held the tasks [first, first + count).

    The two ranges differ if only a part of the segment is left, as in `StageRecord.left_segments`.
    `size`, `digest` and `arguments` describe the whole segment.
    """

    lo: int
    hi: int
    first: int
    count: int
    size: int
    digest: bytes
    arguments: Where


NamedBlob = tuple[bytes, int, tuple[bytes, ...]]
"""A blob's hash, its size, and the peers that had it."""


class Names:
    """The numbers by which the tables of one job refer to blobs and peers.

    A blob is listed with its size and the peers that held it. Copies of a `StageRecord` can share
    this object, because existing numbers never change. To get rid of unused entries, a job's state
    copies its stages to a new object.
    """

    __slots__ = ("_blob_numbers", "_peer_numbers", "blobs", "peers")

    def __init__(self) -> None:
        self.blobs: list[NamedBlob] = []
        self.peers: list[bytes] = []
        self._blob_numbers: dict[NamedBlob, int] = {}
        self._peer_numbers: dict[bytes, int] = {}

    def blob(self, stored: Stored) -> int:
        """Return the number of a blob, assigning one if necessary."""
        key = (stored.blob, stored.blob_size, stored.peers)
        number = self._blob_numbers.get(key)
        if number is None:
            number = self._blob_numbers[key] = len(self.blobs)
            self.blobs.append(key)
        return number

    def peer(self, peer: bytes) -> int:
        """Return the number of a peer, assigning one if necessary."""
        number = self._peer_numbers.get(peer)
        if number is None:
            number = self._peer_numbers[peer] = len(self.peers)
            self.peers.append(peer)
        return number

    def index(self) -> None:
        """Rebuild the lookup tables after `blobs` or `peers` was changed directly."""
        self._blob_numbers = {key: number for number, key in enumerate(self.blobs)}
        self._peer_numbers = {key: number for number, key in enumerate(self.peers)}

    def where(self, blob: int, offset: int, size: int, payload: bytes | None) -> Where:
        """Convert a row's values to a location. This is the inverse of `place`."""
        if blob == NOWHERE:
            return payload
        name, blob_size, peers = self.blobs[blob]
        return Stored(name, blob_size, offset, size, peers)

    def place(self, where: Where) -> tuple[int, int, int, bytes | None]:
        """Return a location as a row's values: blob number, offset, size and inline payload."""
        if isinstance(where, Stored):
            return self.blob(where), where.offset, where.size, None
        return NOWHERE, 0, 0, where


class _NamedTable(RangeTable):
    """A table whose rows refer to blobs and peers by their numbers in `names`."""

    __slots__ = ("names",)
    BLOB: int
    """The index of the column that holds the blob's number."""

    def __init__(self, names: Names) -> None:
        super().__init__()
        self.names = names

    def copy(self, names: Names) -> Self:
        """Return a copy of this table whose rows refer to `names`."""
        copied = type(self)(names)
        if names is self.names:
            self.copy_to(copied)
        else:
            for row in self:
                copied._take(self, row)
        return copied

    def _take(self, source: Self, row: Row) -> None:
        """Copy a row from `source`, renumbering its blob and peer for this table's `names`."""
        raise NotImplementedError


class Results(_NamedTable):
    """The completed tasks of a stage.

    The columns are `first`, `blob`, `offset`, `size`, `peer`, `elapsed_us` and `turn - lo`. The
    turn is stored as a difference so that the value stays correct when a row is split. `blob`,
    `offset`, `size` and the row's payload together encode `Done.result` (see `Names.place`).
    """

    __slots__ = ()
    BLOB = 1

    def record(
        self, lo: int, hi: int, first: int, result: Where, peer: bytes, elapsed_us: int, turn: int
    ) -> None:
        """Add a range that overlaps no existing row. The arguments are the fields of `Done`."""
        names = self.names
        blob, offset, size, payload = names.place(result)
        self.put(
            lo,
            hi,
            (
                first,
                blob,
                offset,
                size,
                names.peer(peer),
                elapsed_us,
                NO_TURN if turn < 0 else turn - lo,
            ),
            payload,
        )

    def read(self, row: Row) -> Done:
        """Return a row of this table as a `Done`."""
        first, blob, offset, size, peer, elapsed_us, turn_offset = row.columns
        where = self.names.where(blob, offset, size, row.payload)
        turn = -1 if turn_offset == NO_TURN else turn_offset + row.lo
        return Done(row.lo, row.hi, first, where, self.names.peers[peer], elapsed_us, turn)

    def _take(self, source: Self, row: Row) -> None:
        self.record(*source.read(row))

    def all(self) -> Iterator[Done]:
        """Yield all completed ranges, in task order."""
        return map(self.read, self)

    def of(self, lo: int, hi: int) -> list[Done]:
        """Return the completed ranges that overlap [lo, hi), trimmed to that range."""
        return [self.read(row) for row in self.between(lo, hi)]


class Segments(_NamedTable):
    """The arguments of a stage's tasks.

    The columns are `first`, `count`, `size`, `blob`, `offset`, and the two halves of the digest.
    """

    __slots__ = ()
    BLOB = 3

    def record(
        self, lo: int, hi: int, first: int, count: int, size: int, digest: bytes, arguments: Where
    ) -> None:
        """Add a segment that overlaps no existing row. The arguments are the fields of `Piece`."""
        blob, offset, _, payload = (
            self.names.place(arguments) if arguments is not None else (NOWHERE, 0, 0, None)
        )
        high, low = _HALVES.unpack(digest)
        self.put(lo, hi, (first, count, size, blob, offset, high, low), payload)

    def read(self, row: Row) -> Piece:
        """Return a row of this table as a `Piece`."""
        first, count, size, blob, offset, high, low = row.columns
        return Piece(
            row.lo,
            row.hi,
            first,
            count,
            size,
            _HALVES.pack(high, low),
            self.names.where(blob, offset, size, row.payload),
        )

    def _take(self, source: Self, row: Row) -> None:
        self.record(*msgspec.structs.astuple(source.read(row)))

    def all(self) -> Iterator[Piece]:
        """Yield all segments, in task order."""
        return map(self.read, self)

    def of(self, lo: int, hi: int) -> list[Piece]:
        """Return the segments that overlap [lo, hi), without trimming them."""
        return [self.read(row) for row in self.overlapping(lo, hi)]

    def starting(self, first: int) -> Piece | None:
        """Return the segment that begins with task `first`, if it is still complete."""
        for piece in self.of(first, first + 1):
            if piece.first == piece.lo == first and piece.hi == first + piece.count:
                return piece
        return None


def among(tasks: Mapping[int, object], lo: int, hi: int) -> list[int]:
    """Return the keys of `tasks` that lie in [lo, hi).

    For speed, this iterates over the mapping or the range, whichever is smaller.
    """
    few, many = (range(lo, hi), tasks) if hi - lo < len(tasks) else (tasks, range(lo, hi))
    return [task for task in few if task in many]


class StageRecord:
    """The state of one stage.

    The done, failed and cancelled tasks are disjoint subsets of `declared`.
    """

    __slots__ = (
        "blobs",
        "cancelled",
        "cancelled_ranges",
        "declared",
        "failed",
        "failures",
        "function",
        "index",
        "left_results",
        "left_segments",
        "lost",
        "name",
        "opened",
        "ordered",
        "parent",
        "results",
        "segments",
        "total",
    )

    def __init__(self, names: Names, opened: StageOpened) -> None:
        self.opened = opened
        self.index = opened.stage
        self.function = opened.function
        self.name = opened.name
        self.ordered = opened.ordered
        self.parent = opened.parent
        """The task that opened the stage, or None if the script did."""
        self.total: int | None = None
        """The number of tasks, or None while more may be added."""
        self.cancelled = False
        """True if tasks that are added to the stage later are cancelled at once."""
        self.cancelled_ranges = RangeSet()
        """The tasks that are cancelled. There may be some even if `cancelled` is False."""
        self.declared = RangeSet()
        """The tasks that exist, which are exactly those that `segments` covers."""
        self.failed = RangeSet()
        self.failures: dict[int, TaskFailed] = {}
        self.segments = Segments(names)
        self.results = Results(names)
        self.blobs: dict[int, tuple[Stored, ...]] = {}
        """The blobs that each completed task has stored, by task number."""
        self.lost: Results | None = None
        """The completed tasks whose results were lost, so that they must run again. The script may
        have received such a result already, so its row keeps the turn for the new result.
        """
        self.left_segments: Segments | None = None
        self.left_results: Results | None = None
        """These two hold what is left over of the segments that a replay has replaced in part.
        Like `lost`, they are None until they are first needed.
        """

    @property
    def done(self) -> int:
        """The number of completed tasks."""
        return self.results.count

    @property
    def queues(self) -> bool:
        """True if the stage's results are assigned turns. That is the case for an unordered stage
        that the script itself opened, and not for one that a task opened.
        """
        return self.parent is None and not self.ordered

    @property
    def weight(self) -> int:
        """The size of the arguments and results that are stored inline rather than in blobs."""
        tables = (self.segments, self.results, self.left_segments, self.left_results)
        return sum(table.weight for table in tables if table is not None)

    @property
    def rows(self) -> int:
        """A measure of this record's size, which is about the number of events that made it."""
        return 1 + self.segments.rows + self.results.rows + len(self.failures)

    @property
    def has_remains(self) -> bool:
        """True if the stage has lost results, or parts of segments that a replay has replaced."""
        return any(table and table.count for table in (self.lost, self.left_segments))

    def copy(self, names: Names | None = None) -> StageRecord:
        """Return a copy that can be changed without affecting this record.

        The copy refers to `names` if they are given, and otherwise shares those of this record.
        """
        names = names or self.segments.names
        copied = StageRecord(names, self.opened)
        copied.total, copied.cancelled = self.total, self.cancelled
        copied.cancelled_ranges, copied.declared = (
            self.cancelled_ranges.copy(),
            self.declared.copy(),
        )
        copied.failed, copied.failures = self.failed.copy(), self.failures.copy()
        copied.segments, copied.results = self.segments.copy(names), self.results.copy(names)
        copied.blobs = self.blobs.copy()
        copied.lost = self.lost and self.lost.copy(names)
        copied.left_segments = self.left_segments and self.left_segments.copy(names)
        copied.left_results = self.left_results and self.left_results.copy(names)
        return copied
