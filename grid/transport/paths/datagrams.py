"""Carries the DHT's datagrams over control connections (see `dht.kademlia.tunnel`).

The DHT uses UDP, which a NAT or a firewall may block even though the peers have a TCP connection (a
link). A datagram goes over the link to its target if there is one. Otherwise a directly connected
member that has such a link forwards it.

No relayed connection (a circuit) is opened for a datagram. The DHT pings every member now and then,
so each pair of machines in a grid would otherwise be connected all the time.

Datagrams are dropped instead of queued when a link is congested, just as a router would drop them.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import trio

from dht.core.identity import PeerId
from dht.core.rates import Buckets
from dht.kademlia.tunnel import Tunnelled
from grid.protocol import codec
from grid.transport.frames import PATH_NOTE, Frame
from grid.transport.link import Link
from grid.transport.paths.messages import Datagram, RelayedDatagram
from grid.transport.paths.routes import Routes

FORWARDED: Final = (200.0, 1_000)
"""The number of datagrams that a relay forwards for one member, as (per second, burst size)."""
QUEUED_FRAMES_MAX: Final = 512
"""A link with this many frames in its queue takes no datagram. Datagrams thus can't fill the queue,
and crowd out this peer's other messages.
"""


class Datagrams:
    """Sends, forwards and receives tunnelled datagrams."""

    def __init__(self, me: PeerId, routes: Routes, relays: Callable[[], bool]) -> None:
        """`relays` returns whether this peer forwards traffic for others."""
        self.receive: Callable[[bytes, Tunnelled], bytes | None] = lambda data, origin: None
        """The DHT's handler. It returns the datagram to send back, if any.

        The peer assigns it once it has the DHT, which is built on the mesh.
        """
        self._me = me
        self._routes = routes
        self._is_relay = relays
        self._forwarded = Buckets(*FORWARDED)

    def carriers(self, peer: PeerId) -> list[PeerId]:
        """Return the members whose links can carry a datagram to `peer`, best first."""
        direct = [peer] if peer in self._routes.links else []
        return direct + self._routes.relays_to(peer)

    def send(self, peer: PeerId, data: bytes, attempt: int) -> None:
        """Send a datagram to `peer`, if there is a route. Attempts take the routes in turn."""
        if carriers := self.carriers(peer):
            _post(self._routes.links[carriers[attempt % len(carriers)]], Datagram(peer, data))

    def hear(self, link: Link, note: Datagram | RelayedDatagram) -> None:
        """Handle a datagram that has arrived on `link`."""
        carrier = link.channel.peer
        _note_use(link)
        if isinstance(note, Datagram) and note.target != self._me:
            onward = self._routes.neighbour(PeerId(note.target))
            if onward and self._is_relay() and self._forwarded.allows(carrier, trio.current_time()):
                _post(onward, RelayedDatagram(carrier, note.data))
            return
        sender = carrier if isinstance(note, Datagram) else PeerId(note.origin)
        address = self._routes.address_of(sender)
        if address and (answer := self.receive(note.data, Tunnelled(sender, address, carrier))):
            _post(link, Datagram(sender, answer))


def _post(link: Link, note: Datagram | RelayedDatagram) -> None:
    if len(link.outbox) < QUEUED_FRAMES_MAX:
        _note_use(link)
        link.outbox.offer(Frame(PATH_NOTE, 0, codec.encode(note)))


def _note_use(link: Link) -> None:
    """Keep a link from being closed as idle, unless it has come about through a relay.

    That relay can carry the datagrams as well. The DHT's pings never end, so they would otherwise
    keep every circuit open for good.
    """
    if link.channel.path.repeatable:
        link.last_used = trio.current_time()
