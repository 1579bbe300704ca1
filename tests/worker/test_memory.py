"""Tests the memory limit of tasks, with real processes."""

from __future__ import annotations

import os
import pickle
import signal
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import trio

from grid.api.pickling import serialize
from grid.ipc import wire
from grid.platform import resources
from grid.platform.features import HAS_PROC
from grid.platform.memory import anonymous_file
from grid.worker.processes.pool import WorkerPool
from tests import PATIENCE_S
from tests.worker.conftest import Tasks

pytestmark = pytest.mark.slow
LIMIT = 200 << 20


@pytest.fixture
async def pool(pool: WorkerPool) -> WorkerPool:
    pool.offer_bytes = LIMIT
    return pool


async def test_greedy_task_gets_a_memory_error(pool: WorkerPool, setup: wire.Setup) -> None:
    with trio.fail_after(PATIENCE_S):
        job = await pool.open_job(setup=setup, memory_bytes_max=LIMIT)
        tasks = Tasks(await job.start_worker())
    tasks.child.limit_memory(LIMIT)
    await tasks.run(lambda size: len(bytearray(size)), [1 << 20, 1 << 30, 10 << 20])
    assert tasks.results == {0: 1 << 20, 2: 10 << 20}
    failed, error = tasks.failures[1]
    assert (failed.kind, failed.type_name) == ("raised", "MemoryError")
    assert isinstance(error, MemoryError)
    with trio.fail_after(PATIENCE_S):
        await job.aclose()


async def test_memory_of_subprocesses_counts(pool: WorkerPool, setup: wire.Setup) -> None:
    """Each subprocess is under the limit, but their total is over it, so they are killed."""

    def task(x: int) -> None:
        import os
        import signal

        for _ in range(4):
            if os.fork() == 0:
                globals()["kept"] = b"x" * (90 << 20)
                signal.pause()
        signal.pause()

    with trio.fail_after(PATIENCE_S):
        job = await pool.open_job(setup=setup, memory_bytes_max=LIMIT)
        tasks = Tasks(await job.start_worker())
        await tasks.define(task)
        await tasks.start([0])
        async for _ in tasks.child.frames:
            pass
        await tasks.child.exited.wait()
        await job.aclose()
    assert (tasks.child.status, tasks.child.why) == (-signal.SIGKILL, "memory")


async def test_stacks_of_threads_count_as_far_as_they_are_used(
    pool: WorkerPool, setup: wire.Setup
) -> None:
    def task(count: int) -> int:
        import threading

        threading.stack_size(8 << 20)
        for _ in range(count):
            threading.Thread(target=threading.Event().wait, daemon=True).start()
        return count

    with trio.fail_after(PATIENCE_S):
        job = await pool.open_job(setup=setup, memory_bytes_max=LIMIT)
        tasks = Tasks(await job.start_worker())
        await tasks.run(task, [40])
        await job.aclose()
    assert tasks.results == {0: 40}


async def test_pages_that_forks_share_count_once(
    pool: WorkerPool, setup: wire.Setup, monkeypatch: pytest.MonkeyPatch
) -> None:
    def task(size: int) -> None:
        import os
        import signal

        globals()["kept"] = b"x" * size
        for _ in range(5):
            if os.fork() == 0:
                signal.pause()

    monkeypatch.setattr("grid.worker.processes.pool.RECOUNT_S_MAX", 0)
    monkeypatch.setattr(
        resources, "proportional_bytes", counts := Mock(wraps=resources.proportional_bytes)
    )
    with trio.fail_after(PATIENCE_S):
        job = await pool.open_job(setup=setup, memory_bytes_max=LIMIT)
        tasks = Tasks(await job.start_worker())
        await tasks.run(task, [LIMIT // 5])
        while counts.call_count < 3 and not tasks.child.why:  # noqa: ASYNC110
            await trio.sleep(0.01)
        assert not tasks.child.why
        await job.aclose()


async def test_shared_arguments_do_not_count(pool: WorkerPool, setup: wire.Setup) -> None:
    """If the shared arguments were added to the subprocess's memory, it would exceed the limit."""

    def task(data: memoryview) -> int:
        import subprocess
        import sys

        subprocess.run(
            [sys.executable, "-c", "import time; x = b'x' * (90 << 20); time.sleep(0.5)"],
            check=True,
        )
        return sum(data[:: 1 << 12])

    with trio.fail_after(PATIENCE_S):
        job = await pool.open_job(setup=setup, memory_bytes_max=LIMIT)
        tasks = Tasks(await job.start_worker())
    parts, _ = serialize.dump_segment([Shared()])
    fd = anonymous_file("page")
    os.writev(fd, parts)
    tasks.child.shared_bytes = os.fstat(fd).st_size
    await tasks.define(task)
    tasks.child.post(wire.Run(1, 0, 0, 0, 0, 1, 0, f"/proc/{os.getpid()}/fd/{fd}", shared=True))
    await tasks.finish(1)
    os.close(fd)
    assert tasks.results == {0: 150 << 8}, tasks.failures
    with trio.fail_after(PATIENCE_S):
        await job.aclose()


class Shared:
    """An argument of 150 MiB that a worker uses in place, without copying it."""

    def __reduce_ex__(self, protocol: Any) -> Any:
        return memoryview, (pickle.PickleBuffer(b"\1" * (150 << 20)),)


async def test_largest_worker_goes_when_the_machine_runs_out(
    pool: WorkerPool, setup: wire.Setup, monkeypatch: pytest.MonkeyPatch
) -> None:
    with trio.fail_after(PATIENCE_S):
        job = await pool.open_job(setup=setup)
        small, large = Tasks(await job.start_worker()), Tasks(await job.start_worker())
        await large.run(lambda x: globals().setdefault("kept", b"x" * x) and None, [80 << 20])
        # The pause between two kills must outlast the first worker's exit, however slow that is.
        monkeypatch.setattr("grid.worker.processes.pool.RELIEF_S", PATIENCE_S)
        monkeypatch.setattr(resources, "machine_bytes", lambda: (100, 3))
        await large.child.exited.wait()
        monkeypatch.undo()
        assert large.child.why == "memory"
        assert not small.child.exited.is_set()
        await job.aclose()


def test_sizes_of_this_process() -> None:
    import mmap
    import os

    before = resources.own_bytes(os.getpid())
    # mmap always gives new pages, whereas malloc may reuse pages that the process has.
    with mmap.mmap(-1, 64 << 20, mmap.MAP_SHARED if HAS_PROC else mmap.MAP_PRIVATE) as block:
        block.write(b"x" * (64 << 20))
        assert resources.own_bytes(os.getpid()) - before > 60 << 20
    assert os.getpid() in resources.tree(os.getpid())
    total, available = resources.machine_bytes()
    assert 0 < available <= total
    assert resources.own_bytes(1 << 30) == 0
    assert Path("/proc").exists()
