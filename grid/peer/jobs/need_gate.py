"""Holds a script back at its first use of a feature, until the job is safe from peers that lack it.

The script, or one of its tasks, sends `wire.Need` and waits for the reply. In between, the leader
takes these steps:

1. It has the job's irreplaceable files copied to the replicas that will stay.
2. It enters the need in its table (`grid.protocol.gossip.needs`). From then on it enlists no peer
   that lacks the feature and grants it no tasks.
3. It takes back the tasks that such peers hold, and tells the other helpers of the need.
4. It waits until the group's repair has replaced or dropped the replicas that lack the feature, and
   has logged the need (`grid.replication.repair`).

Nothing that depends on the feature exists before the reply. If the leader dies earlier, its
successor therefore just runs the script again, and the script asks again. A leader that lacks
the feature itself passes the job on.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

import trio

from dht.core.identity import PeerId
from grid.ipc import wire
from grid.protocol import features
from grid.protocol.errors import RefusedError
from grid.protocol.gossip.needs import NeedTable, in_words
from grid.protocol.messages import Needs
from grid.scheduler.recorder import EventRecorder

if TYPE_CHECKING:
    from grid.peer.policy.access import Access
    from grid.replication.replica import Replica
    from grid.scheduler.helpers.helpers import Helpers
    from grid.scheduler.job_run import JobRun
    from grid.scheduler.producer import Post
    from grid.transport.outgoing import OutgoingQueue

COPY_S: Final = 10.0
"""The script waits this long for files to reach the replicas that stay. A dropped replica deletes
its copies only when it needs the room, so copying usually can go on afterwards."""
WAITING_MAX: Final = 65_536
"""At most this many requests wait at once. Each process of a job asks once for each feature."""


@dataclass
class NeedGate:
    """Answers the `wire.Need` requests of one run."""

    run: JobRun
    access: Access
    outgoing: OutgoingQueue
    nursery: trio.Nursery
    _waiting: int = field(default=0, init=False)
    _lock: trio.Lock = field(default_factory=trio.Lock, init=False)

    @property
    def _helpers(self) -> Helpers:
        # No process of the job starts before the run has its helpers.
        assert self.run.helpers is not None, f"job {self.run.job.hex()[:8]} has no helpers"
        return self.run.helpers

    @property
    def _table(self) -> NeedTable:
        return self.access.jobs.board.needs

    def lacks(self, peer: PeerId) -> bool:
        """Return True if a connected peer lacks a feature that the job needs."""
        return bool(self.access.missing(peer, self.run.spec))

    def ask(self, request: wire.Need, post: Post, nested: bool) -> None:
        """Take a request, and answer it in the background. `nested` is True if a task asks."""
        if self._waiting >= WAITING_MAX:
            raise RefusedError(f"more than {WAITING_MAX} processes of the job wait for a feature")
        self._waiting += 1
        self.nursery.start_soon(self._answer, request, post, nested)

    async def _answer(self, request: wire.Need, post: Post, nested: bool) -> None:
        error = ""
        try:
            async with self._lock:
                await self._need(request.feature, nested)
        except RefusedError as refusal:
            error = str(refusal)
        finally:
            self._waiting -= 1
        post(wire.Reply(request.id, error), b"")

    async def _need(self, feature: str, nested: bool) -> None:
        run, replica = self.run, self.run.replica
        if feature in (run.needs if replica is None else replica.job_state.needs):
            return
        if feature not in self._table.own:
            # A task may run on anybody's machine, so its word must not move the job elsewhere.
            if replica is None or nested:
                leader = self.access.jobs.names([self.access.jobs.me])
                raise RefusedError(
                    f"{leader} leads the job and lacks {in_words([feature])}: update peergrid there"
                )
            self._table.add(run.spec, [feature])
            run.abandon()
            # If this peer is elected again, it searches for a successor
            # (`grid.peer.takeover.replicated_run`).
            replica.resign(self.access.runners(replica.voters, run.spec) or [self.access.jobs.me])
            await trio.sleep_forever()  # `abandon` has cancelled this task.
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
            if len(replica.voters) == 1 and isinstance(
                recorder := self._helpers.scheduler.recorder, EventRecorder
            ):
                text = f"the job needs {in_words([feature])}, and no other machine with it could take a copy of the job"
                recorder.tell(
                    f"alone:{feature}",
                    f"{text}: leave the machine that runs it on, and see: grid explain",
                )

    def _exclude(self, feature: str) -> None:
        """Enter the need, take tasks back from the helpers that lack it, and tell all helpers."""
        self._table.add(self.run.spec, [feature])
        news = Needs(self.run.job, self._table.of(self.run.spec))
        for peer in self._helpers.scheduler.claims.peers():
            if self.lacks(peer):
                self._helpers.take_back(peer, self._helpers.scheduler.claims.table(peer).items())
            if features.NEEDS in (self.access.features_of(peer) or ()):
                self.outgoing.post(peer, news)

    async def _copy_files(self, replica: Replica, peers: list[PeerId], wait_s: float) -> None:
        """Have the job's inputs and checkpoints copied to these peers. Results can be made
        again.
        """
        blobs = dict(replica.info.blobs)
        for checkpoint in replica.job_state.checkpoints.values():
            blobs.update(checkpoint.blobs)
        assert self.run.copies is not None
        await self.run.copies.durable(blobs, peers, wait_s)
