"""Tests how a grid reports machines that run a different release.

Real peers pretend to run other releases. `grid status`, `grid doctor` and the peer's log must name
them.
"""

from __future__ import annotations

import sys
from functools import partial

import pytest

from tests.e2e.grids import Grid, Peer, until
from tests.program import PROGRAM

pytestmark = pytest.mark.slow


def pretend(peer: Peer, version: str) -> Peer:
    """Have the peer's next start run with this version."""
    lines = (
        "import sys, grid",
        f"grid.__version__ = {version!r}",
        "from cli.main import main",
        f"sys.exit(main(sys.argv[{1 + len(PROGRAM)}:]))",
    )
    peer.wrapper = [sys.executable, "-P", "-c", "\n".join(lines)]
    return peer


def notes(peer: Peer) -> list[str]:
    """Run `grid doctor`, check that it succeeds, and return its notes about updates."""
    return [
        check["text"]
        for check in peer("doctor", "--json").json["checks"]
        if check["name"] == "update"
    ]


def is_incompatible(peer: Peer, name: str) -> bool:
    return (name, "incompatible") in [(row["name"], row["state"]) for row in peer.status()["peers"]]


@pytest.mark.clocks("failures")
def test_an_incompatible_machine_is_named_and_rejoins_once_it_is_upgraded(grid: Grid):
    desk = grid.home("desk").start()
    lap = grid.home("lap").start(desk.invite)
    lap.stop()
    pretend(lap, "0.13.0").start()
    until(lambda: "type: grid add lap" in desk.log.read_text(), "the newer machine logs it")
    until(lambda: "desk runs an incompatible" in lap.log.read_text(), "the older machine logs it")
    until(partial(is_incompatible, desk, "lap"), "it is listed as incompatible")
    until(lambda: "grid add lap" in desk("status").err, "the status says what to type")
    (text,) = until(lambda: notes(desk), "the doctor says so")
    assert text.startswith("lap should be updated: it runs peergrid 0.13.0, and desk runs ")
    assert [update["can_talk"] for update in desk.status()["updates"]] == [False]
    lap.wrapper = []
    assert "grid set --restart" in lap("status").err
    lap.stop()
    lap.start()
    until(
        lambda: [row["state"] for row in desk.status()["peers"]] == ["alive", "alive"],
        "they talk again",
    )
    assert desk.status()["updates"] == []
