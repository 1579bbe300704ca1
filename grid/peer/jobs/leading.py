"""Starts a run of a job when this peer is elected as its leader, and cleans up after it.

A *run* executes the job's script and schedules its tasks (see `takeover/replicated_run.py`). These
rules hold:

- A job has at most one run on this peer. A new run waits until the previous run has cleaned up.
- A run that has lost its leadership takes no further action and sends no further messages.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING
from weakref import WeakValueDictionary

import trio

from dht.core.identity import PeerId, short_id
from dht.supervision import contained
from grid.peer.takeover import in_place, input_copies
from grid.protocol import limits
from grid.protocol.job import (
    JobId,
)
from grid.replication.stop_reason import StopReason
from grid.worker.stealing.helper import Term

if TYPE_CHECKING:
    from grid.peer.hosted_job import HostedJob
    from grid.peer.job_registry import JobRegistry
    from grid.peer.jobs.led_jobs import LedJobs
    from grid.replication.replica import Replica
    from grid.worker.stealing.helper import Helper


@dataclass
class Leading:
    """Keeps this peer's runs in step with the elections of their jobs' replicas."""

    jobs: JobRegistry
    led: LedJobs
    helper: Helper
    _run_changed: trio.lowlevel.ParkingLot = field(
        default_factory=trio.lowlevel.ParkingLot, init=False
    )
    _run_locks: WeakValueDictionary[JobId, trio.Lock] = field(
        default_factory=WeakValueDictionary, init=False
    )
    """A lock for each job, which is held during a run. The lock is not stored in the job's
    `HostedJob` record. That record and the job's replica can be replaced while a run is still
    cleaning up.
    """

    async def begun(self, hosted: HostedJob, replica: Replica) -> None:
        """If this peer leads a job, wait until its run is registered."""
        while (
            replica.has_lease()
            and not self.jobs.has_run(hosted.job)
            and hosted.life.outcome is None
        ):
            # Nothing wakes this loop if another peer becomes the leader, so it checks periodically.
            with trio.move_on_after(limits.HEARTBEAT_S):
                await self._run_changed.park()

    async def given_up(self) -> None:
        """Wait until this peer leads no job that also has a replica on another peer."""
        while any(
            run.replica is not None and len(run.replica.voters) > 1 for run in self.jobs.runs()
        ):
            await self._run_changed.park()

    async def lead(self, replica: Replica, term: int) -> None:
        """Run the job once its previous run has finished, if this peer still leads in `term`."""
        hosted = self.jobs.hosted_job(replica.job)
        if hosted is None:
            return
        async with self._run_locks.setdefault(replica.job, trio.Lock()):
            if replica.has_lease() and replica.term == term:
                if replica.job_state.outcome is None:
                    with contained(f"leading job {short_id(replica.job)}") as faults:
                        await self._lead_now(hosted, replica, term)
                    # A run normally records its errors as the job's outcome. An error that arrives
                    # here was not recorded. Stop this replica so that another peer takes over.
                    if faults:
                        replica.stop(StopReason.FAILED)
                # The job has ended. The previous leader may have died before announcing the end, so
                # announce it again.
                else:
                    self.led.announce_state(replica.info.signed, term, hosted.life, replica)

    async def _lead_now(self, hosted: HostedJob, replica: Replica, term: int) -> None:
        """Run the job until it ends or the leadership is lost, and archive it if it has ended.

        The caller holds the job's lock in `_run_locks`.
        """
        job = replica.job
        # 1. Stop helping the previous leader. Tasks that run here normally finish and report to the
        # new run. If no result may outlast a change of leader, they are stopped instead.
        if in_place.always_starts_afresh(replica.spec):
            for helped in self.helper.workspaces(job):
                helped.scope.cancel()
                await helped.closed.wait()
        await self.helper.hand_over(job, Term(self.jobs.me, replica.branch.name, term))
        # 2. Create and announce the run.
        hosted.elected()
        run = self.led.new_run(replica, term, hosted.life)
        self.jobs.add_run(run)
        # If the leadership was lost during step 1, `stepped_down` found no run to abandon.
        if not replica.has_lease() or replica.term != term:
            run.abandon()
        run.announce()
        self._run_changed.unpark_all()
        try:
            async with trio.open_nursery() as nursery:
                # 3. Run the job. `run.copies` keeps enough copies of its blobs on other machines.
                # It must first learn of the inputs, and of the blobs that earlier leaders logged.
                nursery.start_soon(run.copies.run)
                await nursery.start(input_copies.keep_inputs, replica, run.copies)
                run.copies.recorded(replica.job_state.blobs())
                for file in (each for each in replica.job_state.blobs() if each.is_file):
                    run.copies.spread(file.blob, file.size, map(PeerId, file.peers))
                await run.run()
                nursery.cancel_scope.cancel()
        finally:
            self.jobs.remove_run(job)
            hosted.deposed()
            self._run_changed.unpark_all()
            if run.life.outcome is not None:
                self.jobs.ended(run, hosted.shown)
            self.helper.resume(job)
