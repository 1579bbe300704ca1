"""Counts how often a job has stored each blob, so that `grid.discard` frees only what nothing
needs.

Blobs are named by their content: two tasks that store the same bytes share one. It goes when it was
discarded as often as it was stored. In doubt it stays until the job ends. No I/O.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Container
from dataclasses import dataclass, field
from typing import Final, TypeAlias

Task: TypeAlias = tuple[int, int]
"""A task's stage and number."""

BLOBS_MAX: Final = 1 << 17
"""Counted at a time, about 40 MB. After that no new blob is counted, and so none of them freed."""
TASKS_MAX: Final = 8
"""Remembered as having stored one blob. Further ones run again in a replay after it is freed."""
FREED_MAX: Final = 1 << 14
"""Blobs remembered as freed: only tasks that were running then still ask for them."""


@dataclass(slots=True)
class _Count:
    times: int = 0
    tasks: list[Task] = field(default_factory=list)


class StoredBlobs:
    """Those of one run of a script, on the peer that leads it."""

    def __init__(self) -> None:
        self.freed: OrderedDict[bytes, None] = OrderedDict()
        self._counts: dict[bytes, _Count] = {}
        self._overflowed = False

    def add(self, blob: bytes, task: Task | None) -> None:
        """A task, or the script (None), has stored a blob."""
        self.freed.pop(blob, None)
        # for good: a blob left out now would be undercounted later
        self._overflowed |= len(self._counts) >= BLOBS_MAX
        if blob in self._counts or not self._overflowed:
            count = self._counts.setdefault(blob, _Count())
            count.times += 1
            if task is not None and len(count.tasks) < TASKS_MAX:
                count.tasks.append(task)

    def trim(self, needed: Container[bytes]) -> None:
        """A checkpoint has deleted all other blobs."""
        self._counts = {blob: count for blob, count in self._counts.items() if blob in needed}

    def withdraw(self, blob: bytes) -> None:
        """Undo an `add`."""
        self.discard(blob)
        self.freed.pop(blob, None)

    def from_task(self, blob: bytes) -> bool:
        """Return whether a task has stored the blob, and it is still needed."""
        return blob in self._counts and bool(self._counts[blob].tasks)

    def disown(self, blob: bytes) -> None:
        """The record names no task that could make this blob again."""
        if blob in self._counts:
            self._counts[blob].tasks.clear()

    def discard(self, blob: bytes) -> list[Task] | None:
        """Count one discard. If that frees the blob, return the tasks that stored it."""
        count = self._counts.get(blob)
        if count is None:
            return None
        count.times -= 1
        if count.times:
            return None
        del self._counts[blob]
        self.freed[blob] = None
        if len(self.freed) > FREED_MAX:
            self.freed.popitem(last=False)
        return count.tasks
