"""Tests which of a peer's several addresses the DHT keeps for it."""

from __future__ import annotations

from typing import Any, cast
from unittest.mock import AsyncMock

import trio
from trio.testing import MockClock

from dht.core.identity import PeerId
from dht.kademlia.contact import Contact
from dht.kademlia.tunnel import Tunnel, Tunnelled
from dht.node import Node
from tests.dht.world import memory_grid


class Pipe(Tunnel):
    """A tunnel between two nodes."""

    def __init__(self, near: Node, far: Node) -> None:
        self._near, self._far = near, far

    def send(self, peer: PeerId, datagram: bytes, attempt: int) -> None:
        if answer := self._far.receive_tunnelled(datagram, _origin(self._near)):
            self._near.receive_tunnelled(answer, _origin(self._far))


def _origin(node: Node) -> Tunnelled:
    return Tunnelled(node.membership.identity.id, node.address, node.membership.identity.id)


async def test_an_answer_through_the_tunnel_proves_no_advertised_address(
    autojump_clock: MockClock,
) -> None:
    async with trio.open_nursery() as nursery:
        grid = memory_grid(nursery)
        first = await grid.start(0)
        second = await grid.start(1, node=grid.make(1, advertise=("nowhere", 9)))
        first._protocol.rpc.tunnel = Pipe(first, second)
        await trio.sleep(20)
        assert [contact.address for contact in first.contacts()] == [second.address]
        nursery.cancel_scope.cancel()


async def test_a_second_address_of_a_contact_does_not_replace_the_first(
    autojump_clock: MockClock,
) -> None:
    async with trio.open_nursery() as nursery:
        grid = memory_grid(nursery)
        first = await grid.start(0)
        second = await grid.start(1, [first.address, ("alias", first.address[1])])
        await second.ready.wait()
        # From now on, the same peer answers at the second address too.
        assert grid.memory is not None
        grid.memory._residents["alias"] = grid.memory._residents[first.address[0]]
        probe = AsyncMock(side_effect=lambda at: Contact(first.membership.identity.public, at))
        cast(Any, second._protocol.rpc).probe = probe
        for _ in range(400):
            await trio.sleep(0.1)
            assert [contact.address for contact in second.contacts()] == [first.address]
        probe.assert_called()
        nursery.cancel_scope.cancel()
