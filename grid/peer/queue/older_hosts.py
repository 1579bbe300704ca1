"""Leaves a job of the previous release to the older machines, for as long as one can lead it.

When this peer runs a job's script, the older machines must leave the job (see
`grid.protocol.job_needs`). Upgrading a laptop would then evict a training from a workstation. An
*older host* is a connected machine of an earlier release that has the job's resources.

Raft elects without regard to releases, so this peer may win. It then hands the job to an older host
that shows that it can start the job. If there is none, it leads the job itself.

An older leader doesn't know this rule. It passes a job to any machine that it prefers and that is
ready, so the job would go back and forth. While there is an older host, this peer therefore
withholds its readiness in these cases:

| The older leader asks because                     | Answer       | The leader then         |
| ------------------------------------------------- | ------------ | ----------------------- |
| its queue has a reservation on this machine       | unable       | tries another machine   |
| it was just elected, and would rather not lead    | preparing    | runs the script itself  |
| it rests, and no machine that works fits the job  | preparing    | keeps the job           |

A leader that can't start the job keeps asking, and gets the true answer after `HOLD_BACK_S`.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Final

import trio

from dht.core.bounded import BoundedTable
from dht.core.identity import PeerId
from grid.peer.rest.scripts import ELECTED_S
from grid.peer.takeover.readiness import PREPARING, unable
from grid.peer.takeover.successors import Search
from grid.protocol import limits, queueing
from grid.protocol.job import JobId, JobSpec

if TYPE_CHECKING:
    from grid.peer.queue.placement import Placer
    from grid.peer.takeover.replicated_run import ReplicatedRun
    from grid.protocol.gossip.job_board import Entry
    from grid.protocol.messages import Prepared

CONNECT_S: Final = 3.0
"""The time that absent voters get to connect. A peer that has just been upgraded may be elected
before it has reached all of them.
"""
HAND_BACK_S: Final = 300.0
"""The longest time that an older host gets to install the job's packages and to take over."""
HOLD_BACK_S: Final = 2 * ELECTED_S
"""This outlasts the search of a new leader that would rather not run the script."""


@dataclass
class OlderHosts:
    """Keeps this peer from leading the jobs that an older machine can lead."""

    placer: Placer
    _first_asked_s: BoundedTable[tuple[JobId, int], float] = field(
        default_factory=lambda: BoundedTable(limits.JOBS_KNOWN_MAX), init=False
    )
    """The time of the first `Prepare` from the leader of each (job, epoch)."""

    async def hand_back(self, run: ReplicatedRun, *, is_queued: bool) -> None:
        """Return if this peer is to lead the job. A handover ends the run, which cancels this."""
        if not run.replica.is_of_earlier_release:
            return
        candidates = replace(
            run.candidates, may_run=lambda peer, spec: peer in self._of(spec, is_queued=is_queued)
        )
        search = Search(candidates, run.replica)
        connected_by_s = trio.current_time() + CONNECT_S
        with trio.move_on_after(HAND_BACK_S):
            while True:
                await search.ask()
                if search.ready_voters:
                    await run.log.hand_over(search.ready_voters)
                others = [peer for peer in run.replica.voters if peer != candidates.jobs.me]
                has_seen_all = all(map(candidates.mesh.hello, others))
                if search.is_exhausted and (has_seen_all or trio.current_time() > connected_by_s):
                    break
                await search.pause()
        search.stop_recruiting()

    def withheld_readiness(self, job: JobId, entry: Entry) -> Prepared | None:
        """Return the answer that keeps an older leader from passing its job here, if it must."""
        if not self._is_older(entry.leader):
            return None
        is_reserved = job in self.placer.services.slots.reservations.by_job
        if not (hosts := self._of(entry.spec, is_queued=is_reserved)):
            return None
        if is_reserved:
            return unable("it has a later release of peergrid, and the older machines go first")
        # The submitter leads epoch 1. It asks only so that its user may detach, or for need.
        if (epoch := entry.announcement.epoch) == 1:
            return None
        first_asked_s = self._first_asked_s.setdefault((job, epoch), trio.current_time())
        is_new = trio.current_time() < first_asked_s + HOLD_BACK_S
        rests = entry.leader in hosts and entry.leader in self.placer.neighbours.states
        return PREPARING if is_new or rests else None

    def _is_older(self, peer: PeerId) -> bool:
        candidates = self.placer.candidates
        hello = candidates.mesh.hello(peer)
        return hello is not None and candidates.jobs.needs.is_older(hello.version)

    def _of(self, spec: JobSpec, *, is_queued: bool) -> list[PeerId]:
        """Return a job's older hosts. One that rests counts only if no fitting machine works."""
        placer = self.placer
        neighbours = placer.neighbours
        offers = {
            peer: member.capacity.offer
            for peer, member in placer.capacities.fitting(spec).items()
            if placer.candidates.mesh.hello(peer) and peer not in neighbours.departing
        }
        own = placer.capacities.own()
        if own.slots and own.total.covers(queueing.needs_of(spec)):
            offers[placer.services.me] = own
        # The queue of an older leader would move a script away from any other machine.
        placement = spec.placement if is_queued and spec.is_script else None
        fitting = [
            peer
            for peer, offer in offers.items()
            if placement is None or queueing.meets(peer, offer, placement, spec.owner)
        ]
        working = [peer for peer in fitting if peer not in neighbours.states]
        return list(filter(self._is_older, working or fitting))
