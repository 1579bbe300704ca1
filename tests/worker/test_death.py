"""Tests, with real processes, that a process's death is noticed at any point."""

from __future__ import annotations

import contextlib
import functools
import os
import signal
import sys
from pathlib import Path
from typing import Any

import pytest
import trio

from grid.ipc import wire
from grid.platform.features import HAS_PROC
from grid.worker.processes.environment import Environment
from grid.worker.processes.pool import ChildGone, JobProcesses, WorkerPool, WorkerStartError
from tests import PATIENCE_S
from tests.worker.conftest import Tasks, poll

pytestmark = pytest.mark.slow
ROOT = Path(__file__).parents[2]


def alive(pid: int) -> bool:
    """Return whether the process exists and is not a zombie."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


async def ended(tasks: Tasks) -> list[wire.Message]:
    """Return the child's remaining frames. The child has been reaped when this returns."""
    with trio.fail_after(PATIENCE_S):
        frames = [message async for message, _ in tasks.child.frames]
        await tasks.child.exited.wait()
    return frames


async def test_task_exits_the_process(tasks: Tasks, tmp_path: Path) -> None:
    """Earlier results arrive, and the shared progress cell identifies the task that exited."""
    gate, items = str(tmp_path / "gate"), [0, 1, 2, 3]

    def task(x: int) -> int:
        import os
        import time

        if x == 2:
            while not os.path.exists(gate):
                time.sleep(0.01)
            print("last words")
            os._exit(7)
        return x

    await tasks.define(task)
    bundle = await tasks.reach(2, await tasks.start(items, stage=5), items, stage=5)
    if 1 not in tasks.results:
        await tasks.until(lambda *_: 1 in tasks.results)
    await trio.Path(gate).touch()
    frames = tasks.frames + await ended(tasks)
    done = [message for message in frames if isinstance(message, wire.Done)]
    assert (done[0].lo, done[-1].hi) == (0, 2)
    assert not any(message.final for message in done if message.bundle == bundle)
    assert (tasks.child.status, tasks.child.why) == (7, "")
    assert tasks.child.progress()[0] == 2
    assert tasks.child.running() == (5, 2)
    with pytest.raises(ChildGone):
        tasks.child.post(wire.Revoke(1))


async def test_crash_leaves_a_python_traceback(tasks: Tasks) -> None:
    def crash(x: int) -> None:
        import ctypes

        ctypes.string_at(0)

    await tasks.define(crash)
    await tasks.start([0])
    with trio.fail_after(PATIENCE_S):
        text = bytearray()
        tasks.child.printed = lambda message, data: text.extend(data)
        assert [
            message async for message, _ in tasks.child.frames if isinstance(message, wire.Done)
        ] == []
        await tasks.child.exited.wait()
    assert tasks.child.status == -signal.SIGSEGV
    assert b"in crash" in text


async def test_killed_in_mid_task(tasks: Tasks, job: JobProcesses) -> None:
    await tasks.define(lambda x: __import__("time").sleep(1000))
    await tasks.start([0])
    await poll(lambda: tasks.child.progress()[0] == 0)
    os.kill(tasks.child.pid, signal.SIGKILL)
    await ended(tasks)
    assert (tasks.child.status, tasks.child.why) == (-signal.SIGKILL, "")
    with trio.fail_after(PATIENCE_S):
        other = Tasks(await job.start_worker())
    assert await other.run(abs, [-3]) == {0: 3}


async def test_kill_tells_why_and_takes_subprocesses(tasks: Tasks, tmp_path: Path) -> None:
    pids = tmp_path / "pids"

    def task(path: str) -> None:
        import subprocess
        import time

        processes = [
            subprocess.Popen(["sleep", "1000"]),
            subprocess.Popen(["sleep", "1000"], start_new_session=True),  # leaves the process group
        ]
        with open(path + "~", "w") as file:
            file.write(" ".join(str(process.pid) for process in processes))
        __import__("os").rename(path + "~", path)
        time.sleep(1000)

    await tasks.define(task)
    await tasks.start([str(pids)])
    await poll(pids.exists)
    group, fled = map(int, pids.read_text().split())
    tasks.child.kill("timeout")
    tasks.child.kill("second reason")
    await ended(tasks)
    assert (tasks.child.status, tasks.child.why) == (-signal.SIGKILL, "timeout")
    await poll(lambda: not alive(group))
    # Only Linux finds a process that has left its group.
    assert alive(fled) != HAS_PROC


async def test_closing_a_job_leaves_nothing(
    pool: WorkerPool, setup: wire.Setup, tmp_path: Path
) -> None:
    pidfile = tmp_path / "pid"
    escapes = HAS_PROC  # only Linux finds a process that has left its group

    def daemonise(path: str) -> None:
        import os
        import subprocess

        process = subprocess.Popen(
            ["sh", "-c", "sleep 1000 & echo $!"], start_new_session=escapes, stdout=subprocess.PIPE
        )
        with open(path + "~", "wb") as file:
            file.write(process.stdout.readline())  # type: ignore[union-attr]
        os.rename(path + "~", path)

    with trio.fail_after(PATIENCE_S):
        job = await pool.open_job(setup=setup)
        tasks = Tasks(await job.start_worker())
    await tasks.run(daemonise, [str(pidfile)])
    assert not tasks.failures, tasks.failures[0][0].traceback
    orphan = int(pidfile.read_text())
    assert alive(orphan)
    with trio.fail_after(PATIENCE_S):
        await job.aclose()
        await job.aclose()
    assert not alive(tasks.child.pid)
    assert not alive(orphan)
    assert pool.children() == []
    with pytest.raises(WorkerStartError):
        await job.start_worker()


