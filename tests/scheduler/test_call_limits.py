"""The leader keeps to an executor's `max_workers` when the script has sent calls ahead."""

from __future__ import annotations

from pathlib import Path

import trio

from grid.ipc.ranges import TaskRange
from tests.scheduler.test_scheduler import World


def steal(world: World) -> list[TaskRange]:
    return world.scheduler.runner.queue.steal(1.0, lambda stage: 1.0, lambda stage, at: at)


async def test_other_machines_get_the_oldest_calls_up_to_the_limit(
    nursery: trio.Nursery, tmp_path: Path
) -> None:
    world = World(nursery, tmp_path)
    for stage in (0, 1):
        world.open(stage, ordered=False, limit=(0, 2))
        world.page(3, stage=stage)
    assert steal(world) == [(0, 0, 2)]
    assert steal(world) == []
    world.done(1, 2)
    assert steal(world) == [(0, 2, 3)]
    world.done(0, 1)
    assert steal(world) == [(1, 0, 1)]


async def test_a_worker_gets_a_whole_bundle_and_others_wait_for_it(
    nursery: trio.Nursery, tmp_path: Path
) -> None:
    world = World(nursery, tmp_path)
    queue = world.scheduler.runner.queue
    world.open(0, ordered=False, limit=(0, 2))
    world.page(10)
    assert queue.take_head(lambda stage: 5) == (0, 0, 5)
    world.done(0, 3)
    assert queue.take_head(lambda stage: 5) is None
    world.done(3, 4)
    assert queue.take_head(lambda stage: 5) == (0, 5, 10)


async def test_each_executor_has_its_own_limit(nursery: trio.Nursery, tmp_path: Path) -> None:
    world = World(nursery, tmp_path)
    for stage in (0, 1):
        world.open(stage, ordered=False, limit=(stage, 2))
        world.page(2, stage=stage)
    assert steal(world) == [(0, 0, 2), (1, 0, 2)]
