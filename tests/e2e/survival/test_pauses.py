"""Tests peers that are alive but unreachable: paused and resumed, or cut off in one direction.

Only one leader's decisions may count, and the job must have a single outcome.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.e2e.cables import Cables
from tests.e2e.gates import GATE, Gate
from tests.e2e.grids import Grid, Peer, until
from tests.e2e.survival.jobs import (
    PART,
    Watched,
    ask,
    become_idle,
    grow,
    printed,
    same,
    see_each_other,
    steady,
    submit,
)

pytestmark = [pytest.mark.slow, pytest.mark.clocks("failures")]

COUNT = 3 * PART


def go_on_without(job: Watched) -> Peer:
    """Wait until another peer leads the job and work continues. Return the new leader."""
    successor = job.leader()
    job.goes_on()
    return successor


def agree(
    job: Watched,
    peer: Peer,
) -> None:
    """Check that the returning peer has the others' outcome, and showed no other output."""
    shown = job.ends(printed(COUNT), COUNT)
    until(lambda: same(peer, shown), "the one that was away has the same outcome")
    assert job.stdout(peer) == printed(COUNT)


def test_leader_stops_and_wakes(grid: Grid) -> None:
    """A paused peer led two jobs. When it resumes, one has ended and the other has a new leader."""
    peers = grow(grid, 3)
    long, short = (submit(peers[0], peers, steady(COUNT)) for _ in range(2))
    for job in (long, short):
        job.goes_on()
    become_idle(peers)
    short.lose()
    with long.frozen(peers[0]):
        short.mute.append(peers[0])
        long.leader()
        epoch = long.shown()["epoch"]
        short.gate.open()
        until(lambda: short.over, "the short job is over")
        assert not long.over
    short.mute.clear()
    until(
        lambda: peers[0].show(long.id)["epoch"] >= epoch,
        "the old leader learns of the election",
    )
    # If a stall has caused a further election, even the old leader may have won it.
    assert long.leader() is not peers[0] or peers[0].show(long.id)["epoch"] > epoch
    for job in (long, short):
        agree(job, peers[0])
        job.spares_finished_work()


def alive(peer: Peer) -> set[str]:
    """Return the machines that this peer lists as alive."""
    return {
        row["id"]
        for row in (ask(peer, "status") or {"peers": []})["peers"]
        if row["state"] == "alive"
    }


@pytest.mark.parametrize("direction", ["its words are lost", "it hears nobody"])
@pytest.mark.parametrize("role", ["leader", "follower"])
def test_cut_in_one_direction(cables: Cables, tmp_path: Path, role: str, direction: str) -> None:
    with Grid(tmp_path) as grid:
        peers = [cables.plug(grid.home(), 0)]
        peers += [cables.plug(grid.home(), i, peers[0].invite) for i in (1, 2)]
        see_each_other(peers)
        job = submit(peers[0], peers, steady(COUNT))
        job.goes_on()
        victim = 0 if role == "leader" else 2
        others = [i for i in range(3) if i != victim]
        pairs = [(victim, i) if direction == "its words are lost" else (i, victim) for i in others]
        for source, target in pairs:
            cables.cut(source, target)
        job.mute.append(peers[victim])
        until(lambda: peers[victim].id not in alive(peers[1]), "the cut is noticed")
        successor = go_on_without(job)
        assert not job.over
        assert (successor is peers[0]) == (role == "follower")
        for source, target in pairs:
            cables.reconnect(source, target)
        job.mute.clear()
        agree(job, peers[victim])


WHO = (
    GATE
    + """
import grid
print("begun", flush=True)
gate()
print("led by", grid.context().peer)
"""
)


def test_both_sides_of_a_cut_finish(cables: Cables, tmp_path: Path) -> None:
    """The split outlasts the job's wait, so both sides show output. Afterwards, the majority's
    outcome counts on every peer.
    """
    with Grid(tmp_path) as grid:
        peers = [cables.plug(grid.home(), 0)]
        peers += [cables.plug(grid.home(), i, peers[0].invite) for i in (1, 2)]
        see_each_other(peers)
        gate = Gate(tmp_path / "gate")
        job = peers[0].detached(WHO, *gate.options, "--alone-after", "1s")
        until(
            lambda: all(ask(peer, "show", job=job) and peer("logs", job).out for peer in peers),
            "all have its first line",
        )
        pairs = [(0, 1), (1, 0), (0, 2), (2, 0)]
        for source, target in pairs:
            cables.cut(source, target)
        gate.open()
        for peer in peers:
            until(
                lambda peer=peer: (ask(peer, "show", job=job) or {}).get("state") == "finished",
                "it is over there",
            )  # type: ignore[misc]
        apart = [peer("result", job).out for peer in peers]
        assert apart[0] != apart[1] == apart[2]
        for source, target in pairs:
            cables.reconnect(source, target)
        for peer in peers:
            until(
                lambda peer=peer: peer("result", job).out == apart[1],
                "it shows the outcome that counts",
            )  # type: ignore[misc]
            until(
                lambda peer=peer: ask(peer, "show", job=job).get("conflicts"),
                "it shows the other as a conflict",
            )  # type: ignore[misc]
