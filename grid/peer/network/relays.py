"""Chooses this peer's relays: the members through which others reach it when they can't dial it.

A peer can't know who will fail to dial it, so it keeps connections to relays in two cases:

- It can dial a member outside its own subnets, which is called a *far* member. There may be a NAT
  in between, and a far member that accepts connections is likely to accept those of others too.
- No member has dialled it. It may have a firewall, and then a member on its own LAN helps too.

A relay that is lost is dialled again until another one has taken its place. That also reconnects a
grid in which only this peer can dial. This module also watches the machine's own addresses, so that
a laptop that changes its network reconnects without waiting for timeouts.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from typing import TYPE_CHECKING, Final

import trio

from dht.core.identity import PeerId
from dht.ticks import next_tick
from grid.transport.channel import Way
from grid.transport.errors import TransportError

if TYPE_CHECKING:
    from dht.network import Network
    from dht.node import Contact, Node
    from grid.peer.wiring import Wiring
    from grid.transport.mesh import Mesh

RELAYS: Final = 2
"""The number of relays. With two, the loss of one needs no search for another."""
CHECK_S: Final = 1.0
PROBES_MAX: Final = 8
"""The number of far members whose test for whether they can be dialled starts in one check. Most
tests end in a timeout, so a check doesn't wait for those of the one before.
"""
PROBE_AGAIN_S: Final = 300.0


class Relays:
    """The relays of one peer."""

    def __init__(self, network: Network, mesh: Mesh, node: Node) -> None:
        self.chosen: list[PeerId] = []
        """The current relays, best first. The mesh keeps them connected."""
        self._network = network
        self._mesh = mesh
        self._node = node
        self._hosts = network.own_hosts()
        self._probed_s: dict[PeerId, float] = {}
        """The time of the last test of each contact of the DHT."""
        self._far_relays = 0
        """The number of far members that this peer has dialled, and that offer to relay."""

    def declare(self, wiring: Wiring) -> None:
        """Choose the relays in the background."""
        wiring.task(self.run)

    async def run(self) -> None:
        """Keep the relays chosen and connected, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._keep_probing)
            while True:
                await next_tick(CHECK_S)
                self._notice_new_network()
                self._choose()

    def _notice_new_network(self) -> None:
        old_hosts = self._hosts
        self._hosts = self._network.own_hosts()
        if old_hosts != self._hosts:
            self._probed_s.clear()
            self._mesh.network_changed([host for host in old_hosts if host not in self._hosts])

    def _choose(self) -> None:
        """Choose up to `RELAYS` of the members that this peer has dialled and that offer to relay.

        Far members come first, and ties favour the current relays. Members in this machine's own
        subnets qualify only while it has no incoming connection. Disconnected relays fill any
        remaining places, so that the mesh keeps dialling them.
        """
        channels = {peer: link.channel for peer, link in self._mesh.paths.routes.links.items()}
        has_incoming = any(channel.path.way is Way.ACCEPTED for channel in channels.values())
        is_near = {
            peer: self._network.is_near(channel.path.address[0])
            for peer, channel in channels.items()
            if channel.path.way is Way.DIALLED and channel.hello.relays
        }
        self._far_relays = sum(not near for near in is_near.values())
        usable = sorted(
            (peer for peer, near in is_near.items() if not (near and has_incoming)),
            key=lambda peer: (is_near[peer], peer not in self.chosen, peer),
        )
        lost = [peer for peer in self.chosen if peer not in channels]
        self.chosen = [*usable, *lost][:RELAYS]
        self._mesh.keep_relays(self.chosen)

    async def _keep_probing(self) -> None:
        """Look for far members that can be dialled, while too few of them are connected.

        In a lab of twenty workstations and one cloud VM, a workstation has no other reason to
        connect to the VM. All peers try the lowest ids first, and so tend to share their relays.
        """
        async with trio.open_nursery() as nursery:
            while True:
                await next_tick(CHECK_S)
                if self._far_relays < RELAYS:
                    for contact in islice(self._next_to_test(), PROBES_MAX):
                        nursery.start_soon(self._probe, contact)

    def _next_to_test(self) -> Iterator[Contact]:
        """Yield the far contacts that are due for a test, and note each as tested. Those that
        answer by UDP come first, because they are much more likely to accept a connection.
        """
        now_s = trio.current_time()
        self._probed_s = {
            peer: at_s for peer, at_s in self._probed_s.items() if now_s < at_s + PROBE_AGAIN_S
        }
        for contact in sorted(self._node.contacts(), key=lambda c: self._node.is_tunnelled(c.id)):
            if contact.id not in self._probed_s and self._mesh.path(contact.id) is None:
                self._probed_s[contact.id] = now_s
                if not self._network.is_near(contact.address[0]):
                    yield contact

    async def _probe(self, contact: Contact) -> None:
        hello = await self._mesh.knock(contact.address)
        if hello is not None and hello.relays:
            with suppress(TransportError):
                await self._mesh.connect(hello.id)
