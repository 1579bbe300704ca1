"""Decides whether a job's failure is final, or must yield to machines that were out of reach.

Replicas that are cut off from the majority may continue the job in a *branch* (or history), which
is their own fork of the log. The original history's branch has an empty name.

If C continues without A and B, the old Raft group {A, B, C} is *unmet* until A or B joins C's
branch. `minority.unmet(replica, replica.voters)` returns the groups that are unmet now, so it means
"this is a minority partition". `minority.unmet(replica, ())` also includes the groups whose return
the log has not recorded yet, so it means "this is one, or was until a moment ago".
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import trio

from grid.peer.takeover.leader_log import YES, LeaderLog
from grid.protocol.limits import HEARTBEAT_S
from grid.replication import minority
from grid.replication.state.events import Noted
from grid.scheduler.resigning import restart_script

if TYPE_CHECKING:
    from grid.protocol.branches import Branch
    from grid.scheduler.recorder import EventRecorder
    from grid.transport.mesh import Mesh

FAILING: Final = "failing"
"""The key of a note that a leader commits before it fails the job. Nothing reads the note. Its
commit only proves that the leader still has its voters.
"""
REJOIN_S: Final = 20.0
"""Before a job fails in a minority partition, the former voters that are connected again get this
long to rejoin its group. A peer that has refused to join is asked again after ten seconds.
"""
FAILED_ALONE: Final = (
    "the job has failed here without most of the machines that keep it. If it is still running on "
    "those, it will go on when they are back. Reconnect them and see grid jobs before you "
    "submit it again"
)
FAILED_IN_DOUBT: Final = (
    "the job has failed after a time without most of its machines. Some are back, so the script "
    "starts again, and its failed tasks run once more. No action is needed"
)


@dataclass(frozen=True)
class MinorityFailures:
    """Weighs the failure of one run."""

    log: LeaderLog
    mesh: Mesh

    async def weigh(self, recorder: EventRecorder) -> Branch | None:
        """Return the branch if the job has failed in a minority partition, and otherwise None.

        A machine that is cut off often lacks the rest of the network too, so its failure may say
        nothing about the job (see `grid.replication.minority`). There are three cases:

        - The job had its majority all along. The failure is final, and None is returned.
        - The majority is still missing. The branch is returned, so that the failure can yield to a
          history that is still running.
        - Machines have come back since tasks failed without them. The script starts again, and this
          call is cancelled.
        """
        replica = self.log.replica
        # Remember whether we were in a minority at the time of the failure, and with which voters
        # (`present`). Machines may return during the waits.
        was_alone = bool(minority.unmet(replica, ()))
        present_before = minority.present(replica)
        # Raft's leader lease says only that the voters were there a moment ago. A commit shows that
        # they have outlasted the failure, and brings all failed tasks into `job_state`.
        await recorder.drain()
        await self.log.commit([Noted(FAILING, YES)])
        # A new branch may not end the job until it is confirmed (see `grid.replication.recovery`).
        while replica.job_state.provisional is not None:
            await replica.progress.park()
        await self._await_missing_voters()
        if replica.is_cancelled:
            return None
        unmet_groups = minority.unmet(replica, replica.voters)
        has_regained = was_alone and minority.has_regained(replica, unmet_groups, present_before)
        if has_regained or replica.job_state.notes.get(minority.IN_DOUBT):
            # Machines have returned, just now or since some tasks failed. Reopen the failed tasks,
            # and force an election, because a script starts only once in each epoch.
            # A command's exit status is a result and no failed task, so it is not reopened.
            if not replica.spec.is_batch or any(replica.job_state.failures()):
                recorder.tell("in-doubt", FAILED_IN_DOUBT)
            await recorder.drain()
            await self.log.commit(minority.second_attempt(replica))
            await restart_script(replica)
        if not unmet_groups:
            return None
        if replica.branch.name:
            recorder.tell("alone", FAILED_ALONE)
        return replica.standing_branch

    async def _await_missing_voters(self) -> None:
        """Wait for a while if a voter that this history has left behind is connected.

        It may just have given up its own history for this one.
        """
        replica = self.log.replica
        with trio.move_on_after(REJOIN_S):
            while not replica.is_cancelled:
                left_behind = {
                    peer for group in minority.unmet(replica, replica.voters) for peer in group
                }
                if left_behind.difference(replica.voters).isdisjoint(self.mesh.connected()):
                    return
                # Nothing wakes this loop when a connection ends.
                with trio.move_on_after(HEARTBEAT_S):
                    await replica.progress.park()
