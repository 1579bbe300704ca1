"""Prevents a submitter that has been offline from rerunning its queued jobs by itself.

While a laptop is off or asleep, other machines run its queued jobs, and users cancel some. If it
comes back out of their reach, its replica of each job's log finds no majority. The replica would
then open a *branch*, a new Raft group of only the reachable machines (see `survey.py`), and start
the job again. A job that this peer had left to others therefore opens no branch after such an
absence, until another of its replicas has been heard from, or the user types `grid start`.

A machine that has stayed on can't tell a lost network from the loss of the others, and continues.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

from dht.core.callbacks import Clock
from dht.core.identity import short_id
from dht.ticks import next_tick
from grid.protocol.job import JobId
from grid.replication.survey import RECOVERY_S

CHECK_S: Final = 4.0
"""The interval at which the clock is read. A much longer gap means that the machine has slept."""
BUFFERED_S: Final = 1.0
"""A message that is read this soon after a sleep may have arrived before it."""


def message(job: JobId) -> str:
    """Return the line that tells users why such a job waits."""
    return (
        "this machine was away, and the job may have run or been cancelled meanwhile, so it waits "
        "for another machine that keeps it. "
        f"To run it here anyway, type: grid start {short_id(job)}"
    )


class Absences:
    """The jobs of which this peer has heard nothing since it was last off or asleep."""

    def __init__(self, clock: Clock, jobs: Callable[[], Iterable[JobId]]) -> None:
        """`jobs` returns all jobs that have a replica here."""
        self._clock = clock
        self._jobs = jobs
        self._unheard: set[JobId] = set()
        self._checked_s = self._current_from_s = clock()
        """The time of the last check, and the time from which messages count as news."""

    async def run(self) -> None:
        """Count the time before this call as an absence, and notice later ones."""
        self._unheard = set(self._jobs())
        while True:
            await next_tick(CHECK_S)
            self._check()

    def _check(self) -> None:
        now_s = self._clock()
        if now_s - self._checked_s > CHECK_S + RECOVERY_S:
            self._unheard, self._current_from_s = set(self._jobs()), now_s + BUFFERED_S
        self._checked_s = now_s

    def is_unheard(self, job: JobId) -> bool:
        """Return True if no other replica of the job has spoken since the last absence."""
        self._check()
        return job in self._unheard

    def heard(self, job: JobId) -> None:
        """Record a message from another replica of the job."""
        if job in self._unheard and self._clock() >= self._current_from_s:
            self._unheard.remove(job)

    def dismiss(self, job: JobId) -> None:
        """Let the job go on without news of its other replicas."""
        self._unheard.discard(job)
