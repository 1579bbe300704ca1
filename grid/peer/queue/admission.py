"""Has the steps that a job takes between the election of its leader and its start."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from grid.peer.queue import shared_folders

if TYPE_CHECKING:
    from grid.peer.queue.job_queue import JobQueue
    from grid.peer.queue.older_hosts import OlderHosts
    from grid.peer.rest.scripts import Scripts
    from grid.peer.steps.waiting import Dependencies
    from grid.peer.takeover.kept_scripts import KeptScripts
    from grid.peer.takeover.replicated_run import ReplicatedRun
    from grid.protocol.job import JobId, Outcome


@dataclass(frozen=True)
class JobAdmission:
    """Admits the jobs that this peer leads."""

    dependencies: Dependencies
    older_hosts: OlderHosts
    kept: KeptScripts
    scripts: Scripts
    queue: JobQueue

    async def await_turn(self, run: ReplicatedRun) -> None:
        """Wait until a job that this peer has been elected to lead may start its script here.

        1. Wait for the jobs of `--after` to end.
        2. Hand a job of an earlier release to an older machine, if one can lead it.
        3. If another voter is better suited, for example because this machine is paused, try
           briefly to hand it the leadership.
        4. Wait until the queue admits the job.

        The call is cancelled if the job moves to another leader meanwhile.
        """
        await self.dependencies.wait(run)
        await self.older_hosts.hand_back(run, is_queued=self.queue.must_queue(run))
        if running_script := await self.kept.check(run.replica):
            # The script's process from an earlier term is still running here and has kept its
            # reservation, so the job doesn't queue again. `--timeout` counts from that start.
            run.began_s = running_script.began_s
            return
        # Skip step 3 if the queue is about to choose the script's machine anyway. It may do that
        # only for a job that has a `placement`.
        if run.spec.placement is None or not self.queue.must_queue(run):
            await self.scripts.elected(run)
        await self.queue.admit(run)
        await shared_folders.note_start(run, self.queue.starts.placer)

    async def review(self, run: ReplicatedRun, outcome: Outcome) -> None:
        """Return unless the script has failed, and goes back to the queue for that."""
        await shared_folders.note_end(run, self.queue.starts.placer)
        await shared_folders.requeue_if_lacking(run, outcome, self.queue.starts.placer)

    def obstacle(self, job: JobId) -> str:
        """Return why the job's dependencies or their files are unreachable, or ""."""
        return self.dependencies.obstacle(job)
