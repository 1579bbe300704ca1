"""Lets the DHT send its datagrams over the mesh, this peer's TCP connections to other peers.

The DHT normally uses UDP, which a firewall or a NAT may block. It then falls back on this tunnel
(see `dht.kademlia.tunnel`). A *route* to a peer is a connection to it, or to a member that forwards
datagrams to it. If the DHT needs a peer to which there is no route, the tunnel waits briefly for
one to appear, and then dials the peer.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

import trio

from dht.address import Address
from dht.core.identity import PeerId
from dht.kademlia.tunnel import Tunnel
from grid.transport.errors import PeerUnreachable
from grid.transport.mesh import Mesh

ROUTE_S: Final = 2.0
"""The time to wait for a route to a peer that doesn't answer by UDP, before dialling that peer.

A machine that starts behind a NAT hears of all members by UDP a moment before it is connected to
its relays. If it dialled them at once, each pair of machines would end up with a relayed connection
of its own.
"""
WAITING_MAX: Final = 256
"""The maximum number of peers that wait for a route. Others get their turn when they fail again."""


class MeshTunnel(Tunnel):
    """The DHT's tunnel through `mesh`."""

    def __init__(self, mesh: Mesh) -> None:
        self._mesh = mesh
        self._waiting: set[PeerId] = set()

    def reaches(self, peer: PeerId) -> bool:
        return bool(self._mesh.paths.datagrams.carriers(peer))

    def send(self, peer: PeerId, datagram: bytes, attempt: int) -> None:
        self._mesh.paths.datagrams.send(peer, datagram, attempt)

    def open(self, peer: PeerId, address: Address) -> None:
        if peer not in self._waiting and len(self._waiting) < WAITING_MAX:
            with suppress(PeerUnreachable):  # The mesh has stopped.
                self._mesh.running.start_soon(self._dial_unless_routed, peer, address)
                self._waiting.add(peer)

    async def _dial_unless_routed(self, peer: PeerId, address: Address) -> None:
        await trio.sleep(ROUTE_S)
        self._waiting.remove(peer)
        if not self.reaches(peer):
            self._mesh.connect_soon(peer, [address])

    async def greet(self, address: Address) -> bytes | None:
        hello = await self._mesh.greet(address)
        return hello.public if hello is not None else None
