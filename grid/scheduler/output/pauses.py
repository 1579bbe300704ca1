"""Tells the user when a job pauses because its machines have no room for more output files.

Each machine decides for itself when to stop starting tasks (`grid.worker.room`), and a helper says
so in its heartbeats. The leader only observes that no machine is left.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import trio

from grid.worker.room import NO_ROOM

if TYPE_CHECKING:
    from grid.scheduler.helpers.helpers import Helpers

PAUSED: Final = (
    "the job is paused, because its machines have no room for more output files. Its finished work "
    "is kept, and it continues when there is room: free some disk space, remove old jobs with "
    "`grid forget JOB`, or add a machine"
)
LOOK_S: Final = 1.0
"""The interval between checks for a pause."""
NOTICE_S: Final = 60.0
"""A job that pauses again and again says so at most once in this time."""


def is_paused(helpers: Helpers) -> bool:
    """Return True if tasks are waiting, and all machines that could run them lack disk space."""
    runner = helpers.scheduler.runner
    reasons = [helpers.reasons.get(peer) for peer in helpers.machines]
    lacks_room = runner.room.is_short if runner.slots.working else NO_ROOM in reasons
    return lacks_room and all(reasons) and not helpers.scheduler.is_idle


async def report_pauses(helpers: Helpers) -> None:
    """Report pauses on the job's stderr, and resume the leader's own tasks, until cancelled."""
    scheduler, is_told, quiet_until_s = helpers.scheduler, False, 0.0
    while True:
        await trio.sleep(LOOK_S)
        scheduler.runner.room.look()
        if not is_paused(helpers):
            is_told = False
        elif not is_told and (now_s := trio.current_time()) >= quiet_until_s:
            is_told, quiet_until_s = True, now_s + NOTICE_S
            scheduler.recorder.tell(f"paused {helpers.epoch} {now_s:.0f}", PAUSED)
