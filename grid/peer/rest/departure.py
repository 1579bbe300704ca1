"""Drains a borrowed machine (one that joined with `--until`), and makes it leave in time.

The departure has two steps. With `--until 17:00`:

1. At 16:58 the machine begins to *rest*, which means that it takes no new tasks. It lets its
   running tasks finish, and its scripts move to other machines. Its copies of blobs and of files in
   grid:// stop counting as replicas, so that other machines make new ones.
2. At 16:59:30 it ends the remaining tasks, and leaves as `grid leave` does.

Slurm and cloud providers announce an early end with SIGTERM. Both steps then follow at once.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Final, TypeAlias

import trio

from dht.core.callbacks import Clock, SendNote
from grid.peer.rest.reasons import Reason
from grid.peer.rest.times import in_words

DRAIN_S: Final = 120.0
"""The first step begins this long before the end, or after half of a shorter stay. A gigabit
network moves 10 GB until the second step.
"""
LEAVE_S: Final = 30.0
"""The second step begins this long before the end, or after three quarters of a shorter stay."""
FILES_S: Final = 10.0
"""The longest time that the second step spends on files. With the limits of `grid leave`, the step
then fits into `LEAVE_S`, which is also the time that Slurm allows after SIGTERM.
"""
BLOBS_S: Final = 3.0
"""The time that other machines get after SIGTERM to copy the blobs of running jobs."""
CHECK_S: Final = 1.0
"""The interval between readings of the Unix time. Trio's clock stops during a suspend."""

Leave: TypeAlias = Callable[[SendNote, bool], Awaitable[None]]
"""A part of `grid leave`: `Leaving.hand_over_files(note, strict)` or `Leaving.leave(note, forget)`.
`note` shows progress, `strict` refuses to lose files, and `forget` gives up the membership.
"""
log = logging.getLogger(__name__)


@dataclass
class Departure:
    """The departure of a machine that is borrowed from `since_s` to `until_s`, in Unix time."""

    since_s: float
    until_s: float
    wall_s: Clock
    hurry: trio.Event = field(default_factory=trio.Event)
    """An event that starts the remaining steps at once."""

    @property
    def drains_s(self) -> float:
        """The Unix time of the first step."""
        return self.until_s - min(DRAIN_S, (self.until_s - self.since_s) / 2)

    @property
    def closes_s(self) -> float:
        """The Unix time of the second step."""
        return self.until_s - min(LEAVE_S, (self.until_s - self.since_s) / 4)

    async def run(
        self,
        rest: Callable[[Reason], None],
        has_jobs: Callable[[], bool],
        leave_files: Leave,
        leave_jobs: Leave,
    ) -> None:
        """Take both steps when they are due, and return when the peer may stop.

        `rest` stops this machine from taking tasks, and `has_jobs` says whether it works on any
        job. `leave_files` hands its files to other machines, and `leave_jobs` hands over its jobs.
        """
        # The machine leaves even if files would be lost, and it stays a member.
        strict = forget = False
        await self._until(self.drains_s)
        # Step 1. The files are handed over in the background until step 2 is due.
        if not self.hurry.is_set():
            rest(
                Reason(
                    f"it leaves by {in_words(self.until_s, self.wall_s())}", lets_tasks_finish=True
                )
            )
            async with trio.open_nursery() as nursery:
                nursery.start_soon(leave_files, _note, strict)
                await self._until(self.closes_s)
                nursery.cancel_scope.cancel()
        # Step 2. A reason without `lets_tasks_finish` ends the running tasks.
        log.warning(
            "this machine leaves the grid, because it was only borrowed (--until). "
            "No action is needed"
        )
        rest(Reason("it is leaving"))
        # Files get about half of the remaining time at most, so that the jobs get the rest.
        with trio.move_on_after(min(FILES_S, max(CHECK_S, (self.until_s - self.wall_s()) / 2))):
            # After SIGTERM, others may have had no time to copy the blobs, so stay for `BLOBS_S`.
            copy_until_s = trio.current_time()
            if self.hurry.is_set() and has_jobs():
                copy_until_s += BLOBS_S
            await leave_files(_note, strict)
            await trio.sleep_until(copy_until_s)
        await leave_jobs(_note, forget)

    async def _until(self, wall_s: float) -> None:
        while not self.hurry.is_set() and (left_s := wall_s - self.wall_s()) > 0:
            with trio.move_on_after(min(left_s + 0.01, CHECK_S)):
                await self.hurry.wait()


async def _note(text: str) -> None:
    log.warning("%s", text)
