"""Decides which machines this peer asks to reserve resources for which of its waiting jobs.

A job for which some machine has room is requested there alone. For the others it is not known which
machine will be free first, so the next job of each owner is requested on all of them, and the first
grant wins. The Sparrow scheduler calls this late binding. Jobs that lack different resources wait
side by side, so one that waits for a GPU doesn't keep a later one from its turn for a core.

The plan is made afresh from the machines' latest offers (their free resources and their
reservations), and nothing of it is remembered.

An offer lists each reservation as *pending* (it waits for its turn), *granted* (resources are set
aside) or *used* (they have passed to the job's task).

For example, one owner queues the one-core jobs 1, 2 and 3. Machine A has one free core, and B has
none. Job 1 is *placed* on A: it is requested there alone, and expected to start. Job 2 is requested
on both. Job 3 is requested nowhere, because job 2 already waits for a core on each.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Container, Hashable, Iterable, Mapping
from dataclasses import dataclass, field
from itertools import zip_longest
from typing import Final, NamedTuple

from dht.core.identity import PeerId
from grid.ipc import gpu_memory
from grid.protocol.job import JobId
from grid.protocol.messages import Offer
from grid.protocol.resources import Resources

REQUESTS_MAX: Final = 32
"""The most waiting jobs for which one machine is asked. On a full machine, an owner has few
requests: at most two each for jobs that lack cores, memory or GPUs.
"""


class Entry(NamedTuple):
    """A job in the queue. Entries sort by their place among their owner's jobs."""

    rank: tuple[int, float]
    """The negated priority, and the time of submission."""
    job: JobId
    owner: bytes
    needs: Resources
    machines: tuple[PeerId, ...]
    """The machines that could hold the job, with the preferred one first."""


@dataclass
class Plan:
    """The jobs for which each machine is asked."""

    requests: defaultdict[PeerId, list[JobId]] = field(default_factory=lambda: defaultdict(list))
    placed: dict[JobId, PeerId] = field(default_factory=dict)
    """The requests that their machines are expected to grant at once."""


def in_order(entries: Iterable[Entry]) -> list[Entry]:
    """Return the entries in the order of the queue, in which the owners take turns."""
    by_owner: defaultdict[bytes, list[Entry]] = defaultdict(list)
    for entry in sorted(entries):
        by_owner[entry.owner].append(entry)
    return [entry for turn in zip_longest(*by_owner.values()) for entry in turn if entry]


def make_plan(
    queue: Iterable[Entry],
    offers: Mapping[PeerId, Offer],
    starts_max: int,
    insisted: Container[JobId] = (),
) -> Plan:
    """Return the requests for an ordered queue. At most `starts_max` jobs are placed.

    The jobs in `insisted` may take a device that is nearly full.
    """
    planner = _Planner(offers)
    # This is a shortcut for long queues. Jobs of one `kind` differ only in their memory. If one
    # could be requested nowhere, later ones that need at least as much are skipped. The table holds
    # the least such memory for each kind.
    rejected_memory: dict[Hashable, int] = {}
    for entry in queue:
        if len(planner.plan.placed) >= starts_max:
            planner.keep(entry)
            continue
        # A device that is too full for the owner's earlier jobs may do for such a job.
        is_modest = entry.job in insisted or gpu_memory.need_in(entry.needs.tags) > 0
        kind = entry.owner, entry.needs.cpus, entry.needs.gpus, is_modest, frozenset(entry.machines)
        has_chance = entry.needs.memory_bytes < rejected_memory.get(kind, math.inf)
        if has_chance and not planner.request(entry, is_modest=is_modest):
            rejected_memory[kind] = entry.needs.memory_bytes
    return planner.plan


class _Planner:
    """Builds a plan job by job, and tracks the resources that each machine would have left."""

    def __init__(self, offers: Mapping[PeerId, Offer]) -> None:
        self.plan = Plan()
        self._offers = offers
        self._free_resources = {peer: offer.room for peer, offer in offers.items()}
        self._awaited: set[Hashable] = set()
        """Each item is a machine, an owner, and a resource for which a job of theirs waits."""
        self._known = {job for each in offers.values() for job in (*each.pending, *each.granted)}
        """The jobs that already have a pending or granted request on some machine."""

    def keep(self, entry: Entry) -> None:
        """Repeat a job's existing requests, and add no new ones.

        A machine counts how often later jobs have overtaken a request, to keep large jobs from
        starving. Dropping the request would reset that count.
        """
        for peer in entry.machines if entry.job in self._known else ():
            offer = self._offers.get(peer)
            if offer is not None and entry.job in (*offer.pending, *offer.granted):
                self.plan.requests[peer].append(entry.job)

    def request(self, entry: Entry, *, is_modest: bool) -> bool:
        """Add the requests for one job, and return False if it is requested on no machine.

        The job is placed on the first of its machines that has room and is expected to grant it.
        Failing that, it is requested on the full machines, except where an earlier job of its owner
        already waits for the same resource.
        """
        # This maps each full machine to the item that a request there would add to `_awaited`.
        wait_keys: dict[PeerId, Hashable] = {}
        is_requested = False
        for peer in entry.machines:
            offer = self._offers.get(peer)
            if offer is None or len(self.plan.requests[peer]) >= REQUESTS_MAX:
                continue
            # A job that wants more cores than the machine has takes all of them.
            needs = entry.needs.within(offer.slots)
            if entry.job in offer.used:
                # The job's earlier reservation there is spent. Leaving the job out of this request
                # makes the machine forget that one, so that a later plan can ask for a new one.
                is_requested = True
            elif shortage := self._free_resources[peer].shortage(needs):
                wait_keys[peer] = peer, entry.owner, shortage, is_modest
            else:
                is_requested = True
                self.plan.requests[peer].append(entry.job)
                self._free_resources[peer] = self._free_resources[peer].minus(needs)
                # A machine that has room but leaves the request pending is keeping that room for
                # another job. The request then stays, and the next machine is tried too.
                if entry.job not in offer.pending:
                    self.plan.placed[entry.job] = peer
                    return True
        peers = [peer for peer, wait_key in wait_keys.items() if wait_key not in self._awaited]
        if entry.needs.cpus > 1:
            # A machine keeps slots idle until enough are free for such a job. Only one machine is
            # asked, so that slots don't stand idle on all of them. A machine that already has the
            # request is preferred.
            peers.sort(key=lambda peer: entry.job not in self._offers[peer].pending)
            del peers[1:]
        for peer in peers:
            self._awaited.add(wait_keys[peer])
            self.plan.requests[peer].append(entry.job)
        return is_requested or bool(peers)
