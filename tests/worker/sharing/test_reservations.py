"""Reservations take turns with each other and with tasks, and give way to their own job's."""

import pytest
import trio

from grid.protocol.resources import Resources
from grid.worker.sharing.reservations import OVERTAKES_MAX, Reservation, State
from grid.worker.sharing.turns import Party
from tests.worker.sharing.test_shares import Machine


class Reserved(Machine):
    def ask(self, number, owner="ann", priority=0, **needs):
        party = Party(owner.encode(), b"%d" % number, priority, number)
        reservation = Reservation(party, Resources(**needs), (-priority, number))
        self.slots.reservations.by_job[party.job] = reservation
        self.slots.fill()

    async def end(self, number):
        await trio.sleep(1)
        self.slots.reservations.remove(b"%d" % number)
        self.slots.fill()

    @property
    def granted(self):
        return [int(each.party.job) for each in self.slots.reservations.in_state(State.GRANTED)]


@pytest.fixture
async def machine(nursery, tmp_path, autojump_clock):
    made = Reserved(nursery, tmp_path)
    made.slots.resize(2, 10)
    made.slots.gpus.devices = ("0",)
    return made


async def test_free_slot_goes_to_the_owner_who_holds_less(machine, autojump_clock):
    for number in range(3):
        machine.ask(number, priority=5)
    machine.ask(3, "bob")
    await machine.end(0)
    assert machine.granted == [1, 3]


async def test_owners_jobs_start_by_priority_and_then_by_age(machine, autojump_clock):
    for number, priority in ((0, 0), (3, 0), (2, 0), (4, 1), (1, -1)):
        machine.ask(number, priority=priority, cpus=2)
    for number in (0, 4, 2, 3, 1):
        assert machine.granted == [number]
        await machine.end(number)


@pytest.mark.parametrize("owner", ["ann", "bob"])
@pytest.mark.parametrize(("name", "half"), [("cpus", 1), ("memory_bytes", 5), ("gpus", 0.5)])
async def test_small_jobs_overtake_a_large_one_but_not_forever(
    machine, autojump_clock, owner, name, half
):
    machine.ask(1, owner, **{name: half})
    machine.ask(0, **{name: 2 * half})
    for number in range(2, 2 + OVERTAKES_MAX):
        machine.ask(number, owner, **{name: half})
        assert machine.granted == [number - 1, number]
        await machine.end(number - 1)
    machine.ask(99, owner, **{name: half})
    await machine.end(number)
    assert machine.granted == [0]


async def test_lower_priority_never_overtakes(machine, autojump_clock):
    machine.ask(0)
    machine.ask(1, priority=1, cpus=2)
    machine.ask(2)
    assert machine.granted == [0]


async def test_script_gives_the_only_slot_and_gpu_to_its_own_task(machine, autojump_clock):
    machine.slots.resize(1, 10)
    machine.ask(0, gpus=1)
    machine.ask(1, "bob", gpus=1)
    assert machine.slots.reservations.devices_of(b"0") == ("0",)
    job = machine.job("ann", task_s=10, tasks=1, gpus=1)
    await trio.sleep(5)
    assert (len(job.began), machine.granted) == (1, [])
    await trio.sleep(10)
    assert (job.done, machine.granted) == (1, [1])


async def test_queued_job_gets_its_turn_beside_endless_tasks(machine, autojump_clock):
    machine.job("ann")
    await trio.sleep(3)
    machine.ask(9, "bob", cpus=2)
    await trio.sleep(5)
    assert machine.granted == [9]
