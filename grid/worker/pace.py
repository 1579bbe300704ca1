"""Decides how many tasks a worker gets at once, based on how long similar tasks have taken.

`TaskRunner` sends tasks to workers in batches called bundles. Large bundles save messages, but
small bundles spread the work more evenly, so a bundle aims at `limits.GRAIN_S` seconds of work.
Each stage has a `Pace` that estimates the duration of its tasks.

- Until a stage has a measurement, a bundle normally has one task. The exception is a stage that
  runs the same code as an earlier stage. Its bundles are sized from the earlier stage's
  estimate. They aim at `EXPECTED_S` seconds of work, which is less than `GRAIN_S`.
- Once there are measurements, bundles grow by at most a factor of `GROWTH` at a time.
- While much work remains, bundles aim at up to `LONG_S` seconds, to save messages. On a machine
  with many slots they are longer still, so that the peer's work doesn't grow with its slots.
- Near the end of a stage, bundles shrink so that every worker gets a share, unless a share would be
  too small to be worth its messages.

For example, four workers share 100,000 tasks of 1 ms that must not run twice. The first bundle has
1 task, the next 16 (`GROWTH`), and later ones 100 (`LONG_S`). When 200 tasks remain, a worker's
share is 50, and a bundle gets half of that.

Tasks are *repeatable* if they may safely run twice. A crash loses a bundle's unreported results, so
only repeatable tasks get the longest bundles.

This module reads no clock. The caller passes in all durations.
"""

from __future__ import annotations

from math import ceil
from typing import Final

from grid.protocol import limits

GROWTH: Final = 16
"""The limit on the growth of bundles. A new bundle has at most `GROWTH` * n tasks, where n is the
largest number of tasks that one measurement has covered.
"""
SHARE_S_MIN: Final = 0.0005
"""The least work in a bundle near the end of a stage. Each bundle wakes two processes and needs two
messages, which takes about this long on a fast machine. Smaller bundles would cost more time than
they save. On a slower machine, the measured cost takes its place.
"""
COST_STEP: Final = 1.2
"""The factor by which each sample moves the estimate of a bundle's fixed cost (`record_cost`).
Equal steps up and down lead to the median, so a worker's start or one stall changes little.
"""
NEW_SHARE_S_MIN: Final = 0.003
"""This replaces `SHARE_S_MIN` for a function that no worker has yet. Each worker that takes part
must load it first, and that time also counts towards the measured duration of its tasks.
"""
EXPECTED_S: Final = 0.005
"""The seconds of work in a bundle when only an earlier stage's estimate is available. If the tasks
turn out to be slower, those that have not begun are taken back (see `recall.py`).
"""
LONG_S: Final = 2 * limits.GRAIN_S
LONG_SHARE: Final = 0.2
"""A bundle may take up to `LONG_S` if that is at most this fraction of a worker's remaining work.

Each bundle costs the peer and the script about a millisecond of processor time, which they take
from the workers. Long bundles can't unbalance the end of a stage, because they end well before it.
"""
UNSHARED_S: Final = 0.4
"""This takes the place of `LONG_S` for repeatable tasks while no other job uses the machine."""
FEW_SLOTS: Final = 4
BUNDLES_PER_S: Final = 32
LONGEST_S: Final = 0.95
"""With more than `FEW_SLOTS` workers, a bundle of repeatable tasks aims at workers /
`BUNDLES_PER_S` seconds or more, so that the peer handles no more than about that many a second.
Results still arrive, and slots still become free for other jobs, about as often as on a small
machine. `LONGEST_S` caps that aim. It is below the time after which a leader takes a machine that
has finished no task for a straggler, and starts second copies of its tasks.
"""
DECAY: Final = 0.7
"""The factor by which older measurements fade with each `GRAIN_S` of newly measured work."""
GRAINS_MIN: Final = 0.5
"""Each measurement counts as at least this share of `GRAIN_S` in that fading.

A first bundle also loads the function, and any bundle may be held up on a busy machine. Trivial
tasks would take minutes to outweigh such a measurement. Their bundles would stay tiny meanwhile,
and the fixed cost of each tiny bundle would confirm the estimate.
"""


