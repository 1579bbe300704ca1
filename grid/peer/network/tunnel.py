"""Lets the DHT send its datagrams over the mesh, the daemon's TCP connections to other peers."""

from __future__ import annotations

from dht.address import Address
from dht.core.identity import PeerId
from dht.kademlia.tunnel import Tunnel
from grid.transport.mesh import Mesh


class MeshTunnel(Tunnel):
    """The DHT's tunnel through `mesh`."""

    def __init__(self, mesh: Mesh) -> None:
        self._mesh = mesh

    def send(self, peer: PeerId, datagram: bytes, attempt: int) -> None:
        self._mesh.paths.datagrams.send(peer, datagram, attempt)

    def open(self, peer: PeerId, address: Address) -> None:
        self._mesh.connect_soon(peer, [address])

    async def greet(self, address: Address) -> bytes | None:
        hello = await self._mesh.greet(address)
        return hello.public if hello is not None else None
