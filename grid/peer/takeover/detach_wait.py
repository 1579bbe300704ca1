"""What `grid submit -d` waits for: a job's files are on enough machines to outlive this one."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Final

import trio

if TYPE_CHECKING:
    from grid.replication.replica import Replica
    from grid.storage.copies import CopyManager
    from grid.storage.job_output import JobOutput

DURABLE_S: Final = 600.0
"""For a job's files to reach a majority of its replicas, before `submit -d` warns."""
TOLD_S: Final = 1.0
"""Between two words about what is missing."""


async def until_copied(
    replica: Replica, copies: CopyManager, output: JobOutput, tell: Callable[[int], Awaitable[None]]
) -> bool:
    """Wait until a majority of the replicas has all files, the job is over, or DURABLE_S have
    passed.

    tell: called now and then with how many bytes are to be copied yet. Returns whether they have.
    """
    blobs, copied = dict(replica.info.blobs), False

    async def until_over() -> None:
        while output.outcome is None:
            await output.updated.park()
        nursery.cancel_scope.cancel()

    async def keep_telling() -> None:
        while True:
            await trio.sleep(TOLD_S)
            await tell(await copies.missing_bytes(blobs, replica.voters))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(until_over)
        nursery.start_soon(keep_telling)
        copied = await copies.durable(blobs, replica.voters, DURABLE_S)
        nursery.cancel_scope.cancel()
    return copied
