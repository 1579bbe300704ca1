"""What a job's log says of one stage: its segments and results, and which tasks failed or are not
wanted.

Rules: everything is kept by ranges, in tables of integers; blobs and peers are named once per job
(`Names`). What a later declaration voids is void for everyone. Only a replay may still take results
from it (`left_segments`, `left_results`), until the tasks' places are declared anew. No I/O.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple, Self

import msgspec

from grid.protocol.job import Stored
from grid.protocol.ranges import RangeSet
from grid.replication.state.events import DIGEST_BYTES, StageOpened, TaskFailed, Where
from grid.replication.state.range_table import RangeTable, Row

NO_TURN: Final = -(1 << 62)
"""In place of a bias: these tasks have no place in the order of delivery."""
NOWHERE: Final = -1
"""In place of a blob: the row's object has the bytes, or nobody keeps them."""
PEER: Final = 4
"""The column of results with the peer."""
NUMBER_MAX: Final = 1 << 62
"""The largest number in a column, with room to add and subtract."""


_HALVES: Final = struct.Struct(">qq")
assert _HALVES.size == DIGEST_BYTES


class Done(NamedTuple):
    """Tasks [lo, hi) are done. turn: the place of `lo` in the order of delivery, or -1."""

    lo: int
    hi: int
    first: int
    result: Where
    peer: bytes
    elapsed_us: int
    turn: int


class Piece(msgspec.Struct, frozen=True, gc=False):
    """The segment of tasks [first, first + count), of which [lo, hi) still stand. size: that of the
    whole segment.
    """

    lo: int
    hi: int
    first: int
    count: int
    size: int
    digest: bytes
    arguments: Where


class Names:
    """Numbers for blobs (with their size, and who held them) and peers.

    They only grow, so that copies of a record may share them, until a checkpoint ends the replay.
    """

    __slots__ = ("_blob_numbers", "_peer_numbers", "blobs", "peers")

    def __init__(self) -> None:
        self.blobs: list[tuple[bytes, int, tuple[bytes, ...]]] = []
        self.peers: list[bytes] = []
        self._blob_numbers: dict[tuple[bytes, int, tuple[bytes, ...]], int] = {}
        self._peer_numbers: dict[bytes, int] = {}

    def blob(self, stored: Stored) -> int:
        key = (stored.blob, stored.blob_size, stored.peers)
        number = self._blob_numbers.get(key)
        if number is None:
            number = self._blob_numbers[key] = len(self.blobs)
            self.blobs.append(key)
        return number

    def peer(self, peer: bytes) -> int:
        number = self._peer_numbers.get(peer)
        if number is None:
            number = self._peer_numbers[peer] = len(self.peers)
            self.peers.append(peer)
        return number

    def index(self) -> None:
        """Number what the lists were filled with."""
        self._blob_numbers = {key: number for number, key in enumerate(self.blobs)}
        self._peer_numbers = {key: number for number, key in enumerate(self.peers)}

    def where(self, blob: int, offset: int, size: int, thing: bytes | None) -> Where:
        """Return what `place` was given."""
        if blob == NOWHERE:
            return thing
        name, blob_size, peers = self.blobs[blob]
        return Stored(name, blob_size, offset, size, peers)

    def place(self, where: Where) -> tuple[int, int, int, bytes | None]:
        """Return (blob, offset, size, object) for a row."""
        if isinstance(where, Stored):
            return self.blob(where), where.offset, where.size, None
        return NOWHERE, 0, 0, where


class _NamedTable(RangeTable):
    """A table whose rows name blobs and peers by number. BLOB: the column with the blob."""

    __slots__ = ("names",)
    BLOB: int

    def __init__(self, names: Names) -> None:
        super().__init__()
        self.names = names

    def copy(self) -> Self:
        twin = type(self)(self.names)
        self.copy_to(twin)
        return twin


