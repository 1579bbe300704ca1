"""Prepares a job for the loss of this machine, when its user detaches from it.

The user detaches with `grid submit -d`, or by ending a `grid submit` that shows the job. The
machine may be switched off once these steps have succeeded:

1. Other machines keep the job's files (`grid.peer.takeover.detach_wait`).
2. Another voter has shown that it can start the job (`grid.peer.takeover.standby`).
3. Some other machine runs tasks.
4. If the job has only two voters, the other one leads it, and the log names this machine as
   detached. The other voter then needs no majority to continue (see `grid.replication.absence`).
   A larger group simply elects a new leader when this machine goes.

A *voter* is a voting member of the Raft group that replicates the job's log.

For example, a laptop submits a job to a grid with one server. The two are the job's only voters, so
the server alone is no majority, and could not win an election once the laptop is closed. Step 4
therefore lets the server continue alone, and makes it the leader while the laptop is still there.

The script of a *placed* job is not handed over once it has started, because the admission queue has
chosen its machine (`grid.peer.queue`).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

import trio

from dht.core.identity import PeerId
from grid.peer.takeover.detach_wait import until_durable
from grid.peer.takeover.replicated_run import ReplicatedRun
from grid.peer.takeover.standby import until_standby
from grid.peer.takeover.successors import PAUSE_S_MIN, REASONS_MAX, Candidates
from grid.protocol.errors import NotLeadingError
from grid.protocol.job import JobId, JobSpec
from grid.protocol.lifecycle import WAITING
from grid.replication.absence import DETACHED
from grid.replication.state.events import Noted

if TYPE_CHECKING:
    from grid.peer.jobs.hosted_jobs import HostedJobs
    from grid.peer.members.inventory import Inventory
    from grid.peer.queue.job_queue import JobQueue
    from grid.peer.rest.neighbours import Neighbours

HAND_OVER_S: Final = 5.0
"""The time that the other voter gets to take over. If it is slower, it does so when this machine
goes, which delays the job by a few seconds.
"""
BUSY_S: Final = 30.0
"""The job is not handed over if one of its workers here has been busy for longer than this without
a break. Running tasks usually survive a change of leader, but not all do, such as those with nested
calls.
"""


class _Pair(NamedTuple):
    """A job that is led here and has exactly two voters."""

    run: ReplicatedRun
    other_voter: PeerId


@dataclass
class Detaching:
    """Takes the steps after which a job no longer needs this machine."""

    hosted: HostedJobs
    candidates: Candidates
    inventory: Inventory
    neighbours: Neighbours
    queue: JobQueue

    def later(self, job: JobId) -> None:
        """Take the steps in the background if the job has two voters. Nobody hears the result."""

        async def ignore(missing_bytes: int | None) -> None:
            pass

        if pair := self._pair(job):
            run, _ = pair
            # With options such as --verify, the user doesn't trust every machine with the script.
            # They have gone and can't be warned about a new leader, so such a job stays here.
            stays = run.spec.options.distrusts_leaders
            self.hosted.nursery.start_soon(partial(self.detach, job, ignore, stays=stays))

    async def detach(
        self, job: JobId, report: Callable[[int | None], Awaitable[None]], *, stays: bool = False
    ) -> tuple[str, list[str]]:
        """Return a warning, which is "" if this machine may be switched off, and further remarks.

        `report` gets the number of bytes that remain to be copied, and None once all are copied.
        With `stays`, the job is not handed over.
        """
        pair = self._pair(job)
        # A script that is about to move is kept from starting here, because it would start again on
        # the new leader.
        moves = pair is not None and not stays and not pair.run.spec.is_placed_script
        delay = pair.run.delayed_start() if pair and moves else nullcontext()
        with self.queue.detaching(job), delay:
            # Take the four steps in the module's docstring, and stop at the first that fails.
            if warning := await until_durable(self.candidates.jobs, job, report):
                return warning, []
            await report(None)
            warning, remarks = await until_standby(self.candidates, job)
            hosted_job = self.candidates.jobs.hosted_job(job)
            if warning or hosted_job is None or hosted_job.life.outcome is not None:
                return warning, remarks
            if idle_reasons := await self._why_all_idle(hosted_job.spec):
                return (
                    "leave this machine on: no other machine will run the job's tasks",
                    idle_reasons,
                )
            if pair := self._pair(job):
                await self._hand_over(pair.run, pair.other_voter, stays=stays)
            return "", []

    def _pair(self, job: JobId) -> _Pair | None:
        """Return the job's run here and its only other voter, if that can continue alone.

        A `strict` job never continues without a majority, so it gets None.
        """
        run = self.candidates.jobs.running(job)
        if not isinstance(run, ReplicatedRun) or run.spec.options.strict:
            return None
        others = self.hosted.copies(job)
        return _Pair(run, others[0]) if len(others) == 1 else None

    async def _why_all_idle(self, spec: JobSpec) -> list[str]:
        """Return why the other machines run no tasks, or [] if one of them does or may do so."""
        reasons = []
        for peer in self.candidates.mesh.connected():
            if self.candidates.may_run(peer, spec):
                occupancy = await self.inventory.occupancy(peer)
                if occupancy is None or (occupancy.slots and not occupancy.rests_because):
                    return []
                why = occupancy.rests_because or "it has no slots, as with --no-work"
                reasons.append(f"{self.inventory.name(peer)} runs no tasks: {why}")
        return reasons[:REASONS_MAX]

    async def _hand_over(self, run: ReplicatedRun, other: PeerId, *, stays: bool) -> None:
        """Name this machine in the log as detached, and wait until `other` leads the job."""
        jobs = self.candidates.jobs
        replica = run.replica
        with trio.move_on_after(HAND_OVER_S), suppress(NotLeadingError):
            await replica.committed(replica.propose([Noted(DETACHED, jobs.me)]))
            # Once the queue has chosen a script's machine, the job goes there and stays there.
            is_placed = run.spec.is_placed_script and run.life.phase not in WAITING
            is_busy = run.place is not None and run.place.runner.held_s > BUSY_S
            # A machine that would rather not run scripts, such as another owner's workstation,
            # would pass the job straight back (see `grid.peer.rest.scripts`).
            if stays or is_placed or is_busy or self.neighbours.reluctance(other, run.spec):
                return
            # Repeat the handover until the list of jobs shows the new leader.
            while (entry := jobs.announced(run.job)) is not None and entry.leader != other:
                if not run.abandoned:
                    if run.is_concluding:
                        return
                    await run.log.hand_over([other])
                await trio.sleep(PAUSE_S_MIN)
