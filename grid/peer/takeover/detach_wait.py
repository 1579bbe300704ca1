"""Makes `grid submit -d` wait until a job's files have been copied to other machines.

A user who submits a job with `-d` may switch the machine off as soon as the command returns. At
first, only that machine has the job's code and input files. The command therefore waits until a
majority of the job's replicas (the peers that store its log) has them too.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Final

import trio

if TYPE_CHECKING:
    from grid.replication.replica import Replica
    from grid.storage.copies import CopyManager
    from grid.storage.job_output import JobOutput

DURABLE_S: Final = 600.0
"""The time allowed for copying the files to a majority of the replicas. After that time, `grid
submit -d` prints a warning.
"""
REPORT_EVERY_S: Final = 1.0
"""The interval between two progress reports."""


async def until_copied(
    replica: Replica,
    copies: CopyManager,
    output: JobOutput,
    report_missing: Callable[[int], Awaitable[None]],
) -> bool:
    """Wait until a majority of the job's replicas has all its files, and return True.

    Return False if the job ends, this peer stops leading it, or `DURABLE_S` passes first.
    `report_missing` is called periodically with the number of bytes that remain to be copied.
    """
    blobs, copied = dict(replica.info.blobs), False

    async def until_over() -> None:
        while output.outcome is None:
            await output.updated.park()
        nursery.cancel_scope.cancel()

    async def until_deposed() -> None:
        # `copies` belongs to this leadership, and hears of no further copies once that has ended.
        while replica.leads():
            await replica.progress.park()
        nursery.cancel_scope.cancel()

    async def keep_reporting() -> None:
        while True:
            await trio.sleep(REPORT_EVERY_S)
            await report_missing(await copies.missing_bytes(blobs, len(replica.voters) // 2))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(until_over)
        nursery.start_soon(until_deposed)
        nursery.start_soon(keep_reporting)
        copied = await copies.durable(blobs, replica.voters, DURABLE_S)
        nursery.cancel_scope.cancel()
    return copied
