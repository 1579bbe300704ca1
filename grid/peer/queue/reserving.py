"""Reserves this machine's resources for the jobs in other peers' queues, and in its own.

A *reservation* sets aside the resources of one task, so that a queued job can start here. This
module handles the messages, and the machine's `Slots` decide which reservation is granted next.

A request (`Reserve`) lists all jobs for which its sender wants a reservation here, and replaces
that sender's previous request. A reservation lasts for as long as any peer lists its job, so it
survives the job's move to another leader. Each peer that has asked gets this machine's `Offer` (its
free resources and its reservations) again when that changes: at once if the change matters to its
jobs, and otherwise with the next heartbeat.

For example, peer A has queued job J, which needs 4 slots, and sends `Reserve` for J. The offer that
comes back lists J as pending. When `Slots` has set 4 slots aside, A at once gets an offer that
lists J as granted, and can start J. The reservation is removed when A's next request leaves J out,
when A disconnects, or when A stops repeating its request (`LEASE_S`).

A machine that has just come up hears from the peers in an arbitrary order. When it first meets a
job that was queued before its start, it therefore collects requests for `SETTLE_S`, and only then
grants the most urgent ones. Jobs that are submitted to a running machine never cause that pause.

This module also measures the scripts that run on a reservation, so that idle ones lend their slots.
Jobs that wait for their packages do so too.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

import trio
from msgspec.structs import replace

from dht.core.identity import PeerId
from dht.ticks import next_tick
from grid.peer.queue.offers import total_offer
from grid.platform import resources
from grid.protocol import limits, queueing
from grid.protocol.job import JobId, JobSpec, SignedSpec
from grid.protocol.messages import RESERVATIONS_MAX, Insist, Offer, Reserve
from grid.worker.sharing.reservations import Reservation, State
from grid.worker.sharing.turns import Party

if TYPE_CHECKING:
    from grid.peer.members.profile import Profile
    from grid.peer.wiring import Wiring
    from grid.worker.workspace import Services

LEASE_S: Final = 20.0
"""A request lapses if it is not repeated for this long, because its sender may be frozen."""
SETTLE_S: Final = 5.0
"""The time in which all peers with queued jobs notice a machine that has come up, and ask it."""
MEASURE_S: Final = 2.0
"""The interval between measurements of scripts, which is short beside `LEND_TO_TASKS_S`."""


@dataclass
class _Request:
    """The jobs that one peer has asked for, the end of its lease, and the last offer it got."""

    jobs: tuple[bytes, ...]
    until_s: float
    answer: Offer | None = None

    def is_urgent(self, offer: Offer) -> bool:
        """Return True if `offer` can't wait for the next heartbeat.

        That is so if the sender has had no offer yet, if it has waiting jobs and slots have become
        free, or if one of its reservations has been granted or has ceased to be.
        """
        old = self.answer
        if old is None or (self.jobs and offer.free_slots > old.free_slots):
            return True
        return any((job in old.granted) != (job in offer.granted) for job in self.jobs)


@dataclass
class Reserving:
    """The requests that peers have made to this machine."""

    services: Services
    """This machine's means to run jobs. Its `slots` hold the reservations themselves."""
    profile: Profile
    open_spec: Callable[[SignedSpec], tuple[JobId, JobSpec]]
    """A function that verifies a job's signed description, and returns it with the job's id."""
    send: Callable[[PeerId, Offer], None]
    """A function that sends an offer to a peer, which may be this one."""
    _requests: dict[PeerId, _Request] = field(default_factory=dict, init=False)
    _reported_states: list[State] = field(default_factory=list, init=False)
    """The states of the reservations when the offer was last sent."""
    _until_requested: trio.lowlevel.ParkingLot = field(
        default_factory=trio.lowlevel.ParkingLot, init=False
    )
    _started_s: float = field(default=0.0, init=False)
    """The Unix time at which this peer started."""
    _met_older_job: trio.Event = field(default_factory=trio.Event, init=False)

    def declare(self, wiring: Wiring) -> None:
        """Handle requests, and report grants at once and other changes regularly."""
        self._started_s = time.time()
        wiring.message(Reserve, self.reserve)
        wiring.message(Insist, self.insist)
        wiring.on_down.append(self._forget)
        wiring.task(self._run)
        wiring.task(self._settle)
        wiring.task(self._measure_scripts)
        self.services.slots.on_free.append(self._report_grants)

    def reserve(self, peer: PeerId, message: Reserve) -> None:
        """Replace a peer's request. Raises as `open_spec` does."""
        slots = self.services.slots
        reservations = slots.reservations.by_job
        for job, spec in [self.open_spec(signed) for signed in message.specs]:
            is_refused = self.services.refusal(spec) or self.profile.jobs.is_archived(job)
            if not is_refused and job not in reservations and len(reservations) < RESERVATIONS_MAX:
                # `within` caps the cores at this machine's number of slots. `Party` identifies the
                # job and its owner, among whom the slots are shared. The rank orders one owner's
                # jobs, by priority and then by age.
                needs = queueing.reserved_for(spec).within(slots.total)
                reservations[job] = Reservation(
                    Party.of(job, spec), needs, queueing.rank_of(spec), packages=spec.lock
                )
                if spec.created_s < self._started_s and not self._met_older_job.is_set():
                    self._met_older_job.set()
                    slots.reservations.is_settling = True
        # This peer's own scripts keep their reservations even if the peer stalls.
        lease_s = math.inf if peer == self.services.me and message.jobs else LEASE_S
        self._requests[peer] = _Request(message.jobs, trio.current_time() + lease_s)
        self._until_requested.unpark_all()
        self._update_reservations()

    def insist(self, peer: PeerId, message: Insist) -> None:
        """Let a reservation that `peer` has asked for take a device that is nearly full."""
        reservation = self.services.slots.reservations.by_job.get(message.job)
        if reservation and peer in self._requests and message.job in self._requests[peer].jobs:
            reservation.takes_full = True
            self._update_reservations()

    def _forget(self, peer: PeerId) -> None:
        if self._requests.pop(peer, None):
            self._update_reservations()

    def _update_reservations(self) -> None:
        """End the reservations that nobody wants, and grant those whose turn has come."""
        slots = self.services.slots
        wanted = {job for request in self._requests.values() for job in request.jobs}
        for job in list(slots.reservations.by_job):
            if job not in wanted:
                slots.reservations.remove(job)
        # This hands the free slots to waiting tasks and reservations.
        slots.fill()
        self._report()

    async def _run(self) -> None:
        """At each heartbeat, drop the lapsed requests and send the offer where it has changed."""
        while True:
            if not self._requests:
                await self._until_requested.park()
            await next_tick(limits.HEARTBEAT_S)
            for peer, request in list(self._requests.items()):
                if request.until_s < trio.current_time():
                    self._forget(peer)
            self._report(to_all=True)

    async def _settle(self) -> None:
        """Begin to grant reservations again, once the other peers have had time to ask."""
        await self._met_older_job.wait()
        await trio.sleep(SETTLE_S)
        self.services.slots.reservations.is_settling = False
        self._update_reservations()

    async def _measure_scripts(self) -> None:
        """Keep `idleness` and `installing_s` of the granted reservations up to date."""
        slots = self.services.slots
        while True:
            if not slots.reservations.by_job:
                await self._until_requested.park()
            await next_tick(MEASURE_S)
            lent_before = slots.reservations.lent(slots.total)
            for reservation in slots.reservations.in_state(State.GRANTED):
                self._measure(reservation)
                is_installing = reservation.party.job in self.services.installing
                reservation.installing_s = (
                    reservation.installing_s + MEASURE_S if is_installing else 0.0
                )
            if slots.reservations.lent(slots.total) != lent_before:
                self._update_reservations()

    def _measure(self, reservation: Reservation) -> None:
        """Measure the job's script, if one runs here. A batch job has no such script."""
        run = self.profile.jobs.run_of(JobId(reservation.party.job))
        if run is None or run.script is None or not run.spec.is_placed_script:
            return
        driver = run.script.driver
        # The script's parent is the job's fork server, which also adopts the script's orphans.
        if driver.pid and not driver.exited.is_set() and (root := resources.parent_of(driver.pid)):
            reservation.idleness.measured(trio.current_time(), resources.tree_cpu_s(root))

    def _report_grants(self) -> None:
        """Send the offer if any reservation has changed its state since the last report."""
        reservations = self.services.slots.reservations.by_job
        if reservations and self._reported_states != [each.state for each in reservations.values()]:
            self._report()

    def _report(self, *, to_all: bool = False) -> None:
        """Send a changed offer to the peers that need it now, or with `to_all` to all askers."""
        self._reported_states = [
            each.state for each in self.services.slots.reservations.by_job.values()
        ]
        offer = self._offer()
        for peer, request in self._requests.items():
            is_due = to_all or peer == self.services.me or request.is_urgent(offer)
            if is_due and request.answer != offer:
                request.answer = offer
                self.send(peer, offer)

    def _offer(self) -> Offer:
        slots = self.services.slots
        room = slots.room

        def jobs_in(state: State) -> tuple[bytes, ...]:
            return tuple(each.party.job for each in slots.reservations.in_state(state))

        return replace(
            total_offer(self.services),
            slots=0 if self.profile.leaving else slots.total,
            free_slots=room.cpus,
            free_memory_bytes=room.memory_bytes,
            free_gpus=float(room.gpus),
            pending=jobs_in(State.PENDING),
            # A yielding reservation is about to pass its resources to the job's first task here.
            # Once that task has started, the reservation is used.
            granted=jobs_in(State.GRANTED) + jobs_in(State.YIELDING),
            used=jobs_in(State.USED),
        )
