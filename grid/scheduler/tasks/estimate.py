"""Estimates when a stage's last task will end. Every "time left" of a job comes from here.

Dividing the remaining tasks by the rate so far fails, because tasks of equal length end in waves,
one task for each slot. After the first result on 96 slots, that rate is 96 times too low: the other
95 tasks are nearly done too.

The estimate therefore needs a task's duration and the start of each running task. The leader gets
both from a *sample* at each heartbeat, which only counts the running and the ended tasks:

1. It keeps one start time for each busy slot. When n more tasks have ended, it assumes that they
   were the n oldest, and that the tasks which replace them begin now.
2. A task's duration is the time for which the ended tasks held slots, divided by their number. That
   mean is right even if tasks end in another order, or are far shorter than a heartbeat (Little's
   law).
3. `left_s` deals the waiting tasks out to the slots in turn, and finds the end of the last one.

For example, tasks take 10 s, two slots began theirs at 20 s and 24 s, and three more tasks wait.
The first slot gets two of those, so the stage ends at 50 s.

This module does no I/O, and takes the time as an argument.
"""

from __future__ import annotations

import math
from collections import deque
from typing import Final

RESOLUTION_S: Final = 2.0
"""Samples that are a heartbeat apart can neither measure nor predict a shorter time."""
STEADY_S: Final = 4.0
"""Workers start one after another, so more are expected until none has come for this long."""
BUSY_SAMPLES: Final = 4
"""The number of busy slots is the maximum over this many samples, because a single sample may catch
a slot between two tasks.
"""
TOTALS_MAX: Final = 120
"""A task's duration is the mean over this many of the latest samples in which tasks have ended."""
TOLERANCE: Final = 0.2
"""The relative error that we expect in a task's duration."""


class Estimate:
    """The samples of one stage."""

    def __init__(self) -> None:
        self._busy_counts: deque[int] = deque(maxlen=BUSY_SAMPLES)
        """The number of busy slots in each of the latest samples."""
        self._starts_s: list[float] = []
        """The time at which each running task began, oldest first."""
        self._totals = deque([(0, 0.0)], maxlen=TOTALS_MAX)
        """Cumulative pairs of (ended tasks, seconds for which they held slots), one for each sample
        in which tasks have ended. The mean duration comes from the last pair minus the first.
        """
        self._task_s = 0.0
        """The time for which a task holds a slot, or 0 until a whole wave has been measured."""
        self._is_first_wave = True
        self._peak_slots = 0
        """The largest number of busy slots so far."""
        self._peak_reached_s = 0.0

    def sample(
        self, now_s: float, ended: int, running: int, unsettled: int, timed_s: float
    ) -> None:
        """Take the stage's counts, and update the start times and the task's duration.

        `ended` counts the tasks that have run to their end. It leaves out those that failed at
        once, and the results of earlier leaders or jobs. `unsettled` counts the tasks that run or
        wait. `timed_s` is a task's duration as some worker has measured it, or 0.
        """
        # Step 1: retire the oldest start times, and add the time for which they held slots.
        previously_ended, held_s = self._totals[-1]
        if newly_ended := ended - previously_ended:
            held_s += sum(now_s - start_s for start_s in self._starts_s[:newly_ended])
            del self._starts_s[:newly_ended]
            self._totals.append((ended, held_s))
        # If a task has ended, at least one slot was busy, even if no sample saw it running.
        self._busy_counts.append(max(running, min(newly_ended, 1)))
        slots = min(max(self._busy_counts), unsettled)
        # Keep exactly one start time for each busy slot. A slot without one has begun a task now.
        self._starts_s = (self._starts_s + [now_s] * slots)[:slots]
        if slots > self._peak_slots:
            self._peak_slots = slots
            self._peak_reached_s = now_s
        base_ended, base_held_s = self._totals[0]
        # Step 2: the mean needs a whole wave, and `RESOLUTION_S` of work for each slot.
        if 0 < slots <= ended - base_ended and held_s - base_held_s >= slots * RESOLUTION_S:
            self._task_s = (held_s - base_held_s) / (ended - base_ended)
            # The first wave may have waited for imports, or have begun under an earlier leader. If
            # its mean disagrees with the workers' own timing, drop it and measure the next wave.
            if self._is_first_wave and not math.isclose(self._task_s, timed_s, rel_tol=TOLERANCE):
                self._totals = deque([(ended, held_s)], maxlen=TOTALS_MAX)
                self._task_s = 0.0
            self._is_first_wave = False

    def left_s(self, now_s: float, total: int, failed_at_once: int = 0) -> float | None:
        """Return the seconds until `total` tasks will have ended or failed at once.

        Return None while nothing runs, slots are still being added, or the tasks are overdue, and
        when the time left is smaller than its error.
        """
        starts_s = self._starts_s
        task_s = self._task_s
        if not (starts_s and task_s) or now_s - self._peak_reached_s < STEADY_S:
            return None
        ended = self._totals[-1][0]
        slots = len(starts_s)
        waiting = total - failed_at_once - ended - slots
        # A task that fails at once takes no time. If the share of such tasks stays as it is, the
        # fraction ended / (ended + failed_at_once) of the waiting ones will run. If the failures
        # stop, all will. The square root is the geometric mean of these two cases.
        waiting = round(waiting * math.sqrt(ended / (ended + failed_at_once)))
        # The last task runs on `slot`, which has `waves` tasks to run after its current one.
        waves, slot = divmod(slots + waiting - 1, slots)
        left_s = max(starts_s[slot] + task_s - now_s, 0) + waves * task_s
        # If even the newest task has taken twice the usual time, the mean no longer applies.
        is_overdue = now_s - starts_s[-1] > 2 * task_s + RESOLUTION_S
        return None if is_overdue or left_s < max(RESOLUTION_S, TOLERANCE * task_s) else left_s
