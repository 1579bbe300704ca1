"""Decides when the idle workers of this machine's jobs must end.

A worker that has run a task may hold a model that took minutes to load. It therefore stays for the
job's next task, however late that comes, until its memory is needed. The worker that has been idle
longest goes first, whichever job it belongs to.

A worker counts as long idle once it has been idle for `limits.WORKER_IDLE_S`. Before that, its job
is probably between two stages or waits for its turn, and ending it would soon cost a reload. Only a
real lack of memory ends such a worker.

`Slots` applies the rules through two functions. `make_room` enforces the limits on the workers
themselves, and `relieve` reacts if the whole machine is short of memory.

Idle workers also end for two reasons that are decided elsewhere: a task needs their GPUs
(`gpus.py`), or the machine's owner takes the machine or some of its slots back (`Slots`).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final, Protocol

from grid.protocol import limits

LONG_IDLE_PER_SLOT_MAX: Final = 4
"""The number of long-idle workers that a machine keeps for each slot. That many jobs can each keep
a full set of workers. Each further one would hold processes and descriptors that we don't measure.
"""
AVAILABLE_SHARE_LOW: Final = 0.15
"""Long-idle workers end if less than this fraction of the machine's memory is available. That
leaves room for programs that grow faster than we measure.
"""
AVAILABLE_SHARE_MIN: Final = 0.07
"""Any idle worker ends if less than this fraction is available. It is above the thresholds at which
the pool and the sandbox's monitor kill processes that are working.
"""


class Worker(Protocol):
    """The part of a `WorkerHandle` that these rules use."""

    gone: bool
    """True once the worker is exiting. It may still hold memory, but is not `idle` any more."""
    idle_since_s: float
    sees_gpus: bool
    """True if the worker's tasks may use a GPU, with or without a lease."""

    @property
    def lease(self) -> object:
        """The worker's reservation of particular GPUs, or None."""

    @property
    def idle(self) -> bool:
        """True if the worker is alive and has nothing to run."""

    @property
    def has_worked(self) -> bool:
        """True if the worker has ever received a task."""

    @property
    def held_bytes(self) -> int:
        """The worker's memory as last measured, or more if its running task has declared more."""

    def end(self, why: str) -> None: ...


def make_room(jobs: Sequence[Sequence[Worker]], slots: int, bytes_max: int, now_s: float) -> None:
    """End the idle workers that are in the way of others. `jobs` has the workers of each job.

    1. A long-idle worker ends if it has never run a task, and so has loaded nothing worth keeping.
       It also ends if it may hold memory on a GPU that another job is using.
    2. Of the remaining long-idle workers, only `LONG_IDLE_PER_SLOT_MAX` for each slot stay.
    3. Any idle workers end while all workers together hold more than `bytes_max`, unless that is 0.
    """
    workers = [worker for job in jobs for worker in job if not worker.gone]
    if not any(worker.idle for worker in workers):
        return
    for job in jobs:
        for worker in _long_idle(job, now_s):
            if not worker.has_worked or _shares_gpus(worker, job, jobs):
                worker.end("idle")
    most_recent_first = _long_idle(workers, now_s)[::-1]
    for worker in most_recent_first[LONG_IDLE_PER_SLOT_MAX * slots :]:
        worker.end("idle")
    if bytes_max:
        free(workers, sum(worker.held_bytes for worker in workers) - bytes_max)


def relieve(workers: Sequence[Worker], total: int, available: int, now_s: float) -> None:
    """End idle workers if little of the machine's `total` bytes is `available`."""
    low_bytes, min_bytes = (
        int(share * total) for share in (AVAILABLE_SHARE_LOW, AVAILABLE_SHARE_MIN)
    )
    # End long-idle workers to get back to `low_bytes`, and then any idle ones to get back to
    # `min_bytes`. The exiting workers are passed too, so that their memory counts as released.
    free(
        [*_long_idle(workers, now_s), *(each for each in workers if each.gone)],
        low_bytes - available,
    )
    free(workers, min_bytes - available)


def releasing(workers: Iterable[Worker]) -> int:
    """Return the number of bytes that exiting workers are about to release."""
    return sum(worker.held_bytes for worker in workers if worker.gone)


def free(workers: Sequence[Worker], size: int) -> bool:
    """End idle workers until `size` bytes are being released, and return True if that succeeded.

    The memory of workers that are exiting already counts as released.
    """
    size -= releasing(workers)
    for worker in _idle(workers) if size > 0 else ():
        size -= worker.held_bytes
        worker.end("idle")
        if size <= 0:
            break
    return size <= 0


def _idle(workers: Iterable[Worker]) -> list[Worker]:
    """Return the idle workers, beginning with the one that has been idle longest."""
    return sorted((each for each in workers if each.idle), key=lambda each: each.idle_since_s)


def _long_idle(workers: Iterable[Worker], now_s: float) -> list[Worker]:
    return [each for each in _idle(workers) if now_s - each.idle_since_s >= limits.WORKER_IDLE_S]


def _shares_gpus(
    worker: Worker, own_job: Sequence[Worker], jobs: Sequence[Sequence[Worker]]
) -> bool:
    """Return True if another job is working on a GPU on which `worker` may hold memory.

    If both workers have a lease, the leases already keep them from competing for a GPU. A job that
    merely selects GPU machines by a tag gets no leases, so its workers may be using any GPU.
    """
    return worker.sees_gpus and any(
        other.sees_gpus and not (other.idle or other.gone) and None in (worker.lease, other.lease)
        for job in jobs
        if job is not own_job
        for other in job
    )
