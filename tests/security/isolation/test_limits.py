"""Ways around a job's limits and around its end, and honest jobs that come near a limit."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import trio
import trio.testing

from grid.ipc import wire
from grid.platform import processes, resources
from grid.platform.features import KERNEL_VERSION
from grid.storage.blobs.store import BlobStore
from grid.storage.job_blobs import REQUESTS_MAX, JobData, Quota
from grid.worker.processes import fork_server, watch
from grid.worker.processes.environment import Environment
from grid.worker.processes.pool import _open_child
from grid.worker.processes.sandbox_spec import SandboxSpec
from grid.worker.sandbox import usage
from grid.worker.sandbox.probe import probe
from grid.worker.sandbox.sandbox import Sandbox
from tests import PATIENCE_S
from tests.program import until
from tests.security.isolation.test_sandbox import PYTHON

pytestmark = pytest.mark.slow


FEW = watch.Limits("desk", processes=16)


async def test_job_that_stops_its_fork_server_is_killed_all_the_same(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not probe().bwrap:
        pytest.skip(probe().why)
    monkeypatch.setattr(fork_server, "KILL_S_MAX", 0.05)
    server, ended = (
        fork_server.ForkServer.start(
            Environment.bare(), SandboxSpec(Sandbox(probe().bwrap), tmp_path)
        ),
        Mock(),
    )
    async with trio.open_nursery() as nursery, _open_child("worker", {}) as (child, handed, _):
        nursery.start_soon(server.run)
        await server.wait_ready()
        number, _pid = await server.fork("worker", handed, 0, ended)
        (init,) = processes.children(server.pid)
        os.kill(processes.children(init)[0], signal.SIGSTOP)
        server.kill(number)
        with trio.fail_after(PATIENCE_S):
            await server.gone.wait()
        child.close()
    ended.assert_called_once_with(None)


def test_job_that_keeps_locking_a_folder_does_not_go_uncounted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    some = [PermissionError] * (watch.DENIALS_MAX - 1)
    forgiven = [*some, usage.Used(0), *some]
    monkeypatch.setattr(usage, "disk", Mock(side_effect=[*forgiven, PermissionError]))
    watching = watch.Watch(watch.Limits("desk"), Mock(), tmp_path)
    for _ in forgiven:
        watching._count_files()
    with pytest.raises(watch.LimitError, match="locking folders"):
        watching._count_files()


def test_inputs_may_be_larger_than_the_room_that_they_leave(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "inputs").mkdir()
    for number in range(8):
        (tmp_path / "inputs" / str(number)).touch()
    room = 4 * usage.FILE_BYTES_MIN
    monkeypatch.setattr(usage, "free_bytes", lambda _: (room, room))
    monkeypatch.setattr(watch, "WRITTEN_BYTES_MAX", 0)
    assert watch.Watch(watch.Limits("desk"), Mock(), tmp_path)._count_files() < room
    with pytest.raises(watch.LimitError, match="--scratch"):
        watch.Watch(watch.Limits("desk", scratch_bytes=room), Mock(), tmp_path)._count_files()


@contextmanager
def sandboxed(folder: Path, code: str) -> Iterator[subprocess.Popen[str]]:
    """Yield a running sandbox, which runs the code at each `step`."""
    if not probe().bwrap:
        pytest.skip(probe().why)
    argv = [
        PYTHON,
        "-Suc",
        f"import os, sys, _thread, time\nprint()\nfor _ in sys.stdin: exec({code!r}); print()",
    ]
    with (
        Sandbox(probe().bwrap).command(
            argv, folder, programs=[PYTHON], pid_max=FEW.pid_max
        ) as command,
        subprocess.Popen(
            command.argv,
            pass_fds=command.fds,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        ) as process,
    ):
        assert process.stdout is not None
        assert process.stdout.readline()
        yield process


def step(process: subprocess.Popen[str]) -> str:
    assert process.stdout is not None
    print(file=process.stdin, flush=True)
    line = process.stdout.readline()
    assert line
    return str(line)


def watch_of(process: subprocess.Popen[str], folder: Path) -> watch.Watch:
    return watch.Watch(FEW, Mock(pids=[process.pid], children=()), folder)


def test_memory_of_a_process_counts_before_the_watch_of_processes_has_seen_it(
    tmp_path: Path,
) -> None:
    with sandboxed(tmp_path, "held = b'x' * (64 << 20)") as process:
        watching = watch_of(process, tmp_path)
        step(process)
        assert watching._memory(0).size >= 64 << 20


async def test_kernel_stops_a_fork_bomb_between_two_looks(tmp_path: Path) -> None:
    if ((5, 14) if os.getuid() else (6, 14)) > KERNEL_VERSION:
        pytest.skip("it takes a cgroup here")
    code = """
