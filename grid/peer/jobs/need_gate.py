"""Pauses a script at its first use of a feature, until all peers in the job support that feature.

Peers of different releases work together in one grid, and each announces the optional features that
it supports. A job may start on all these peers and only later use a feature that some of them lack.
Such a feature is called a *need* of the job. A peer that lacks the feature must not run the job's
tasks. Nor is it allowed to store a replica of the job's log, which records the job's calls and
results. The reason is that any replica can become the leader.

Before using the feature, the script or one of its tasks sends `wire.Need` to the job's leader and
waits for the reply. The leader first takes these steps:

1. It copies the job's inputs and checkpoints to the replicas that have the feature.
2. It adds the need to its table of needs (`grid.protocol.gossip.needs`). From then on, a peer that
   lacks the feature gets no replica and no tasks.
3. It takes back the tasks of such peers. It announces the need to the other helpers (the peers that
   run the job's tasks).
4. It waits until `grid.replication` has replaced or dropped the replicas that lack the feature, and
   has recorded the need in the job's log.

Nothing that depends on the feature exists before the reply. If the leader dies earlier, its
successor simply runs the script again, and the script asks again. If the leader itself lacks the
feature, it resigns in favour of a peer with the feature.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

import trio

from dht.core.identity import PeerId, short_id
from grid.ipc import wire
from grid.protocol import features
from grid.protocol.errors import RefusedError
from grid.protocol.gossip.needs import NeedTable, in_words
from grid.protocol.messages import Needs
from grid.replication.absence import DETACHED
from grid.scheduler.recorder import EventRecorder

if TYPE_CHECKING:
    from grid.peer.policy.access import Access
    from grid.replication.replica import Replica
    from grid.scheduler.helpers.helpers import Helpers
    from grid.scheduler.job_run import JobRun
    from grid.scheduler.producer import Post
    from grid.transport.outgoing import OutgoingQueue

COPY_S: Final = 10.0
"""The longest time that the script waits for the job's files to reach the replicas that have the
feature. After that time, the replicas without the feature are dropped anyway. The files can usually
still be copied from the dropped peers. Those peers delete the files only when they need the space.
"""
WAITING_MAX: Final = 65_536
"""The number of requests that may wait at once. Each process of a job asks once per feature."""


@dataclass
class NeedGate:
    """Answers the `wire.Need` requests of one job that this peer leads."""

    run: JobRun
    access: Access
    outgoing: OutgoingQueue
    nursery: trio.Nursery
    _waiting: int = field(default=0, init=False)
    _lock: trio.Lock = field(default_factory=trio.Lock, init=False)

    @property
    def _helpers(self) -> Helpers:
        # Only the job's processes send requests, and they start after `run.helpers` is set.
        assert self.run.helpers is not None, f"job {short_id(self.run.job)} has no helpers"
        return self.run.helpers

    @property
    def _table(self) -> NeedTable:
        return self.access.jobs.board.needs

    def lacks(self, peer: PeerId) -> bool:
        """Return True if the job needs a feature that `peer` is not known to have."""
        return bool(self.access.missing(peer, self.run.spec))

    def ask(self, request: wire.Need, post: Post, nested: bool) -> None:
        """Accept a request, and answer it later through `post`.

        `nested` is True if a task asks, and False if the script does. Raises RefusedError if too
        many requests are waiting.
        """
        if self._waiting >= WAITING_MAX:
            raise RefusedError(
                f"too many of the job's processes (over {WAITING_MAX}) are waiting "
                "for a peergrid feature to become available"
            )
        self._waiting += 1
        self.nursery.start_soon(self._answer, request, post, nested)

    async def allows(self, feature: str, is_urgent: bool = False) -> bool:
        """Implement `Recorder.allows`.

        A replica of an earlier release protects the job against the loss of a machine, so it stays
        in the group until the finished work is too large to keep in memory. No running machine
        is excluded for the sake of `OUTPUTS`, because files can also travel inside results.
        """
        replica = self.run.replica
        if replica is None:
            # Only a job with a log can compute a lost file again.
            return feature == features.HISTORY
        if feature in replica.job_state.needs:
            return True
        peers: Sequence[PeerId] = replica.members
        if feature == features.OUTPUTS:
            # A replica that is switched off must not send all files through the leader.
            peers = self.access.runners(self.access.mesh.connected(), self.run.spec)
        is_known = all(feature in (self.access.features_of(peer) or ()) for peer in peers)
        if feature not in self._table.own or not (is_known or is_urgent):
            return False
        async with self._lock:
            await self._need(feature, nested=True)
        return True

    async def _answer(self, request: wire.Need, post: Post, nested: bool) -> None:
        error = ""
        try:
            if request.feature != features.OUTPUTS:
                async with self._lock:
                    await self._need(request.feature, nested)
            elif not await self.allows(request.feature):
                error = f"some of the job's machines lack {in_words([request.feature])}"
        except RefusedError as refusal:
            error = str(refusal)
        finally:
            self._waiting -= 1
        post(wire.Reply(request.id, error), b"")

    async def _need(self, feature: str, nested: bool) -> None:
        """Return once the job may use the feature. Raises RefusedError if it can't."""
        run, replica = self.run, self.run.replica
        if feature == features.GPUS:
            await run.find_gpus()
        if feature in (run.needs if replica is None else replica.job_state.needs):
            return
        if feature not in self._table.own:
            # This leader lacks the feature, and would normally resign. It refuses instead in two
            # cases. A job without replicas has no other possible leader. And a task may run on an
            # untrusted machine, which must not be able to force a resignation.
            if replica is None or nested:
                leader = self.access.jobs.names([self.access.jobs.me])
                raise RefusedError(
                    f"{leader} leads the job and lacks {in_words([feature])}: update peergrid there"
                )
            self._table.add(run.spec, [feature])
            run.abandon()
            # The voters are the replicas that elect the leader. If none of the others can take
            # over, this peer is elected again. It then searches for a successor (see
            # `grid.peer.takeover.replicated_run`).
            replica.resign(self.access.runners(replica.voters, run.spec) or [self.access.jobs.me])
            # `abandon` has cancelled this coroutine, so the sleep ends at once.
            await trio.sleep_forever()
        if replica is None:
            self._exclude(feature)
            run.needs = self._table.of(run.spec)
            return
        before = replica.voters
        staying = [peer for peer in before if feature in (self.access.features_of(peer) or ())]
        if len(staying) < len(before):
            await self._copy_files(replica, staying, COPY_S)
        self._exclude(feature)
        replica.upkeep.unpark_all()
        while feature not in replica.job_state.needs:
            await replica.progress.park()
        if replica.voters != before:
            await self._copy_files(replica, list(replica.voters), 0.0)
            # The user knows that the job is alone once the detached machine is closed.
            detached = PeerId(replica.job_state.notes.get(DETACHED, b""))
            is_closed = detached in before and self.access.features_of(detached) is None
            recorder = self._helpers.scheduler.recorder
            if len(replica.voters) == 1 and not is_closed and isinstance(recorder, EventRecorder):
                text = (
                    f"the job needs {in_words([feature])}, and no other machine with it could "
                    "take a copy of the job"
                )
                recorder.tell(
                    f"alone:{feature}",
                    f"{text}: keep the machine that runs the job awake, and see: grid explain",
                )

    def _exclude(self, feature: str) -> None:
        """Record the need, take tasks back from helpers without the feature, and notify helpers."""
        self._table.add(self.run.spec, [feature])
        message = Needs(self.run.job, self._table.of_helpers(self.run.spec))
        for peer in self._helpers.scheduler.claims.peers():
            if self.lacks(peer):
                self._helpers.take_back(peer, self._helpers.scheduler.claims.table(peer).items())
            if features.NEEDS in (self.access.features_of(peer) or ()):
                self.outgoing.post(peer, message)

    async def _copy_files(self, replica: Replica, peers: list[PeerId], wait_s: float) -> None:
        """Have the job's inputs and checkpoints copied to `peers`, waiting for up to `wait_s`.

        Results are not copied, because they can be computed again.
        """
        blobs = dict(replica.info.blobs)
        for checkpoint in replica.job_state.checkpoints.values():
            blobs.update(checkpoint.blobs)
        await self.run.copies.durable(blobs, peers, wait_s)
