"""Closes the Raft groups of waiting jobs, and opens them again when they are needed.

An open replica costs file descriptors and heartbeats, and thousands of jobs may be queued. Most of
them are therefore *dormant*: their replicas exist only on disk (see `grid.replication.dormant`).
`JobQueue` calls this module to wake a job for one of two reasons:

- The job is near the front of the queue (`keep_awake`).
- It needs a leader briefly, for example to replace a lost replica (`check`). The need for a repair
  is found by comparing the group's members with the connected peers, so no event can be missed.

A job with `--strict` stays awake, because its group must shrink while a member is leaving.

A *check* is such a brief waking. Only a few run at once (`CHECKS_MAX`), so the loss of one machine
doesn't open thousands of replicas. In this package, `held` is this peer's record of a job of which
it has a replica, open or dormant.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

import trio

from dht.core.identity import PeerId
from grid.peer.jobs.queries import recently_live
from grid.protocol import features
from grid.protocol.job import JobId, JobKind, kind_of
from grid.protocol.lifecycle import WAITING, Event, Role

if TYPE_CHECKING:
    from grid.peer.job_registry import HostedJob
    from grid.peer.jobs.hosted_jobs import HostedJobs
    from grid.peer.takeover.replicated_run import ReplicatedRun
    from grid.peer.wiring import Wiring

CHECKS_MAX: Final = 8
"""The number of jobs that this peer keeps awake out of their turn, for example to repair them."""
CHECK_S: Final = 10.0
"""A job that has not gone back to sleep within this time no longer delays urgent checks."""
SETTLE_S: Final = 3.0
"""A leader keeps a job awake for this long, so that other peers can check its announcement."""
UNSEEN_S: Final = 30.0
"""A job is woken at this interval to ask for a dependency of which this peer hears nothing."""


@dataclass
class Dormancy:
    """Wakes jobs and puts them to sleep, when `JobQueue` asks it to."""

    hosted: HostedJobs
    _connected_s: dict[PeerId, float] = field(default_factory=dict, init=False)
    """The time at which the connection to each connected peer was made."""
    _check_began_s: dict[JobId, float] = field(default_factory=dict, init=False)
    """The time at which each job was woken out of its turn."""

    def declare(self, wiring: Wiring) -> None:
        """Follow the connections."""
        wiring.on_up.append(lambda peer, _: self._connected_s.update({peer: trio.current_time()}))
        wiring.on_down.append(lambda peer: self._connected_s.pop(peer, None))

    def queued_on(self, held: HostedJob) -> PeerId | None:
        """Return the peer in whose queue a waiting job is, or None if it has no members yet."""
        if (group := held.replica or held.dormant) is None:
            return None
        me = self.hosted.jobs.me
        present = [peer for peer in group.members if peer == me or peer in self._connected_s]
        return group.leader if group.leader in present else min(present, default=None)

    def may_be_behind(self, held: HostedJob) -> bool:
        """Return True if a dormant replica may have missed entries of its job's log.

        That is assumed if a connection was made after the replica closed. On the peer in whose
        queue the job is, a connection to any member of the group counts. On other members, only the
        connection to that peer counts.
        """
        if held.dormant is None:
            return False
        responsible = self.queued_on(held)
        return any(
            self._connected_s.get(peer, -math.inf) > held.life.since_s
            for peer in held.dormant.members
            if responsible in (peer, self.hosted.jobs.me)
        )

    def has_news_of_dependencies(self, held: HostedJob) -> bool:
        """Return True if a job that waits for its dependencies needs a leader to look at them.

        It does if one has ended or was removed, or if none is known to be pending. It also does
        after `UNSEEN_S` of dormancy if a dependency is neither stored here nor announced.
        """
        jobs = self.hosted.jobs
        if any(jobs.archived.was_removed(JobId(dependency.job)) for dependency in held.spec.after):
            return True
        for job in (JobId(dependency.job) for dependency in held.waits_for):
            is_seen = job in jobs.hosted or recently_live(jobs.board.get(job))
            is_due = held.dormant and trio.current_time() > held.life.since_s + UNSEEN_S
            if jobs.has_ended(job) or (is_due and not is_seen):
                return True
        return not held.waits_for

    def wake(self, held: HostedJob) -> None:
        """Open the job's replica if it is dormant, and have it elect a leader."""
        if held.life.role is Role.DORMANT:
            held.output.advance(Event.WOKEN)
            self.hosted.nursery.start_soon(self.hosted.replicas.wake, held.job)

    def keep_awake(self, held: HostedJob) -> None:
        """Wake a job at the front of the queue.

        It may stay there for days, so it doesn't count towards `CHECKS_MAX`.
        """
        self._check_began_s.pop(held.job, None)
        self.wake(held)

    def check(self, held: HostedJob, *, is_urgent: bool) -> None:
        """Wake a job out of its turn, unless too many others are awake for such reasons."""
        now_s = trio.current_time()
        for job, woken_s in list(self._check_began_s.items()):
            other = self.hosted.jobs.hosted.get(job)
            if other is None or other.life.role is Role.DORMANT or other.life.phase not in WAITING:
                del self._check_began_s[job]
            elif now_s > woken_s + CHECK_S and _follows_leader(other):
                # The job may be at the front of that leader's queue.
                del self._check_began_s[job]
        # An urgent check competes only with those that began within `CHECK_S`.
        since_s = now_s - CHECK_S if is_urgent else -math.inf
        if sum(woken_s > since_s for woken_s in self._check_began_s.values()) < CHECKS_MAX:
            self._check_began_s[held.job] = now_s
            self.wake(held)

    def put_to_sleep(self, run: ReplicatedRun) -> None:
        """Close a waiting job's group, if it needs no repair and its replicas have the files."""
        spec = run.spec
        life = run.output.life
        is_newly_elected = trio.current_time() < life.since_s + SETTLE_S
        if is_newly_elected or life.phase not in WAITING or spec.options.strict or run.is_ending:
            return
        if run.copies.entrust_to_replicas(dict(run.replica.info.blobs)):
            # Release 0.11.0 takes every dormant job for a queued command, and would wake others.
            is_simple_batch_job = kind_of(spec) is JobKind.COMMANDS and not spec.after
            feature = features.DORMANT if is_simple_batch_job else features.QUEUE
            self.hosted.replicas.put_to_sleep(run.replica, feature)


def _follows_leader(held: HostedJob) -> bool:
    """Return True if the replica hears from a leader whose history is not provisional."""
    replica = held.replica
    if replica is None or held.life.role is not Role.FOLLOWER:
        return False
    return replica.loop.hears_leader() and replica.job_state.provisional is None
