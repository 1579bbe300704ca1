"""Tests, in virtual time, that idle workers stay until their memory is needed."""

from __future__ import annotations

from unittest.mock import AsyncMock, Mock

import pytest
import trio

from grid.platform import capacity, resources
from grid.protocol import limits
from grid.worker.processes import watch
from grid.worker.processes.pool import POLL_S, WorkerPool
from grid.worker.sharing import idle
from grid.worker.sharing.gpus import Gpus
from tests.worker.sharing.test_shares import Machine

pytestmark = pytest.mark.slow


GIB = 1 << 30
HOUR_S = 3600.0


@pytest.fixture
async def machine(nursery, tmp_path, autojump_clock):
    made = Machine(nursery, tmp_path)
    nursery.start_soon(made.slots.watch)
    return made


async def loaded(machine, size=0, pause_s=2.0, gpu_tag=False, **options):
    """Return a job that has run one task, and whose worker now holds `size` bytes."""
    job = machine.job("ann", tasks=0)
    job.runner.separates_gpu_tasks = not gpu_tag
    job.add(2, 1, **options)
    await trio.sleep(pause_s)
    assert job.done == 1
    job.workers[0].used_bytes = size
    return job


def ended(*jobs):
    return [job.workers[0].why == "idle" for job in jobs]


async def test_worker_serves_the_next_stage_an_hour_later(machine, autojump_clock):
    job = await loaded(machine, GIB)
    job.runner.start_worker()
    await trio.sleep(HOUR_S)
    job.add(1, 1)
    await trio.sleep(2)
    assert job.done == 2
    assert [worker.why for worker in job.workers] == ["", "idle"], "the unused one has ended"


async def test_declared_memory_ends_the_longest_idle_worker_at_once(machine, autojump_clock):
    machine.slots.memory_bytes = 8 * GIB
    first, second = await loaded(machine, 3 * GIB), await loaded(machine, 3 * GIB)
    third = await loaded(machine, memory_bytes=2 * GIB)
    assert ended(first, second) == [False, False]
    third.add(1, 1, memory_bytes=4 * GIB)
    assert ended(first, second) == [True, False]
    first.add(1, 1)
    await trio.sleep(2)
    assert (first.done, first.runner.scheduler.failures) == (2, [])


async def test_growing_task_of_another_job_gets_the_room(machine, autojump_clock):
    machine.slots.memory_bytes = 8 * GIB
    first, second = await loaded(machine, 3 * GIB), await loaded(machine, 3 * GIB)
    busy = machine.job("bob", HOUR_S, tasks=1)
    await trio.sleep(60)
    busy.workers[0].used_bytes = 3 * GIB
    machine.slots.measured(100 * GIB, 90 * GIB)
    assert ended(first, second, busy) == [True, False, False]


async def test_shortage_ends_resting_workers_before_those_between_stages(machine, autojump_clock):
    old = [await loaded(machine, 4 * GIB, limits.WORKER_IDLE_S + 2) for _ in range(2)]
    recent = await loaded(machine, 4 * GIB)
    for available, expected in ((20, 0), (12, 1), (8, 2), (8, 2), (5, 3)):
        machine.slots.measured(100 * GIB, available * GIB)
        assert ended(*old, recent) == [True] * expected + [False] * (3 - expected)
        await trio.sleep(0.2)


@pytest.mark.parametrize(("physical", "available"), [(100, 1), (1000, 900)], ids=["all", "cgroup"])
async def test_pool_ends_an_idle_worker_and_not_the_largest(
    machine, autojump_clock, monkeypatch, physical, available
):
    resting, busy = await loaded(machine), machine.job("bob", HOUR_S, tasks=1)
    await trio.sleep(1)
    children = [*resting.workers, *busy.workers]
    for child, size in zip(children, (30 * GIB, 69 * GIB), strict=True):
        child.role, child.used_bytes = "worker", size
        child.measure = child.exceeds = lambda: False
    monkeypatch.setattr(resources, "machine_bytes", lambda: (physical * GIB, available * GIB))
    monkeypatch.setattr(capacity, "memory_bytes", lambda: 100 * GIB)
    pool = WorkerPool()
    pool.children, pool._recount = lambda: children, AsyncMock()
    with trio.move_on_after(1.5 * POLL_S):
        await pool._watch_memory(machine.slots.measured)
    assert [child.why for child in children] == ["idle", ""]


async def test_job_over_its_limit_loses_only_its_idle_workers(machine, autojump_clock, tmp_path):
    job = await loaded(machine, GIB)
    free = job.runner.throttle.relieve
    watching = watch.Watch(watch.Limits("desk", 8 * GIB), Mock(children=[]), tmp_path, free)
    assert watching._relieve(GIB // 2)
    assert ended(job) == [True]


async def test_many_jobs_keep_a_bounded_number_of_workers(machine, autojump_clock):
    machine.slots.total = 1
    jobs = [await loaded(machine) for _ in range(10)]
    assert not any(ended(*jobs)), "they may be taking turns"
    await trio.sleep(60)
    kept = idle.LONG_IDLE_PER_SLOT_MAX
    assert ended(*jobs) == [True] * (10 - kept) + [False] * kept


async def test_owner_takes_back_a_gpu_and_then_the_machine(machine, autojump_clock):
    machine.slots.gpus = Gpus("01")
    first, second = await loaded(machine, gpus=1), await loaded(machine, gpus=1)
    await trio.sleep(HOUR_S)
    machine.slots.gpus.devices = ("1",)
    await trio.sleep(10)
    assert ended(first, second) == [True, False]
    machine.slots.rest("paused", lets_tasks_finish=True)
    assert second.workers[0].exited.is_set()


@pytest.mark.parametrize("uses_gpu", [True, False])
async def test_worker_without_a_lease_leaves_the_gpu_to_another_job(
    machine, autojump_clock, uses_gpu
):
    machine.slots.gpus = Gpus("0")
    tagged = await loaded(machine, pause_s=HOUR_S, gpu_tag=True)
    other = machine.job("bob", HOUR_S, tasks=0)
    other.runner.separates_gpu_tasks = True
    other.add(1, 1, gpus=int(uses_gpu))
    await trio.sleep(10)
    assert ended(tagged) == [uses_gpu]
