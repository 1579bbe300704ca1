"""Decides how many tasks a slow machine may hold, so that a job never has to wait for it.

Work stealing keeps every machine busy, even one whose results will arrive long after the others
have run out of tasks. From the latest results we therefore compute the *makespan*, which is the
shortest time in which all machines together can deliver the open tasks. A slow machine's *quota* is
the number of results that it can deliver in that time.

For example, A needs 1 s for a task and B needs 5 s. With 12 open tasks the makespan is 10 s, and B
may hold two tasks. With four open tasks it is 4 s, and B gets none.

The estimates may be wrong, because tasks are uneven and machines pause. Three rules limit the harm:

- A machine is judged by its quickest recent task, and has a quota only if even that was clearly
  slower than another machine's average. The more uneven the tasks, the more samples this takes.
- If a slot is left idle and the others take much longer than predicted, all quotas end until the
  job has new tasks. A quota can therefore never hang a job.
- An idle machine with n samples gets one task after n² rounds, which measures it again. A round is
  the time in which it delivers one result for each slot. A single long task thus excludes a machine
  only briefly, while a machine that stays slow is seldom waited for.

This module does no I/O, and takes the time as an argument.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import deque
from collections.abc import Callable
from statistics import fmean
from typing import Final, NamedTuple

from dht.core.bounded import BoundedTable
from dht.core.identity import PeerId

MACHINES_MAX: Final = 4096
"""The number of machines whose samples are kept. Any other counts as not measured yet."""
SAMPLES_MAX: Final = 8
"""A machine's speed is estimated from this many of its latest results."""
SLOW_FACTOR: Final = 1.25
"""A machine is slow if it needs this many times as long as the fastest. Less may be noise."""
STEP_S: Final = 0.05
"""The makespan is rounded up to a multiple of this. A smaller gain isn't worth moving a task."""
STEPS_MAX: Final = 1 << 28
"""The limit of the search for the makespan, which is about five months."""
OVERDUE_S: Final = 1.0
"""Quotas end after twice the makespan plus this time, which allows for starting workers."""
CACHED_S_PER_MACHINE: Final = 0.01
"""Quotas are reused for this long, so their cost doesn't grow with the number of machines."""


