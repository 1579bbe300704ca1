"""Hands a job's script to a machine that is better suited to run it than this one.

Raft elects a job's leader without regard to workstations (see `grid.peer.takeover.replicated_run`).
A leader that should not run scripts, such as a workstation or a paused machine, therefore passes
the job on. It tries right after its election, before the script starts, and again for as long as it
rests (runs no tasks). A workstation that is working keeps a script that it has begun, because each
change of leader restarts the script.

- The leader resigns only in favour of a voter that has shown that it can start the job. Without
  such a voter it keeps the job, so the job is never left without a leader.
- A script that has made no call is first stopped in order, so that it can save its state.
- The successor must have a strictly lower penalty (`Neighbours.reluctance`), so no two machines
  pass a job back and forth.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final

import trio

from dht.core.identity import PeerId
from dht.supervision import Nursery
from grid.ipc.attempts import Cause
from grid.peer.rest.neighbours import Neighbours
from grid.peer.takeover.replicated_run import ReplicatedRun
from grid.peer.takeover.successors import Search
from grid.protocol.job import JobId, JobSpec

ELECTED_S: Final = 5.0
"""The time for which a reluctant machine that was just elected looks for a successor, before it
starts the script itself. The job stands still meanwhile. The time suffices unless the successor has
yet to install the job's packages.
"""


@dataclass
class Scripts:
    """Finds successors for the jobs that this machine leads."""

    neighbours: Neighbours
    nursery: Nursery
    _offered: dict[JobId, None] = field(default_factory=dict, init=False)
    """The jobs for which `offer` has a search running."""

    async def elected(self, run: ReplicatedRun) -> None:
        """Try for up to `ELECTED_S` to hand over a job that this peer has just begun to lead.

        A successful handover ends the run, which cancels this call.
        """
        if self._has_better_voter(run):
            with trio.move_on_after(ELECTED_S):
                await self._pass_on(run)

    def stays(self, run: ReplicatedRun) -> bool:
        """Return True if no machine with a copy of the job is better suited than this one."""
        return not self._has_better_voter(run)

    def offer(self, run: ReplicatedRun) -> None:
        """Start to look for a successor, unless a search is running or none could succeed."""
        # A handover would end the running tasks that have made grid calls of their own. It
        # therefore waits until this machine has none of the job's tasks left.
        is_busy = run.place is not None and run.place.runner.assigned_tasks
        if run.job not in self._offered and not is_busy and self._has_better_voter(run):
            self._offered[run.job] = None
            self.nursery.start_soon(self._offer, run)

    async def _offer(self, run: ReplicatedRun) -> None:
        try:
            await self._pass_on(run, while_resting=True)
        finally:
            del self._offered[run.job]

    def _is_better(self, run: ReplicatedRun, peer: PeerId, spec: JobSpec) -> bool:
        """Return True if `peer` is a voter that may run the job, with a lower penalty than ours."""
        reluctance = self.neighbours.reluctance
        return (
            peer in run.replica.voters
            and reluctance(peer, spec) < reluctance(self.neighbours.mesh.id, spec)
            and run.candidates.may_run(peer, spec)
        )

    def _has_better_voter(self, run: ReplicatedRun) -> bool:
        return any(self._is_better(run, peer, run.spec) for peer in run.replica.voters)

    async def _pass_on(self, run: ReplicatedRun, while_resting: bool = False) -> None:
        """Ask the better voters to prepare the job, and resign in favour of the best that is ready.

        Return when the run is over, or no better voter can start the job. With `while_resting`,
        also return once this machine works again.
        """
        neighbours = self.neighbours
        candidates = replace(run.candidates, may_run=partial(self._is_better, run))
        search = Search(candidates, run.replica)
        is_stopped = False
        while not (run.abandoned or run.is_over):
            await search.ask()
            works_again = while_resting and not neighbours.profile.slots.rests_because
            if search.is_exhausted or (works_again and not is_stopped):
                break
            ready = {peer: neighbours.reluctance(peer, run.spec) for peer in search.ready_voters}
            if ready and while_resting and not is_stopped:
                is_stopped = await run.stop_script(Cause.RESTED)
            if ready and not run.is_ending:
                await run.log.hand_over(
                    [peer for peer in ready if ready[peer] == min(ready.values())]
                )
            await search.pause()
        # The successor has gone while the script was being stopped, so it starts here again.
        if is_stopped:
            run.restart_if_stopped()