async def test_job_closes_while_a_worker_starts(
    tasks: Tasks, job: JobProcesses, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert job.pids
    fork = job._servers[False].fork

    async def fork_and_close(*arguments: Any) -> tuple[int, int]:
        forked = await fork(*arguments)
        await job.aclose()
        return forked

    monkeypatch.setattr(job._servers[False], "fork", fork_and_close)
    with trio.fail_after(PATIENCE_S), pytest.raises(WorkerStartError):
        await job.start_worker()


async def test_fork_server_killed(tasks: Tasks, job: JobProcesses) -> None:
    """The fork server's children die with it, and the next worker gets a new fork server."""
    await tasks.define(lambda x: __import__("time").sleep(1000))
    await tasks.start([0])
    await poll(lambda: tasks.child.progress()[0] == 0)
    assert job.pids
    os.kill(job.pids[0], signal.SIGKILL)
    await ended(tasks)
    await poll(lambda: not alive(tasks.child.pid))
    with trio.fail_after(PATIENCE_S):
        other = Tasks(await job.start_worker())
    assert await other.run(abs, [-3]) == {0: 3}


async def test_peer_killed_takes_everything_along(tmp_path: Path) -> None:
    """A process that owns a pool is killed while its worker and the worker's subprocess are
    busy.
    """
    program = tmp_path / "owner.py"
    program.write_text(
        """
import sys, trio
from grid.ipc import wire
from grid.api.pickling import serialize
from grid.api.pickling.functions import dump_function
from grid.worker.processes.pool import WorkerPool

def task(x):
    import subprocess, time
    print(subprocess.Popen(["sleep", "1000"]).pid)
    time.sleep(1000)

async def main():
    folder = sys.argv[1]
    pool = WorkerPool()
    async with trio.open_nursery() as nursery:
        await nursery.start(pool.run)
        setup = wire.Setup("worker", "00" * 16, "job", "", 1, folder + "/job.py", (), folder, folder)
        job = await pool.open_job(setup=setup)
        child = await job.start_worker()
        child.post(wire.Function(0), dump_function(task))
        child.post(wire.Run(1, 0, 0, 0, 0, 1), *serialize.dump_segment([0])[0])
        async for message, body in child.frames:
            print(job.pids[0], child.pid, int(body), flush=True)

trio.run(main)
"""
    )
    env = {**os.environ, "PYTHONPATH": str(ROOT)}
    with trio.fail_after(PATIENCE_S):
        process = await trio.lowlevel.open_process(
            [sys.executable, str(program), str(tmp_path)], stdout=-1, stderr=-1, env=env
        )
        assert process.stdout is not None
        assert process.stderr is not None
        async with process.stdout, process.stderr:
            line = await process.stdout.receive_some()
            assert line, await process.stderr.receive_some()
            process.kill()
            await process.wait()
    for pid in map(int, line.split()):
        await poll(functools.partial(lambda pid: not alive(pid), pid))


async def test_peer_and_fork_server_killed_at_once(tasks: Tasks, job: JobProcesses) -> None:
    """No process is left to stop a busy worker, so the kernel kills it (PR_SET_PDEATHSIG)."""
    await tasks.define(lambda x: __import__("time").sleep(1000))
    await tasks.start([0])
    await poll(lambda: tasks.child.progress()[0] == 0)
    assert job.pids
    # Stop the fork server first, so that it can't kill the worker itself.
    os.kill(job.pids[0], signal.SIGSTOP)
    os.kill(job.pids[0], signal.SIGKILL)
    await poll(lambda: not alive(tasks.child.pid))


async def test_cancelled_pool_kills_all(setup: wire.Setup) -> None:
    with trio.fail_after(PATIENCE_S):
        async with trio.open_nursery() as nursery:
            pool = WorkerPool()
            await nursery.start(pool.run)
            job = await pool.open_job(setup=setup)
            child = await job.start_worker()
            assert job.pids
            pids = [child.pid, job.pids[0]]
            nursery.cancel_scope.cancel()
    assert not any(map(alive, pids))
    assert child.exited.is_set()


async def test_starting_is_refused_with_a_reason(
    pool: WorkerPool, setup: wire.Setup, tmp_path: Path
) -> None:
    broken = tmp_path / "python"
    broken.write_text("#!/bin/sh\necho 'no library for you' >&2\nexit 3\n")
    broken.chmod(0o755)
    with trio.fail_after(PATIENCE_S):
        with pytest.raises(WorkerStartError, match="no library for you"):
            await pool.open_job(setup=setup, environment=Environment(str(broken)))
        with pytest.raises(WorkerStartError, match="No such file"):
            await pool.open_job(setup=setup, environment=Environment(str(tmp_path / "absent")))
        setup = wire.Setup("worker", "00", "", "", 1, "", (), "/proc/nowhere", "")
        job = await pool.open_job(setup=setup)
        with pytest.raises(WorkerStartError, match="nowhere"):
            await job.start_worker()
        await job.aclose()


async def test_child_that_breaks_the_frame_format_is_killed(tasks: Tasks) -> None:
    def babble(x: int) -> None:
        import os

        for fd in range(3, 6):  # one of these is the channel to the peer
            with contextlib.suppress(OSError):
                os.write(fd, b"\xff" * 64)
        __import__("time").sleep(1000)

    await tasks.define(babble)
    await tasks.start([0])
    await ended(tasks)
    assert (tasks.child.status, tasks.child.why) == (-signal.SIGKILL, "protocol")
