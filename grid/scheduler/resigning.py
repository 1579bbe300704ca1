"""Starts a job's script again, by resigning.

The job's log and the machines that run its tasks expect one start of the script in each term of
Raft. Whatever has ended an attempt, the next one therefore needs an election. The leader that steps
down abandons its run, and the next leader queues the job or starts it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

import trio

from dht.core.identity import PeerId

if TYPE_CHECKING:
    from grid.replication.replica import Replica


async def restart_script(replica: Replica, successors: Sequence[PeerId] = ()) -> None:
    """Call `Replica.resign`, and wait until that cancels this call.

    This is for the run's own trio tasks, which must take no further step. They don't unwind by
    themselves, because the workspace would then close while the peer still leads, and helpers would
    take that for the end of the job.
    """
    replica.resign(successors)
    await trio.sleep_forever()
