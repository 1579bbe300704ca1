"""The tunnel, which carries the DHT's datagrams over TCP connections where UDP doesn't get through.

A firewall may block UDP, and two machines behind different NATs can't send each other datagrams at
all. This peer's transport can still reach such peers, by their ids. It implements `Tunnel`, and
passes the datagrams that it receives to `dht.node.Node.receive_tunnelled`.

A tunnelled datagram has the same format and signature as any other, and may be lost like any other.
The DHT needs no setting to choose between the two ways. It always tries UDP, and adds the tunnel
when a request times out or the peer's last answer came through the tunnel.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from dht.address import Address
from dht.core.identity import PeerId

TUNNEL: Final[Address] = ("tunnel", 0)
"""The address that stands for the tunnel. No UDP datagram can be answered at port 0."""


class Tunnelled(NamedTuple):
    """The origin of a datagram that came through the tunnel."""

    sender: PeerId
    address: Address
    """The transport's best guess of the address at which the sender listens."""
    carrier: PeerId
    """The member on whose connection the datagram arrived: the sender itself, or a relay."""


class Tunnel:
    """The interface of the tunnel. This base class reaches nobody."""

    def reaches(self, peer: PeerId) -> bool:
        """Return whether there is a route to `peer`."""
        return False

    def send(self, peer: PeerId, datagram: bytes, attempt: int) -> None:
        """Send a datagram if there is a route to `peer`. Attempts take different routes in turn."""

    def open(self, peer: PeerId, address: Address) -> None:
        """Start to look for a route to a peer that has not answered at `address`."""

    async def greet(self, address: Address) -> bytes | None:
        """Connect to the member at `address`. Return its public key, or None on failure."""
        return None
