"""Stops a script or a command in order: with SIGTERM first, and SIGKILL after a grace period.

Many programs save their state at SIGTERM, and then exit with any status at all. Lightning exits
with 0, and GROMACS with 1. A command that has had our signal therefore never gives a result. The
worker sends the signal, because only it knows whether the command had ended before (see
`grid.api.commands.process`).

A stopped command keeps its slot, and counts as running here, until all its processes are gone. Its
next attempt thus never runs beside it.

A job chooses its grace period with `--grace`, but the machine's owner need not wait for that long.
At a rest, or if the owner takes the program's GPU back, the machine's own setting limits what is
left of the period. For example, a job with ten minutes is cancelled, and a minute later the machine
is paused. The program is then killed 30 seconds after the pause.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

import trio

from grid.protocol.limits import LAST_SNAPSHOT_S

if TYPE_CHECKING:
    from grid.worker.slots import Slots

DEPARTURE_S: Final = 8.0
"""The grace period ends this long after a borrowed machine has begun to leave. The rest of its time
is needed to hand the work over.
"""
DELIVERY_S: Final = 60.0
"""The time for a stopped command's output and files to reach the job's leader."""
LOOK_S: Final = 0.05
"""The interval between checks of whether a stopped program has ended, or must end sooner."""


@dataclass
class OrderlyStop:
    """The stop of one program, whose job asks for `asked_s`. Creating it begins the stop.

    `terminate` is called with the time that is left: at once, and again whenever that shrinks.
    `extra_s` is the time after the grace period in which the program's files are taken.
    """

    slots: Slots
    asked_s: float
    keeps_owner_waiting: Callable[[], bool]
    terminate: Callable[[float], None]
    extra_s: float = 0.0
    _ends_s: float = math.inf
    _limit: trio.CancelScope = field(default_factory=trio.CancelScope)

    def __post_init__(self) -> None:
        self._shorten()

    async def wait(self, is_running: Callable[[], object]) -> None:
        """Return when the program has ended or its time is up. The caller then kills it."""
        with self._limit:
            while is_running():
                self._shorten()
                await trio.sleep(LOOK_S)

    def _shorten(self) -> None:
        slots, now_s = self.slots, trio.current_time()
        left_s = min(self.asked_s, max(0.0, slots.closes_s - now_s) + DEPARTURE_S)
        if self.keeps_owner_waiting():
            left_s = min(left_s, slots.grace_s)
        # `closes_s` is converted from another clock, and jitters.
        if now_s + left_s <= self._ends_s - LOOK_S:
            self._ends_s = now_s + left_s
            self._limit.deadline = self._ends_s + self.extra_s
            self.terminate(left_s)


def limit_s(grace_s: float, is_resumable: bool, keeps_output: bool = True) -> float:
    """Return the time that a worker gets to carry out a `wire.Stop`."""
    if is_resumable:
        return grace_s + LAST_SNAPSHOT_S
    return grace_s + (DELIVERY_S if keeps_output else 0)
