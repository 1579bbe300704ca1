"""A new command or script meets a running peer of another release."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import trio

import grid as package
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

    async def start(methods: tuple[str, ...], version: str = "", **answers: Any) -> list[str]:
        served: list[str] = []

        async def answer(call: Call) -> Any:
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
    ("version", "remedy"),
    [
        ("", "grid set --restart"),
        ("0.14.0", "grid set --restart"),
        ("10.0.0", "peergrid 10.0.0 in this environment"),
    ],
)
async def test_a_peer_of_another_release_is_refused(start, grid: Grid, tmp_path, version, remedy):
    served = await start((*METHODS_OF_0_1_0, "attach", "doctor"), version)
    done = await trio.to_thread.run_sync(grid, "jobs")
    assert done.returncode == 1
    assert f"peer runs peergrid {version or '0.1.0'}" in error_line(done)
    assert remedy in done.stderr
    doctor = await trio.to_thread.run_sync(grid, "doctor", "--json")
    (check,) = (each for each in json.loads(doctor.stdout)["checks"] if each["name"] == "peer")
    assert (check["ok"], remedy in check["hint"]) == (False, True)
    with pytest.raises(ControlError, match="peer runs peergrid"):
        await trio.to_thread.run_sync(call, tmp_path / "home", "attach")
    assert served == []


async def test_a_peer_of_this_release_is_not_mentioned(start, tmp_path, capsys):
    await start(METHODS_OF_0_1_0, package.__version__)
    assert await trio.to_thread.run_sync(call, tmp_path / "home", "jobs") == []
    assert capsys.readouterr().err == ""


async def test_the_early_0_1_0_can_be_stopped_even_in_a_deep_home(start, tmp_path):
    served = await start(METHODS_OF_EARLY_0_1_0)
    (tmp_path / "deep").mkdir()
    (tmp_path / "deep" / POINTER_NAME).write_text(str(tmp_path / "home" / "control.sock"))
    with Client.open(tmp_path / "deep", any_release=True) as client:
        await trio.to_thread.run_sync(client.call, "leave")
    assert served == ["leave"]
