"""Tracks tasks that can't start until their arguments have been downloaded to this machine.

The pickled arguments of consecutive tasks are stored together in a segment. When `TaskRunner` picks
tasks whose segment is not available locally, it parks them here, and gets them back when the
download has finished. A download is cancelled as soon as no task is waiting for it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from typing import TYPE_CHECKING

import trio

from grid.ipc.ranges import TaskRange

if TYPE_CHECKING:
    from grid.worker.segment_store import HeldSegment


class Fetches:
    """The segment downloads of one job.

    `len()` counts the downloads, and iteration yields the task ranges that are waiting.
    """

    def __init__(
        self,
        nursery: trio.Nursery,
        fetch: Callable[[HeldSegment], Awaitable[None]],
        done: Callable[[list[TaskRange]], None],
    ) -> None:
        """Start with no downloads.

        `fetch` downloads a segment and leaves its `body` None if that fails. `done` is called after
        each download with the ranges that should be queued again.
        """
        self._nursery = nursery
        self._fetch = fetch
        self._done = done
        self._waiting: dict[HeldSegment, _Waiting] = {}

    def __len__(self) -> int:
        return len(self._waiting)

    def __iter__(self) -> Iterator[TaskRange]:
        return (work for waiting in self._waiting.values() for work in waiting.works)

    def add(self, held: HeldSegment, work: TaskRange) -> None:
        """Make the tasks in `work` wait for their segment, and start its download if necessary."""
        if held not in self._waiting:
            self._waiting[held] = _Waiting()
            self._nursery.start_soon(self._prepare, held)
        self._waiting[held].works.append(work)

    def remove(self, stage: int, lo: int, hi: int) -> None:
        """Discard the tasks [lo, hi) of a stage, which finished elsewhere or were cancelled."""
        for waiting in self._waiting.values():
            waiting.remove(stage, lo, hi)

    def take(self, count: int, can_run: Callable[[int], bool]) -> list[TaskRange]:
        """Remove and return up to `count` waiting tasks, newest first, for another peer to run.

        That peer must already have their arguments. `can_run(stage)` says whether the peer can run
        the tasks of a stage.
        """
        taken: list[TaskRange] = []
        for download in reversed(self._waiting.values()):
            while download.works and count > 0 and can_run(download.works[-1].stage):
                stage, lo, hi = download.works[-1]
                taken.append(TaskRange(stage, max(lo, hi - count), hi))
                count -= taken[-1].size
                download.remove(*taken[-1])
        return taken

    async def _prepare(self, held: HeldSegment) -> None:
        waiting = self._waiting[held]
        try:
            with waiting.scope:
                await self._fetch(held)
                held.ready = held.body is not None
        finally:
            del self._waiting[held]
        # If the download failed, the ranges are discarded. They then disappear from the heartbeats
        # in which this peer lists its tasks, so the job's leader assigns them again.
        self._done(waiting.works if held.ready or waiting.scope.cancelled_caught else [])


class _Waiting:
    """The ranges that wait for one segment."""

    def __init__(self) -> None:
        self.works: list[TaskRange] = []
        self.scope = trio.CancelScope()

    def remove(self, stage: int, lo: int, hi: int) -> None:
        if self.works:
            self.works = [part for work in self.works for part in work.without(stage, lo, hi)]
            if not self.works:
                self.scope.cancel()
