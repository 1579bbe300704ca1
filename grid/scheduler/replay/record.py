"""A copy of what earlier leaders have recorded about a job's stages, for one replay.

In a replay, a new leader runs the script again, and answers its calls with recorded results. The
script need not open its stages in the same order as before. `matching.py` therefore pairs each new
stage with a recorded one of the same `Kind`, by calling `take`. A recorded stage is *free* until it
has been paired. A stage's arguments are stored in batches called *segments*, and the first of them
tells stages of one kind apart.

For example, the record has stage 0 for `map(f, a)` and stage 1 for `map(f, b)`. If the new run
begins with `map(f, b)`, `take` returns 1, whose first segment is the same. For a following
`map(f, c)` it returns 0, the earliest free stage of `f`.

A function is identified by a hash that also covers the files which the script has written. If the
script writes a timestamp to a file, no hash matches in the new run. The replay then falls back on
the function's *loose* identity, which leaves the files out (see `changed_files.py`).

A long job *compacts* its history: it moves finished work from memory into blobs called *volumes*.
Those consist of *fragments*, which each hold consecutive tasks of one stage. `JobRecord` reads only
the stages in memory (`live`), and is complete for a job without volumes. `CompactedRecord` extends
it for the other jobs. The methods here that do nothing exist for that subclass to override. This
module does no I/O.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final, TypeAlias

from grid.ipc.file_use import KeyTail
from grid.ipc.ranges import Range, StageRange
from grid.ipc.segment_hints import StageCuts
from grid.protocol.job import Stored
from grid.replication.state.events import StageOpened
from grid.replication.state.job_state import Dropped, JobState
from grid.replication.state.records import Done, Piece, StageRecord
from grid.scheduler.history.fragments import Fragment
from grid.scheduler.replay.entries import covered, first_segment, pieces
from grid.storage.stored_blobs import Task

ALIKE_MAX: Final = 100_000
"""The most functions that `JobRecord.alike` lists, which bounds its memory."""
Parent: TypeAlias = Task | None
"""The stage and number of the task that opened a stage, or None if the script opened it."""
Kind: TypeAlias = tuple[bytes, bool, Parent]
"""The properties by which stages match: the function, whether it is ordered, and the parent."""
First: TypeAlias = tuple[int, bytes] | None
"""The number of tasks and the digest of a stage's first segment, or None if it has none."""


def kept_count(results: Iterable[Done]) -> int:
    """Return the number of tasks among `results` whose values were stored."""
    return sum(done.hi - done.lo for done in results if done.result is not None)


def stored_arguments(segments: Iterable[Piece]) -> Iterator[Stored]:
    """Yield the parts of blobs that must be read to recognize the single calls in these segments.

    Calls of `grid.submit` are matched one by one, by their arguments. A segment with one call need
    not be read, because the segment's recorded digest identifies that call.
    """
    for piece in segments:
        if piece.count > 1 and isinstance(piece.arguments, Stored):
            yield piece.arguments


