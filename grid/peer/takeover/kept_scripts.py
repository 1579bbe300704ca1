"""Keeps a script's process running through a Raft election, if it has submitted no tasks.

A new leader normally restarts the script, and replays its tasks' results from the log. A script
without tasks, such as one that has trained a model for hours, would lose all its work that way,
although nothing is wrong with its machine.

When this peer loses the leadership, it therefore keeps the process and its reservation in the
queue. If another peer wins the election, that peer finds the reservation and moves the job back
(see `grid.peer.queue`). The next run here (a `ReplicatedRun`, one for each term) adopts the
process.

A process is adopted only if the new run's log shows no later start of the script, and has all of
its output but the part that is still in memory. Otherwise the script starts again.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, NamedTuple

import trio

from grid.protocol.job import JobId, JobSpec, first_leader
from grid.protocol.limits import HEARTBEAT_S
from grid.scheduler.recorder import recorded_leaders
from grid.worker.stealing.helper import LEADERLESS_S

if TYPE_CHECKING:
    from grid.peer.members.profile import Profile
    from grid.protocol.grant_chain import Leadership
    from grid.replication.replica import Replica
    from grid.scheduler.script import Script
    from grid.worker.workspace import Services

NOTE: Final = "script"
"""The key of the note that names the term in which the script's process was started."""


class LastStart(NamedTuple):
    """The evidence in a log of the script's latest start."""

    note: bytes
    """The value of `NOTE`, which is a key-value record in the log, or b"" if there is none."""
    others: frozenset[Leadership]
    """The other peers that have run the script. Those of earlier releases write no note."""

    @classmethod
    def of(cls, replica: Replica) -> LastStart:
        """Read the committed part of a log."""
        leaders = recorded_leaders(replica, first_leader(replica.spec))
        others = frozenset((peer, epoch) for peer, epoch in leaders if peer != replica.node.peer)
        return cls(replica.job_state.notes.get(NOTE, b""), others)


class Kept(NamedTuple):
    """A script that waits for a run."""

    script: Script
    start: LastStart
    began_s: float
    """The time from which `--timeout` counts."""


@dataclass
class KeptScripts:
    """The scripts on this machine that are between two runs."""

    services: Services
    profile: Profile
    by_job: dict[JobId, Kept] = field(default_factory=dict, init=False)

    def keep(self, replica: Replica, script: Script, began_s: float) -> None:
        """Take the script of an abandoned run, and kill it unless a later run adopts it."""
        kept = self.by_job[replica.job] = Kept(script, LastStart.of(replica), began_s)
        # The tenancy keeps the script's workspace (its folder and processes) open between runs.
        script.tenancy.pass_on()
        self.services.nursery.start_soon(self._watch, replica.job, replica.spec, kept)

    async def check(self, replica: Replica) -> Kept | None:
        """Return the job's script if the leader's log can continue it. Otherwise kill it."""
        if (kept := self.by_job.get(replica.job)) is None:
            return None
        state = replica.job_state
        written = kept.script.written
        start = LastStart.of(replica)
        is_latest = start.note == kept.start.note and start.others <= kept.start.others
        # `next_stage` is nonzero if the log has tasks, and `written` is the script's output.
        if is_latest and not state.next_stage and written and written.can_continue(state):
            return kept
        await self.kill(replica.job)
        return None

    async def kill(self, job: JobId) -> None:
        """End the job's script if it is kept, and wait until it is gone."""
        if kept := self.by_job.pop(job, None):
            await kept.script.tenancy.aclose()

    async def _watch(self, job: JobId, spec: JobSpec, kept: Kept) -> None:
        """Kill a kept script once it can't be adopted, or at the latest after `LEADERLESS_S`."""
        deadline_s = trio.current_time() + LEADERLESS_S
        while self.by_job.get(job) is kept:
            must_go = self.profile.leaving or self.services.refusal(spec)
            if must_go or self._is_useless(job, kept) or trio.current_time() > deadline_s:
                await self.kill(job)
            await trio.sleep(HEARTBEAT_S / 2)

    def _is_useless(self, job: JobId, kept: Kept) -> bool:
        """Return True if the job is ending, or has started on another machine."""
        jobs = self.profile.jobs
        run = jobs.led.get(job)
        entry = jobs.board.get(job)
        if not kept.script.tenancy.is_open or jobs.has_ended(job):
            return True
        if run is not None:
            return run.is_ending
        if entry is None:
            return False
        # A leader that was not on record when the script was kept has started it again.
        leaders = entry.announcement.leaders
        other_leaders = {(peer, epoch) for peer, epoch in leaders if peer != jobs.me}
        return not other_leaders <= kept.start.others
