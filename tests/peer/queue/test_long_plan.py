"""The plan and the machines' slots work through a long queue, without peers or a network."""

import random
from types import SimpleNamespace

import pytest
import trio

from grid.peer.queue.plan import Entry, in_order, make_plan
from grid.peer.queue.reserving import Reserving
from grid.protocol.resources import Resources
from grid.worker.sharing.reservations import Reservation
from grid.worker.sharing.turns import Party
from grid.worker.slots import Slots

pytestmark = pytest.mark.slow


def offer_of(slots):
    services, profile = SimpleNamespace(slots=slots, shares=()), SimpleNamespace(leaving=False)
    return Reserving(services, profile, None, None)._offer()


def request(slots, entries):
    """Replace a machine's reservations, as a message `Reserve` does."""
    for job in slots.reservations.by_job.keys() - {entry.job for entry in entries}:
        slots.reservations.remove(job)
    for entry in entries:
        party = Party(entry.owner, entry.job, -entry.rank[0])
        slots.reservations.by_job.setdefault(entry.job, Reservation(party, entry.needs, entry.rank))
    slots.fill()


async def test_ten_thousand_jobs_all_start_and_overfill_none_of_twenty_machines(autojump_clock):
    rng = random.Random(1)
    machines = {
        bytes([n]): Slots(None, rng.choice([4, 16, 64]), (), 64_000, "01"[: n % 3])
        for n in range(20)
    }
    waiting = {}
    for number in range(10_000):
        gpus = rng.choice([0.5, 1]) if rng.random() < 0.05 else 0
        needs = Resources(rng.choice([1, 1, 1, 4]), rng.randrange(8_000), gpus)
        fitting = tuple(peer for peer, slots in machines.items() if slots.offer.covers(needs))
        job, rank = b"%d" % number, (rng.randrange(2), number)
        waiting[job] = Entry(rank, job, rng.choice([b"ann", b"bob"]), needs, fitting)

    running = {peer: [] for peer in machines}
    while waiting:
        assert trio.current_time() < 300, f"{len(waiting)} jobs still wait"
        offers = {peer: offer_of(slots) for peer, slots in machines.items()}
        plan = make_plan(in_order(waiting.values()), offers, starts_max=1_000)
        for peer, slots in machines.items():
            wanted = [waiting[job] for job in plan.requests[peer] if job in waiting]
            request(slots, running[peer] + wanted)
            running[peer] += [waiting.pop(job) for job in offer_of(slots).granted if job in waiting]
            for name in "cpus", "memory_bytes", "gpus":
                used = sum(getattr(entry.needs, name) for entry in running[peer])
                assert used <= getattr(slots.offer, name)
            running[peer] = [entry for entry in running[peer] if rng.random() < 0.3]
        await trio.sleep(1)
