"""Tests the shared memory in which a script passes arguments: its contents, reuse and size
limit.
"""

from __future__ import annotations

import errno
import itertools
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import trio

import grid
from grid.api.pickling import serialize
from grid.ipc import shared_memory, wire
from grid.ipc.shared_memory import STEP_BYTES, TWO_THREADS_BYTES_MIN, SharedMemory
from grid.platform.memory import populate
from tests import PATIENCE_S
from tests.api.fake_peer import driving
from tests.api.test_embedded import run

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not os.path.isdir("/proc/self/fd"), reason="needs Linux"),
]
MIB = 1 << 20


@pytest.fixture
def memory() -> Iterator[SharedMemory]:
    memory = SharedMemory(64 * MIB)
    yield memory
    for path in list(memory._sent):
        memory.released(path, reusable=False)


def write(memory: SharedMemory, *parts: Any) -> str:
    size = sum(memoryview(part).nbytes for part in parts)
    path = memory.write(list(parts), size)
    if path:
        assert Path(path).read_bytes() == b"".join(parts)
    return path


def test_block_is_written_anew_whatever_its_size_was(memory: SharedMemory) -> None:
    path = write(memory, b"a" * 3 * MIB, b"", b"b" * 5)
    for size in (1, 2 * MIB, 7 * MIB + 3, 7 * MIB + 3, 100):
        memory.released(path, reusable=True)
        assert write(memory, os.urandom(size)) == path
        assert memory.size == size


def test_large_parts_writable_or_not_arrive_whole(memory: SharedMemory) -> None:
    data = os.urandom(STEP_BYTES + 12_345)
    for _ in range(2):
        path = write(memory, b"x", bytearray(data), data, memoryview(bytearray(data))[1:])
        assert path, "nothing was written, so nothing was compared"
        memory.released(path, reusable=True)


@pytest.mark.parametrize("steps", [0, 3, 1000])
def test_block_is_whole_however_far_the_copy_from_its_end_gets(
    memory: SharedMemory, monkeypatch: pytest.MonkeyPatch, steps: int
) -> None:
    def populate_some(*args: Any) -> None:
        if next(calls) >= steps:
            raise OSError(errno.ENOMEM, "Cannot allocate memory")
        populate(*args)

    monkeypatch.setattr("grid.platform.memory.populate", populate_some)
    for extra in (4097, 1):
        calls = itertools.count()
        path = write(memory, b"head", os.urandom(TWO_THREADS_BYTES_MIN + extra), b"tail")
        assert path, "nothing was written, so nothing was compared"
        memory.released(path, reusable=True)


def test_block_that_somebody_maps_is_not_written_anew(memory: SharedMemory) -> None:
    first = write(memory, b"a" * MIB)
    held = serialize.map_file(first, private=True)
    memory.released(first, reusable=False)
    assert memory.size == 0
    write(memory, b"b" * MIB)
    assert held == b"a" * MIB


def test_blocks_are_bounded_and_spares_make_room(
    memory: SharedMemory, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert write(memory, b"x" * 65 * MIB) == ""
    first, second = write(memory, b"a" * 30 * MIB), write(memory, b"b" * 30 * MIB)
    assert write(memory, b"c" * 30 * MIB) == ""
    memory.released(first, reusable=True)
    memory.released(second, reusable=True)
    assert write(memory, b"d" * 60 * MIB) == second
    assert memory.size == 60 * MIB
    monkeypatch.setattr(shared_memory, "BLOCKS_MAX", 2)
    assert write(memory, b"e")
    assert write(memory, b"f") == ""


@pytest.mark.parametrize("again", [False, True])
def test_machine_without_room_leaves_nothing(
    memory: SharedMemory, monkeypatch: pytest.MonkeyPatch, again: bool
) -> None:
    def full(*_: Any, **__: Any) -> int:
        raise OSError(errno.ENOSPC, "No space left on device")

    before = len(os.listdir("/proc/self/fd"))
    if again:
        memory.released(write(memory, b"x"), reusable=True)
    with monkeypatch.context() as patch:
        patch.setattr(
            *((os, "ftruncate") if again else (shared_memory, "open")), full, raising=False
        )
        assert write(memory, b"x" * MIB) == ""
    assert memory.size == 0
    assert len(os.listdir("/proc/self/fd")) == before
    assert write(memory, b"x" * MIB)


async def test_spare_that_is_not_used_goes(
    memory: SharedMemory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shared_memory, "SPARE_S", 0.02)
    memory.released(write(memory, b"x" * MIB), reusable=True)
    with trio.fail_after(PATIENCE_S):
        while memory.size or memory._sweeping:  # noqa: ASYNC110
            await trio.sleep(0.01)
    assert write(memory, b"y" * MIB)


def test_large_argument_goes_through_shared_memory(tmp_path: Path) -> None:
    with driving(tmp_path / "peer", shared_bytes=64 * MIB) as peer:
        assert grid.submit(len, b"x" * 20 * MIB).result(PATIENCE_S) == 20 * MIB
        assert grid.submit(len, b"x" * 70 * MIB).result(PATIENCE_S) == 70 * MIB
        pages = peer.of(wire.Page)
    assert [page.shared for page in pages] == [True, False]


def test_arguments_that_tasks_keep_and_change_stay_theirs(tmp_path: Path) -> None:
    """Memory is reused unless a task still refers to it. A task's changes stay private to it."""
    done = run(
        tmp_path,
        """
        import pickle
        import grid

        class Array:
            def __init__(self, data):
                self.data = memoryview(data)

            def __reduce_ex__(self, protocol):
                return Array, (pickle.PickleBuffer(self.data),)

        kept = []
        SIZE = 3 << 20

        def task(array, number):
            for old, known in kept:
                assert old.data == bytes([known]) * SIZE, (old.data[0], known)
            assert array.data == bytes([number]) * SIZE
            if number % 3:
                array.data[:] = bytes(SIZE)
            else:
                kept.append((array, number))

        data = bytearray(SIZE)
        for number in range(1, 13):
            data[:] = bytes([number]) * SIZE
            future = grid.submit(task, Array(data), number)
            data[:] = bytes(SIZE)
            future.result()
        from grid.api.session.current import current
        print(current().setup.shared_bytes >= SIZE)
        """,
    )
    assert done.stdout.splitlines() == ["True"], done.stderr
    assert done.stderr == ""
