"""Passes a peer's jobs, tasks and files to other peers before it leaves the grid.

`grid leave` takes two steps. A borrowed machine, which has joined with `--until`, takes them by
itself before its time is up.

1. `hand_over_files` has other machines copy the stored data that exists only here.
2. `leave` stops the running programs in order, transfers the leadership of running jobs, and
   returns unfinished tasks to their leaders. It then sends other machines this one's hours for
   `grid usage`.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

import trio

from dht.core.callbacks import SendNote
from dht.core.identity import short_id
from grid.ipc.attempts import Cause
from grid.ipc.phrases import plural
from grid.peer.asking import for_each
from grid.peer.home import Home
from grid.peer.jobs.hosted_jobs import HostedJobs
from grid.peer.kept.repair import Repair
from grid.peer.members.membership import forget_grid
from grid.peer.members.profile import Profile
from grid.peer.queue.capacities import Capacities
from grid.peer.rest.departure import Leave
from grid.peer.takeover.attempts import SAVE_S
from grid.peer.takeover.replicated_run import ReplicatedRun
from grid.peer.usage.exchange import LedgerExchange
from grid.protocol.job import FINAL, grace_of
from grid.protocol.limits import STOP_S
from grid.worker.runner import stop_commands

HAND_OVER_S: Final = 10.0
"""A leaving peer waits this long for other peers to take over the jobs that it leads. If the wait
times out, the other peers that store a job's log elect a new leader.
"""
QUIET_S: Final = 2.0
"""The user is told what the command waits for if stopping the programs takes longer."""
LEAVE_S: Final = 5.0
"""The time limit for a leaving peer to return its tasks and results to the jobs' leaders."""


@dataclass
class Leaving:
    """Takes the two steps of leaving the grid."""

    home: Home
    profile: Profile
    hosted: HostedJobs
    ledgers: LedgerExchange
    repair: Repair
    leave_filesystem: Leave
    capacities: Capacities
    announce: Callable[[], None]
    """Tells the connected peers whether this machine is leaving."""

    async def hand_over_files(self, note: SendNote, strict: bool) -> None:
        """Hand over this machine's last copies of ended jobs, and its part of grid://.

        With `strict`, raise ControlError and stay in the grid if files would be lost.
        """
        steps = self.repair.hand_over, self.leave_filesystem
        self.repair.holdings.is_leaving = True
        try:
            if strict:
                for step in steps:
                    await step(note, strict)
            else:
                # Copy both at once. A borrowed machine has a deadline, and the first transfer could
                # otherwise take all the time that is left.
                await for_each(lambda step: step(note, strict), steps)
        except BaseException:
            self.repair.holdings.is_leaving = False
            raise

    async def leave(self, note: SendNote, forget: bool) -> None:
        """Hand over the jobs that are led here, stop taking tasks, and deliver outstanding results.

        `note` shows progress to the user. If `forget` is true, the membership is deleted too.
        """
        try:
            await self.stop_programs(note)
            await self._hand_over_work(note)
        except BaseException:
            # The peer goes on if the command is interrupted, so it must take jobs again.
            self.profile.leaving = self.repair.holdings.is_leaving = False
            self.profile.slots.draining = bool(self.profile.slots.rests_because)
            for run in self._runs():
                run.restart_if_stopped()
            self.announce()
            raise
        if forget:
            self.capacities.withdraw()
            forget_grid(self.home)

    def _runs(self) -> list[ReplicatedRun]:
        return [run for run in self.hosted.jobs.runs() if isinstance(run, ReplicatedRun)]

    async def stop_programs(self, note: SendNote) -> None:
        """Stop the commands and the scripts without calls, and start no more. The peer must stop.

        They get time to save their state (see `grid.worker.stopping`).
        """
        self.profile.leaving = True
        self.announce()
        services = self.hosted.led.services
        services.slots.draining = True
        runners = [place.runner for job in services.open for place in services.workspaces_of(job)]
        runs = self._runs()

        async def tell_if_slow() -> None:
            await trio.sleep(QUIET_S)
            asked_s = [runner.grace_s for runner in runners if runner.runs_commands and runner.busy]
            asked_s += [grace_of(run.spec) for run in runs if run.script and run.script.is_stopped]
            grace_s = max(asked_s, default=STOP_S)
            await note(f"the running programs have up to {grace_s:g} s to save their state")

        async with trio.open_nursery() as telling:
            telling.start_soon(tell_if_slow)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(partial(stop_commands, runners, keeps_output=False))
                for run in runs:
                    nursery.start_soon(run.stop_script, Cause.LEFT)
            telling.cancel_scope.cancel()
        for job in list(services.open):
            for place in services.workspaces_of(job):
                if place.runner.has_only_copy:
                    await note(
                        f"the newest snapshot of {place.setup.job_name} stays on this machine, "
                        "because no other has taken a copy. To continue from it, type: grid join -d"
                    )
        # The jobs' next leaders tell the restarts, so the logs must have them.
        await for_each(_flush_log, runs, SAVE_S)

    async def _hand_over_work(self, note: SendNote) -> None:
        """Transfer the leadership of jobs, return the tasks, and send the usage records."""
        with trio.move_on_after(HAND_OVER_S):
            for run in self._runs():
                if len(run.replica.voters) > 1 and run.life.state not in FINAL:
                    await note(f"handing over {run.spec.name} ({short_id(run.job)})")
            self.hosted.replicas.hand_over()
            await self.hosted.leading.given_up()
            await self.hosted.replicas.await_successors()
        helper = self.hosted.helper
        if jobs_with_tasks := dict.fromkeys([*helper.jobs, *helper.retired.values()]):
            await note(
                f"handing back the unfinished tasks of {plural(len(jobs_with_tasks), 'job')}"
            )
            with trio.move_on_after(LEAVE_S):
                for job in jobs_with_tasks:
                    for remote in helper.remotes(job):
                        if remote.leader != self.hosted.jobs.me:
                            await remote.settled()
        for job_id in [*helper.jobs, *helper.retired.values()]:
            helper.over(job_id)
        await self.ledgers.send()


async def _flush_log(run: ReplicatedRun) -> None:
    if (recorder := run.execution.recorder) is not None:
        await recorder.try_flush(patient=False)