class JobRecord:
    """The recorded stages. They are copied, because the job's state keeps changing."""

    has_volumes = False

    def __init__(self, job_state: JobState) -> None:
        self.live = {index: stage.copy() for index, stage in sorted(job_state.stages.items())}
        """The stages that were in the job's state, without their tasks that have moved to disk."""
        self.usable_total = sum(map(self._usable_live, self.live))
        """The number of results and failures that the script can get from this record."""
        self.arguments: list[Stored] = []
        """The parts of blobs that hold the arguments of submitted calls."""
        self.compacted_counts = Dropped()
        """The numbers of completed and failed tasks in the volumes. The job's totals include them
        already, so the scheduler subtracts them before the replay counts them again.
        """
        self.alike: dict[bytes, dict[bytes, int]] = {}
        """Maps a loose identity to {a function's full identity: the index of its first stage}."""
        self.first_parts: dict[str, dict[str, int]] = {}
        """Maps a function's name to {the name of something that it depends on: its checksum}. If a
        function matches no recorded one, `causes.py` uses this to tell the user what has changed.
        """
        self._alike_count = 0
        """The total number of functions in `alike`."""
        self._stages_by_kind: dict[Kind, list[int]] = {}
        """The indices of the stages in `live`, by kind. `_free` has the unpaired ones."""
        for index, stage in self.live.items():
            self._read_key(stage.opened)
            kind = stage.function, stage.ordered, stage.parent
            self._stages_by_kind.setdefault(kind, []).append(index)
            # Single calls are matched only in unordered stages. `pieces` lists a stage's segments.
            self.arguments += stored_arguments(pieces(stage) if not stage.ordered else ())
        self._free = {kind: [*stages] for kind, stages in self._stages_by_kind.items()}

    def _read_key(self, opened: StageOpened) -> None:
        """Add a stage's function to `first_parts` and `alike`.

        The log has the data for both at the end of the stage's `key`, which `KeyTail` decodes.
        """
        tail = KeyTail.of(opened.key)
        if tail.parts:
            self.first_parts.setdefault(opened.name, tail.parts)
        if tail.loose and self._alike_count < ALIKE_MAX:
            functions = self.alike.setdefault(tail.loose, {})
            self._alike_count += opened.function not in functions
            functions[opened.function] = min(
                opened.stage, functions.get(opened.function, opened.stage)
            )

    def take(self, kind: Kind, first: First) -> int | None:
        """Return a stage of this kind that has not been returned before, or None.

        The earliest stage that starts with `first` is preferred, and otherwise the earliest of all
        is chosen. If `first` is None, only an empty stage is returned.
        """
        free = self._free.get(kind, [])
        for index in free:
            if first_segment(self.live[index]) == first:
                free.remove(index)
                return index
        return free.pop(0) if free and first is not None else None

    def upcoming(self, kind: Kind, count: int) -> Iterator[Fragment]:
        """Yield the compacted fragments of the earliest `count` stages of this kind that are still
        free, in order. Stop at the first stage that doesn't consist of a single fragment.

        The replay sends these results to the script in advance, to save round trips.
        """
        return iter(())

    def knows(self, stage: int) -> bool:
        """Return True if the stage is recorded."""
        return stage in self.live

    def view(self, stage: int, lo: int = 0, hi: int = 0) -> StageRecord | None:
        """Return a record of the stage that is complete for the tasks [lo, hi), or None."""
        return self.live.get(stage)

    def fragments(self, stage: int, lo: int, hi: int) -> list[Fragment]:
        """Return the compacted fragments that overlap [lo, hi), less tasks with a newer record."""
        return []

    def parts(self, kind: Kind) -> Iterator[StageRange]:
        """Yield (stage, lo, hi) for ranges that together contain all tasks of this kind."""
        for index in self._stages_by_kind.get(kind, ()):
            yield from ((index, lo, hi) for lo, hi in covered(self.live[index]))

    def usable(self, stage: int) -> int:
        """Return the number of a stage's stored results and failures, or 0 if a task opened it."""
        return self._usable_live(stage)

    def _usable_live(self, index: int) -> int:
        stage = self.live.get(index)
        if stage is None or stage.parent is not None:
            return 0
        return kept_count(stage.results.all()) + len(stage.failures)

    def spend(self, stage: int) -> None:
        """Mark a stage that exists only in volumes as used up, so that it supplies no results."""

    def is_spent(self, stage: int) -> bool:
        """Return True if `spend` was called for this recorded stage."""
        return False

    def compacted_turns(self, lo: int = 0) -> Iterator[Range]:
        """Yield the ranges of the turns that are in volumes, in order, from about turn `lo` on.

        A result's *turn* is its place in the order in which the script received unordered results.
        """
        return iter(())

    def cuts(self) -> Iterator[StageCuts]:
        """Yield the number of tasks in each segment, for each of the script's own maps.

        The replayed script batches its arguments in the same way, so that segments can be compared.
        """
        for stage in self.live.values():
            counts = tuple(piece.count for piece in stage.segments.all())
            # `submitted` means that the stage consists of single calls, and not of a map.
            if stage.parent is None and counts and not stage.opened.submitted:
                yield StageCuts(stage.name, stage.ordered, counts)
