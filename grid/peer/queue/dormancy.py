"""Closes the Raft groups of waiting jobs, and opens them again when they are needed.

Each job has its own Raft group. An open replica costs file descriptors and heartbeats, and
thousands of jobs may be queued. Most of them are therefore *dormant*, or asleep: their replicas
exist only on disk (see `grid.replication.dormant`). A dormant job has no leader, so nothing can be
written to its log. `JobQueue` calls this module to wake a job in one of two ways:

- `keep_awake` is for a job near the front of the queue, which may start soon.
- `check` is for a job that needs a leader only briefly. Such a waking is called a *check*. An
  urgent check handles a dependency (`--after`) or a limit on the waiting time. Other checks replace
  a lost replica, or bring a stale one up to date. The need for those is found by comparing the
  group's members with the connected peers, so no event can be missed.

For example, a machine with replicas of 2,000 queued jobs is lost. The jobs are checked `CHECKS_MAX`
at a time. Each elects a leader, gets a new replica, and is closed again by `put_to_sleep`.

A job with `--strict` stays awake, because its group must shrink while a member is leaving.

`held` is always this peer's record of a job of which it has a replica, open or dormant. For a
dormant job, `held.life.role_since_s` is the time at which its replica began to close.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

import trio

from dht.core.identity import PeerId
from grid.peer.jobs.queries import recently_live
from grid.protocol.job import JobId
from grid.protocol.lifecycle import ASLEEP, WAITING, Role

if TYPE_CHECKING:
    from grid.peer.hosted_job import HostedJob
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
    """The checks that are under way, each with the time at which it woke its job."""

    def declare(self, wiring: Wiring) -> None:
        """Register the callbacks that keep `_connected_s` up to date."""
        wiring.on_up.append(lambda peer, _: self._connected_s.update({peer: trio.current_time()}))
        wiring.on_down.append(lambda peer: self._connected_s.pop(peer, None))

    def queued_on(self, held: HostedJob) -> PeerId | None:
        """Return the peer in whose queue a waiting job is, or None if it has no members yet.

        That is its last known leader if that is reachable, or else the reachable member with the
        lowest id. Members that see the same peers thus agree without an election.
        """
        if (group := held.replica or held.closed_replica) is None:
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
        if held.closed_replica is None:
            return False
        queue_peer = self.queued_on(held)
        # A member that was disconnected may have missed a waking of the rest of the group.
        return any(
            self._connected_s.get(peer, -math.inf) > held.life.role_since_s
            for peer in held.closed_replica.members
            if queue_peer in (peer, self.hosted.jobs.me)
        )

    def has_news_of_dependencies(self, held: HostedJob) -> bool:
        """Return True if a job that waits for its dependencies needs a leader to look at them.

        It does if one has ended or was removed, or if none is known to be pending. It also does
        after `UNSEEN_S` of dormancy if a dependency is neither stored here nor announced.
        """
        jobs = self.hosted.jobs
        if any(jobs.was_removed(JobId(dependency.job)) for dependency in held.spec.after):
            return True
        for job in (JobId(dependency.job) for dependency in held.waits_for):
            is_seen = jobs.hosts(job) or recently_live(jobs.announced(job))
            is_late = trio.current_time() > held.life.role_since_s + UNSEEN_S
            is_due = is_late and held.life.role in ASLEEP
            if jobs.has_ended(job) or (is_due and not is_seen):
                return True
        return not held.waits_for

    def wake(self, held: HostedJob) -> None:
        """Open the job's replica if it is dormant, and have it elect a leader."""
        if held.life.role is Role.DORMANT:
            # This changes `held.life.role` at once, so a second call doesn't wake the job again.
            held.woken()
            self.hosted.nursery.start_soon(self.hosted.replicas.wake, held.job)

    def keep_awake(self, held: HostedJob) -> None:
        """Wake a job at the front of the queue.

        It may stay there for days, so it doesn't count towards `CHECKS_MAX`.
        """
        self._check_began_s.pop(held.job, None)
        self.wake(held)

    def check(self, held: HostedJob, *, is_urgent: bool) -> None:
        """Wake a job briefly, unless `CHECKS_MAX` checks are under way. The queue asks again."""
        now_s = trio.current_time()
        # Forget the checks that are over: the job is gone, sleeps again or has started.
        for job, woken_s in list(self._check_began_s.items()):
            other = self.hosted.jobs.hosted_job(job)
            if other is None or other.life.role is Role.DORMANT or other.life.phase not in WAITING:
                del self._check_began_s[job]
            elif now_s > woken_s + CHECK_S and _follows_leader(other):
                # Another peer leads the job and keeps it awake, perhaps because it is at the front
                # of that peer's queue. That may last for days, so it must not block other checks.
                del self._check_began_s[job]
        # An urgent check competes only with those that began within `CHECK_S`.
        since_s = now_s - CHECK_S if is_urgent else -math.inf
        if sum(woken_s > since_s for woken_s in self._check_began_s.values()) < CHECKS_MAX:
            self._check_began_s[held.job] = now_s
            self.wake(held)

    def put_to_sleep(self, run: ReplicatedRun) -> None:
        """Close a waiting job's group, if it needs no repair and its replicas have the files.

        `run` is this peer's execution of the job as its leader.
        """
        spec = run.spec
        life = run.life
        is_newly_elected = trio.current_time() < life.role_since_s + SETTLE_S
        if is_newly_elected or life.phase not in WAITING or spec.options.strict or run.is_ending:
            return
        # This asks the replicas to keep the job's code and inputs, and is True once they do.
        if run.copies.entrust_to_replicas(dict(run.replica.info.blobs)):
            self.hosted.replicas.put_to_sleep(run.replica)


def _follows_leader(held: HostedJob) -> bool:
    """Return True if the replica hears from a leader whose history is not provisional.

    A history is provisional if a minority of the replicas has begun it, and it isn't confirmed yet.
    """
    replica = held.replica
    if replica is None or held.life.role is not Role.FOLLOWER:
        return False
    return replica.loop.hears_leader() and replica.job_state.provisional is None
