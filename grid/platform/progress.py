"""Waits for a starting process for as long as it makes progress.

A start that takes a second on a laptop may take minutes on an overloaded or emulated machine, so no
fixed time tells a slow start from a stuck one. A process makes progress while it or a descendant
uses the processor or has page faults. Without /proc, no progress is seen.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from typing import Final

from grid.platform.features import read_kernel_file
from grid.platform.processes import children

LOOK_S: Final = 5.0
"""The interval between two checks for progress."""
STILL_S: Final = 60.0
"""A start without any progress for this long is stuck. It may wait for a disk to spin up."""
NOTICE_S: Final = 20.0
"""After this time, the user is told that a start is slow."""
TOTAL_S_MAX: Final = 1800.0
"""The limit for a start that keeps using the processor, as in an endless loop."""
PROCESSES_MAX: Final = 64
"""The number of processes whose progress counts."""
STUCK: Final = f"made no progress for {STILL_S:g} s, or took over {TOTAL_S_MAX / 60:g} minutes"
"""Describes a start for which the wait has ended."""


def waits(
    pid: int,
    tell: Callable[[str], object] = lambda line: None,
    what: str = "",
    processes: int = PROCESSES_MAX,
) -> Iterator[float]:
    """Yield timeouts in seconds, until the process `pid` counts as stuck.

    The caller waits up to each timeout for the process to be ready, and stops iterating once it is.
    If the iterator ends first, the start has failed.

    `tell` gets one line for the user if `what` is slow to start. At most `processes` processes
    count: `pid` itself, then its children, and so on.
    """
    began_s = last_progress_s = time.monotonic()
    last_counters: list[bytes] = []
    has_told_user = False
    while (now_s := time.monotonic()) < min(last_progress_s + STILL_S, began_s + TOTAL_S_MAX):
        if now_s > began_s + NOTICE_S and not has_told_user:
            has_told_user = True
            tell(f"{what} is still starting, because this machine is slow or busy: please wait")
        yield LOOK_S
        if (counters := _counters(pid, processes)) != last_counters:
            last_counters = counters
            last_progress_s = time.monotonic()


def _counters(root: int, processes: int) -> list[bytes]:
    """Return the page faults and the processor times of a process and its descendants."""
    pids = [root]
    counters = []
    # `pids` grows during the loop. The slice runs from minflt to cstime in proc(5).
    for pid in pids:
        counters += read_kernel_file(f"/proc/{pid}/stat").rpartition(b") ")[2].split()[7:15]
        pids += children(pid)[: processes - len(pids)]
    return counters
