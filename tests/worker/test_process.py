"""Tests the peer's end of the connection to a child process."""

# ruff: noqa: ASYNC230 - small files and short programs
from __future__ import annotations

import socket
from collections.abc import AsyncIterator

import pytest
import trio

from grid.api.pickling import serialize
from grid.ipc import wire
from grid.ipc.channel import Channel
from grid.worker.processes.process import Child
from tests import PATIENCE_S
from tests.worker.conftest import Tasks, poll

pytestmark = pytest.mark.slow


@pytest.fixture
async def pair(nursery: trio.Nursery) -> AsyncIterator[tuple[Child, Channel]]:
    """Provide a `Child` whose writer task is running, and the other end of its socket."""
    ours, theirs = socket.socketpair()
    child = Child("worker", ours, None)
    nursery.start_soon(child.write)
    other = Channel(theirs, wire.to_child_decoder)
    yield child, other
    other.close()
    child.close()


async def test_small_frames_keep_their_order_behind_a_large_one(
    pair: tuple[Child, Channel],
) -> None:
    child, other = pair
    child.post(wire.Function(0), bytes(3 << 20))
    for fn in range(1, 100):
        child.post(wire.Function(fn))
    with trio.fail_after(PATIENCE_S):
        numbers = [(await trio.to_thread.run_sync(other.receive))[0].fn for _ in range(100)]
    assert numbers == list(range(100))


async def test_closed_under_its_reader(pair: tuple[Child, Channel]) -> None:
    child, _ = pair

    async def close() -> None:
        await trio.testing.wait_all_tasks_blocked()
        child.close()

    with trio.fail_after(PATIENCE_S):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(close)
            assert [frame async for frame in child.frames] == []
    assert child.closed


async def test_cancelled_reader_loses_nothing(pair: tuple[Child, Channel]) -> None:
    child, other = pair
    seen = []
    for _ in range(20):
        other.send(wire.Waiting(blocked=True), b"x" * 100)
        with trio.move_on_after(0) as scope:
            async for message, _body in child.frames:
                seen.append(message)
        assert scope.cancelled_caught
    with trio.fail_after(PATIENCE_S):
        while len(seen) < 20:
            seen.append((await anext(child.frames))[0])
    assert len(seen) == 20


async def test_child_nobody_listens_to_blocks(tasks: Tasks) -> None:
    """A child's unread results must not pile up in the peer's memory."""

    def task(x: int) -> bytes:
        return bytes(100 << 10)

    await tasks.define(task)
    # Each task has its own bundle, because a worker gives back the rest of a bundle that is slow.
    bundles = [await tasks.start([0], first=index) for index in range(50)]
    last = -2

    def still() -> bool:
        nonlocal last
        before, last = last, tasks.child.running()[1]
        return before == last >= 0

    await poll(still)
    with trio.fail_after(PATIENCE_S):
        await trio.sleep(0.2)
    assert tasks.child.running()[1] < 45
    await tasks.finish(bundles[-1])
    assert len(tasks.results) == 50


async def test_argument_of_80_megabytes(tasks: Tasks, tmp_path: object) -> None:
    """The argument is passed as a file, which the worker maps into memory."""
    parts, _ = serialize.dump_segment([b"x" * (80 << 20)])
    path = f"{tmp_path}/argument"
    with open(path, "wb") as file:
        file.writelines(parts)
    await tasks.define(len)
    tasks.child.post(wire.Run(1, 0, 0, 0, 0, 1, 0, path))
    await tasks.finish(1)
    assert tasks.results == {0: 80 << 20}
    await tasks.finish(await tasks.start(["y"], first=1))
    # The worker must have released the large argument.
    await poll(lambda: tasks.child.rss_bytes() < 60 << 20)
