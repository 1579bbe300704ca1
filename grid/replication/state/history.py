"""Lists a job's volumes in its state, with the few facts about them that stay in memory.

A *volume* is a blob of compacted history: finished tasks that have moved from the job's state to
disk. `grid.scheduler.history` explains how volumes are written and read. A stage's *root* is the
script's own stage from which it descends, which is the stage itself if the script opened it. A
checkpoint keeps or drops a root together with all its descendants. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import msgspec

from grid.ipc.ranges import Range, RangeSet
from grid.protocol.job import Stored
from grid.replication.state.events import Sealed, TaskFailed

FAILURES_KEPT_MAX: Final = 100
"""This many of the first failures stay in the state, so that commands can show their tracebacks."""
MERGED_VOLUMES: Final = 32
"""This many consecutive volumes may be merged into one, which keeps the list of volumes short."""


class Volume(msgspec.Struct, array_like=True, frozen=True):
    """A blob with finished work. Only the stages that descend from `roots` are still valid."""

    blob: bytes
    size: int
    roots: tuple[Range, ...]


class SealedWork(msgspec.Struct, array_like=True):
    """A job's compacted history: its volumes, and the few facts about them that stay in memory."""

    volumes: list[Volume] = []
    """The volumes, oldest first."""
    unmerged: int = 0
    """The number of volumes added since the last checkpoint or the last chance to merge."""
    failures: list[tuple[int, TaskFailed]] = []
    """The first failures that have left the stages' records, each with its root."""
    task_blobs: dict[int, tuple[int, dict[int, tuple[Stored, ...]]]] = {}
    """The root and `StageRecord.blobs` of each stage that has left the state. The script may still
    discard such a blob, and a volume can't change.
    """

    def add(self, event: Sealed, roots: list[int]) -> None:
        """Add the volume of `event`, whose stages descend from `roots`."""
        root_ranges = RangeSet([(min(roots), max(roots) + 1)] if roots else ())
        if self.unmerged < MERGED_VOLUMES:
            self.unmerged += 1
        else:
            # A merged volume replaces the latest ones, and takes over their roots.
            for _ in range(self.unmerged if event.is_merged else 0):
                root_ranges.update(self.volumes.pop().roots)
            self.unmerged = 0
        self.volumes.append(Volume(event.blob, event.size, tuple(root_ranges)))

    def keep_only(self, kept: RangeSet) -> None:
        """Drop everything that doesn't descend from the roots in `kept`."""
        narrowed = (
            (volume, tuple(part for span in volume.roots for part in kept.intersect(*span)))
            for volume in self.volumes
        )
        self.volumes = [Volume(old.blob, old.size, roots) for old, roots in narrowed if roots]
        self.unmerged = 0
        # In both collections, the first item of each tuple is the root.
        self.failures = [pair for pair in self.failures if pair[0] in kept]
        self.task_blobs = {stage: row for stage, row in self.task_blobs.items() if row[0] in kept}

    def blobs(self) -> Iterator[Stored]:
        """Yield the volumes, and the blobs that the tasks of removed stages have stored."""
        for volume in self.volumes:
            yield Stored(volume.blob, volume.size, 0, volume.size, ())
        for _, tasks in self.task_blobs.values():
            for stored in tasks.values():
                yield from stored
