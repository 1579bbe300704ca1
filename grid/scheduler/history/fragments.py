"""Defines the contents of a volume, and chooses the work that the next volume takes.

A job's replicated state records every task's arguments and outcome. If the leader is lost, the next
leader reruns the script and answers its calls from these records, which is called a *replay*. The
state must stay small although a job may have millions of tasks. The leader therefore moves the
records of finished tasks out of the state, into immutable blobs called *volumes*:

    volume      a msgpack list of frames, so volumes are merged by joining their lists
    frame       a zlib stream that holds a msgpack list of fragments
    fragment    the records of consecutive finished tasks of one stage
    row         one record: a segment, a range of results, or a failure

A *segment* (`Piece`) holds the pickled arguments of consecutive tasks, and is never split here. For
example, a running map has the segments [0, 100), [100, 200) and [200, 300), and only task 150 is
unfinished. The next volume gets one fragment for [0, 100) and one for [200, 300). The middle
segment stays in the state.

Volumes are stored on disk and read by later releases, so a new field must go at the end and have a
default. This module does no I/O.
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
    """The event that opened the stage. Each fragment repeats it, so it can be read alone."""
    root: int
    """The index of this stage's top-level ancestor, which the script itself opened. Other stages
    are opened by a task of their parent stage.
    """
    total: int | None
    """The number of tasks in the whole stage, or None if that was not known yet."""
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
                # A turn is a result's position in the order of delivery, or -1. `done.turn` is that
                # of the range's first task, so it shifts when the range's start does.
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
            # `declared` has the tasks that exist, which are those that the segments cover.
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
    """Yield the fragments in `data`, the content of `volume`, from the newest frame to the oldest.

    A volume can't change, so `volume.roots` says which of its fragments still count. The others are
    skipped. Raises ValueError if `data` is not a volume.
    """
    roots = RangeSet(volume.roots)
    for frame in reversed(codec.decode(data, list[bytes])):
        try:
            packed = zlib.decompressobj().decompress(frame, FRAME_BYTES_MAX)
        except zlib.error as error:
            raise ValueError(f"volume {short_hash(volume.blob)} is damaged: {error}") from None
        yield from (each for each in codec.decode(packed, list[Fragment]) if each.root in roots)


class Draft:
    """The work that the next volume takes from a job's state.

    A task is *settled* once the current run of the script has its final outcome. Only such tasks
    are taken, because a replay may still change the records of the others. The arguments `opened`
    and `settled` describe the current run:

        a stage is in         meaning                           what is taken
        `opened` only         it is complete                    all of it
        both                  it is still running               the tasks in `settled[stage]`
        neither               only an earlier run opened it     all, once its parent task is settled

    The draft changes nothing itself. The tasks leave the state when `parts` and `finished` are
    logged in the event `Sealed`.
    """

    def __init__(self, state: JobState, opened: RangeSet, settled: Mapping[int, RangeSet]) -> None:
        self.fragments: list[Fragment] = []
        """The contents of the new volume."""
        self.parts: list[StageRange] = []
        """The (stage, lo, hi) of the tasks that move out of stages which stay in the state."""
        self.finished: list[int] = []
        """The stages that leave the state altogether."""
        self._rows = 0
        # 1. Find the stages that have ended, parents first.
        ended_stages: set[int] = set()
        for index, stage in sorted(state.stages.items()):
            if index in opened:
                has_ended = index not in settled
            else:
                # A task that is answered from the record doesn't run, and so doesn't open its
                # stages again. They end with that task. -1 stands for no parent.
                parent, task = stage.parent or (-1, -1)
                has_ended = parent in ended_stages or task in settled.get(parent, ())
            if has_ended:
                ended_stages.add(index)
        # 2. Take their tasks, children first (they have higher indices). A stage's root is found
        # through its parents, so a parent must stay in the state for as long as any child does.
        needed_parents: set[int] = set()
        for index, stage in sorted(state.stages.items(), reverse=True):
            root = state.root_of(stage)
            first_fragment = len(self.fragments)
            if index in ended_stages or index in settled:
                self._take(stage, root, settled.get(index))
            # An ended stage leaves as a whole, unless something of it has to stay: rows that didn't
            # fit, a child, or leftovers such as lost results (`has_remains`).
            if index in ended_stages and not (
                self.is_full or index in needed_parents or stage.has_remains
            ):
                self.finished.append(index)
                # If no task was left to take, an empty fragment records the stage itself.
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
            # `is_free` means that no lost result lies in the range.
            if (settled is not None and not settled.covers(piece.lo, piece.hi)) or (
                stage.lost is not None and not stage.lost.is_free(piece.lo, piece.hi)
            ):
                continue
            # A fragment ends at a gap between segments, or when it is long enough.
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
