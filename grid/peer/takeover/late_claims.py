"""Makes a new leader wait for slow machines that may still be running the job's long tasks.

The log doesn't say where a task runs. After an election, each machine therefore *claims* its
running tasks in its heartbeats, and the leader restarts those that nobody has claimed within a
fraction of a second. For a long task, that second run costs far more than a few seconds of waiting.

The leader therefore waits until all long tasks are claimed, or until it has heard from every
machine. The wait has a time limit, because a machine with neither tasks nor free slots sends
nothing.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Final

import trio

from dht.core.callbacks import ListPeers
from grid.ipc.ranges import RangeSet
from grid.protocol.limits import HEARTBEAT_S, LEASE_S

if TYPE_CHECKING:
    from grid.replication.state.records import StageRecord
    from grid.scheduler.helpers.helpers import Helpers
    from grid.scheduler.tasks.claims import ClaimTable

LONG_US: Final = 1_000_000
"""A stage of *pure* tasks, which have no side effects, is not worth the wait if its first result
took less than this.
"""


async def await_claims(
    stages: Iterable[StageRecord], helpers: Helpers, machines: ListPeers
) -> None:
    """Wait for the claims of `machines`, at most for as long as any helper may be silent."""
    long_stages = list(filter(_is_worth_waiting, stages))
    with trio.move_on_after(LEASE_S):
        while not all(map(helpers.has_heard, machines())):
            if all(_is_claimed(stage, helpers.scheduler.claims) for stage in long_stages):
                return
            await trio.sleep(HEARTBEAT_S / 10)


def _is_worth_waiting(stage: StageRecord) -> bool:
    """Return True if a stage has unfinished tasks that may be long or have side effects."""
    # A stage with a parent has the calls that a task has made. They end with that task's worker.
    if stage.parent is not None or not _unfinished(stage):
        return False
    first = next(iter(stage.results.all()), None)
    return not stage.opened.options.pure or first is None or first.elapsed_us >= LONG_US


def _unfinished(stage: StageRecord) -> int:
    return stage.declared.count - stage.done - stage.failed.count - stage.cancelled_ranges.count


def _is_claimed(stage: StageRecord, claims: ClaimTable) -> bool:
    """Return True if each task of the stage has ended or is claimed by a machine."""
    unclaimed = stage.declared.copy()
    claimed_ranges = (claims.held(peer, stage.index) for peer in claims.holders())
    done = RangeSet((each.lo, each.hi) for each in stage.results.all())
    for tasks in (done, stage.failed, stage.cancelled_ranges, *claimed_ranges):
        for lo, hi in tasks:
            unclaimed.remove(lo, hi)
    return not unclaimed
