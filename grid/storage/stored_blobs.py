"""Counts references to a job's stored blobs, so that `grid.discard` frees only unused ones.

A *stored* blob is one that the job's own code has saved, for example with `grid.put`.

Two tasks that store the same bytes share one blob. The blob is freed when it has been discarded as
often as it was stored. Once `BLOBS_MAX` blobs are being counted, further blobs are neither counted
nor freed. The module does no I/O.

The tasks that stored a blob are remembered too. If a blob is lost, its task runs again to compute
it, and a blob that was freed on purpose must not look lost.
"""

from __future__ import annotations

from collections.abc import Container
from dataclasses import dataclass, field
from typing import Final, TypeAlias

from dht.core.bounded import BoundedTable

Task: TypeAlias = tuple[int, int]
"""The identity of a task: the number of its stage and its index in that stage."""

BLOBS_MAX: Final = 1 << 17
"""The number of blobs that can be counted at once. This many counts take about 40 MB of memory.
Once the limit has been reached, new blobs are neither counted nor freed.
"""
TASKS_MAX: Final = 8
"""The maximum number of tasks that are remembered as having stored the same blob.

When the blob is freed, the job's log records that these tasks' data was discarded on purpose. A
task beyond the limit gets no such record. A peer that takes over the job therefore regards that
task's data as lost, and runs the task again.
"""
FREED_MAX: Final = 1 << 14
"""The number of freed blobs that are remembered. A correct script discards a blob only after its
last use. A freed blob is then requested only by a duplicate run of a task, which started before the
blob was freed. Blobs that were freed long ago can therefore be forgotten.
"""


@dataclass(slots=True)
class _Count:
    """A blob's stores minus its discards, and the tasks that have stored it."""

    times: int = 0
    tasks: list[Task] = field(default_factory=list)


class StoredBlobs:
    """The reference counts for one run of a job's script, kept on the peer that runs the script."""

    def __init__(self) -> None:
        self.freed = BoundedTable[bytes, None](FREED_MAX)
        """The set of recently freed blobs. A blob leaves it when it is stored again."""
        self._counts: dict[bytes, _Count] = {}
        self._overflowed = False

    def add(self, blob: bytes, task: Task | None) -> None:
        """Count that `task` has stored a blob. `task` is None if the script itself stored it."""
        self.freed.pop(blob, None)
        # Once a blob has gone uncounted, no new blob may ever be counted, so `_overflowed` stays
        # set. Otherwise the uncounted blob could be stored again and start with too low a count. It
        # would then be freed while still in use.
        self._overflowed |= len(self._counts) >= BLOBS_MAX
        if blob in self._counts or not self._overflowed:
            count = self._counts.setdefault(blob, _Count())
            count.times += 1
            if task is not None and len(count.tasks) < TASKS_MAX:
                count.tasks.append(task)

    def hold(self, blob: bytes) -> bool:
        """Keep a blob even if the job discards it. Return False if it has been freed already.

        This adds a reference that the job's own discards don't balance. The blob then stays until
        `expire` overrides the count, or a checkpoint deletes it (see `trim`).
        """
        if blob in self._counts:
            self.add(blob, None)
        return blob not in self.freed

    def expire(self, blob: bytes) -> None:
        """Make the next discard free a blob, however often it has been stored or held."""
        self._counts.setdefault(blob, _Count()).times = 1

    def trim(self, needed: Container[bytes]) -> None:
        """Forget the blobs that are not in `needed`.

        Those blobs were deleted after a checkpoint. A checkpoint saves the script's state, which
        makes earlier results obsolete.
        """
        self._counts = {blob: count for blob, count in self._counts.items() if blob in needed}

    def withdraw(self, blob: bytes) -> None:
        """Undo a call of `add`, without marking the blob as freed."""
        self.discard(blob)
        self.freed.pop(blob, None)

    def from_task(self, blob: bytes) -> bool:
        """Return whether a task has stored the blob and the blob has not been freed."""
        return blob in self._counts and bool(self._counts[blob].tasks)

    def disown(self, blob: bytes) -> None:
        """Forget which tasks stored a blob. This is called when the job's log names no task that
        could compute the blob again.
        """
        if blob in self._counts:
            self._counts[blob].tasks.clear()

    def discard(self, blob: bytes) -> list[Task] | None:
        """Count one discard. Return the tasks that stored the blob if it is now freed, or None."""
        count = self._counts.get(blob)
        if count is None:
            return None
        count.times -= 1
        if count.times:
            return None
        del self._counts[blob]
        self.freed[blob] = None
        return count.tasks
