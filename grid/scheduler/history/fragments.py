"""Defines the contents of a volume, and chooses the work that the next volume takes.

A *volume* is a blob of compacted history, and a *fragment* holds consecutive finished tasks of one
stage. A volume is a msgpack list of frames. Each frame is a zlib stream that holds a msgpack list
of `Fragment`s. Volumes are therefore merged by joining their lists. Volumes are stored on disk and
read by later releases, so a new field must go at the end and have a default. This module does no
I/O.

A *segment* (`Piece`) holds the pickled arguments of consecutive tasks. A *row* is one segment,
range of results or failure. A *replay* is a new leader's rerun of the script on these records.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

import msgspec
from msgspec.structs import replace

from dht.core.identity import short_hash
from grid import msgpack
from grid.ipc.ranges import Range, RangeSet, StageRange
from grid.protocol import codec
from grid.replication.state.events import StageOpened, TaskFailed
from grid.replication.state.history import Volume
from grid.replication.state.job_state import JobState
from grid.replication.state.records import Done, Piece, StageRecord

FRAGMENT_TASKS: Final = 512
"""A fragment ends with the segment that brings it to this many tasks. A replay reads it whole."""
VOLUME_ROWS: Final = 12_000
"""A volume is full when it has this many rows. That limits the time for which it is collected on
the peer's thread, and the size of its event in the log.
"""
FRAME_BYTES_MAX: Final = 256 << 20
"""The limit on the size of a frame after decompression. Real frames are far smaller."""


class Fragment(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The record of the tasks [lo, hi) of one stage."""

    opened: StageOpened
    root: int
    """The index of the script's own stage from which this stage descends."""
    total: int | None
    lo: int
    hi: int
    segments: list[Piece]
    results: list[Done]
    failures: list[TaskFailed]
    cancelled: list[Range]

    def without(self, newer: RangeSet) -> Fragment:
        """Return this fragment without the tasks in `newer`, which were recorded again later."""
        if not newer.touches(self.lo, self.hi):
            return self
        segments = [
            replace(piece, lo=lo, hi=hi)
            for piece in self.segments
            for lo, hi in newer.gaps(piece.lo, piece.hi)
        ]
        results = []
        for done in self.results:
            for lo, hi in newer.gaps(done.lo, done.hi):
                turn = done.turn + lo - done.lo if done.turn >= 0 else -1
                results.append(done._replace(lo=lo, hi=hi, turn=turn))
        failures = [failure for failure in self.failures if failure.index not in newer]
        cancelled = [gap for tasks in self.cancelled for gap in newer.gaps(*tasks)]
        return replace(
            self, segments=segments, results=results, failures=failures, cancelled=cancelled
        )

    def add_to(self, record: StageRecord) -> None:
        """Put the rows into a record of the same stage, which must not have their tasks yet."""
        for piece in self.segments:
            record.segments.record(*msgspec.structs.astuple(piece))
            record.declared.add(piece.lo, piece.hi)
        for done in self.results:
            record.results.record(*done)
        for failure in self.failures:
            record.failures[failure.index] = failure
            record.failed.add(failure.index, failure.index + 1)
        record.cancelled_ranges.update(self.cancelled)


decoder: Final[msgpack.Decoder[Fragment]] = msgpack.Decoder(Fragment)


def encode(fragments: list[Fragment], older: Iterable[bytes] = ()) -> bytes:
    """Return a volume that has the contents of the `older` volumes, followed by `fragments`."""
    frames = [frame for volume in older for frame in codec.decode(volume, list[bytes])]
    return codec.encode([*frames, zlib.compress(codec.encode(fragments), 1)])


