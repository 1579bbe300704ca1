"""A new command or script meets a running peer of another release."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import trio

import grid as package
from grid.ipc import release
from grid.ipc.control_client import POINTER_NAME, Client, ControlError
from grid.peer import control
from grid.peer.control import Call, Control
from grid.peer.home import Home
from tests.cli.conftest import Grid, error_line

METHODS_OF_EARLY_0_1_0 = ("jobs", "leave", "submit", "trust")
METHODS_OF_0_1_0 = (*METHODS_OF_EARLY_0_1_0, "files")


@pytest.fixture
def start(tmp_path: Path, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Return a function that starts a peer with some methods, and returns the list of those it has
    served. A method returns its value in `answers`, or else an empty list.
    """
    monkeypatch.setattr(release.NOTICE, "_shown", "")

    async def start(methods: tuple[str, ...], version: str = "", **answers: Any) -> list[str]:
        served: list[str] = []

        async def answer(call: Call) -> Any:
            if call.method == "files":
                return call.params["request"]
            if call.method == "attach":
                raise AttributeError("a module of the new package met one of the old")
            served.append(call.method)
            return answers.get(call.method, [])

        async def tell_release(call: Call) -> Any:
            if not version:
                raise ControlError("unknown-method", "this machine's peer knows no 'release'")
            return {"version": version}

        monkeypatch.setattr(control, "_release", tell_release)
        await nursery.start(
            Control(Home.open(tmp_path / "home", create=True)).serve, dict.fromkeys(methods, answer)
        )
        return served

    return start


def call(home: Path, method: str, **params: Any) -> Any:
    with Client.open(home) as client:
        return client.call(method, **params)


@pytest.mark.parametrize(
    ("methods", "version", "said"),
    [
        (METHODS_OF_EARLY_0_1_0, "", "runs peergrid 0.1.0 (19180a6), which is older"),
        (METHODS_OF_0_1_0, "", "runs peergrid 0.1.0, which is older"),
        (METHODS_OF_0_1_0, "10.0.0", "runs peergrid 10.0.0, which is newer"),
    ],
)
async def test_a_command_that_works_adds_one_line_on_stderr(
    start, grid: Grid, methods, version, said
):
    await start(methods, version)
    done = await trio.to_thread.run_sync(grid, "jobs", "--json")
    assert (done.returncode, json.loads(done.stdout)["jobs"]) == (0, [])
    (line,) = done.stderr.splitlines()
    assert said in line
    assert ("grid set --restart" in line) == (not version)


@pytest.mark.parametrize("command", ["jobs", "status", "show"])
async def test_a_job_with_an_overlong_name_is_shown(start, grid: Grid, command):
    row = {"id": "ab" * 32, "name": "n" * 300, "state": "running", "leader": "", "submitted_s": 1.0}
    status = {"grid": "cd", "self": "ef", "peers": [], "jobs": [row]}
    await start((*METHODS_OF_EARLY_0_1_0, "status", "show"), jobs=[row], status=status, show=row)
    done = await trio.to_thread.run_sync(grid, command)
    assert done.returncode == 0, done.stderr
    assert "n" * 255 in done.stdout


async def test_a_peer_of_this_release_is_not_mentioned(start, tmp_path, capsys):
    await start(METHODS_OF_0_1_0, package.__version__)
    assert await trio.to_thread.run_sync(call, tmp_path / "home", "jobs") == []
    assert capsys.readouterr().err == ""


async def test_a_script_is_told_once_and_leaving_is_not_told_at_all(start, tmp_path, capsys):
    await start(METHODS_OF_0_1_0)
    await trio.to_thread.run_sync(call, tmp_path / "home", "leave")
    assert capsys.readouterr().err == ""
    for _ in range(2):
        await trio.to_thread.run_sync(call, tmp_path / "home", "jobs")
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith("grid: this machine's peer runs peergrid 0.1.0")


async def test_a_command_that_the_peer_does_not_know_says_what_to_type(start, grid: Grid):
    await start(METHODS_OF_0_1_0)
    done = await trio.to_thread.run_sync(grid, "status")
    assert done.returncode == 1
    assert "0.1.0, which is too old for the request 'status'" in error_line(done)
    assert "grid set --restart" in done.stderr


async def test_a_request_that_the_peer_would_misread_is_not_sent(start, tmp_path, monkeypatch):
    served = await start(METHODS_OF_EARLY_0_1_0)
    monkeypatch.setitem(release.SINCE, "jobs.owner", "0.2.0")
    for method, params in (("submit", {}), ("jobs", {"owner": "me"})):
        with pytest.raises(ControlError, match="too old"):
            await trio.to_thread.run_sync(lambda: call(tmp_path / "home", method, **params))  # noqa: B023
    assert served == []


async def test_a_peer_below_the_minimum_version_gets_no_job(start, tmp_path):
    served = await start(METHODS_OF_0_1_0, "0.9.0")
    with pytest.raises(ControlError, match="too old for new jobs"):
        await trio.to_thread.run_sync(call, tmp_path / "home", "submit")
    assert served == []


async def test_a_peer_at_the_minimum_version_gets_jobs(start, tmp_path):
    served = await start(METHODS_OF_0_1_0, release.MINIMUM_VERSION)
    await trio.to_thread.run_sync(call, tmp_path / "home", "submit")
    assert served == ["submit"]


async def test_the_socket_of_a_deep_home_of_the_early_0_1_0_is_found(start, tmp_path):
    served = await start(METHODS_OF_EARLY_0_1_0)
    (tmp_path / "deep").mkdir()
    (tmp_path / "deep" / POINTER_NAME).write_text(str(tmp_path / "home" / "control.sock"))
    await trio.to_thread.run_sync(call, tmp_path / "deep", "leave")
    assert served == ["leave"]


async def test_a_fault_in_an_older_peer_says_to_restart_it(start, tmp_path):
    await start((*METHODS_OF_0_1_0, "attach"), "0.10.0")
    with pytest.raises(ControlError, match="attach failed inside the peer") as caught:
        await trio.to_thread.run_sync(call, tmp_path / "home", "attach")
    assert "0.10.0, which is older" in caught.value.hint
    assert "grid set --restart" in caught.value.hint
