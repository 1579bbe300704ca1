"""Creates new replicas: the first of a new job or branch, and those that other peers ask for.

A peer *founds* a group by *enlisting* the other members, which means that it asks each to create an
empty replica. It then starts its own replica as the leader. This module has both sides of that.

- A replica is written to disk before this peer acknowledges it.
- Each new replica has a new incarnation.
- A job's first group is abandoned unless a majority stores it within `FOUND_S`.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

import trio
from msgspec.structs import replace

from dht.core.identity import Identity, PeerId, short_id
from grid.protocol import env_encryption
from grid.protocol.branches import Branch
from grid.protocol.codec import SizedBlob
from grid.protocol.errors import PeerError, RefusedError
from grid.protocol.job import SignedSpec, job_id
from grid.protocol.job_needs import NeedTable
from grid.protocol.lineage import prove
from grid.protocol.messages import (
    Enlist,
    Enlisted,
)
from grid.replication import placement
from grid.replication.branch_choice import BranchChoice
from grid.replication.client import ReplicaClient
from grid.replication.dormancy import Dormancy
from grid.replication.environment import Environment, ReplicaChecks
from grid.replication.journal.journal import (
    ReplicaInfo,
)
from grid.replication.raft.messages import NodeId, config_of
from grid.replication.recovery import Knowledge
from grid.replication.replica import Founding, Replica
from grid.replication.state import events
from grid.replication.stop_reason import StopReason
from grid.replication.supervision import ReplicaSupervisor

FOUND_S: Final = 6.0
"""The time limit for a majority to store the first records of a new group. After two failed
attempts, this peer founds the group with itself as the only member.

The limit must not exceed `survey.RECOVERY_S`. After that time without a leader, members may start a
branch. With a longer limit, a member could start a branch of a group that is about to be abandoned.
"""
REPLICAS_HELD_MAX: Final = 512
"""A peer with this many open replicas accepts no more, since each takes files and memory."""
GIVEN_UP_MAX: Final = 64
"""The number of abandoned groups that this peer remembers. A group is abandoned if founding it
fails, and its members are then told to stop. A member that missed this request is told again when
it contacts this peer. That happens soon, so only the most recently abandoned groups need to be
remembered.
"""
log = logging.getLogger(__name__)


class AbandonedGroup(NamedTuple):
    """A group that this peer failed to found, and this peer's incarnation in it."""

    job: bytes
    branch: bytes
    incarnation: int


