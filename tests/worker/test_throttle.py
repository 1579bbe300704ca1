"""Tests how many large tasks a machine runs, with real runners and fake workers on virtual time."""

import pytest
import trio

from grid.ipc import wire
from tests.worker.sharing.test_shares import Machine

pytestmark = pytest.mark.slow
OFFER = 1000


@pytest.fixture
async def machine(nursery, tmp_path, autojump_clock):
    made = Machine(nursery, tmp_path)
    made.slots.resize(8, OFFER)
    return made


async def run(machine, seconds, sizes):
    """Let time pass. Each worker that has had a task keeps its job's size, even when it is idle."""
    for _ in range(4 * seconds):
        await trio.sleep(0.25)
        for job, size in sizes.items():
            for worker in job.workers:
                worker.offer_bytes = OFFER
                worker.used_bytes = size(worker) if callable(size) else size * bool(worker.runs)
        machine.slots.measured(100 * OFFER, 90 * OFFER)
    await trio.sleep(0.1)


def stops(job):
    return sum(worker.why == "dropped" for worker in job.workers)


async def test_number_is_learned_once_and_recovers_for_small_tasks(machine, autojump_clock):
    job = machine.job("ann")
    await run(machine, 20, {job: 300})
    assert (job.runner.busy, job.runner.width, job.runner.throttle.openings) == (3, 3, 0)
    await run(machine, 10, {job: 10})
    assert (job.runner.busy, stops(job), job.runner.scheduler.failures) == (8, 5, [])


async def test_two_jobs_that_each_need_the_machine_take_turns(machine, autojump_clock):
    ann, bob = (machine.job(owner, 3.0) for owner in ("ann", "bob"))
    await run(machine, 20, {ann: 700, bob: 700})
    before = stops(ann), stops(bob)
    await run(machine, 40, {ann: 700, bob: 700})
    assert (stops(ann), stops(bob)) == before
    assert min(ann.done, bob.done) >= 7


async def test_large_tasks_go_on_beside_a_modest_job(machine, autojump_clock):
    ann, bob = machine.job("ann"), machine.job("bob")
    await run(machine, 20, {ann: 700, bob: 100})
    assert (ann.runner.busy, bob.runner.busy, stops(bob)) == (1, 7, 0)
    assert ann.done > 15


async def test_leaks_do_not_lower_the_number(machine, autojump_clock):
    job = machine.job("ann")
    await run(machine, 60, {job: lambda worker: 10 * len(worker.runs)})
    assert stops(job) > 0
    assert job.done > 0.8 * 8 * 60


@pytest.mark.parametrize(
    "message", [wire.Waiting(blocked=True), wire.Waiting(blocked=False, keeps_memory=True)]
)
async def test_waiting_parent_or_actor_does_not_count(machine, autojump_clock, message):
    job = machine.job("ann", 3600.0, tasks=1)
    await trio.sleep(1)
    job.workers[0].say(message)
    job.task_s = 1.0
    job.add(1, 5)
    await run(machine, 10, {job: 400})
    assert (job.done, job.workers[0].why) == (5, "")


async def test_limit_of_the_sandbox_lowers_the_number_too(machine, autojump_clock):
    job = machine.job("ann", 60.0)
    await run(machine, 1, {job: 100})
    assert job.runner.throttle.relieve(250)
    await run(machine, 5, {job: 100})
    assert job.runner.busy == 5
