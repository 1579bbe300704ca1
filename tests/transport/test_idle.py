"""Tests that unneeded connections are closed only after a long silence, and that both ends of a
connection know whether they are neighbours.
"""

from __future__ import annotations

import pytest
import trio
import trio.testing

from dht.core.identity import PeerId
from grid.transport.dialling import AddressBook
from grid.transport.limits import IDLE_S, KEEPALIVE_S
from tests.transport.support import Grid, World
from tests.transport.test_mesh import hang, peers

Clock = trio.testing.MockClock


@pytest.mark.slow
async def test_request_under_way_holds_its_connection(
    autojump_clock: Clock, memory_world: World, grid: Grid
) -> None:
    async with peers(memory_world, grid, 2) as (one, two), trio.open_nursery() as nursery:
        two.handler.answer = hang
        nursery.start_soon(one.mesh.request, two.id, b"slow", 10 * IDLE_S)
        await trio.sleep(2 * IDLE_S)
        assert one.mesh.connected() == [two.id]
        nursery.cancel_scope.cancel()


@pytest.mark.slow
async def test_closed_one_is_dialled_again_when_needed(
    autojump_clock: Clock, memory_world: World, grid: Grid
) -> None:
    async with peers(memory_world, grid, 2) as (one, two):
        await one.mesh.send(two.id, b"first")
        await trio.sleep(2 * IDLE_S)
        assert one.mesh.connected() == two.mesh.connected() == []
        assert await two.mesh.request(one.id, b"second", 5) == b"second"
        await one.mesh.send(two.id, b"third")
        await two.handler.until(lambda: two.handler.messages() == [b"first", b"third"])


async def test_what_is_said_while_a_connection_ends_arrives_over_the_next(
    autojump_clock: Clock, memory_world: World, grid: Grid
) -> None:
    async with peers(memory_world, grid, 2) as (one, two):
        await one.mesh.connect(two.id)
        await trio.sleep(1)
        link = one.mesh._remotes[two.id].link
        assert link is not None
        link.finish("idle")
        assert not one.mesh.post(two.id, b"posted")
        await one.mesh.send(two.id, b"sent")
        assert await one.mesh.request(two.id, b"asked", 10) == b"asked"
        await two.handler.until(lambda: two.handler.messages() == [b"sent"])


async def test_neighbours_are_known_at_both_ends(
    autojump_clock: Clock, memory_world: World, grid: Grid
) -> None:
    async with peers(memory_world, grid, 3) as (one, two, three):
        one.mesh.keep(two.id)
        await three.mesh.connect(one.id)
        await two.handler.until(two.handler.got("up", 1))
        await trio.sleep(0.1)
        assert one.mesh.neighbours() == [two.id]
        assert two.mesh.neighbours() == [one.id]
        assert three.mesh.neighbours() == []
        three.mesh.keep(one.id)
        await trio.sleep(0.1)
        assert set(one.mesh.neighbours()) == {two.id, three.id}
        one.mesh.unkeep(two.id)
        await trio.sleep(2 * KEEPALIVE_S)
        assert one.mesh.neighbours() == [three.id]
        assert two.mesh.neighbours() == []


def test_addresses_of_those_connected_are_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("grid.transport.dialling.ADDRESSES_KNOWN_MAX", 2)
    names = [PeerId(bytes([n]) * 20) for n in range(6)]
    held = {names[0], names[1], names[2]}
    book = AddressBook(held.__contains__)
    for name in names:
        book.learn(name, [("host", 1)])
    assert [name for name in names if book.get(name)] == [*names[:3], *names[4:]]
    held.discard(names[0])
    book.tidy()
    assert [name for name in names if book.get(name)] == [*names[1:3], *names[4:]]
