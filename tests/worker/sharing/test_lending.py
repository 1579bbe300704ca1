"""Idle scripts lend their slots, and scripts with `--cpus 0` hold none."""

import pytest
import trio

from grid.worker.sharing.idleness import Idleness
from grid.worker.sharing.reservations import (
    CORELESS_MAX,
    LEND_INSTALLING_S,
    LEND_TO_JOBS_S,
    LEND_TO_TASKS_S,
)
from tests.worker.sharing.test_reservations import Reserved


class Lending(Reserved):
    def idle(self, number, idle_s):
        self.slots.reservations.by_job[b"%d" % number].idleness.idle_s = idle_s
        self.slots.fill()

    async def tasks(self, **options):
        """Add another owner's job of long tasks, and give them time to start."""
        self.jobs += [None] * (100 - len(self.jobs))  # Keeps its id apart from the scripts'.
        job = self.job("bob", task_s=10, **options)
        await trio.sleep(1)
        return job


@pytest.fixture
async def machine(nursery, tmp_path, autojump_clock):
    made = Lending(nursery, tmp_path)
    made.slots.resize(1, 10)
    made.slots.gpus.devices = ("0",)
    return made


def idle_s_after(uses_s):
    """Return the idle time of a script that uses these processor times, one in each second."""
    idleness = Idleness()
    for second in range(len(uses_s) + 1):
        idleness.measured(second, sum(uses_s[:second]))
    return idleness.idle_s


@pytest.mark.parametrize(
    ("uses_s", "idle_s"),
    [
        pytest.param([1] * 5 + [0.05] * 20, 20, id="polls each second"),
        pytest.param(([0] * 59 + [1.5]) * 4, 240, id="checks each minute"),
        pytest.param([0.2] * 20, 0, id="works slowly"),
        pytest.param([0] * 600 + [1] * 3, 0, id="wakes up"),
        pytest.param([0] * 600 + [1] * 3 + [0] * 4, 4, id="pauses again"),
        pytest.param([1] * 9 + [-9] + [1] * 2, 0, id="loses a child's time"),
    ],
)
def test_script_is_idle_while_it_uses_little_processor_time(uses_s, idle_s):
    assert idle_s_after(uses_s) == idle_s


async def test_task_borrows_the_only_slot_until_the_script_wakes_up(machine, autojump_clock):
    machine.ask(0)
    machine.idle(0, LEND_TO_TASKS_S - 1)
    job = await machine.tasks()
    assert not job.began
    machine.idle(0, LEND_TO_TASKS_S)
    await trio.sleep(1)
    assert (job.runner.busy, machine.slots.busy, machine.slots.free) == (1, 1, 0)
    machine.idle(0, 0)
    await trio.sleep(25)
    assert (job.runner.busy, machine.granted) == (0, [0])


async def test_installing_job_lends_only_to_a_job_that_has_its_packages(machine, autojump_clock):
    reservations = machine.slots.reservations
    for number, packages in enumerate(["large", "large", "other", "small"]):
        machine.ask(number)
        reservations.by_job[b"%d" % number].packages = packages
    reservations.by_job[b"0"].installing_s = LEND_INSTALLING_S
    machine.slots.fill()
    assert machine.granted == [0]
    reservations.note_installed("large")
    machine.slots.fill()
    assert machine.granted == [0]
    reservations.by_job[b"0"].installing_s = LEND_INSTALLING_S
    reservations.remove(b"1")
    reservations.note_installed("small")
    machine.slots.fill()
    assert machine.granted == [0, 3]


async def test_queued_job_borrows_later_and_lends_nothing_itself(machine, autojump_clock):
    for number in range(3):
        machine.ask(number)
    machine.idle(0, LEND_TO_JOBS_S - 1)
    assert (machine.granted, machine.slots.room.cpus) == ([0], 0)
    machine.idle(0, LEND_TO_JOBS_S)
    machine.idle(1, LEND_TO_JOBS_S)
    assert (machine.granted, machine.slots.free) == ([0, 1], 0)
    await machine.end(0)
    assert machine.granted == [1, 2]


async def test_idle_borrower_does_not_lend_a_busy_scripts_slot(machine, autojump_clock):
    machine.slots.resize(2, 10)
    for number in range(4):
        machine.ask(number)
    machine.idle(0, LEND_TO_JOBS_S)
    machine.idle(2, LEND_TO_JOBS_S)
    assert machine.granted == [0, 1, 2]


@pytest.mark.parametrize("needs", [{"gpus": 1}, {"memory_bytes": 10}])
async def test_memory_and_gpus_are_never_lent(machine, autojump_clock, needs):
    machine.ask(0, **needs)
    machine.ask(1, **needs)
    machine.idle(0, LEND_TO_JOBS_S)
    job = await machine.tasks(**needs)
    assert (job.began, machine.granted) == ([], [0])


async def test_queued_job_does_not_keep_a_lent_slot_from_tasks(machine, autojump_clock):
    machine.ask(0)
    machine.ask(1, "cyd")
    machine.idle(0, LEND_TO_TASKS_S)
    assert machine.slots.spare == 1, "the machine asks others for tasks"
    job = await machine.tasks()
    await trio.sleep(30)
    assert (job.done, machine.granted) == (3, [0])
    machine.idle(0, LEND_TO_JOBS_S)
    await trio.sleep(25)
    assert machine.granted == [0, 1]


async def test_queued_job_gets_its_turn_at_a_slot_that_is_not_lent(machine, autojump_clock):
    machine.slots.resize(2, 10)
    machine.ask(0)
    machine.idle(0, LEND_TO_TASKS_S)
    await machine.tasks()
    machine.ask(1, "cyd")
    await trio.sleep(25)
    assert machine.granted == [0, 1]


async def test_scripts_without_a_core_start_on_a_full_machine(machine, autojump_clock):
    machine.ask(0)
    machine.ask(1)
    for number in range(2, 3 + CORELESS_MAX):
        machine.ask(number, cpus=0)
    assert machine.granted == [0, *range(2, 2 + CORELESS_MAX)]
    assert machine.slots.busy == 1
    await machine.end(2)
    assert machine.granted[-1] == 2 + CORELESS_MAX


async def test_script_without_a_core_still_waits_for_its_gpu(machine, autojump_clock):
    machine.ask(0, cpus=0, gpus=1)
    machine.ask(1, cpus=0, gpus=1)
    job = await machine.tasks()
    assert (machine.granted, job.runner.busy) == ([0], 1)
    await machine.end(0)
    assert machine.granted == [1]
