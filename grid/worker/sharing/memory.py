"""Decides which tasks stop when memory runs short, and how many of a job's tasks run after that.

Few tasks declare their memory, so a machine first fills all its slots. If the tasks then outgrow
the memory, the youngest are stopped and queued again. The oldest always goes on, so that work gets
done. From then on, the job runs as many tasks as would fit if each reached the recent peak.

For example, ten tasks grow to 100 MB on a machine that offers 650 MB. The four youngest stop, and
start again as others finish. `grid.worker.throttle` applies these rules to real workers.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from dht.core.bounded import BoundedTable

PEAKS_MAX: Final = 16
"""The number of recent peaks that are kept for a function. One huge task is thus soon forgotten."""
FUNCTIONS_MAX: Final = 256
"""The number of functions whose peaks are kept for a job."""
AVAILABLE_SHARE_MIN: Final = 0.05
"""Tasks stop if less than this fraction of the machine's memory is available."""
AVAILABLE_SHARE_WANTED: Final = 0.12
"""The fraction that is then freed and kept free, because the remaining tasks may still grow."""


@dataclass(eq=False)
class Task:
    """A running task. Actors and tasks that wait for calls of their own are not running."""

    job: object
    function: str
    began_s: float
    share_bytes: int
    """The memory that the task has declared, or else its slots' share of the machine's offer."""
    has_effects: bool = False
    """True if the task works in place or has `pure=False`, so that a second run may do harm."""
    inherited_bytes: int = 0
    """The memory that earlier tasks may have left in its worker."""
    used_bytes: int = 0
    peak_bytes: int = 0

    def measured(self, size: int, known_peak: int) -> None:
        """Record that the task's worker uses `size` bytes.

        `known_peak` is the recent peak of the tasks of the same function.
        """
        self.used_bytes = size
        self.inherited_bytes = min(self.inherited_bytes, size)
        # If most of the memory was there before this task began, it may be a leak, which must not
        # look like ever larger tasks. The size then can't raise the function's peak. If tasks
        # really need this much, that shows when a stopped one runs again in a fresh worker.
        if 2 * self.inherited_bytes > size:
            size = min(size, known_peak)
        self.peak_bytes = max(self.peak_bytes, size)


class Peaks:
    """The peak memory of a job's latest tasks, by function."""

    def __init__(self) -> None:
        self._recent = BoundedTable[str, deque[int]](FUNCTIONS_MAX)

    def add(self, function: str, size: int) -> None:
        """Record the peak of a task that has ended."""
        self._recent.setdefault(function, deque(maxlen=PEAKS_MAX)).append(size)

    def of(self, function: str) -> int:
        """Return the largest recent peak of a function, or 0 if none is known."""
        return max(self._recent.get(function, [0]))


def budget(offer: int, used: int, total: int, available: int) -> tuple[int, int]:
    """Return the bytes that workers may plan to use, and the bytes that they must release now.

    `offer` is the memory that the machine's owner allows workers, and `used` is what they use.
    `total` and `available` describe the whole machine, including other programs. The second result
    is zero or negative if nothing must be released.

    For example, workers use 6 of the offered 8 GB on a machine with 10 GB. If 1 GB is available,
    they may plan with 6 + 1 - 1.2 = 5.8 GB, but nothing stops yet. If only 0.4 GB is, which is
    below 5 %, they may plan with 5.2 GB and must release 0.8 GB.
    """
    room = min(offer, used + available - int(AVAILABLE_SHARE_WANTED * total))
    return room, used - (room if available < AVAILABLE_SHARE_MIN * total else offer)


def to_stop(tasks: Sequence[Task], excess_bytes: int) -> list[Task]:
    """Return the tasks that must stop to release `excess_bytes`, as far as the rules allow.

    The shortage is blamed on the job whose task is furthest above its share. The tasks of other
    jobs are safe within their shares. Of the rest, the oldest is safe too. The others stop from the
    youngest on, except that those with side effects come last.
    """
    if not tasks:
        return []
    blamed_job = max(tasks, key=lambda task: task.used_bytes - task.share_bytes).job
    candidates = [
        task for task in tasks if task.job == blamed_job or task.used_bytes > task.share_bytes
    ]
    _oldest, *younger = sorted(candidates, key=lambda task: task.began_s)
    stopped = []
    for task in sorted(younger, key=lambda task: (task.has_effects, -task.began_s)):
        if excess_bytes > 0:
            stopped.append(task)
            excess_bytes -= task.used_bytes
    return stopped


def width(room_bytes: int, peak_bytes: int, must_yield: bool) -> int:
    """Return how many tasks with this peak may run at once.

    One task may run even if it doesn't seem to fit, so that it finishes or fails instead of waiting
    forever. `must_yield` forbids that, because it is another job's turn to run a large task.
    """
    return max(0 if must_yield else 1, room_bytes // max(1, peak_bytes))