class Speed(NamedTuple):
    """A machine's slots, and the seconds that it needs to run one task and to send one result."""

    slots: int
    task_s: float
    send_s: float

    @property
    def round_s(self) -> float:
        """The time in which the machine delivers one result for each slot."""
        return self.task_s + self.slots * self.send_s

    def delivers(self, within_s: float) -> int:
        """Return how many results the machine can compute and send in this time."""
        computed = self.slots * ((within_s - self.send_s) // self.task_s)
        sent = (within_s - self.task_s) // self.send_s if self.send_s else computed
        return max(0, int(min(computed, sent)))


def makespan_s(speeds: list[Speed], tasks: int) -> float:
    """Return the shortest time in which these machines can deliver `tasks` results."""

    def delivered(steps: int) -> int:
        return sum(speed.delivers(steps * STEP_S) for speed in speeds)

    return bisect_left(range(STEPS_MAX), tasks, key=delivered) * STEP_S


class Forecast:
    """The machines' speeds for the tasks of one function.

    `slots_of` returns 0 for a machine that can't be counted on. `rate_of` returns the bytes per
    second at which a machine's results reach the leader.
    """

    def __init__(
        self, slots_of: Callable[[PeerId], int], rate_of: Callable[[PeerId], float]
    ) -> None:
        self._slots_of = slots_of
        self._rate_of = rate_of
        self._samples: dict[PeerId, deque[tuple[float, float, float]]] = BoundedTable(MACHINES_MAX)
        """Each machine's latest results, as (seconds, bytes, time of the report)."""
        self._unmeasured: dict[PeerId, float] = {}
        """The time since which each machine without a result has held tasks."""
        self._quotas: dict[PeerId, int] = {}
        self._version: object = None
        self._cached_until_s = 0.0
        """`_quotas` is reused until this time. Setting it to the present forces a recomputation."""
        self._quotas_end_s = math.inf
        """The time after which the quotas are ignored, until `_version` shows new tasks."""

    def record(self, peer: PeerId, task_s: float, size: float, now_s: float) -> None:
        """Note that a task took `task_s`, and that `size` bytes of it must be downloaded."""
        if peer not in self._samples:
            self._samples[peer] = deque(maxlen=SAMPLES_MAX)
            # The machine is about to ask for more, so its provisional quota must be replaced.
            if peer in self._quotas:
                self._cached_until_s = now_s
        self._samples[peer].append((max(task_s, 1e-9), max(size, 0), now_s))

    def held_by(self, peers: list[PeerId], now_s: float) -> None:
        """Note which machines hold tasks. Call this regularly.

        A machine begins its next tasks before it reports the first. If it is slow, its queue must
        be gone by then, so the wait for its first result counts as its time for a task.
        """
        self._unmeasured = {
            peer: self._unmeasured.get(peer, now_s) for peer in peers if peer not in self._samples
        }

    def quotas(self, tasks: int, version: object, now_s: float) -> dict[PeerId, int]:
        """Return how many of the job's open `tasks` each slow machine may hold.

        `version` is any value that changes whenever the job gets new tasks.
        """
        if version != self._version:
            self._version, self._quotas_end_s = version, math.inf
            if self._quotas:
                self._cached_until_s = now_s
        if now_s > self._quotas_end_s:
            return {}
        if now_s >= self._cached_until_s:
            self._cached_until_s = now_s + CACHED_S_PER_MACHINE * len(self._samples)
            self._quotas = self._compute(tasks, now_s)
        return self._quotas

    def _compute(self, tasks: int, now_s: float) -> dict[PeerId, int]:
        """Return the quota of each slow machine, and set the time at which the quotas end.

        Each machine gets the benefit of the doubt: it is slow only if its best speed is clearly
        below the fastest machine's mean speed. Its quota is what it can deliver at that best speed
        within the makespan, which is computed from the mean speeds.
        """
        mean_speeds: list[Speed] = []
        # This has the best speed that each machine may have, and its number of samples.
        best_speeds: dict[PeerId, tuple[Speed, int]] = {}
        # This is the lower bound on each quota, which lets a machine be measured (again).
        min_quotas: dict[PeerId, int] = {}
        # This is the largest ratio of any one machine's longest task to its shortest.
        unevenness = 1.0
        for peer, since_s in self._unmeasured.items():
            min_quotas[peer] = max(1, self._slots_of(peer))
            best_speeds[peer] = Speed(min_quotas[peer], now_s - since_s, 0), 1
        for peer, samples in self._samples.items():
            if (slots := self._slots_of(peer)) > 0:
                durations, sizes, times = zip(*samples, strict=True)
                speed = Speed(slots, min(durations), fmean(sizes) / self._rate_of(peer))
                best_speeds[peer] = speed, len(samples)
                mean_speeds.append(speed._replace(task_s=fmean(durations)))
                unevenness = max(unevenness, max(durations) / speed.task_s)
                min_quotas[peer] = 1 if now_s - times[-1] > len(samples) ** 2 * speed.round_s else 0
        slow_round_s = SLOW_FACTOR * min((speed.round_s for speed in mean_speeds), default=math.inf)
        quotas = {}
        mean_makespan_s = 0.0
        for peer, (speed, sample_count) in best_speeds.items():
            # A machine with few samples may just have drawn the long tasks. If tasks differ by a
            # factor of 16, its time is divided by 16 after one sample, by 4 after two, and so on.
            optimistic_speed = speed._replace(
                task_s=speed.task_s / unevenness ** (1 / sample_count)
            )
            if optimistic_speed.round_s > slow_round_s:
                mean_makespan_s = mean_makespan_s or makespan_s(mean_speeds, tasks)
                quotas[peer] = max(min_quotas[peer], speed.delivers(mean_makespan_s))
        # Quotas need a deadline only if they leave a slot idle.
        if all(quota >= self._slots_of(peer) for peer, quota in quotas.items()):
            self._quotas_end_s = math.inf
        else:
            self._quotas_end_s = min(self._quotas_end_s, now_s + 2 * mean_makespan_s + OVERDUE_S)
        return quotas