_thread.stack_size(1 << 18)
try:
    for count in range(1500):
        _thread.start_new_thread(time.sleep, (300,))
except RuntimeError:
    pass
print(count, end="")
"""
    machine = usage.read("/proc/sys/kernel/pid_max")
    with sandboxed(tmp_path, code) as process:
        await watch_of(process, tmp_path).confine()
        assert 16 < int(step(process)) < (FEW.pid_max or 32)
    assert usage.read("/proc/sys/kernel/pid_max") == machine


@pytest.mark.parametrize(
    ("exact", "available"),
    [(True, 2), (False, 5)],
    ids=["any job", "one that may hide it, earlier"],
)
async def test_sandbox_ends_without_blame_when_the_machine_runs_out_of_memory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, exact: bool, available: int
) -> None:
    monkeypatch.setattr(watch, "RELIEF_S", 0)
    monkeypatch.setattr(resources, "machine_bytes", lambda: (100 << 30, available << 30))
    monkeypatch.setattr(usage, "ownerless_bytes", lambda: (90 << 30, 0))
    monkeypatch.setattr(usage.Memory, "count", lambda *_: usage.Used(0, exact))
    with sandboxed(tmp_path, "") as process:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(watch_of(process, tmp_path).run, exceeded := Mock())
            assert await trio.to_thread.run_sync(process.wait, PATIENCE_S)
            nursery.cancel_scope.cancel()
    exceeded.assert_not_called()


UNACCEPTED = """
import socket
server = socket.socket({family})
server.bind({address!r})
server.listen(100)
size = 0
while size < 8 << 20:
    with socket.socket(server.family) as client:
        client.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4 << 20)
        client.connect(server.getsockname())
        size += client.send(bytes(4 << 20), socket.MSG_DONTWAIT)
