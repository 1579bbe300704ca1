"""Tracks which peers hold which tasks of a job, so that the job's leader can find lost tasks.

Each peer that helps with a job sends the leader regular heartbeats, which list all tasks that the
peer holds. We say that the peer *claims* these tasks. Peers can pass tasks to each other without
asking the leader, because their next heartbeats show where those tasks are. Tasks are numbered
within their stage.

- Once per heartbeat, the leader looks for unclaimed tasks. This search is called a *sweep*. A task
  is queued again if it was unclaimed in `limits.CLAIM_MISSED_MAX` consecutive sweeps. A single miss
  might just mean that the task is moving between two peers.
- Among many peers, heartbeats go through hubs (see `grid.peer.jobs.hubs`), and a hub may hold them
  up for seconds. If A passes tasks to B, the leader may thus hear that A has given them up long
  before it hears that B has them. Such tasks count as claimed for `MOVING_SWEEPS` more sweeps. The
  tasks of a peer that is gone don't wait for that.
- A peer loses its claims when it disconnects, or when it is silent for `limits.LEASE_HEARTBEATS`
  heartbeats.
- Tasks count as claimed as soon as the leader *grants* (assigns) them to a peer. They are therefore
  not queued again just because the peer's first heartbeat is late.

This module does no I/O. The caller passes the time, from a clock that keeps running while the
machine is suspended.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Mapping
from typing import Final

from dht.core.identity import PeerId
from grid.ipc.ranges import Range, RangeSet, StageRange, StageTasks
from grid.protocol import limits
from grid.protocol.errors import RefusedError
from grid.worker.task_queue import by_stage

StageRanges = Mapping[int, Iterable[Range]]

MOVING_SWEEPS: Final = 6
"""These sweeps take 3 s. A heartbeat that a hub has swallowed is sent directly within 2.5 s."""


class ClaimTable:
    """The claims of other peers on the tasks of one job."""

    def __init__(self, me: bytes = b"") -> None:
        self._me = me
        self.interval_s = limits.HEARTBEAT_S
        """The interval between heartbeats that the leader currently asks of each peer."""
        self.fenced: list[PeerId] = []
        """The peers whose processes must stop before their tasks run again (see `fence.py`)."""
        self._held: dict[PeerId, StageTasks] = {}
        self._heard_s: dict[PeerId, float] = {}
        self._suspects: dict[int, list[RangeSet]] = {}
        """The unclaimed tasks of the most recent sweeps, newest first, by stage."""
        self._moving: deque[StageTasks] = deque([{}], maxlen=MOVING_SWEEPS)
        """The tasks that peers have given up, for each recent interval between two sweeps."""

    def pace(self) -> float:
        """Update and return the interval between heartbeats, which grows with the number of peers.

        The interval never shrinks. If it did, a peer that had not yet learned of the change would
        send its heartbeats too late, and would be treated as lost.
        """
        while self.interval_s * limits.CLAIMANTS_MAX < len(self._heard_s) * limits.HEARTBEAT_S:
            self.interval_s *= 2
        return self.interval_s

    @property
    def lease_s(self) -> float:
        """The silence after which a peer loses its claims."""
        return self.interval_s * limits.LEASE_HEARTBEATS

    @property
    def is_crowded(self) -> bool:
        """True once the job has had more than `limits.CLAIMANTS_MAX` helpers at a time."""
        return self.interval_s > limits.HEARTBEAT_S

    def peers(self) -> list[PeerId]:
        """Return the other peers that have recently sent a heartbeat or received a grant."""
        return [peer for peer in self._heard_s if peer != self._me]

    def holders(self) -> list[PeerId]:
        """Return `peers`, and the leader itself while it claims tasks from an earlier term."""
        return list(self._heard_s)

    def held(self, peer: PeerId, stage: int) -> RangeSet:
        """Return the tasks of a stage that the peer claims."""
        return self.table(peer).get(stage, RangeSet())

    def table(self, peer: PeerId) -> Mapping[int, RangeSet]:
        """Return all tasks that the peer claims, by stage."""
        return self._held.get(peer, {})

    def silent_s(self, peer: PeerId, now_s: float) -> float:
        """Return the seconds since the peer's last heartbeat or grant, or infinity without one."""
        return now_s - self._heard_s.get(peer, -math.inf)

    def total(self, peer: PeerId) -> int:
        """Return how many tasks the peer claims."""
        return sum(ranges.count for ranges in self.table(peer).values())

    def claim(self, peer: PeerId, held: StageRanges, now_s: float) -> None:
        """Replace the peer's claims with its heartbeat's. Raises RefusedError for a bad range."""
        table: StageTasks = {}
        for stage, ranges in held.items():
            ranges_held = table.setdefault(stage, RangeSet())
            for lo, hi in ranges:
                if not 0 <= lo < hi <= limits.TASKS_MAX:
                    raise RefusedError(f"[{lo}, {hi}) is not a valid range of tasks")
                ranges_held.add(lo, hi)
        if self.is_crowded:
            self._note_moving(self.table(peer), table)
        self._held[peer] = table
        self._heard_s[peer] = now_s

    def _note_moving(self, before: Mapping[int, RangeSet], after: StageTasks) -> None:
        """Record the tasks that a peer has ceased to claim, since another may have taken them."""
        for stage, tasks in before.items():
            kept = after.get(stage, RangeSet())
            given_up = ((stage, *part) for lo, hi in tasks for part in kept.gaps(lo, hi))
            by_stage(given_up, self._moving[-1])

    def grant(self, peer: PeerId, works: Iterable[StageRange], now_s: float) -> None:
        """Record that the peer claims the ranges that it was just granted, each (stage, lo, hi)."""
        by_stage(works, self._held.setdefault(peer, {}))
        self._heard_s[peer] = now_s

    def settle(self, stage: int, lo: int, hi: int, by: PeerId | None = None) -> None:
        """Remove the finished or cancelled tasks [lo, hi) from the claims.

        Among many peers, only the claims of `by`, which ran the tasks, are searched. A peer with a
        second copy keeps claiming it until it is told to drop it, as its heartbeats would anyway.
        """
        tables = [self._held[by]] if self.is_crowded and by in self._held else self._held.values()
        for table in tables:
            if stage in table:
                table[stage].remove(lo, hi)

    def lose(self, peer: PeerId) -> None:
        """Remove all claims of a peer that is gone."""
        self._held.pop(peer, None)
        self._heard_s.pop(peer, None)

    def sweep(
        self,
        missing: StageRanges,
        own: Mapping[int, RangeSet],
        now_s: float,
    ) -> list[StageRange]:
        """Return the ranges (stage, lo, hi) that are lost and must be queued again.

        Call this once per heartbeat. `missing` lists the tasks that still need a result, and `own`
        lists the tasks that the leader itself holds. Both are keyed by stage.
        """
        for peer, heard_s in list(self._heard_s.items()):
            if now_s - heard_s > self.lease_s:
                self.lose(peer)
        requeue: list[StageRange] = []
        suspects: dict[int, list[RangeSet]] = {}
        for stage, ranges in missing.items():
            orphans = RangeSet(ranges)
            for table in (own, *self._held.values(), *self._moving):
                for lo, hi in table.get(stage, ()):
                    orphans.remove(lo, hi)
            if not orphans.count:
                continue
            # A task is lost if it is unclaimed in this sweep and in all the remembered ones. It is
            # then removed from `orphans`, which `recent` shares, so that its count starts afresh.
            recent = [orphans, *self._suspects.get(stage, [])][: limits.CLAIM_MISSED_MAX]
            if len(recent) == limits.CLAIM_MISSED_MAX:
                lost = list(orphans)
                for earlier in recent[1:]:
                    lost = [part for lo, hi in lost for part in earlier.intersect(lo, hi)]
                requeue += [(stage, lo, hi) for lo, hi in lost]
                for lo, hi in lost:
                    orphans.remove(lo, hi)
            suspects[stage] = recent
        self._suspects = suspects
        self._moving.append({})
        return requeue
