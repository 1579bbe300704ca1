"""Tests, with real processes, tasks that start subtasks over their worker's own channel."""

from __future__ import annotations

import threading
from typing import Any

import pytest
import trio

from grid.api.pickling import serialize
from grid.api.pickling.functions import load_function
from grid.ipc import wire
from tests import PATIENCE_S
from tests.worker.conftest import Tasks

pytestmark = pytest.mark.slow


class Leader:
    """Stands in for the job's leader, and runs a worker's subtasks itself."""

    def __init__(self, tasks: Tasks) -> None:
        self._tasks = tasks
        self._functions: dict[int, Any] = {}
        self._stages: dict[int, wire.Stage] = {}
        self.waiting: list[bool] = []
        self.parents: list[tuple[int, int]] = []
        self.answered = 0

    async def finish(self, bundle: int) -> None:
        """Handle the worker's frames until the bundle (a batch of tasks) has been answered."""
        with trio.fail_after(PATIENCE_S):
            async for message, body in self._tasks.child.frames:
                self._tasks._take(message, body)
                await self._serve(message, body)
                if getattr(message, "final", False) and getattr(message, "bundle", None) == bundle:
                    return

    async def _serve(self, message: Any, body: bytes) -> None:
        if isinstance(message, wire.Define):
            self._functions[message.fn] = load_function(body)
        elif isinstance(message, wire.Stage):
            self._stages[message.stage] = message
            self.parents.append((message.parent_stage, message.parent_index))
        elif isinstance(message, wire.Waiting):
            self.waiting.append(message.blocked)
        elif isinstance(message, wire.Page):
            function = self._functions[self._stages[message.stage].fn]
            lo, start = message.first, 0
            for count, length in zip(message.counts, message.lengths, strict=True):
                segment = serialize.load_segment(body[start : start + length])
                results = serialize.dump_results(map(segment.bind(function), segment.items))
                self._tasks.child.post(wire.Result(message.stage, lo, lo + count), *results)
                self.answered += count
                lo, start = lo + count, start + length


async def test_nested_map_while_more_work_waits(tasks: Tasks) -> None:
    """Bundles that arrive while a task waits for its subtasks are kept for later, in order."""

    def outer(x: int) -> int:
        import grid

        return int(sum(grid.map(lambda y: y * y, range(x))) + sum(grid.map(abs, [-x])))

    leader = Leader(tasks)
    await tasks.define(outer)
    # Each task has its own bundle, because a worker gives back the rest of a bundle that is slow.
    for index, x in enumerate([10, 20, 30]):
        bundle = await tasks.start([x], first=index, stage=3)
    await leader.finish(bundle)
    assert tasks.results == {0: 285 + 10, 1: 2470 + 20, 2: 8555 + 30}
    assert leader.parents == [(3, 0), (3, 0), (3, 1), (3, 1), (3, 2), (3, 2)]
    assert leader.waiting == [True, False] * (len(leader.waiting) // 2)
    assert leader.waiting


async def test_nested_submit_from_a_thread_of_the_task(tasks: Tasks) -> None:
    def outer(x: int) -> int:
        import grid

        found = []
        thread = threading.Thread(target=lambda: found.append(grid.submit(pow, x, 2).result()))
        thread.start()
        direct = grid.submit(pow, x, 3).result()
        thread.join()
        return int(direct + found[0])

    leader = Leader(tasks)
    await tasks.define(outer)
    for index in range(20):
        await leader.finish(await tasks.start([index], first=index))
    assert tasks.results == {x: x**3 + x**2 for x in range(20)}


async def test_long_task_with_nested_calls_and_a_revoked_bundle(tasks: Tasks) -> None:
    """The worker's clock thread reads the channel while the task computes, and the task reads it
    while waiting for subtasks. No message may be lost between the two readers.
    """

    def outer(x: int) -> int:
        import time

        import grid

        total = 0
        for n in range(30):
            total += grid.submit(abs, -n).result()
            time.sleep(0.02)
        return total + x

    leader = Leader(tasks)
    await tasks.define(outer)
    first = await tasks.start([0])
    second = await tasks.start([1], first=1)
    third = await tasks.start([2], first=2)

    async def revoke() -> None:
        while not leader.answered > 5:  # noqa: ASYNC110
            await trio.sleep(0.01)
        tasks.child.post(wire.Revoke(second))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(revoke)
        await leader.finish(third)
    assert tasks.results == {0: 435, 2: 437}
    returned = [message.bundle for message in tasks.frames if isinstance(message, wire.Returned)]
    assert returned == [second]
    assert first not in returned


async def test_children_of_a_failed_task_are_cancelled(tasks: Tasks) -> None:
    def outer(x: int) -> None:
        import grid

        grid.submit(abs, x)
        raise ValueError("too bad")

    leader = Leader(tasks)
    await tasks.define(outer)
    await leader.finish(await tasks.start([1]))
    assert tasks.failures[0][0].message == "too bad"


async def test_context_of_a_task(tasks: Tasks, setup: wire.Setup) -> None:
    def look(x: int) -> Any:
        import grid

        context = grid.context()
        return context.job, context.stage, context.task, context.attempt, context.peer, context.seed

    await tasks.run(look, [0, 0], first=5, stage=2, attempt=1)
    assert [value[:5] for value in tasks.results.values()] == [
        (setup.job, 2, n, 1, setup.peer) for n in (5, 6)
    ]
    assert len({value[5] for value in tasks.results.values()}) == 2
