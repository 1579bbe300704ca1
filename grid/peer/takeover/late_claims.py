"""Makes a new leader wait for slow machines that may still be running the job's long tasks.

The log doesn't say where a task runs. After an election, each machine therefore *claims* its
running tasks in its heartbeats, and the leader restarts those that nobody has claimed within a
fraction of a second. For a long task, that second run costs far more than a few seconds of waiting.

The leader therefore waits until all long tasks are claimed, or until it has heard from every
machine. The wait has a time limit, because a machine with neither tasks nor free slots sends
nothing.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import trio

from dht.core.identity import PeerId
from grid.ipc.ranges import RangeSet
from grid.protocol.limits import HEARTBEAT_S, LEASE_S

if TYPE_CHECKING:
    from grid.replication.replica import Replica
    from grid.replication.state.records import StageRecord
    from grid.scheduler.helpers.helpers import Helpers
    from grid.scheduler.scheduler import Scheduler
    from grid.scheduler.tasks.claims import ClaimTable
    from grid.transport.mesh import Mesh

LONG_US: Final = 1_000_000
"""A stage of *pure* tasks, which have no side effects, is not worth the wait if its first result
took less than this.
"""
CLAIMS_S: Final = 5.0
"""The time that a previous leader which is still connected gets to report its running tasks, if
they must not run twice. It may have been deposed only because it is slow.
"""


async def await_previous_leader(replica: Replica, scheduler: Scheduler, mesh: Mesh) -> None:
    """Give the previous leader time to report running tasks that must not run twice."""
    # The tasks of a pure stage may safely run twice.
    if all(stage.opened.options.pure for stage in replica.job_state.stages.values()):
        return
    peer = _previous_leader(scheduler)
    with trio.move_on_after(CLAIMS_S):
        # The wait also ends if the peer disconnects.
        while peer and mesh.hello(peer) and peer not in scheduler.claims.holders():  # noqa: ASYNC110
            await trio.sleep(HEARTBEAT_S / 10)


def _previous_leader(scheduler: Scheduler) -> PeerId | None:
    return next((PeerId(peer) for peer, _ in reversed(scheduler.granted.leaders)), None)


async def await_claims(replica: Replica, helpers: Helpers, mesh: Mesh) -> None:
    """Wait for the connected voters' claims, at most for as long as any helper may be silent."""
    long_stages = list(filter(_is_worth_waiting, replica.job_state.stages.values()))
    # The previous leader is probably gone.
    unawaited = helpers.scheduler.me, _previous_leader(helpers.scheduler)
    with trio.move_on_after(LEASE_S):
        while not all(
            peer in unawaited or helpers.has_heard(peer)
            for peer in filter(mesh.hello, replica.voters)
        ):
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
