"""Lets a job take its turn on this machine although its tasks are still on another one.

A busy machine does not fetch tasks of a job that it isn't running. They might wait here for an hour
while another machine has room for them. Instead, each such job has a *bid*, which competes for free
slots as a queued task would. When the bid wins, the slot is kept free while this machine asks for
tasks. A task thus goes to the first machine on which it is its job's turn.

The job may turn out to have no task for this machine, and the slot has then stood empty for
nothing. Such a bid pauses for much longer than it held the slot, which limits the loss.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

from grid.worker.sharing.turns import Party

HOLD_S_MAX: Final = 2.0
"""The longest time that a slot is kept free for a bid. It allows for a few round trips, and for
starting the processes of a job that is new on this machine.
"""
PAUSE_FACTOR: Final = 20
"""A bid that brought no tasks pauses this many times as long as it held its slot."""
PAUSE_S_MAX: Final = 5.0
"""The longest such pause, so that one slow answer doesn't cost a job many turns."""


class Bid:
    """A job's standing request for a slot."""

    def __init__(self, party: Party, is_wanted: Callable[[], bool]) -> None:
        """`is_wanted` returns True while this machine is asking for tasks, or could ask at once."""
        self.party = party
        self._is_wanted = is_wanted
        self.until_s = math.inf
        """The time at which the bid loses the slot that it holds, or infinity if it holds none."""
        self._not_before_s = -math.inf

    @property
    def is_holding(self) -> bool:
        """True while a slot is kept free for the bid."""
        return self.until_s < math.inf

    def is_open(self, now_s: float) -> bool:
        """Return True if the bid competes for slots. A hold that brought no tasks ends here."""
        is_wanted = self._is_wanted()
        if self.is_holding and (not is_wanted or now_s >= self.until_s):
            held_s = now_s - (self.until_s - HOLD_S_MAX)
            self._not_before_s = now_s + min(PAUSE_FACTOR * held_s, PAUSE_S_MAX)
            self.until_s = math.inf
        return is_wanted and now_s >= self._not_before_s

    def won(self, now_s: float) -> None:
        """Record that a slot is kept free for the bid."""
        self.until_s = min(self.until_s, now_s + HOLD_S_MAX)

    def reset(self) -> None:
        """End any hold or pause, because the job has tasks for this machine."""
        self.until_s, self._not_before_s = math.inf, -math.inf
