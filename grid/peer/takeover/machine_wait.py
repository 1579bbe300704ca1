"""Holds a job whose leader can't start it, until this machine or another one can.

Raft elects a job's leader by the state of its log, and knows nothing about Python versions,
packages or policies. Excluding unsuitable replicas from elections would not work, because a replica
never votes for a candidate whose log is behind its own. If an unsuitable replica had the longest
log, the group might be unable to elect anyone.

Any replica may therefore become the leader. If the leader can't start the job, or its policy
forbids the job, the leader *waits*. It leads the log, answers questions, obeys `grid cancel` and
`--timeout`, and searches for a successor (see `grid.peer.takeover.successors`). It normally resigns
only after another machine has shown that it is ready. A long wait therefore causes no elections. If
this machine becomes able to start the job, it stops waiting and starts the job.

Waiting makes sense only if some machine has been able to start the job. A job whose packages can't
be installed anywhere would otherwise wait forever. The first successful start is therefore recorded
in the log, as the note `STARTABLE`. Without that note, the job fails as soon as all reachable
machines have failed to start it, unless most of its replicas are missing.

A machine can also fail while the script runs, because its disk fills up or breaks, or because its
workers stop starting. The run then stops the script and waits in the same way. A job may cause this
itself on every machine, so each machine gives it up after a few tries. The job fails when its
leader has given it up, all replicas are reachable, and no other machine can start it.

For example, a laptop starts a job and is then switched off. A server without the job's Python wins
the election and waits. When the laptop is back and reports that it is ready, the server resigns in
its favour.

A machine's *readiness* says whether it can start the job. It finds that out by a trial start. A job
with `--in-place` works directly in a folder on a shared file system. Machines recognize that folder
by the job's *marker* in it, which is removed when the job ends.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from grid.ipc.answers.jobs import Reason
from grid.ipc.attempts import Cause
from grid.peer.takeover import in_place
from grid.peer.takeover.leader_log import LeaderLog
from grid.peer.takeover.readiness import PREPARING, READY, Readiness
from grid.peer.takeover.successors import Candidates, Search
from grid.protocol.job import (
    FAILED,
    Outcome,
    first_leader,
)
from grid.protocol.messages import Prepared
from grid.replication import minority
from grid.scheduler.waiting import leaderless
from grid.storage.blobs.blob import BlobId

if TYPE_CHECKING:
    from grid.worker.workspace import Services


@dataclass
class FailedAttempts:
    """The record of this machine's failed attempts to run a job in the present epoch."""

    has_used_log: bool = False
    """True if one has written to the log and handed out tasks."""
    error_code: str = ""
    """The code of the job's error, if one has failed because of the disk."""
    exit_code: int | None = None
    """The exit status of the script, if it has failed for lack of disk space."""


class MachineWait:
    """One wait. `is_startable` returns True if some machine is known to have started the job."""

    def __init__(
        self,
        log: LeaderLog,
        services: Services,
        readiness: Readiness,
        candidates: Candidates,
        failed: FailedAttempts,
        is_startable: Callable[[], bool],
    ) -> None:
        self._log = log
        self._replica = log.replica
        self._services = services
        self._readiness = readiness
        self._mesh = candidates.mesh
        self._failed = failed
        self._is_startable = is_startable
        self._search = Search(candidates, log.replica)
        self._own_readiness: Prepared | None = None
        """This machine's readiness, or None if its policy refuses the job."""

    async def run(self) -> Outcome | None:
        """Return None once this machine can start the job, or a failed outcome if no machine can.

        If another machine takes over, the run is abandoned, which cancels this call. Each round
        checks this machine and asks the others. It starts the job here if it can, and otherwise
        hands it over to a ready voter.
        """
        replica = self._replica
        search = self._search
        while True:
            readiness = self._readiness.check(replica.job, replica.spec, replica.key)
            self._own_readiness = None if self._services.refusal(replica.spec) else readiness
            if readiness == READY and not self._failed.has_used_log:
                search.stop_recruiting()
                return None
            await search.ask()
            if search.ready_voters:
                await self._log.hand_over(search.ready_voters)
            elif readiness == READY:
                # The script has already started once in this epoch. The log and the peers that run
                # tasks expect only one start per epoch, so we force a new election. The winner
                # either starts the job or hands it back to this machine.
                replica.resign([self._services.me])
            elif readiness != PREPARING and search.is_exhausted:
                if self._should_fail and (reasons := search.explain(self._own_readiness)):
                    return Outcome(
                        FAILED,
                        self._failed.exit_code,
                        self._failure(reasons),
                        code=self._failed.error_code,
                    )
                # Connect to more members of the grid, to ask them in the next round.
                await search.widen()
            await search.pause()

    @property
    def _should_fail(self) -> bool:
        """True if the job should fail rather than wait, given that no machine can start it now.

        The first case that applies decides:

        1. The file server of `--in-place` doesn't answer: wait.
        2. A queued job has never started, and its absent submitter may have the only copy of its
           files: wait.
        3. No machine has ever started the job, or its marker is gone: fail, unless this is a
           minority partition.
        4. The job has run before: fail only if this machine has given it up, and no replica is
           absent.
        """
        me = self._services.me
        mesh = self._mesh
        answers = [self._own_readiness, *self._search.answers.values()]
        causes = [answer.cause for answer in answers if answer]
        # Case 1. The file server may come back.
        if Cause.SERVER_SILENT in causes:
            return False
        # Case 2. A queued job may lose its submitter before it has either started or been copied.
        submitter = first_leader(self._replica.spec)
        store = self._services.store
        is_submitter_away = submitter != me and mesh.hello(submitter) is None
        has_files = all(store.has(BlobId(blob)) for blob, _ in self._replica.info.blobs)
        if (
            self._replica.spec.queues
            and is_submitter_away
            and not (has_files or self._is_startable())
        ):
            return False
        if not self._is_startable() or Cause.MARKER_REMOVED in causes:
            # Case 3. The machines that are missing may be the only ones with the job's files. They
            # may also have finished the job, which removes its marker.
            return not minority.unmet(self._replica, self._replica.voters)
        # Case 4.
        return self._readiness.has_given_up(self._replica.job) and all(
            peer == me or mesh.hello(peer) for peer in self._replica.members
        )

    def _failure(self, reasons: list[Reason]) -> str:
        """Return the error message for a job that no machine could start.

        If all machines gave the same reason, the message states it only once. A full disk is
        always named with its machine.
        """
        if self._own_readiness is not None and not self._failed.error_code and len(reasons) == 1:
            return self._own_readiness.reason
        return "; ".join(reason.text for reason in reasons)

    def reasons(self) -> list[Reason]:
        """Return the reasons for `grid explain`."""
        if self._own_readiness is not None and self._own_readiness.cause is Cause.MARKER_REMOVED:
            return leaderless(in_place.ENDED_ELSEWHERE, None)
        return leaderless(
            "the job waits for a machine that can run it", self._replica.job_state
        ) + self._search.explain(self._own_readiness)
