"""This peer's slots, which its jobs share fairly.

- `fill` is the only place from which workers get tasks. It never waits, and may be called from
  anywhere at any time.
- The job that uses the fewest slots goes first, of equals the one that has waited longest.
- A fault in one job's runner ends that job's place here, not whoever called.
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
"""How late a task's time limit may be noticed."""
REST_CHECK_S = 5.0
"""How often idle workers are looked for."""
_BUSY: Callable[[Runner], int] = attrgetter("busy")


class Runner(Protocol):
    """One job's `TaskRunner`, as far as its slots are concerned."""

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
    """How many tasks run at a time, and whose."""

    def __init__(
        self, pool: WorkerPool, total: int, tags: tuple[str, ...] = (), memory_bytes: int = 0
    ) -> None:
        """memory_bytes: what tasks may use together; 0: no bound."""
        assert total >= 0
        self.given_tags = self.tags = frozenset(tags)
        self.pool = pool
        self.total = total
        self.threads = max(1, capacity.cpus() // max(1, total))
        """A slot's share of this machine's cores, for libraries that start threads of their own."""
        self.memory_bytes = memory_bytes
        self.runners: list[Runner] = []
        """Those served last stand at the end."""
        self.on_free: list[Callable[[], None]] = []
        """Called after each `fill`: slots may be free."""
        self.timed = trio.Event()
        """Set when a worker gets tasks with a time limit."""
        self.draining = False
        """Workers get no more tasks."""
        self._filling = False
        self._again = False

    @property
    def busy(self) -> int:
        """How many slots are in use."""
        return sum(map(_BUSY, self.runners))

    @property
    def free(self) -> int:
        """How many slots are free."""
        return max(0, self.total - self.busy)

    def room_for(self, memory_bytes: int) -> bool:
        """Whether a task that may use so much memory can start beside those that run."""
        if not memory_bytes or not self.memory_bytes:
            return True
        return (
            sum(runner.memory_bytes for runner in self.runners) + memory_bytes <= self.memory_bytes
        )

    def fill(self) -> None:
        """Give free slots the tasks that can start now."""
        self._again = True
        if self._filling:
            return
        self._filling = True
        try:
            while self._again:
                self._again = False
                self._share()
        finally:
            self._filling = False
        for tell in self.on_free:
            tell()

    def _share(self) -> None:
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
            # else its slots would never come free for a job that has fewer
            if runner.busy <= least:
                _guarded(runner, runner.feed_ahead)

    async def watch(self) -> None:
        """Enforce time limits and end idle workers, until cancelled."""
        rested_s = trio.current_time()
        while True:
            if self.timed.is_set():
                await trio.sleep(TIMEOUT_CHECK_S)
                timed = [_guarded(runner, runner.check_timeouts) for runner in self.runners]
                if not any(timed):
                    self.timed = trio.Event()
            else:
                with trio.move_on_after(REST_CHECK_S):
                    await self.timed.wait()
            now_s = trio.current_time()
            if now_s - rested_s >= REST_CHECK_S:
                rested_s = now_s
                self._rest(now_s)

    def _rest(self, now_s: float) -> None:
        # as a variable of `watch`, it would keep the last job in memory
        for runner in self.runners:
            _guarded(runner, runner.end_idle_workers, now_s)


def _guarded(
    runner: Runner, work: Callable[P, int | None], *arguments: P.args, **options: P.kwargs
) -> int:
    """Return what the runner's `work` does; 0 after a fault, which ends its job's place."""
    try:
        return work(*arguments, **options) or 0
    except Exception as error:
        runner.fail(error)
        return 0
