"""Tests the notices that users get when machines become unreachable and jobs change leader."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

import pytest
import trio
from trio.testing import MockClock

from dht.core.identity import PeerId
from grid.ipc.answers.jobs import Description
from grid.peer.members import presence
from grid.peer.members.names import Names
from grid.peer.members.presence import LOOK_S, Presence
from grid.protocol.job import CANCELLED, RUNNING

ME, LAP, OLD, NEW = (PeerId(letter * 20) for letter in (b"d", b"l", b"o", b"n"))


class World:
    """The peer's view of the grid: the machines that answer, and the leader of the only job."""

    def __init__(self) -> None:
        self.told: list[str] = []
        self.jobs = [b"job"]
        self.answer = {LAP, OLD}
        self.left: set[PeerId] = set()
        self.leader, self.state, self.live = LAP, RUNNING, True
        jobs = SimpleNamespace(
            me=ME,
            announcements=self.entries,
            counted=lambda job: (81, 500),
            describe=lambda job: Description(),
        )
        node = SimpleNamespace(
            contacts=lambda: [SimpleNamespace(id=peer) for peer in self.answer],
            has_left=lambda peer: peer in self.left,
        )
        mesh = self.mesh = SimpleNamespace(
            connected=lambda: list(self.answer), duplicates=SimpleNamespace(found={})
        )
        self.presence = Presence(
            Names(ME, "desk", dict),
            cast(Any, node),
            cast(Any, mesh),
            cast(Any, jobs),
            lambda text, is_loss: self.told.append(text),
        )
        self.presence.met(LAP, "lap")
        self.presence.met(OLD, "old")

    def entries(self) -> list[Any]:
        announcement = SimpleNamespace(state=self.state)
        return [
            (
                job,
                SimpleNamespace(
                    spec=SimpleNamespace(name="pi.py", arguments="--digits 9"),
                    leader=self.leader,
                    live=self.live,
                    announcement=announcement,
                ),
            )
            for job in self.jobs
        ]

    async def look(self) -> list[str]:
        """Check the grid again, and return the new notices."""
        self.told.clear()
        await trio.sleep(LOOK_S)
        return list(self.told)


@pytest.fixture
async def world(nursery: trio.Nursery, autojump_clock: MockClock) -> World:
    world = World()
    nursery.start_soon(world.presence.run)
    await trio.sleep(LOOK_S / 2)
    assert world.told == []  # what was so before this peer was started is no news
    return world


async def test_leader_that_vanishes_is_told_with_who_continues(
    autojump_clock: MockClock, world: World
) -> None:
    world.answer, world.leader = {OLD}, ME
    assert await world.look() == ["lap is gone; this machine now leads pi.py (81/500)"]
    assert list(world.presence.gone()) == [LAP]
    assert await world.look() == []
    world.answer = {OLD, LAP}
    assert await world.look() == ["lap is back"]
    assert world.presence.gone() == {}
    assert [each.is_loss for each in world.presence.news] == [True, False]


async def test_job_that_moves_while_its_machine_stays(
    autojump_clock: MockClock, world: World
) -> None:
    world.leader = OLD
    assert await world.look() == ["old now leads pi.py (81/500)"]


async def test_job_of_a_sweep_is_told_of_with_its_arguments(
    autojump_clock: MockClock, world: World
) -> None:
    world.jobs = [b"job", b"other"]
    world.live, world.state = False, "failed"
    assert await world.look() == ["pi.py --digits 9 failed (81/500)"] * 2


async def test_machines_that_vanish_alone_or_all_at_once(
    autojump_clock: MockClock, world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    world.answer = {LAP}
    assert await world.look() == ["old is gone"]
    world.answer = set()
    assert await world.look() == ["lost contact with lap"]
    assert [each.is_loss for each in world.presence.news] == [True, False]
    monkeypatch.setattr(presence, "GONE_SHOWN_S", LOOK_S)
    await world.look()
    assert world.presence.gone() == {}


async def test_machines_that_leave_are_not_told_of_as_lost(
    autojump_clock: MockClock, world: World
) -> None:
    world.answer, world.leader, world.left = {OLD}, ME, {LAP}
    assert await world.look() == ["lap has left; this machine now leads pi.py (81/500)"]
    world.answer, world.left = set(), {LAP, OLD}
    assert await world.look() == ["old has left"]


async def test_machine_that_came_and_left_between_two_looks_is_told_of(
    autojump_clock: MockClock, world: World
) -> None:
    world.left = {NEW}
    world.presence.met(NEW, "new")
    assert await world.look() == ["new has left"]


async def test_end_of_a_job(autojump_clock: MockClock, world: World) -> None:
    world.state, world.live = CANCELLED, False
    assert await world.look() == ["pi.py was cancelled (81/500)"]


async def test_copy_of_a_machine_is_told_of_once(autojump_clock: MockClock, world: World) -> None:
    told = []
    for _ in range(2):
        world.mesh.duplicates.found[LAP] = "10.0.0.9:4743"
        told += await world.look()
        assert world.presence.copies() == {LAP: "10.0.0.9:4743"}
    assert len(told) == 1
    assert "a copy of lap at 10.0.0.9:4743" in told[0]
