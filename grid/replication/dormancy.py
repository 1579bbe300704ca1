"""Closes the replicas of jobs that are far back in a queue, and wakes them when they are needed.

`dormant.py` explains why that is safe, and defines the record that stands in for a closed replica.

- Only a job that has not begun may sleep, and only while its group needs no repair.
- A waking holds the job's lock, and is not interrupted by cancellation.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from typing import Final

import trio

from dht.core.identity import PeerId
from grid.protocol.job import JobId, JobSpec, first_leader
from grid.replication import dormant, membership, placement
from grid.replication.client import ReplicaClient
from grid.replication.environment import Environment, ReplicaChecks
from grid.replication.raft.limits import DOUBT_S
from grid.replication.replica import Hooks, Replica
from grid.replication.stop_reason import StopReason
from grid.replication.supervision import ReplicaSupervisor

DORMANT_MAX: Final = 10_000
"""The maximum number of groups that are dormant on a peer when it puts another to sleep."""


@dataclass
class Dormancy:
    """The dormant groups on this peer."""

    me: PeerId
    replicas: ReplicaSupervisor
    client: ReplicaClient
    hooks: Hooks
    environment: Environment
    admission: ReplicaChecks

    def __post_init__(self) -> None:
        self.records: dict[JobId, dormant.Dormant] = {}
        """The record that stands in for each closed replica, until it is woken."""

    def needs_repair(self, spec: JobSpec, members: Collection[PeerId]) -> bool:
        """Return True if a group with these members has work for a leader, and so must be awake.

        It has if the submitter was revoked, if a member was revoked or has left, or if too few
        members are connected and another peer could join.
        """
        client = self.client
        revoked = self.admission.revoked()
        if first_leader(spec) in revoked or any(
            p in revoked or client.has_left(p) for p in members
        ):
            return True
        connected_count = sum(peer == self.me or client.is_connected(peer) for peer in members)
        is_short = connected_count < spec.options.replicas
        return is_short and bool(placement.newcomers(client.candidates(spec), members))

    def put_to_sleep(self, replica: Replica) -> None:
        """Close the group that `replica` leads, unless it needs repair.

        Nothing happens unless all its connected members are voters, and have the whole log.
        """
        raft = replica.raft
        if self.needs_repair(replica.spec, replica.members):
            return
        for follower, progress in raft.progress.items():
            is_current = (
                follower in raft.log.config.voters and progress.match == raft.log.last_index
            )
            if self.client.is_connected(PeerId(follower.peer)) and not is_current:
                return
        # The list of members must be committed too.
        is_settled = replica.has_lease() and membership.is_settled(raft)
        if is_settled and self.may_sleep(replica) and len(self.records) < DORMANT_MAX:
            self.close(replica)
            for follower in raft.progress:
                replica.loop.post_data(follower, dormant.NOTICE)

    def may_sleep(self, replica: Replica) -> bool:
        """Return True if the job has not begun, and `replica` is its only replica on this peer.

        A replica of a branch that is not confirmed yet (`provisional`) must stay awake.
        """
        state = replica.job_state
        has_submitted_tasks = state.next_stage
        has_begun = has_submitted_tasks or state.outcome is not None
        return (
            not has_begun
            and state.provisional is None
            and self.replicas.of_job(replica.job) == [replica]
        )

    def close(self, replica: Replica) -> None:
        """Stop a running replica. Its record is written once its journal is closed."""
        if not replica.stop_reason:
            self.hooks.closing(replica)
            replica.stop(StopReason.DORMANT)

    def add(self, record: dormant.Dormant) -> None:
        """Keep the record of a replica that has closed, or that was found closed on disk."""
        self.records[JobId(record.info.job)] = record
        self.hooks.slept(record)

    async def wake(self, job: JobId, *, to_lead: bool = True) -> None:
        """Open the job's replica if it is dormant. With `to_lead`, it then starts an election."""
        if (record := self.records.get(job)) is None:
            return
        with trio.CancelScope(shield=True):
            async with self.replicas.lock(job):
                # Another caller may have woken the job while we waited for the lock.
                if self.records.get(job) is not record:
                    return
                journal_folder = self.replicas.store.place(record.info)
                dormant.forget(journal_folder)
                await self.replicas.load(journal_folder)
                del self.records[job]
        if (replica := self.replicas.get(job)) is None:
            self.hooks.unreadable(job)
            return
        # The election that follows a waking is expected, and must not count as a takeover.
        replica.planned_term = record.term + 1
        if to_lead:
            # Other members may have woken the job for the same reason. The last leader goes first.
            delay = 0.0 if record.leader == self.me else 1 + self.environment.rng.random()
            replica.loop.campaign_at(self.environment.clock() + delay * DOUBT_S)
