"""Keeps and releases this peer's copies of a job's blobs, at the request of the job's leader.

Any peer may be asked, with or without a replica of the job's log. It knows the leader from that
replica, or else from the job's announcement.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, NamedTuple

import trio

from dht.core.identity import PeerId
from dht.supervision import Nursery
from grid.protocol.errors import RefusedError
from grid.protocol.job import (
    JobId,
)
from grid.protocol.messages import Discard, Have, Keep, Release
from grid.storage.copies import KEEP_BLOBS_MAX
from grid.storage.needed import Needed
from grid.transport.outgoing import OutgoingQueue

if TYPE_CHECKING:
    from grid.peer.job_registry import JobRegistry
    from grid.replication.replicas import ReplicaManager
    from grid.storage.copies import CopyHolder
    from grid.worker.stealing.helper import Helper

EARLY_KEEPS_MAX: Final = 64
"""The number of requests for copies that may wait until their sender is known as the leader."""
EARLY_KEEP_S: Final = 10.0
"""Once such a request has waited this long, its sender's further ones for that job are declined."""


class _EarlyKeep(NamedTuple):
    """A request for copies whose sender is not known to lead the job yet."""

    sender: PeerId
    message: Keep
    since_s: float


@dataclass
class CopyRequests:
    """Checks that a request comes from the job's leader, and passes it to `copy_holder`."""

    jobs: JobRegistry
    replicas: ReplicaManager
    copy_holder: CopyHolder
    helper: Helper
    outgoing: OutgoingQueue
    nursery: Nursery
    _early_keeps: deque[_EarlyKeep] = field(
        default_factory=lambda: deque(maxlen=EARLY_KEEPS_MAX), init=False
    )

    def keep(self, peer: PeerId, message: Keep | Discard) -> None:
        """Store or discard copies of a job's blobs, as the message asks.

        Raises RefusedError unless the sender is the job's leader.
        """
        job = JobId(message.job)
        replica = self.replicas.get(job)
        entry = self.jobs.announced(job)
        raft_leader = replica.leader if replica is not None else None
        announced_leader = entry.leader if entry is not None else None
        if peer not in (raft_leader, announced_leader):
            if isinstance(message, Keep) and len(message.blobs) <= KEEP_BLOBS_MAX:
                self._defer_or_decline(peer, message)
            raise RefusedError("only a job's leader may ask a peer to keep or discard its blobs")
        if isinstance(message, Discard):
            self.copy_holder.discard(job, message.blobs)
        # If the job was removed, its leader will drop it on learning that, and won't tell this peer
        # to release any new copies.
        elif not self.jobs.was_removed(job):
            self.nursery.start_soon(self.copy_holder.answer_keep, peer, message)

    def _defer_or_decline(self, peer: PeerId, message: Keep) -> None:
        """Handle a request for copies from a peer that is not known to lead the job.

        The request may have overtaken the leader's announcement, which travels by gossip. It
        therefore waits in `_early_keeps`, until `greet_leader` takes it up.

        The announcement may also never arrive. Peers keep only a job's highest-ranking one, and
        that may stem from another branch, whose machines have died since. The sender still needs an
        answer, because it waits for its copies before it ends the job. After `EARLY_KEEP_S`, its
        requests are therefore declined with a `Have` that lists all blobs as refused.
        """
        now_s = trio.current_time()
        if any(
            (sender, earlier.job) == (peer, message.job) and now_s - since_s > EARLY_KEEP_S
            for sender, earlier, since_s in self._early_keeps
        ):
            refused = tuple(blob for blob, _ in message.blobs)
            self.outgoing.post(peer, Have(message.job, (), refused))
        else:
            self._early_keeps.append(_EarlyKeep(peer, message, now_s))

    def release(self, peer: PeerId, message: Release) -> None:
        """Release the blobs that a job no longer needs.

        A blob is kept if this peer's replica of the log still refers to it. Raises RefusedError
        unless the sender is the job's leader.
        """
        job = JobId(message.job)
        replica = self.replicas.get(job)
        helped_job = self.helper.jobs.get(job)
        leader_record = replica or self.jobs.announced(job)
        if leader_record is None or leader_record.leader != peer:
            raise RefusedError("only a job's leader may ask a peer to release its blobs")
        referenced_blobs = (
            [stored.blob for stored in replica.job_state.blobs()] if replica is not None else []
        )
        self.copy_holder.trim(job, Needed(referenced_blobs, message.needed))
        # If this peer runs tasks for the job, their scheduler (`remote`) must learn of it too.
        if helped_job is not None and helped_job.remote is not None and helped_job.ready.is_set():
            helped_job.remote.handle(peer, message)

    def release_unknown(self) -> None:
        """Release the blobs of jobs for which this peer has no replica and no announcement."""
        for job in self.copy_holder.jobs():
            if self.jobs.announced(job) is None and not self.jobs.hosts(job):
                self.copy_holder.release(job, final=False)

    def greet_leader(self, job: JobId, leader: PeerId) -> None:
        """Answer the leader's early requests, and stay connected to it while keeping copies.

        A leader finds and counts only the copies of connected peers. In a large grid, nothing else
        may connect it to a holder that is not a replica.
        """
        for early in list(self._early_keeps):
            if (early.sender, early.message.job) == (leader, job):
                self._early_keeps.remove(early)
                self.keep(leader, early.message)
        if not self.jobs.hosts(job) and job in self.copy_holder.jobs():
            # This message lists no blobs. It is sent only to open the connection.
            self.outgoing.post(leader, Have(job, ()))