@dataclass
class Founder:
    """Founds groups on this peer, and joins those that other peers found or repair."""

    identity: Identity
    replicas: ReplicaSupervisor
    dormancy: Dormancy
    client: ReplicaClient
    branches: BranchChoice
    knowledge: Knowledge
    needs: NeedTable
    environment: Environment
    admission: ReplicaChecks

    def __post_init__(self) -> None:
        self.me = self.identity.id
        self.abandoned = deque[AbandonedGroup](maxlen=GIVEN_UP_MAX)

    async def found(
        self,
        signed: SignedSpec,
        candidates: Sequence[PeerId],
        *,
        blobs: Sequence[SizedBlob] = (),
        key: bytes = b"",
    ) -> Replica:
        """Found a job's group, with this peer as its first leader, and return the replica here.

        The peers in `candidates` are asked to be the other members. Those that do not answer can be
        added later. `blobs` lists the hash and size of each file that the job's script needs, and
        `key` is the job's encryption key.

        When this returns, a majority of the group has the job on disk, although another peer may
        already have become leader. If this raises PeerError or OSError, the group is abandoned.
        """
        await self.replicas.loaded.wait()
        job = job_id(signed.payload)
        if job in self.replicas.held:
            raise RefusedError("this peer holds a replica of the job already: submit it again")
        others = [peer for peer in candidates if peer != self.me]
        wrapped_key = env_encryption.wrap(key, job, self.identity)
        # Try twice with the other peers, and then alone.
        for invited_peers in (others, others, []):
            replica = await self._found(
                ReplicaInfo(job, Branch(), self._new_node(), signed, tuple(blobs), wrapped_key),
                invited_peers,
            )
            if await self._await_majority(replica):
                return replica
        raise PeerError(
            "the job's log can't be created", "see this peer's log: its disk may be full"
        )

    async def _await_majority(self, replica: Replica) -> bool:
        """Return True if a majority stores the new group within `FOUND_S`, or else abandon it."""
        initial_commit = replica.raft.commit

        def has_majority() -> bool:
            return replica.has_lease() or replica.raft.commit > initial_commit

        try:
            with trio.move_on_after(FOUND_S):
                while not has_majority() and not replica.closed.is_set():
                    # Applied entries wake this, as do a change of leader and the replica's end.
                    await replica.progress.park()
            if has_majority() and not replica.closed.is_set():
                return True
        except trio.Cancelled:
            self._abandon(replica)
            raise
        self._abandon(replica)
        # The next attempt uses the same folder, so wait until this journal has been deleted.
        with trio.CancelScope(shield=True):
            await self.replicas.until_removed(replica)
        return False

    def _abandon(self, replica: Replica) -> None:
        self.abandoned.append(
            AbandonedGroup(replica.job, replica.branch.name, replica.node.incarnation)
        )
        self.client.end_group(replica, StopReason.ABANDONED)

    async def _found(
        self,
        info: ReplicaInfo,
        candidates: Sequence[PeerId],
        state: bytes = b"",
        payloads: tuple[bytes, ...] = (),
    ) -> Replica:
        """Make one attempt to found a group, for `found` or `open_branch`.

        This asks `candidates` to create empty replicas, and starts the leader's replica here.
        Those that agree become the group's members. A branch begins with `state`, a snapshot of the
        old group's job state, and `payloads`, the log entries after it. A new job has neither.
        """
        enlist = Enlist(info.signed, info.branch, info.blobs, self.replicas.key(info), info.lineage)
        members = await self.client.gather(candidates, enlist)
        config = config_of(
            [info.node, *(NodeId(peer, incarnation) for peer, incarnation in members.items())]
        )
        journal = await self.replicas.store.create(info)
        return await self.replicas.start(journal, Founding(config, state, payloads))

    def _new_node(self) -> NodeId:
        """Return a member id for this peer with a new random incarnation."""
        # The shift leaves 62 bits, because `NodeId` allows no incarnation above 2**62.
        return NodeId(self.me, int.from_bytes(self.environment.entropy(8), "big") >> 2)

    async def open_branch(
        self,
        parent: Replica,
        branch: Branch,
        state: bytes,
        payloads: tuple[bytes, ...],
        survivors: list[PeerId],
    ) -> Replica | None:
        """Start `branch`, which continues the log of `parent`, and return its replica if that
        succeeds. Its members are the `survivors` of the old group, plus other reachable peers.
        """
        group_size = max(1, parent.spec.options.replicas)
        # The branch inherits the parent's uncommitted entries, so its members must have the
        # release that those entries require.
        need_events = (
            event
            for payload in payloads
            for event in events.decode(payload)
            if isinstance(event, events.Needed)
        )
        self.needs.add(parent.spec, (name for event in need_events for name in event.needs))
        survivors = [
            peer
            for peer in survivors
            if self.needs.admits(self.client.release_of(peer), parent.spec)
        ]
        others = placement.newcomers(self.client.candidates(parent.spec), [self.me, *survivors])
        info = replace(parent.info, branch=branch, node=self._new_node())
        async with self.replicas.lock(parent.job):
            # By now, the old group may have a leader again, or the branch may exist here already.
            if parent.loop.hears_leader() or self.replicas.of_branch(parent.job, branch.name):
                return None
            try:
                return await self._found(
                    info, [*survivors, *others][: group_size - 1], state, payloads
                )
            except OSError as error:
                log.warning(
                    "job %s can't continue on this machine: %s. "
                    "Free some disk space, or check the disk",
                    short_id(parent.job),
                    error,
                )
                return None

    async def answer_enlist(self, peer: PeerId, enlist: Enlist) -> Enlisted:
        """Create an empty replica at the request of `peer`. It is on disk when this returns."""
        job, spec = self.admission.check(enlist.spec)
        replicas = self.replicas
        if job not in replicas.held and not self.client.runs(self.me, spec):
            raise RefusedError("this peer may not run the job")
        if not self.needs.admits(self.needs.own_release, spec):
            raise RefusedError("the job needs a later release than this peer's")
        if not self.admission.has_room():
            raise RefusedError("this machine's disk is full")
        # The *lineage* is a chain of signatures by which each replica has enlisted the next,
        # beginning with those in the job's spec. These calls raise unless it includes both the
        # sender and this peer, and the key decrypts the job's environment.
        prove(enlist.lineage, job, spec, peer)
        lineage = prove(enlist.lineage, job, spec, self.me)
        env_encryption.decrypt_env(spec, enlist.key)
        wrapped_key = env_encryption.wrap(enlist.key, job, self.identity)
        # The checks below see only open replicas. `wake` takes the job's lock, so it comes first.
        await self.dormancy.wake(job, to_lead=False)
        async with replicas.lock(job):
            if self.knowledge.is_final(job):
                raise RefusedError("the job is over")
            if len(replicas.all()) >= REPLICAS_HELD_MAX:
                raise RefusedError("this peer holds as many replicas as it can")
            # `check_first_enlist` and `check_enlist` raise RefusedError if this peer must not join
            # the branch. Otherwise each existing replica of the job is dealt with:
            # - One of the same branch, or an empty one, is stopped and deleted at once.
            # - One with another branch's data stays until the new one has data too
            #   (`BranchChoice.settle`).
            if all(replica.empty for replica in replicas.of_job(job)):
                self.branches.check_first_enlist(peer, job, enlist.branch, replicas.former.get(job))
            for replica in replicas.of_job(job):
                self.branches.check_enlist(peer, enlist.branch, replica)
                if replica.branch.name == enlist.branch.name or replica.empty:
                    replica.stop(StopReason.REPLACED)
                    await replicas.until_removed(replica)
            info = ReplicaInfo(
                job,
                enlist.branch,
                self._new_node(),
                enlist.spec,
                enlist.blobs,
                wrapped_key,
                lineage,
            )
            # Cancellation must not leave a half-created replica on disk.
            with trio.CancelScope(shield=True):
                try:
                    await replicas.start(await replicas.store.create(info), enlister=peer)
                except OSError as error:
                    raise PeerError(
                        f"this machine's disk can't store a replica: {error.strerror or error}"
                    ) from error
        return Enlisted(info.node.incarnation)
