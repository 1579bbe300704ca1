"""A query keeps one slot between its stages from the jobs that came after it."""

import pytest
import trio

from grid.worker.sharing.queries import PAUSE_S_MAX
from grid.worker.slots import IDLE_CHECK_S
from tests.worker.sharing.test_reservations import Reserved

DAY_S = 86_400


@pytest.fixture
async def machine(nursery, tmp_path, autojump_clock):
    made = Reserved(nursery, tmp_path)
    made.slots.resize(1, 10)
    nursery.start_soon(made.slots.watch)
    return made


async def run_stages(query):
    """Add three stages of two tasks, with pauses in between, and return how many tasks are done."""
    for stage in range(1, 4):
        query.add(stage, 2)
        await trio.sleep(5)
    return query.done


@pytest.mark.parametrize("owner", ["ann", "bob"])
@pytest.mark.parametrize("slots", [1, 3])
async def test_queued_jobs_get_all_slots_but_one(machine, autojump_clock, owner, slots):
    machine.slots.resize(slots, 10)
    query = machine.job("ann", tasks=0, is_query=True)
    for number in range(5, 10):
        machine.ask(number, owner)
    assert await run_stages(query) == 6
    assert len(machine.granted) == slots - 1


async def test_long_tasks_of_a_later_job_do_not_get_between_the_stages(machine, autojump_clock):
    query = machine.job("ann", tasks=0, is_query=True)
    machine.job("bob", DAY_S)
    assert await run_stages(query) == 6


async def test_query_that_waits_for_something_else_gives_up_its_slot(machine, autojump_clock):
    machine.job("ann", 2 * PAUSE_S_MAX, tasks=1, is_query=True)
    machine.ask(5)
    await trio.sleep(2.5 * PAUSE_S_MAX)
    assert machine.granted == []
    await trio.sleep(PAUSE_S_MAX + IDLE_CHECK_S)
    assert machine.granted == [5]


@pytest.mark.parametrize("rival", ["earlier", "urgent", "query"])
async def test_other_rivals_take_turns_with_a_long_query(machine, autojump_clock, rival):
    other = machine.job("bob") if rival == "earlier" else None
    machine.job("ann", is_query=True)
    other = other or machine.job("bob", priority=int(rival == "urgent"), is_query=rival == "query")
    await trio.sleep(20)
    assert other.done >= 8