def newest_first(volume: Volume, data: bytes) -> Iterator[Fragment]:
    """Yield the valid fragments of a volume. Raises ValueError if `data` is not a volume."""
    roots = RangeSet(volume.roots)
    for frame in reversed(codec.decode(data, list[bytes])):
        try:
            packed = zlib.decompressobj().decompress(frame, FRAME_BYTES_MAX)
        except zlib.error as error:
            raise ValueError(f"volume {short_hash(volume.blob)} is damaged: {error}") from None
        yield from (each for each in codec.decode(packed, list[Fragment]) if each.root in roots)


class Draft:
    """The work that the next volume takes from a job's state.

    Only work that the current run of the script has settled is taken, because a replay may still
    change the rest. `opened` has the stages that this run has opened. `settled` has the settled
    tasks of those among them that are not complete.
    """

    def __init__(self, state: JobState, opened: RangeSet, settled: Mapping[int, RangeSet]) -> None:
        self.fragments: list[Fragment] = []
        self.parts: list[StageRange] = []
        self.finished: list[int] = []
        """`parts` and `finished` are the fields of the event `Sealed`."""
        self._rows = 0
        # A task whose result was replayed doesn't open its stages again. They are finished with it.
        ended_stages: set[int] = set()
        for index, stage in sorted(state.stages.items()):
            if index in opened:
                has_ended = index not in settled
            else:
                parent, task = stage.parent or (-1, -1)
                has_ended = parent in ended_stages or task in settled.get(parent, ())
            if has_ended:
                ended_stages.add(index)
        # A checkpoint finds a stage's root through its parents, so a parent must outlast its
        # children. They have higher indices and come first in this loop.
        needed_parents: set[int] = set()
        for index, stage in sorted(state.stages.items(), reverse=True):
            # An ended stage leaves the job's state as a whole (`finished`) if nothing of it has to
            # stay. Otherwise only the tasks that were taken leave it (`parts`).
            root = state.root_of(stage)
            first_fragment = len(self.fragments)
            if index in ended_stages or index in settled:
                self._take(stage, root, settled.get(index))
            if index in ended_stages and not (
                self.is_full or index in needed_parents or stage.has_remains
            ):
                self.finished.append(index)
                if len(self.fragments) == first_fragment:
                    self._add(stage, root, [])
            else:
                self.parts += [
                    (index, fragment.lo, fragment.hi)
                    for fragment in self.fragments[first_fragment:]
                ]
                needed_parents.add(stage.parent[0] if stage.parent is not None else -1)

    @property
    def is_full(self) -> bool:
        """True if some finished work may have been left for another volume."""
        return self._rows >= VOLUME_ROWS

    def _take(self, stage: StageRecord, root: int, settled: RangeSet | None) -> None:
        """Take the stage's segments that lie within `settled`, or all if that is None."""
        pieces: list[Piece] = []
        for piece in stage.segments.all():
            if self.is_full:
                break
            # A segment with unsettled tasks or lost results stays, because those may still run.
            if (settled is not None and not settled.covers(piece.lo, piece.hi)) or (
                stage.lost is not None and not stage.lost.is_free(piece.lo, piece.hi)
            ):
                continue
            if pieces and (pieces[-1].hi != piece.lo or piece.lo - pieces[0].lo >= FRAGMENT_TASKS):
                self._add(stage, root, pieces)
                pieces = []
            pieces.append(piece)
        if pieces:
            self._add(stage, root, pieces)

    def _add(self, stage: StageRecord, root: int, pieces: list[Piece]) -> None:
        """Add a fragment with the consecutive segments in `pieces` and their tasks' outcomes."""
        lo, hi = (pieces[0].lo, pieces[-1].hi) if pieces else (0, 0)
        results = stage.results.of(lo, hi)
        failed = RangeSet(stage.failed.intersect(lo, hi)).indexes() if stage.failed else ()
        failures = [stage.failures[task] for task in failed]
        cancelled = stage.cancelled_ranges.intersect(lo, hi)
        self.fragments.append(
            Fragment(stage.opened, root, stage.total, lo, hi, pieces, results, failures, cancelled)
        )
        self._rows += 1 + len(pieces) + len(results) + len(failures)
