"""Keeps a script's process running through a Raft election, if it has submitted no tasks.

A new leader normally restarts the script, and replays its tasks' results from the log. A script
without tasks, such as one that has trained a model for hours, would lose all its work that way,
although nothing is wrong with its machine.

A *run* (`ReplicatedRun`) is this peer's leadership of the job during one term, or epoch. Such a
script's process is passed from one run to the next:

1. This peer loses the leadership, and `bequeath` takes the process. The job also keeps its
   reservation, the room that the job queue has set aside for it on this machine.
2. If another peer wins the election, it finds that reservation and moves the job back here (see
   `grid.peer.queue`).
3. The next run here calls `check`. If the script may go on, the run takes it with `adopt`.

The script may go on only if nobody has started it again meanwhile, and if no output has been lost:
whatever the log lacks must still be in this peer's memory. Otherwise the process is killed, and the
script starts again. It is also killed if no run adopts it in time (see `_watch`).
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, NamedTuple

import trio

from grid.peer.takeover import in_place
from grid.protocol.job import JobId, JobSpec, first_leader
from grid.protocol.limits import HEARTBEAT_S
from grid.replication import minority
from grid.replication.stop_reason import StopReason
from grid.scheduler.recorder import recorded_leaders
from grid.worker.stealing.helper import LEADERLESS_S, Helper, Term

if TYPE_CHECKING:
    from grid.peer.members.profile import Profile
    from grid.protocol.grant_chain import Leadership
    from grid.replication.replica import Replica
    from grid.scheduler.job_run import JobRun
    from grid.scheduler.script import Script
    from grid.worker.workspace import Services

NOTE: Final = "script"
"""The key of a note, which is a key-value record in the job's log. Before a leader starts the
script, it sets this note to its own id and term.
"""


class LastStart(NamedTuple):
    """The evidence in a log of the script's latest start.

    It is read when the script is kept, and again before it is adopted. A changed `note`, or a new
    entry in `others`, shows that the script has started again in between.
    """

    note: bytes
    """The value of `NOTE`, or b"" if there is none."""
    others: frozenset[Leadership]
    """The other peers that have run the script, each with its epoch. This reveals a start by an
    earlier release, which writes no note.
    """

    @classmethod
    def of(cls, replica: Replica) -> LastStart:
        """Read the committed part of a log."""
        leaders = recorded_leaders(replica, first_leader(replica.spec))
        others = frozenset((peer, epoch) for peer, epoch in leaders if peer != replica.node.peer)
        return cls(replica.job_state.notes.get(NOTE, b""), others)


class Kept(NamedTuple):
    """A script whose process is still running, and waits for a run to adopt it."""

    script: Script
    start: LastStart
    began_s: float
    """The time from which `--timeout` counts."""


@dataclass
class KeptScripts:
    """The scripts on this machine that are between two runs."""

    services: Services
    profile: Profile
    helper: Helper
    _by_job: dict[JobId, Kept] = field(default_factory=dict, init=False)

    def bequeath(self, run: JobRun, replica: Replica) -> None:
        """Keep the useful processes of a run that has lost the leadership.

        A script that has submitted no tasks may continue. Any other script is killed, but this peer
        finishes its running tasks as a helper of the next leader.
        """
        scheduler, script = run.scheduler, run.script
        if run.is_over or self.services.refusal(run.spec) or script is None or scheduler is None:
            return
        tenancy = script.tenancy
        if not tenancy.is_open or tenancy.place.runner.closed:
            return
        # The run is ending, so it can no longer handle an exceeded resource limit.
        tenancy.place.lead(on_exceeded=tenancy.place.runner.fail)
        if not scheduler.ledger.next_stage:
            if _may_keep(script, replica, run.epoch):
                self._keep(replica, script, run.began_s)
        elif scheduler.own_work and not in_place.always_starts_afresh(run.spec):
            # The helper offers the results of this machine's tasks to the next leader.
            term = Term(self.services.me, replica.branch.name, run.epoch)
            remote = self.helper.inherit(run.spec, term, tenancy)
            scheduler.own_work.pass_to(remote, scheduler.results_outlast_term)
            script.driver.kill("ended")

    def adopt(self, job: JobId) -> Script | None:
        """Give up the job's script, if it is kept, to a run that continues it."""
        kept = self._by_job.pop(job, None)
        return kept.script if kept else None

    def _keep(self, replica: Replica, script: Script, began_s: float) -> None:
        kept = self._by_job[replica.job] = Kept(script, LastStart.of(replica), began_s)
        # The tenancy owns the script's folder and processes, and closing it kills them. `pass_on`
        # keeps the old run from closing it.
        script.tenancy.pass_on()
        self.services.nursery.start_soon(self._watch, replica.job, replica.spec, kept)

    async def check(self, replica: Replica) -> Kept | None:
        """Return the job's script if the leader's log can continue it. Otherwise kill it."""
        if (kept := self._by_job.get(replica.job)) is None:
            return None
        state = replica.job_state
        output = kept.script.output
        start = LastStart.of(replica)
        is_latest = start.note == kept.start.note and start.others <= kept.start.others
        if is_latest and not state.has_calls and output and output.can_continue(state):
            return kept
        await self.kill(replica.job)
        return None

    async def kill(self, job: JobId) -> None:
        """End the job's script if it is kept, and wait until it is gone."""
        if kept := self._by_job.pop(job, None):
            await kept.script.tenancy.aclose()

    async def _watch(self, job: JobId, spec: JobSpec, kept: Kept) -> None:
        """Kill a kept script once it can't be adopted, or at the latest after `LEADERLESS_S`."""
        deadline_s = trio.current_time() + LEADERLESS_S
        while self._by_job.get(job) is kept:
            # This machine is leaving the grid, or its policy has come to refuse the job.
            must_go = self.profile.leaving or self.services.refusal(spec)
            if must_go or self._is_useless(job, kept) or trio.current_time() > deadline_s:
                await self.kill(job)
            await trio.sleep(HEARTBEAT_S / 2)

    def _is_useless(self, job: JobId, kept: Kept) -> bool:
        """Return True if the job is ending, or has started on another machine."""
        jobs = self.profile.jobs
        run = jobs.run_of(job)
        entry = jobs.announced(job)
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


def _may_keep(script: Script, replica: Replica, epoch: int) -> bool:
    """Return True if the script's process may keep running after this leadership ends.

    With `--strict` it never may, because the majority could start it elsewhere meanwhile.
    """
    # A leader that has resigned in this epoch has given the job up on purpose.
    if replica.spec.options.strict or replica.resigned_term == epoch or script.is_stopped:
        return False
    # The replica has failed, or its disk is refusing writes.
    if replica.stuck or replica.stop_reason in (StopReason.FAILED, StopReason.BROKEN):
        return False
    # A script that has failed without the majority is not kept, because its exit status must
    # not become the outcome of another history.
    has_failed_alone = script.driver.status and minority.unmet(replica, ())
    # Only a script that the queue has placed has a reservation that brings the job back here.
    # It is independent until it asks the scheduler for something, such as running a task.
    return replica.spec.is_placed_script and script.is_independent and not has_failed_alone
