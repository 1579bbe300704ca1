"""Carries out a decision of `grid.protocol.attempts` for a job's script, by resigning.

The job's log and the machines that run its tasks expect one start of the script in each term of
Raft. Whatever has ended an attempt, the next one therefore needs an election. The leader that steps
down abandons its run, and the next leader queues the job or starts it. No other module makes a
job's leader resign, except that a peer which stops gives up all its logs.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

import trio

from dht.core.identity import PeerId
from grid.protocol.attempts import FAIL, RETRY, Decision

if TYPE_CHECKING:
    from grid.replication.replica import Replica


def resign(replica: Replica, decision: Decision, successors: Sequence[PeerId] = ()) -> None:
    """Give up the leadership, in favour of one of `successors` or else of any other voter."""
    # A leader that names only itself asks no other voter to stand, and so can win again.
    replica.resign([PeerId(replica.raft.node.peer)] if decision is RETRY else successors)


async def carry_out(replica: Replica, decision: Decision) -> None:
    """Return at once if the decision is `FAIL`. Otherwise resign, which cancels this call.

    This is for the run's own trio tasks, which must take no further step. They don't unwind by
    themselves, because the workspace would then close while the peer still leads, and helpers would
    take that for the end of the job.
    """
    if decision is not FAIL:
        resign(replica, decision)
        await trio.sleep_forever()