class Pace:
    """A moving average of the duration of one stage's tasks, which favours recent tasks."""

    __slots__ = (
        "_cost_s",
        "_earlier_s",
        "_share_s_min",
        "_weighted_s",
        "_weighted_tasks",
        "largest",
    )

    def __init__(self, earlier: Pace | None = None, has_new_values: bool = False) -> None:
        """Start without measurements.

        `earlier` is the `Pace` of an earlier stage with the same code, if there is one.
        `has_new_values` means that the function's pickle is new all the same, as for a closure over
        other values, so that workers must load it.
        """
        self._share_s_min = NEW_SHARE_S_MIN if has_new_values else SHARE_S_MIN
        self._cost_s: float = SHARE_S_MIN if earlier is None else earlier._cost_s
        """The estimated overhead of one bundle, apart from its tasks (see `record_cost`)."""
        self._earlier_s = None if earlier is None else earlier.expected_s
        """The earlier stage's seconds per task, which is used until there is a measurement."""
        # These are the sums of all measured seconds and tasks, in which older measurements have
        # faded (see `DECAY`). Their quotient is the estimate `per_task_s`.
        self._weighted_s = 0.0
        self._weighted_tasks = 0.0
        self.largest = 0
        """The most tasks that one measurement has covered (see `GROWTH`)."""

    def record(self, tasks: int, elapsed_s: float) -> None:
        """Record that one worker took `elapsed_s` seconds to run `tasks` tasks."""
        assert tasks > 0, f"the number of timed tasks must be positive, but is {tasks}"
        assert elapsed_s >= 0, f"the tasks' duration is negative: {elapsed_s} s"
        # A grain is the work of one normal bundle, whether by its time or by its number of tasks.
        grains = elapsed_s / limits.GRAIN_S + tasks / limits.GRAIN_TASKS_MAX
        # With the cap of 4, the history keeps about a quarter of its weight after any one bundle.
        weight = DECAY ** min(4.0, max(GRAINS_MIN, grains))
        self._weighted_s = self._weighted_s * weight + elapsed_s
        self._weighted_tasks = self._weighted_tasks * weight + tasks
        self.largest = max(self.largest, tasks)

    def record_cost(self, cost_s: float) -> None:
        """Record a bundle's overhead: the time from sending to report, minus the worker's time."""
        if cost_s > self._cost_s:
            self._cost_s = min(self._cost_s * COST_STEP, limits.GRAIN_S)
        else:
            self._cost_s /= COST_STEP

    def hint(self, per_task_s: float) -> None:
        """Start from another peer's measurement, unless this peer already has an estimate."""
        if self._weighted_tasks == 0 and per_task_s > 0:
            self._weighted_tasks = 1.0
            self._weighted_s = per_task_s
            self.largest = max(1, int(limits.GRAIN_S / per_task_s))

    @property
    def per_task_s(self) -> float | None:
        """The estimated seconds per task, which is never 0, or None if there is no estimate yet."""
        if self._weighted_tasks == 0:
            return None
        return max(self._weighted_s / self._weighted_tasks, 1e-8)

    @property
    def expected_s(self) -> float | None:
        """`per_task_s`, or else the estimate of the earlier stage with the same code."""
        return self.per_task_s or self._earlier_s

    def grain(
        self, remaining: int, workers: int, is_repeatable: bool = False, is_alone: bool = False
    ) -> int:
        """Return the size of the next bundle, when `workers` workers share `remaining` tasks.

        `is_repeatable` means that the tasks may safely run twice, and `is_alone` that no other job
        uses this machine. Both allow longer bundles.
        """
        assert remaining > 0, f"a bundle was requested, but {remaining} tasks remain"
        is_measured = self._weighted_tasks > 0
        per_task_s = self.expected_s
        if per_task_s is None or remaining == 1:
            return 1
        tasks_per_worker = remaining / max(workers, 1)
        # 1. Choose the bundle's duration. It is `LONG_SHARE` of a worker's remaining work, but at
        # least `GRAIN_S` and at most `long_s`. Many workers raise it (see `LONGEST_S`).
        long_s = UNSHARED_S if is_repeatable and is_alone else LONG_S
        aim_s = min(long_s, max(limits.GRAIN_S, LONG_SHARE * tasks_per_worker * per_task_s))
        if is_repeatable and workers > FEW_SLOTS:
            aim_s = max(aim_s, min(LONGEST_S, workers / BUNDLES_PER_S))
        # 2. Turn that into a number of tasks, as far as the measurements can be trusted.
        tasks_by_time = (
            min(aim_s / per_task_s, self.largest * GROWTH)
            if is_measured
            else EXPECTED_S / per_task_s
        )
        # 3. Hand out half of a worker's share, so that the rest can even out the stage's end, but
        # no less than is worth a bundle's fixed cost.
        tasks_by_balance = max(
            ceil(tasks_per_worker / 2), max(self._share_s_min, self._cost_s) / per_task_s
        )
        return max(1, int(min(tasks_by_time, tasks_by_balance, limits.GRAIN_TASKS_MAX, remaining)))
