"""Makes `grid submit -d` wait until a job's files have been copied to other machines.

A user who submits a job with `-d` may switch the machine off as soon as the command returns. At
first, only that machine has the job's code and input files. The command therefore waits until two
other machines keep each of them (see `input_copies.py`), so that one of those may be lost as well.
If the job has only one other replica, one copy is enough.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Final

import trio

from grid.storage.copy_plan import FILE_COPIES

if TYPE_CHECKING:
    from dht.core.identity import PeerId
    from grid.peer.job_registry import JobRegistry
    from grid.protocol.job import JobId
    from grid.replication.replica import Replica
    from grid.storage.copies import CopyManager

DURABLE_S: Final = 600.0
"""`grid submit -d` gives up with a warning if the copies make no progress for this long."""
REPORT_EVERY_S: Final = 1.0
"""The interval between two progress reports."""
LEAVE_ON: Final = "leave this machine on: "
Report = Callable[[int], Awaitable[None]]


async def until_durable(jobs: JobRegistry, job: JobId, report_missing: Report) -> str:
    """Wait until other machines keep the job's files, or until that is out of reach.

    Return "" if the job has ended or no longer depends on this machine's copies, and a warning for
    the user otherwise. `report_missing` is called periodically with the number of bytes that remain
    to be sent.
    """
    hosted_job = jobs.hosted_job(job)
    run = jobs.run_of(job)
    if hosted_job is None or hosted_job.life.outcome is not None:
        return ""
    if run is None or run.replica is None:
        return (
            "another machine already runs the job: leave this machine on "
            "until the job's files have been copied"
        )
    replica = run.replica
    copies = run.copies
    life = hosted_job.life
    wanted_copies = min(FILE_COPIES, len(replica.voters) - 1)
    if not wanted_copies:
        return LEAVE_ON + "no other machine has a copy of the job"

    async def until_over() -> None:
        while life.outcome is None:
            await life.output.updated.park()
        nursery.cancel_scope.cancel()

    async def until_deposed() -> None:
        # `copies` belongs to this leadership, and hears of no further copies once that has ended.
        while replica.has_lease():
            await replica.progress.park()
        nursery.cancel_scope.cancel()

    async def keep_reporting() -> None:
        previous_missing = math.inf
        while True:
            await trio.sleep(REPORT_EVERY_S)
            missing = await copies.missing_bytes(
                dict(replica.info.blobs) | copies.inputs, wanted_copies
            )
            if missing < previous_missing:
                nursery.cancel_scope.deadline = trio.current_time() + DURABLE_S
            previous_missing = missing
            # Cancelling a send would close the connection, and the user would get no job id.
            with trio.CancelScope(shield=True):
                await report_missing(missing)

    # The wait ends with the first of these: `_copy` returns, the job ends, the leadership is lost,
    # or the deadline that `keep_reporting` sets passes. Only the first sets `fewest_copies`.
    fewest_copies = None
    async with trio.open_nursery() as nursery:
        nursery.start_soon(until_over)
        nursery.start_soon(until_deposed)
        nursery.start_soon(keep_reporting)
        fewest_copies = await _copy(replica, copies, jobs.me)
        nursery.cancel_scope.cancel()
    if life.outcome is not None:
        return ""
    if fewest_copies is None:
        return LEAVE_ON + "the job's files have not been copied to enough other machines yet"
    if fewest_copies < wanted_copies:
        copy = "a second copy" if fewest_copies else "a copy"
        return LEAVE_ON + f"the other machines have no room for {copy} of all the job's files"
    if len(replica.voters) == 2 and replica.spec.options.strict:
        return (
            "only two machines have the job, so with --strict it pauses while either of them is "
            "off: leave both on"
        )
    return ""


async def _copy(replica: Replica, copies: CopyManager, me: PeerId) -> int:
    """Wait for the copies of the job's files, and return the fewest that any of them has."""
    # `copies.inputs` are the large inputs, which are spread over any machines. The other blobs,
    # such as the job's code, go to each replica that has not refused them.
    await copies.has_all_inputs.wait()
    blobs = {blob: size for blob, size in replica.info.blobs if blob not in copies.inputs}
    # The replicas are looked up again and again, because one may leave or refuse during the wait.
    while others := copies.willing([peer for peer in replica.voters if peer != me], blobs):
        if await copies.durable(blobs, others, REPORT_EVERY_S):
            break
    return min(await copies.settled(copies.inputs), *map(copies.counted, blobs))
