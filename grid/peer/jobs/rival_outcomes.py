"""Gives up a job's archived outcome if another branch of the job overrules it.

Suppose that A is cut off from B and C, continues in a branch (a separate history of the job)
of its own, and fails there. This is a *minority failure*, and `Outcome.alone_in` names its branch.
When the network heals, A hears that the job has gone on with B and C. `_compare_outcome` then
discards A's failure, or replaces it with their outcome if they have finished.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

import trio

from dht.core.backoff import Backoff
from dht.core.identity import short_id
from dht.supervision import Nursery
from grid.ipc.control_client import ControlError
from grid.peer.jobs.output_gaps import FILL_AGAIN_S, OutputGaps
from grid.peer.jobs.queries import HOLDERS_ASKED
from grid.protocol import codec
from grid.protocol.branches import outlives
from grid.protocol.codec import CodecError
from grid.protocol.job import (
    JobId,
    Outcome,
)
from grid.protocol.messages import Survey

if TYPE_CHECKING:
    from grid.peer.job_registry import JobRegistry
    from grid.peer.jobs.queries import JobQueries
    from grid.protocol.gossip.job_board import Entry
    from grid.replication.replicas import ReplicaManager
    from grid.storage.copies import CopyHolder

REPLACEMENTS_MAX: Final = 100
REPLACE_PAUSE_S_MAX: Final = 30.0
"""Fetching a winning branch's outcome is tried `REPLACEMENTS_MAX` times, with pauses that double up
to this limit.
"""
log = logging.getLogger(__name__)


@dataclass
class RivalOutcomes:
    """Compares the outcomes in this peer's archive with the jobs' announcements."""

    jobs: JobRegistry
    queries: JobQueries
    replicas: ReplicaManager
    copy_holder: CopyHolder
    gaps: OutputGaps
    nursery: Nursery
    _comparing: set[JobId] = field(default_factory=set, init=False)

    def compare(self, job: JobId) -> None:
        """Begin to compare a job's outcome, if it is archived and no comparison is under way."""
        if self.jobs.is_archived(job) and job not in self._comparing:
            self._comparing.add(job)
            self.nursery.start_soon(self._compare_outcome, job)

    async def _compare_outcome(self, job: JobId) -> None:
        """Give up the archived outcome if the job's announcement belongs to another branch.

        This happens when both sides of a network split have gone on with the job. The peer
        keeps the highest-ranking announcement of each job, and that announcement's branch wins
        once it is confirmed.
        """
        backoff = Backoff(FILL_AGAIN_S, REPLACE_PAUSE_S_MAX)
        try:
            for _ in range(REPLACEMENTS_MAX):
                archived_job = self.jobs.archived_job(job)
                entry = self.jobs.announced(job)
                if archived_job is None or entry is None:
                    return
                branch = entry.announcement.branch
                archived_branch = archived_job.shown.branch or ""
                alone_in = archived_job.outcome.alone_in
                # Our outcome stands if it is from the announced branch, if it is a regular end of
                # the original history (named ""), or if the announced branch is unconfirmed.
                is_same_branch = branch.name.hex() == archived_branch
                is_regular_root_outcome = not archived_branch and alone_in is None
                if is_same_branch or is_regular_root_outcome or not branch.is_shown:
                    return
                if entry.live:
                    # A branch that is still running can overrule only a minority failure.
                    if alone_in is None or not outlives(entry.standing, alone_in):
                        return
                    if await self._withdraw_failure(job, entry):
                        return
                # Either the branch has ended, or its leader didn't confirm that it runs. We may
                # have missed the announcement of its end, so ask for the outcome in both cases.
                if not await self._replace_outcome(job, branch.name):
                    await trio.sleep(backoff.take())
        finally:
            self._comparing.discard(job)

    async def _withdraw_failure(self, job: JobId, entry: Entry) -> bool:
        """Delete an archived minority failure, so that this peer can become a replica again.

        The announcement may be stale, so its leader is asked first. Return False if that peer
        doesn't answer, or knows of no leader on the branch. The job may then have ended.

        True means that the branch is running, even if the failure had to stay because its record is
        in use or has changed meanwhile. The leader's next announcement causes another attempt.
        """
        branch = entry.announcement.branch
        failed_job = self.jobs.archived_job(job)
        # The answer's `led` says whether that peer is in contact with a leader of the branch.
        leader_state = await self.replicas.survey(entry.leader, Survey(job, branch.name))
        is_unchanged = self.jobs.archived_job(job) is failed_job and not self.jobs.is_open(job)
        if leader_state is None or not leader_state.led:
            return False
        # `incarnation` is 0 if the announced leader has no usable replica.
        if leader_state.incarnation and is_unchanged:
            log.warning(
                "job %s has gone on elsewhere, so its failure here is discarded. "
                "No action is needed",
                short_id(job),
            )
            self.jobs.archived.delete(job)
            self.copy_holder.reopen(job)
        return True

    async def _replace_outcome(self, job: JobId, history: bytes) -> bool:
        """Fetch the outcome of the branch `history` and archive it. Return True on success."""
        for peer in self.queries.holders(job)[:HOLDERS_ASKED]:
            with suppress(ControlError, CodecError, OSError):
                description, data = await self.queries.request(peer, job, "outcome", {})
                new_outcome = codec.decode(data, Outcome)
                archived_job = self.jobs.archived_job(job)
                # A minority failure never replaces a regular outcome.
                if archived_job is None or (
                    new_outcome.is_minority_failure and not archived_job.outcome.is_minority_failure
                ):
                    continue
                if (description.branch or "") == history.hex():
                    archived_job.output.filling = None
                    self.gaps.begin_filling(
                        job, self.jobs.replace(job, new_outcome, description).output, history
                    )
                    return True
        return False