"""


def counted(counts: usage.Memory, process: subprocess.Popen[str]) -> int:
    return counts.count(usage.threads_below(process.pid, 99), 0).size


@pytest.mark.parametrize(
    ("family", "address"), [(1, ""), (2, ("127.0.0.1", 0))], ids=["unix", "tcp"]
)
def test_what_waits_in_unaccepted_connections_counts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, family: int, address: object
) -> None:
    monkeypatch.setattr(usage, "proportional_bytes", lambda _: (0, 0))
    monkeypatch.setattr(usage, "ownerless_bytes", lambda: (0, 1 << 30))
    with sandboxed(tmp_path, UNACCEPTED.format(family=family, address=address)) as process:
        assert counted(usage.Memory(), process) < 1 << 20
        step(process)
        assert counted(usage.Memory(), process) > 7 << 20


def test_sockets_of_the_machine_are_not_the_jobs() -> None:
    assert not usage._own_network([f"/proc/{os.getpid()}"])


def test_handles_too_many_to_count_cost_what_the_machine_has_lost(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        usage, "ownerless_bytes", Mock(side_effect=[(0, 0), (5 << 30, 5 << 30), (6 << 30, 7 << 30)])
    )
    counts = usage.Memory()
    with sandboxed(tmp_path, "") as process:
        assert counted(counts, process) >> 30 == 0
        monkeypatch.setattr(usage, "HANDLES_S_MAX", -1)
        assert counted(counts, process) >> 30 == 3


def test_process_counts_although_its_newest_thread_has_ended() -> None:
    assert usage.Memory().count({os.getpid(): [os.getpid(), 1 << 30]}, 0).size > 1 << 20


def test_job_that_goes_on_writing_is_stopped_on_a_nearly_full_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watch, "WRITTEN_BYTES_MAX", 1 << 19)
    with sandboxed(tmp_path, "open('/tmp/file', 'ab').write(bytes(1 << 20))") as process:
        watching = watch_of(process, tmp_path)
        for _ in range(2):
            step(process)
            watching._check_processes([process.pid])
        if usage.written_bytes(watching._threads) < 2 << 20:
            pytest.skip("the kernel doesn't count what is written to this file system")
        monkeypatch.setattr(usage, "free_bytes", lambda _: (0, 0))
        for _ in range(2):
            watching._check_processes([process.pid])
        step(process)
        with pytest.raises(
            watch.LimitError, match="went on writing when the disk of desk was nearly full"
        ):
            watching._check_processes([process.pid])


def test_files_of_unknown_size_end_a_job_only_on_a_nearly_full_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(usage, "disk", lambda *_: usage.Used(1, exact=False))
    watching = watch.Watch(watch.Limits("desk"), Mock(), tmp_path)
    assert watching._count_files() == 1
    watching._free = 0, 0
    with pytest.raises(watch.LimitError, match="unknown size"):
        watching._count_files()


def test_job_with_too_many_busy_threads_gets_the_lowest_priority(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watch, "RUNNING_PER_CORE_MAX", 4)
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {0})
    with sandboxed(
        tmp_path,
        "for _ in range(5): os.posix_spawn('/bin/sh', ['sh', '-c', 'while :; do :; done'], {})",
    ) as process:
        watching = watch_of(process, tmp_path)

        def priorities() -> set[int]:
            watching._check_processes([process.pid])
            return {os.getpriority(os.PRIO_PROCESS, pid) for pid in watching._threads}

        assert priorities() == {os.nice(0)}
        step(process)
        until(lambda: priorities() == {19}, "all of them give way")


async def test_job_has_only_so_many_requests_open(tmp_path: Path) -> None:
    answered, replies = trio.Event(), list[Any]()

    async def count_slots() -> tuple[int, str]:
        await answered.wait()
        return 7, ""

    data = JobData(Mock(), BlobStore(tmp_path, 0), count_slots=count_slots)
    async with trio.open_nursery() as nursery:
        for number in range(REQUESTS_MAX + 1):
            nursery.start_soon(data.serve, replies.append, wire.CountSlots(number), b"")
        await trio.testing.wait_all_tasks_blocked()
        assert "more than 4096 unanswered requests" in replies.pop().error
        answered.set()
    await data.serve(replies.append, wire.CountSlots(0), b"")
    assert [reply.text for reply in replies] == ["7"] * (REQUESTS_MAX + 1)


async def test_job_that_floods_the_store_leaves_room_for_others_and_nothing_behind(
    tmp_path: Path,
) -> None:
    store, size = BlobStore(tmp_path, 21 << 19), 1 << 19
    greedy, modest = JobData(Mock(), store), JobData(Mock(), store)
    greedy.quota = modest.quota = Quota("desk", None)

    async def put(data: JobData, count: int) -> list[Any]:
        replies: list[Any] = []
        async with trio.open_nursery() as nursery:
            for number in range(count):
                nursery.start_soon(
                    data.serve, replies.append, wire.Put(number, ""), os.urandom(size)
                )
        return sorted(replies, key=lambda reply: reply.error)

    *stored, refused = await put(greedy, 19)
    assert "stored more than 9 MiB on desk" in refused.error
    greedy.discard(wire.Discard((stored[0].text,)))
    assert not any(reply.error for reply in (*stored, *await put(greedy, 1), *await put(modest, 2)))
    greedy.close()
    modest.close()
    assert (len(store), store.pins.total_bytes, store.pins.doomed) == (2, 0, set())


async def test_only_what_a_job_has_stored_and_still_needs_counts_towards_its_scratch(
    tmp_path: Path,
) -> None:
    data, replies = JobData(Mock(), BlobStore(tmp_path, 1 << 30)), list[Any]()
    data.quota = Quota("desk", 100)
    await data.put("", b"arguments of tasks" * 100)
    for free in (
        lambda: data.discard(wire.Discard((replies[0].text,))),
        lambda: data.release(()),
        data.close,
    ):
        for number in range(2):
            await data.serve(replies.append, wire.Put(number, ""), os.urandom(60))
        free()
    assert ["--scratch" in reply.error for reply in replies] == [False, True] * 3
