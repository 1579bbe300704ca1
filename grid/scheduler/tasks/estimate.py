"""Estimates when a stage's last task will end. Every "time left" of a job comes from here.

Dividing the remaining tasks by the rate so far fails, because even tasks end in waves. After the
first result on 96 slots, that rate is 96 times too low: the other 95 tasks are nearly done too.

The leader therefore counts the running and the ended tasks once per heartbeat. Assuming that the
oldest tasks end first, the counts tell when each running task began, and for how long an ended one
held its slot. The mean of those times is right in any order, and also for tasks far shorter than a
heartbeat (Little's law). The remaining tasks then go to the slots in turn.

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
"""A slot counts as busy for this many samples, since one may catch it between two tasks."""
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
        """Running totals of the ended tasks, and of the seconds for which they held slots."""
        self._task_s = 0.0
        """The time for which a task holds a slot, or 0 until a whole wave has been measured."""
        self._is_first_wave = True
        self._peak_slots = 0
        """The largest number of busy slots so far."""
        self._peak_reached_s = 0.0

    def sample(
        self, now_s: float, ended: int, running: int, unsettled: int, timed_s: float
    ) -> None:
        """Take the stage's counts.

        `ended` leaves out the tasks that failed at once, and the results of earlier leaders or
        jobs. `timed_s` is a task's duration as some worker has measured it, or 0.
        """
        previously_ended, held_s = self._totals[-1]
        if newly_ended := ended - previously_ended:
            held_s += sum(now_s - start_s for start_s in self._starts_s[:newly_ended])
            del self._starts_s[:newly_ended]
            self._totals.append((ended, held_s))
        # If a task has ended, at least one slot was busy, even if no sample saw it running.
        self._busy_counts.append(max(running, min(newly_ended, 1)))
        slots = min(max(self._busy_counts), unsettled)
        self._starts_s = (self._starts_s + [now_s] * slots)[:slots]
        if slots > self._peak_slots:
            self._peak_slots = slots
            self._peak_reached_s = now_s
        base_ended, base_held_s = self._totals[0]
        # The mean needs a whole wave (one task per slot), and `RESOLUTION_S` of work per slot.
        if 0 < slots <= ended - base_ended and held_s - base_held_s >= slots * RESOLUTION_S:
            self._task_s = (held_s - base_held_s) / (ended - base_ended)
            # The first wave may have waited for imports, or have begun under an earlier leader.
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
        # Tasks may or may not go on failing at once. The geometric mean errs least in both cases.
        waiting = round(waiting * math.sqrt(ended / (ended + failed_at_once)))
        # The last task runs on `slot`, which has `waves` tasks to run after its current one.
        waves, slot = divmod(slots + waiting - 1, slots)
        left_s = max(starts_s[slot] + task_s - now_s, 0) + waves * task_s
        is_overdue = now_s - starts_s[-1] > 2 * task_s + RESOLUTION_S
        return None if is_overdue or left_s < max(RESOLUTION_S, TOLERANCE * task_s) else left_s
