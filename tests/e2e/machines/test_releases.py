"""Tests how a grid reports machines that run a different release.

Real peers pretend to run other releases. `grid status`, `grid explain`, `grid doctor` and the
peer's log must name them.
"""

from __future__ import annotations

import sys
from functools import partial

import pytest

from tests.e2e.grids import Grid, Peer, until
from tests.program import PROGRAM

pytestmark = pytest.mark.slow


def pretend(peer: Peer, version: str, features: tuple[str, ...] = (), protocol: int = 2) -> Peer:
    """Have the peer's next start run with this version, these features and this protocol."""
    lines = (
        "import sys, grid",
        "from grid.protocol import features",
        "from grid.transport import limits",
        f"grid.__version__, features.SUPPORTED, limits.PROTOCOL_VERSION = {version!r}, {features!r}, {protocol}",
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


def test_an_older_machine_is_named_on_both_machines(grid: Grid):
    desk = grid.home("desk").start()
    job = desk.detached("print(1)")
    lap = pretend(grid.home("lap"), "0.1.0").start(desk.invite, slots=1)
    until(
        lambda: (
            all(row["features"] is not None for row in lap.status()["peers"])
            and lap.status()["updates"]
        ),
        "they connect",
    )
    until(lambda: desk.status()["updates"], "the newer machine knows")
    (text,) = until(lambda: notes(desk), "its doctor says so")
    assert text.startswith("lap should be updated: it runs peergrid 0.1.0, and new jobs run only")
    for words in (["doctor"], ["status", job], ["submit", desk.script("print(1)")]):
        done = desk(*words)
        assert ": grid add lap" in " ".join(f"{done.out} {done.err}".split())
    assert text in desk("explain", job).out
    assert [each["id"] for each in desk("explain", "--json", job).json["updates"]] == [lap.id]
    # `grid status` leaves out a machine that is slow to answer.
    until(lambda: "grid add lap" in desk("status").err, "the newer machine's status names it")
    updates = until(lambda: lap.status()["updates"], "its own status names it")
    assert [each["name"] for each in updates] == ["lap"]
    own = until(lambda: notes(lap), "its own doctor says so")
    assert any(text.startswith("lap (this machine) should be updated") for text in own)


@pytest.mark.clocks("failures")
def test_machines_that_cannot_talk_name_each_other_until_they_can(grid: Grid):
    desk = grid.home("desk").start()
    lap = grid.home("lap").start(desk.invite)
    lap.stop()
    pretend(lap, "9.0.0", protocol=3).start()
    until(lambda: "lap runs a newer peergrid" in desk.log.read_text(), "the older machine logs it")
    until(lambda: "desk runs an older peergrid" in lap.log.read_text(), "the newer machine logs it")
    for peer, other in ((desk, "lap"), (lap, "desk")):
        until(partial(is_incompatible, peer, other), f"{other} is listed as incompatible")
        updates = peer.status()["updates"]
        assert [(each["name"], each["can_talk"]) for each in updates] == [("desk", False)]
    assert "too old to talk to lap" in notes(desk)[0]
    lap.stop()
    lap.wrapper = []
    lap.start()
    until(
        lambda: [row["state"] for row in desk.status()["peers"]] == ["alive", "alive"],
        "they talk again",
    )
    assert desk.status()["updates"] == []
