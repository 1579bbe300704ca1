"""Shares this machine's capacity fairly between the jobs that run tasks on it.

A slot is a unit of capacity. A running task takes one slot, or as many as its `cpus` option asks
for. The peer (the daemon on this machine) has one `Slots` object, and each job registers its
`TaskRunner` there. Any code that queues a task or frees a slot then calls `Slots.fill`.

- `fill` decides which job may start tasks. It never blocks, and it may be called from within
  another call of `fill`.
- The job that uses the fewest slots is served first. In a tie, the job that has waited longest
  wins.
- If a job's runner raises an exception, only that job stops on this machine. The exception does not
  reach the caller of `fill`, which may be working for another job.
"""

from __future__ import annotations

from collections.abc import Callable
from operator import attrgetter
from typing import TYPE_CHECKING, ParamSpec, Protocol

import trio

from grid.platform import capacity
from grid.worker.task_queue import TaskQueue

if TYPE_CHECKING:
    from grid.worker.processes.pool import WorkerPool

P = ParamSpec("P")

TIMEOUT_CHECK_S = 0.05
"""The interval between checks of tasks' time limits. A task may overrun its limit by this much."""
IDLE_CHECK_S = 5.0
"""The interval between checks for workers that have been idle for too long."""
_BUSY: Callable[[Runner], int] = attrgetter("busy")


class Runner(Protocol):
    """The part of a job's `TaskRunner` that `Slots` uses."""

    queue: TaskQueue

    @property
    def busy(self) -> int: ...
    @property
    def memory_bytes(self) -> int: ...
    def feed(self, free: int) -> int: ...
    def feed_ahead(self) -> None: ...
    def check_timeouts(self) -> bool: ...
    def end_idle_workers(self, now_s: float) -> None: ...
    def fail(self, error: Exception) -> None: ...


class Slots:
    """The slots of this machine, and the runners of the jobs that compete for them."""

    def __init__(
        self, pool: WorkerPool, total: int, tags: tuple[str, ...] = (), memory_bytes: int = 0
    ) -> None:
        """Create `total` slots on a machine with the given tags.

        `memory_bytes` limits the total memory that running tasks may declare. Zero means no limit.
        """
        assert total >= 0, f"the number of slots is negative: {total}"
        self.given_tags = self.tags = frozenset(tags)
        self.pool = pool
        self.total = total
        self.threads = max(1, capacity.cpus() // max(1, total))
        """The number of cores per slot. Numerical libraries may start this many threads per
        slot.
        """
        self.memory_bytes = memory_bytes
        self.runners: list[Runner] = []
        """The runners of all jobs, with the most recently served runner last."""
        self.on_free: list[Callable[[], None]] = []
        """Callbacks that run after each `fill`, when slots may have become free."""
        self.timed = trio.Event()
        """An event that is set when a worker receives tasks with a time limit."""
        self.draining = False
        """True if no further tasks may be given to workers."""
        self._filling = False
        self._fill_again = False

    @property
    def busy(self) -> int:
        """The number of slots in use."""
        return sum(map(_BUSY, self.runners))

    @property
    def free(self) -> int:
        """The number of slots not in use."""
        return max(0, self.total - self.busy)

    def room_for(self, memory_bytes: int) -> bool:
        """Return True if a task that declares `memory_bytes` fits beside the running tasks."""
        if not memory_bytes or not self.memory_bytes:
            return True
        return (
            sum(runner.memory_bytes for runner in self.runners) + memory_bytes <= self.memory_bytes
        )

    def fill(self) -> None:
        """Start queued tasks until no slot is free or no task can start."""
        self._fill_again = True
        if self._filling:
            return
        self._filling = True
        try:
            while self._fill_again:
                self._fill_again = False
                self._share()
        finally:
            self._filling = False
        for callback in self.on_free:
            callback()

    def _share(self) -> None:
        """Share out the free slots, then let busy workers queue their next batch of tasks."""
        waiting = [runner for runner in self.runners if runner.queue.total]
        if self.draining or not waiting:
            return
        free = self.free
        while free > 0 and waiting:
            runner = min(waiting, key=_BUSY) if len(waiting) > 1 else waiting[0]
            used = _guarded(runner, runner.feed, free)
            if used > 0:
                self.runners.remove(runner)
                self.runners.append(runner)
            if used <= 0 or not runner.queue.total:
                waiting.remove(runner)
            free -= used
        waiting = [runner for runner in self.runners if runner.queue.total]
        least = min(map(_BUSY, waiting)) if waiting else 0
        for runner in waiting:
            # A worker that always has its next batch queued never frees its slot. Only the jobs
            # that use the fewest slots may therefore queue ahead. The other jobs' workers then free
            # their slots, which evens out the shares.
            if runner.busy <= least:
                _guarded(runner, runner.feed_ahead)

    async def watch(self) -> None:
        """Enforce time limits and stop idle workers, until cancelled."""
        idle_checked_s = trio.current_time()
        while True:
            if self.timed.is_set():
                await trio.sleep(TIMEOUT_CHECK_S)
                timed = [_guarded(runner, runner.check_timeouts) for runner in self.runners]
                if not any(timed):
                    self.timed = trio.Event()
            else:
                with trio.move_on_after(IDLE_CHECK_S):
                    await self.timed.wait()
            now_s = trio.current_time()
            if now_s - idle_checked_s >= IDLE_CHECK_S:
                idle_checked_s = now_s
                self._end_idle_workers(now_s)

    def _end_idle_workers(self, now_s: float) -> None:
        # This loop is kept out of `watch`, which never returns. In `watch`, the loop variable would
        # keep the last runner in memory, and with it the data of a job that may have ended.
        for runner in self.runners:
            _guarded(runner, runner.end_idle_workers, now_s)


def _guarded(
    runner: Runner, work: Callable[P, int | None], *arguments: P.args, **options: P.kwargs
) -> int:
    """Call `work` and return its result, or 0 for None. If it raises, fail the runner and return
    0.
    """
    try:
        return work(*arguments, **options) or 0
    except Exception as error:
        runner.fail(error)
        return 0
