"""Ways around a job's limits and around its end, and honest jobs that come near a limit."""

from __future__ import annotations

import os
import signal
from pathlib import Path
from unittest.mock import Mock

import pytest
import trio

from grid.worker.processes import fork_server, resources, usage, watch
from grid.worker.processes.enclosure import Enclosure
from grid.worker.processes.environment import Environment
from grid.worker.processes.pool import _open_child
from grid.worker.sandbox.probe import probe
from grid.worker.sandbox.sandbox import Sandbox


async def test_job_that_stops_its_fork_server_is_killed_all_the_same(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    if not probe().bwrap:
        pytest.skip(probe().why)
    monkeypatch.setattr(fork_server, "KILL_S_MAX", 0.05)
    server, ended = fork_server.ForkServer.start(Environment.bare(), Enclosure(Sandbox(probe().bwrap), tmp_path)), Mock()
    async with trio.open_nursery() as nursery, _open_child("worker", {}) as (child, handed, _):
        nursery.start_soon(server.run)
        await server.wait_ready()
        number, _pid = await server.fork("worker", handed, 0, ended)
        (init,) = resources.children(server.pid)
        os.kill(resources.children(init)[0], signal.SIGSTOP)
        server.kill(number)
        with trio.fail_after(60):
            await server.gone.wait()
        child.close()
    ended.assert_called_once_with(None)


def test_job_that_keeps_locking_a_folder_does_not_go_uncounted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    some = [PermissionError] * (watch.DENIALS_MAX - 1)
    forgiven = [*some, 0, *some]
    monkeypatch.setattr(usage, "disk_bytes", Mock(side_effect=[*forgiven, PermissionError]))
    watching = watch.Watch(watch.Limits("desk"), Mock(), tmp_path)
    for _ in forgiven:
        watching._count_files()
    with pytest.raises(watch.LimitError, match="locking folders"):
        watching._count_files()


def test_inputs_may_be_larger_than_the_room_that_they_leave(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "inputs").mkdir()
    for number in range(8):
        (tmp_path / "inputs" / str(number)).touch()
    room = 4 * usage.FILE_BYTES_MIN
    monkeypatch.setattr(usage, "free_bytes", lambda _: (room, room))
    monkeypatch.setattr(watch, "WRITTEN_BYTES_MAX", 0)
    assert watch.Watch(watch.Limits("desk"), Mock(), tmp_path)._count_files() < room
    with pytest.raises(watch.LimitError, match="--scratch"):
        watch.Watch(watch.Limits("desk", scratch_bytes=room), Mock(), tmp_path)._count_files()
