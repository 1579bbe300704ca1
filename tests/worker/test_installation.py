"""Tests the error for a process that can't start because the installed package was replaced."""

import sys

import pytest
import trio

from grid.worker.processes import fork_server, installation
from grid.worker.processes.environment import Environment
from grid.worker.processes.fork_server import ForkServer, WorkerStartError


@pytest.mark.parametrize("replaced", [False, True])
async def test_a_fork_server_that_fails_names_a_replaced_package(tmp_path, monkeypatch, replaced):
    monkeypatch.setattr(fork_server, "BOOTSTRAP", tmp_path / "moved.py")
    if replaced:
        (tmp_path / "__init__.py").touch()
        monkeypatch.setattr(
            installation, "grid", type("Package", (), {"__file__": tmp_path / "__init__.py"})
        )
    server = ForkServer.start(Environment.caller(sys.executable, sys.path))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(server.run)
        with pytest.raises(WorkerStartError, match=r"moved\.py") as caught:
            await server.wait_ready()
    assert (
        "reinstalled" in str(caught.value) and "grid set --restart" in str(caught.value)
    ) == replaced