class Results(_NamedTable):
    """Columns: first, blob, offset, size, peer, elapsed_us, turn - lo (true for each part)."""

    __slots__ = ()
    BLOB = 1

    def record(
        self, lo: int, hi: int, first: int, result: Where, peer: bytes, elapsed_us: int, turn: int
    ) -> None:
        """Add a range that overlaps none here; see `Done`."""
        names = self.names
        blob, offset, size, thing = names.place(result)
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
            thing,
        )

    def read(self, row: Row) -> Done:
        """Return a row of this table as a Done."""
        first, blob, offset, size, peer, elapsed_us, bias = row.columns
        where = self.names.where(blob, offset, size, row.thing)
        turn = -1 if bias == NO_TURN else bias + row.lo
        return Done(row.lo, row.hi, first, where, self.names.peers[peer], elapsed_us, turn)

    def all(self) -> Iterator[Done]:
        """Yield all, in the order of their tasks."""
        return map(self.read, self)

    def of(self, lo: int, hi: int) -> list[Done]:
        """Return what there is of [lo, hi), cut to it."""
        return [self.read(row) for row in self.between(lo, hi)]


class Segments(_NamedTable):
    """Columns: first, count, size, blob, offset, and the two halves of the digest."""

    __slots__ = ()
    BLOB = 3

    def record(
        self, lo: int, hi: int, first: int, count: int, size: int, digest: bytes, arguments: Where
    ) -> None:
        """Add a segment that overlaps none here; see `Piece`. The digest has DIGEST_BYTES."""
        blob, offset, _, thing = (
            self.names.place(arguments) if arguments is not None else (NOWHERE, 0, 0, None)
        )
        high, low = _HALVES.unpack(digest)
        self.put(lo, hi, (first, count, size, blob, offset, high, low), thing)

    def read(self, row: Row) -> Piece:
        """Return a row of this table as a Piece."""
        first, count, size, blob, offset, high, low = row.columns
        return Piece(
            row.lo,
            row.hi,
            first,
            count,
            size,
            _HALVES.pack(high, low),
            self.names.where(blob, offset, size, row.thing),
        )

    def all(self) -> Iterator[Piece]:
        """Yield all, in the order of their tasks."""
        return map(self.read, self)

    def of(self, lo: int, hi: int) -> list[Piece]:
        """Return the whole segments that hold some of [lo, hi)."""
        return [self.read(row) for row in self.overlapping(lo, hi)]

    def starting(self, first: int) -> Piece | None:
        """Return the segment that begins with that task, if it stands whole."""
        for piece in self.of(first, first + 1):
            if piece.first == piece.lo == first and piece.hi == first + piece.count:
                return piece
        return None


def among(tasks: Mapping[int, object], lo: int, hi: int) -> list[int]:
    """Return the keys of a table of tasks that lie in [lo, hi)."""
    few, many = (range(lo, hi), tasks) if hi - lo < len(tasks) else (tasks, range(lo, hi))
    return [task for task in few if task in many]


class StageRecord:
    """One stage. Done, failed and cancelled tasks are disjoint, and all of them are declared.

    declared: what `segments` cover. cancelled: nothing of the stage is wanted any more, including
    what is declared later. lost: tasks whose results nobody has any more, with their old turns.
    blobs: whole ones that tasks stored which are done, by task.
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
        self.total: int | None = None
        self.cancelled = False
        self.cancelled_ranges = RangeSet()
        self.declared = RangeSet()
        self.failed = RangeSet()
        self.failures: dict[int, TaskFailed] = {}
        self.segments = Segments(names)
        self.results = Results(names)
        self.blobs: dict[int, tuple[Stored, ...]] = {}
        self.lost: Results | None = None
        self.left_segments: Segments | None = None
        self.left_results: Results | None = None

    @property
    def done(self) -> int:
        """Number of tasks whose results are known."""
        return self.results.count

    @property
    def queues(self) -> bool:
        """Whether its results have turns, because the driver takes them as they come."""
        return self.parent is None and not self.ordered

    @property
    def weight(self) -> int:
        """Size of the arguments and results in the record itself."""
        tables = (self.segments, self.results, self.left_segments, self.left_results)
        return sum(table.weight for table in tables if table is not None)

    def copy(self) -> StageRecord:
        """Return a copy that changes alone."""
        twin = StageRecord(self.segments.names, self.opened)
        twin.total, twin.cancelled = self.total, self.cancelled
        twin.cancelled_ranges, twin.declared = self.cancelled_ranges.copy(), self.declared.copy()
        twin.failed, twin.failures = self.failed.copy(), self.failures.copy()
        twin.segments, twin.results = self.segments.copy(), self.results.copy()
        twin.blobs = self.blobs.copy()
        twin.lost = self.lost and self.lost.copy()
        twin.left_segments = self.left_segments and self.left_segments.copy()
        twin.left_results = self.left_results and self.left_results.copy()
        return twin
