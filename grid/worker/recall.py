"""Takes unstarted tasks back from a busy worker, so that they don't wait for a slow one.

**The problem.** A worker gets its tasks in batches called bundles. A bundle is sized from the
duration of earlier tasks, so a slow task may have thousands of quick ones behind it. The worker
can't be asked for them. Its task may hold the interpreter's lock for hours, and then no Python code
in that process could answer.

**The approach.** The peer and the worker decide through their shared memory, as in Dekker's
algorithm. Each side first writes its intention, and then reads that of the other:

- Before a bundle and before each task, the worker writes that bundle's or task's number. It then
  reads the recall. If the bundle is recalled, it returns the remaining tasks without running them.
- When a bundle is overdue, the peer writes the recall. One interval later it reads
  where the worker is, and queues all later tasks again. The pause serves as a memory barrier,
  which Python lacks.

**The invariant.** A task that the peer takes back never begins in that worker. Tasks can therefore
move even if they must run only once. The first task of the worker's oldest bundle is never taken
back, so a worker that gets little processor time still makes progress.

**An example.** A worker has the tasks [0, 300), and task 40 is slow. The peer recalls the bundle,
finds 40 in the shared memory, and queues [41, 300). When task 40 ends, the worker writes 41, sees
the recall and returns [41, 300), which the peer ignores.
"""

from __future__ import annotations

from typing import Final

import trio

from grid.worker.worker_handle import Bundle, WorkerHandle

INTERVAL_S: Final = 0.25
"""The interval between checks of the workers, and the least age at which a bundle is overdue."""
OVERDUE_FACTOR: Final = 1.5
"""A long bundle is overdue after this multiple of its estimated run time."""


def is_overdue(worker: WorkerHandle) -> bool:
    """Return True if a busy worker has been at its oldest bundle for longer than expected."""
    age_s = trio.current_time() - max(worker.busy_since_s, worker.idle_since_s)
    if age_s <= INTERVAL_S or (bundle := worker.running) is None:
        return False
    return age_s > OVERDUE_FACTOR * bundle.expected_s


def has_waiting_tasks(worker: WorkerHandle) -> bool:
    """Return True if a worker may have tasks that it has not begun."""
    return not worker.gone and sum(each.hi - each.at for each in worker.bundles.values()) > 1


def advance(worker: WorkerHandle) -> list[tuple[Bundle, int]]:
    """Take the next step for a worker with waiting tasks. Call this once in each `INTERVAL_S`.

    Return the bundles that must be cut short, each with the first task that it loses.
    """
    oldest, *later = worker.bundles.values()
    first_recalled, last_recalled = worker.recalled
    if max(worker.bundles) > last_recalled and is_overdue(worker):
        # Step 1: write the recall. The next call reads where the worker is.
        worker.recalled = oldest.number, max(worker.bundles)
        worker.child.recall(*worker.recalled)
        return []
    # Step 2: cut the bundles that an earlier call has recalled.
    current_bundle, current_task = worker.child.position()
    cuts = []
    for bundle in (oldest, *later):
        if bundle.number == current_bundle <= last_recalled and current_task >= bundle.lo:
            # The worker is in this bundle, and keeps the task that it is running.
            cuts.append((bundle, current_task + 1))
        elif current_bundle < bundle.number == first_recalled:
            # The oldest bundle has not begun, but always keeps its first task.
            cuts.append((bundle, bundle.lo + 1))
        elif current_bundle < bundle.number <= last_recalled:
            cuts.append((bundle, bundle.lo))
    return cuts
