"""Asks the connected machines for reservations, and keeps their latest offers.

An `Offer` lists a machine's free resources and the reservations that it has granted. Machines are
asked only while jobs are queued on this peer.

One message, `Reserve`, has two purposes. It lists all jobs for which this peer wants a reservation
on a machine, and it subscribes to that machine's offers. An empty one only subscribes. Both lapse
unless the message is repeated.

- `renew` subscribes to one machine, and `refresh` to all. `survey` also waits for their offers.
- `request` is called in each round of the queue. It sends the lists that have changed, and repeats
  the others when they are due.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, NamedTuple

import trio

from dht.core.bounded import BoundedTable
from dht.core.identity import PeerId
from grid.ipc.answers.machines import Gpu, Machine, SlotUse
from grid.protocol.job import JobId
from grid.protocol.messages import Insist, Offer, Reserve
from grid.protocol.resources import GPUS_MAX
from grid.worker.workspace import Services

if TYPE_CHECKING:
    from grid.peer.job_registry import JobRegistry
    from grid.peer.wiring import Wiring
    from grid.transport.mesh import Mesh

REPEAT_S: Final = 4.0
"""The interval at which an unchanged request is repeated, well within `reserving.LEASE_S`."""
ANSWER_S: Final = 3.0
"""Jobs are placed without regard to a machine that has made no offer within this time."""
INSISTED_MAX: Final = 256


class _Asked(NamedTuple):
    """The latest request to a machine, and the times at which it was first and last asked."""

    message: Reserve
    first_s: float
    last_s: float


@dataclass
class Offers:
    """The offers of this machine and of the connected ones."""

    jobs: JobRegistry
    mesh: Mesh
    send: Callable[[PeerId, Reserve | Insist], None]
    """A function that sends a request to a peer, which may be this one."""
    on_change: Callable[[], None]
    latest: dict[PeerId, Offer] = field(default_factory=dict, init=False)
    resized_s: float = field(default=-math.inf, init=False)
    """The last time at which a machine came, went, or changed what it offers in total."""
    insisted: BoundedTable[JobId, None] = field(
        default_factory=lambda: BoundedTable(INSISTED_MAX), init=False
    )
    """The latest jobs that `grid start` has named."""
    _asked: dict[PeerId, _Asked] = field(default_factory=dict, init=False)
    # The time of the last `refresh`.
    _refreshed_s: float = field(default=0.0, init=False)
    # `await_offers` waits here for the next offer.
    _heard: trio.lowlevel.ParkingLot = field(default_factory=trio.lowlevel.ParkingLot, init=False)

    def declare(self, wiring: Wiring) -> None:
        """Receive offers, and forget those of machines that are gone."""
        wiring.message(Offer, self.heard)
        wiring.on_down.append(self._forget)

    def heard(self, peer: PeerId, offer: Offer) -> None:
        """Record a machine's offer, if this peer has asked for it."""
        if peer in self._asked and (old := self.latest.get(peer)) != offer:
            if old is None or (old.total, old.shares) != (offer.total, offer.shares):
                self.resized_s = trio.current_time()
            self.latest[peer] = offer
            self._heard.unpark_all()
            self.on_change()

    def _forget(self, peer: PeerId) -> None:
        self._asked.pop(peer, None)
        self.latest.pop(peer, None)
        self.resized_s = trio.current_time()
        self.on_change()

    @property
    def are_complete(self) -> bool:
        """True if every machine that was asked has made an offer, or has had its time for that."""
        if len(self.latest) == len(self._asked):
            return True
        asked_s = [each.first_s for peer, each in self._asked.items() if peer not in self.latest]
        return all(each + ANSWER_S <= trio.current_time() for each in asked_s)

    async def survey(self) -> None:
        """Return once the offers are up to date, or after `ANSWER_S`."""
        await self.await_offers(lambda: self.are_complete, ANSWER_S)

    async def await_offers(self, are_wanted: Callable[[], bool], timeout_s: float) -> bool:
        """Ask for offers until they meet a condition. Return False if they don't in time."""
        self.refresh()
        with trio.move_on_after(timeout_s):
            while not are_wanted():
                await self._heard.park()
        return are_wanted()

    def refresh(self) -> None:
        """Ask the machines that have not been asked lately, and keep asking all for a while."""
        self._refreshed_s = trio.current_time()
        for peer in (self.jobs.me, *self.mesh.connected()):
            self.renew(peer)

    def renew(self, peer: PeerId) -> None:
        """Ask one machine for its offer, unless it has been asked lately."""
        now_s = trio.current_time()
        asked = self._asked.get(peer)
        # An empty request that is no longer being repeated may have lapsed. Its offer is dropped,
        # so that `are_complete` waits for a fresh one.
        if asked is None or (not asked.message.jobs and now_s > asked.last_s + 2 * REPEAT_S):
            self.latest.pop(peer, None)
            self._ask(peer, _Asked(Reserve(), now_s, now_s))

    def request(self, requests: Mapping[PeerId, Sequence[JobId]]) -> None:
        """Ask each machine for these reservations, and give up all others."""
        now_s = trio.current_time()
        for peer, asked in list(self._asked.items()):
            jobs = tuple(filter(self.jobs.hosts, requests.get(peer, ())))
            if {*jobs} == {*asked.message.jobs} and not self._is_due(asked, now_s):
                continue
            offer = self.latest.get(peer, Offer())
            # Specs are sent only for jobs that the machine may not know. It knows those that are
            # both in its offer and in our last request. The offer alone is no proof: it may predate
            # a request that left the job out, and so ended its reservation.
            known_to_peer = {*offer.pending, *offer.granted, *offer.used}.intersection(
                asked.message.jobs
            )
            hosted = filter(None, map(self.jobs.hosted_job, jobs))
            specs = tuple(held.signed for held in hosted if held.job not in known_to_peer)
            self._ask(peer, _Asked(Reserve(jobs, specs), asked.first_s, now_s))

    def insist(self, job: JobId) -> None:
        """Let a job take a nearly full device, on each machine that is asked to reserve one."""
        self.insisted.renew(job, None)
        for peer in self._asked:
            self._send_insisted(peer)

    def _send_insisted(self, peer: PeerId) -> None:
        for job in filter(self.insisted.__contains__, self._asked[peer].message.jobs):
            self.send(peer, Insist(job))

    def _is_due(self, asked: _Asked, now_s: float) -> bool:
        """Return True if an unchanged request must be repeated."""
        # An empty request only asks for the offer, so it is repeated only after a new `refresh`.
        if not asked.message.jobs and self._refreshed_s <= asked.last_s:
            return False
        return now_s >= asked.last_s + REPEAT_S

    def _ask(self, peer: PeerId, asked: _Asked) -> None:
        """Send a request. A peer that is not connected counts as offering nothing."""
        self._asked[peer] = asked
        if peer == self.jobs.me or self.mesh.hello(peer):
            self.send(peer, asked.message)
            self._send_insisted(peer)
        else:
            self.heard(peer, Offer())


def total_offer(services: Services) -> Offer:
    """Return what this machine offers in total, even while it rests."""
    slots = services.slots
    shares = tuple(share.text for share in services.shares)
    tags = tuple(sorted(slots.tags))
    return Offer(slots.total, slots.memory_bytes, len(slots.gpus.devices), tags, shares=shares)


def machine_row(peer: PeerId, offer: Offer) -> Machine:
    """Describe a machine by its offer alone, in the form that commands read."""
    gpus = [Gpu(str(number), "", 0) for number in range(min(offer.gpus, GPUS_MAX))]
    return Machine(
        peer.hex(),
        "",
        slots=SlotUse(offer.slots),
        tags=[*offer.tags],
        memory_bytes=offer.memory_bytes,
        gpus=gpus,
    )
