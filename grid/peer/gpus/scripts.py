"""Warns and stops the scripts that run here with GPUs of their own.

A queued script has its GPUs through its job's reservation, and has no `TaskRunner` that would look
after it as after a command.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from grid.ipc import wire
from grid.ipc.attempts import Cause
from grid.peer.gpus.holders import NOT_RESERVED
from grid.peer.takeover.orderly_stop import running_script
from grid.peer.takeover.replicated_run import ReplicatedRun
from grid.protocol.job import JobId

if TYPE_CHECKING:
    from dht.supervision import Nursery
    from grid.peer.members.profile import Profile
    from grid.worker.processes.pool import Child
    from grid.worker.sharing.gpus import Lease


@dataclass
class QueuedScripts:
    """The scripts of the jobs that this peer leads."""

    profile: Profile
    nursery: Nursery
    _stopping: set[JobId] = field(default_factory=set, init=False)
    """The jobs whose scripts are being stopped."""
    _too_late: list[Lease] = field(default_factory=list, init=False)
    """The leases whose devices were withheld while they had no running script."""

    def warn(self, job: JobId, warning: str) -> None:
        """Add a warning about its GPUs to a job's stderr, unless it is empty or not the first."""
        run = self.profile.jobs.run_of(job)
        if warning and run is not None and run.scheduler is not None:
            run.scheduler.recorder.tell(wire.UNUSED_GPU_KEY, warning)

    def warn_if_unreserved(self, job: JobId) -> None:
        """Warn if a script that has made no calls was submitted with `--gpus` in vain."""
        run = self.profile.jobs.run_of(job)
        if run is None or run.script is None or not run.spec.is_script:
            return
        # The user of a detached script has been told at the submission if it gets no GPU.
        is_detached = run.spec.is_unreserved or run.spec.placement is not None
        lacks_gpu = run.spec.gpus and not (is_detached or run.script.driver.cuda_devices)
        if lacks_gpu and run.scheduler and not run.scheduler.ledger.next_stage:
            # The key is its own, because tasks may yet follow and leave their GPUs unused.
            run.scheduler.recorder.tell("no GPU", NOT_RESERVED)

    def running(self) -> Iterator[tuple[ReplicatedRun, Lease, Child]]:
        """Yield the queued scripts that run here and have GPUs of their own."""
        for job, reservation in self.profile.slots.reservations.by_job.items():
            run = self.profile.jobs.run_of(JobId(job))
            if reservation.lease and isinstance(run, ReplicatedRun):
                script = running_script(run)
                if script and run.spec.is_placed_script:
                    yield run, reservation.lease, script.driver

    def review(self) -> None:
        """Do for scripts what `TaskRunner.end_evicted_workers` does for commands.

        A GPU may also be withheld after its reservation, while the job's packages are installed.
        The script is then stopped as soon as it starts.
        """
        gpus = self.profile.slots.gpus
        scripts = [*self.running()]
        running = [lease for _, lease, _ in scripts]
        self._too_late = [
            lease
            for lease in gpus.leases
            if gpus.wanted_back(lease) and (lease in self._too_late or lease not in running)
        ]
        for run, lease, _ in scripts:
            self.warn(run.job, lease.warning)
            must_stop = gpus.evicts(lease) or lease in self._too_late
            if must_stop and run.job not in self._stopping:
                self._stopping.add(run.job)
                self.nursery.start_soon(self._stop_script, run)

    async def _stop_script(self, run: ReplicatedRun) -> None:
        """Stop a script in order. The job's next leader puts it back into the queue."""
        try:
            if await run.stop_script(Cause.DEVICE_TAKEN_BACK):
                run.restart_if_stopped()
        finally:
            self._stopping.discard(run.job)
