"""Decides which queued jobs of commands are only records (see `grid.replication.dormant`).

Each peer applies these rules to the jobs that it hosts, line by line (see `job_queue.py`):

- The first `AWAKE_JOBS` of a line are awake. Their last leader wakes them as they move up. Other
  members wake only the first half, so they act only if that leader is gone.
- A leader puts a job behind those to sleep, once its group is whole and has the job's files.
- When a member comes or goes, its dormant groups are woken a few at a time. They are then repaired,
  or learn how the job has ended, as after any restart.
- A job is also woken when its `--timeout` has passed.

A job with `--strict` stays awake, because its group must shrink while a member is leaving. So does
a job with `--after`, whose leader follows the earlier steps.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Hashable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final
from weakref import WeakKeyDictionary

import trio

from dht.core.identity import PeerId
from dht.ticks import next_tick
from grid.peer.jobs.job_queue import line_of
from grid.peer.takeover.replicated_run import ReplicatedRun
from grid.protocol import limits
from grid.protocol.job import JobKind, kind_of

if TYPE_CHECKING:
    from grid.peer.job_registry import HostedJob
    from grid.peer.jobs.hosted_jobs import HostedJobs
    from grid.peer.wiring import Wiring

AWAKE_JOBS: Final = 8
"""The number of waiting jobs of a line that are ready to start at once."""
CHECKS_MAX: Final = 8
"""No further group is woken for repair while this many jobs are awake out of their turn."""
IDLE_S: Final = 4.0
"""The interval between two looks while no job is queued."""
SETTLE_S: Final = 3.0
"""A leader keeps a job awake for this long, so that other peers can check its announcement."""


@dataclass
class Dormancy:
    """Puts the jobs at the back of each line to sleep, and wakes those at the front."""

    hosted: HostedJobs
    _since_s: WeakKeyDictionary[ReplicatedRun, float] = field(
        default_factory=WeakKeyDictionary, init=False
    )

    def declare(self, wiring: Wiring) -> None:
        """Check the lines regularly, and follow the connections and the other peers' policies."""
        wiring.on_up.append(lambda peer, hello: self._changed(peer))
        wiring.on_lost.append(self._changed)
        wiring.on_peer_policy.append(self._changed)
        wiring.task(self._run)

    def _changed(self, peer: PeerId) -> None:
        """Mark the groups of which `peer` is a member, or which it could complete."""
        led = self.hosted.led
        present = {led.identity.id, *led.mesh.connected()}
        for held in self.hosted.jobs.hosted.values():
            if (record := held.dormant) is not None:
                is_short = len(present.intersection(record.members)) < held.spec.options.replicas
                could_join = is_short and led.candidates.may_run(peer, held.spec)
                record.is_stale |= could_join or peer in record.members

    async def _run(self) -> None:
        while True:
            lines: dict[Hashable, list[HostedJob]] = defaultdict(list)
            for held in self.hosted.jobs.hosted.values():
                if held.dormant is not None or _is_queued(held):
                    lines[line_of(held.spec)].append(held)
            for line in lines.values():
                line.sort(key=lambda held: held.spec.created_s)
                self._tend(line)
            await next_tick(limits.HEARTBEAT_S if lines else IDLE_S)

    def _tend(self, line: list[HostedJob]) -> None:
        hosted, now_s = self.hosted, time.time()
        checks = sum(held.dormant is None for held in line[AWAKE_JOBS:])
        for position, held in enumerate(line):
            if (record := held.dormant) is None:
                if position >= AWAKE_JOBS and (run := self._idle_run(held)):
                    hosted.replicas.put_to_sleep(run.replica)
                continue
            front = AWAKE_JOBS if record.leader == hosted.jobs.me else AWAKE_JOBS // 2
            timeout_s = held.spec.options.timeout_s
            is_overdue = timeout_s and now_s > held.spec.created_s + timeout_s
            if position < front or ((record.is_stale or is_overdue) and checks < CHECKS_MAX):
                checks += position >= AWAKE_JOBS
                hosted.nursery.start_soon(hosted.replicas.wake, held.job)

    def _idle_run(self, held: HostedJob) -> ReplicatedRun | None:
        """Return the job's run here, if that only waits for a slot and its files have copies."""
        run, now_s = self.hosted.jobs.running(held.job), trio.current_time()
        if not isinstance(run, ReplicatedRun) or run.admitted.is_set() or run.is_ending:
            return None
        is_new = now_s - self._since_s.setdefault(run, now_s) < SETTLE_S
        if is_new or held.job in self.hosted.kept_awake:
            return None
        return run if run.copies.entrust_to_replicas(dict(run.replica.info.blobs)) else None


def _is_queued(held: HostedJob) -> bool:
    """Return True if the job is of a kind that may sleep, and none of its commands is logged."""
    spec, replica = held.spec, held.replica
    if replica is None or replica.job_state.next_stage or held.output.outcome is not None:
        return False
    return kind_of(spec) is JobKind.COMMANDS and not spec.after and not spec.options.strict
