"""Publishes where this peer can be reached, and finds out where others can.

In a small grid, a peer knows a relay to everyone from its neighbours (see
`grid.transport.paths.routes`). In a large one, it may not be connected to any relay of the peer
that it wants. Each peer therefore publishes its addresses and its relays as a signed record of the
DHT, under its own id. A dial that finds no route looks up that record and connects to the relays,
which then report the missing route.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Annotated, Final, TypeAlias

import msgspec
import trio

from dht.address import Address, parse_address
from dht.core.identity import ID_BYTES, PeerId, peer_id
from dht.core.records import VALUE_BYTES_MAX, RecordError
from dht.discovery import Discovery
from dht.kademlia.protocol import is_loopback
from dht.ticks import next_tick
from grid.protocol import codec
from grid.transport.dialling import ADDRESSES_OFFERED_MAX
from grid.transport.errors import TransportError
from grid.transport.paths.messages import Endpoint, is_endpoint

if TYPE_CHECKING:
    from dht.node import Node
    from grid.peer.members.profile import Profile
    from grid.peer.network.relays import Relays
    from grid.peer.wiring import Wiring
    from grid.transport.mesh import Mesh

KIND: Final = "location"
CHECK_S: Final = 2.0
LIFETIME_S: Final = 7_200.0
"""The lifetime of a record. An unchanged record is published again after half of this time."""
RELAYS_MAX: Final = 4
ROUTE_S: Final = 1.0
"""The time that a newly connected relay gets to report its neighbours."""
log = logging.getLogger(__name__)

_Endpoints: TypeAlias = Annotated[
    tuple[Endpoint, ...], msgspec.Meta(max_length=ADDRESSES_OFFERED_MAX)
]


class Location(codec.Struct, frozen=True):
    """A peer's addresses, and the id and the address of each of its relays."""

    addresses: _Endpoints
    relays: Annotated[
        tuple[tuple[codec.Bytes20, Endpoint], ...], msgspec.Meta(max_length=RELAYS_MAX)
    ]

    def checked(self) -> Location:
        """Return this location without the addresses that fail `is_endpoint`."""
        return Location(
            tuple(filter(is_endpoint, self.addresses)),
            tuple((relay, address) for relay, address in self.relays if is_endpoint(address)),
        )


@dataclass
class Whereabouts:
    """Lets other members find this peer: through the DHT, and by multicast on the local network."""

    node: Node
    mesh: Mesh
    relays: Relays
    profile: Profile

    def declare(self, wiring: Wiring) -> None:
        """Publish this peer's addresses in the background."""
        wiring.task(partial(publish, self.node, self.mesh, self.relays))
        grid = self.profile.membership.grid
        address = self.profile.listening
        if self.profile.options.discovery and not is_loopback(address[0]):
            wiring.task(Discovery(grid, address, self.node, self.mesh.look_for_duplicate).run)


async def publish(node: Node, mesh: Mesh, relays: Relays) -> None:
    """Keep this peer's record up to date, until cancelled.

    A peer that has one address and no relay needs none: the DHT's contact says it all.
    """
    published_value = b""
    renew_at_s = 0.0
    while True:
        await next_tick(CHECK_S)
        offered = map(parse_address, mesh.credentials.describe().addresses)
        location = Location(
            tuple(address for address in offered if address)[:ADDRESSES_OFFERED_MAX],
            tuple((peer, path.address) for peer in relays.chosen if (path := mesh.path(peer))),
        ).checked()
        value = codec.encode(location)
        # A record that was published once must be kept current, even if it would not be needed now.
        is_needed = published_value or location.relays or len(location.addresses) > 1
        is_due = value != published_value or trio.current_time() > renew_at_s
        if is_needed and is_due and len(value) <= VALUE_BYTES_MAX and node.contacts():
            published_value = value
            renew_at_s = trio.current_time() + LIFETIME_S / 2
            try:
                await node.publish(KIND, mesh.id, value, LIFETIME_S)
            except RecordError as error:
                log.debug("this peer's addresses can't be published: %s", error)


async def locate(node: Node, mesh: Mesh, peer: PeerId) -> list[Address]:
    """Look `peer` up in the DHT, and connect to its relays.

    What is found goes into the mesh's address book at once, where the running dial sees it. The
    returned list is therefore empty.
    """

    async def find_contact() -> None:
        if (contact := await node.locate(peer)) is not None:
            mesh.learn(peer, [contact.address])

    async def meet_relay(relay: PeerId, address: Address) -> None:
        with suppress(TransportError):
            await mesh.connect(relay, [address])
            with trio.move_on_after(ROUTE_S):
                await mesh.paths.routes.heard_from(relay)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(find_contact)
        location = await _look_up(node, peer)
        mesh.learn(peer, location.addresses)
        for relay, address in location.relays:
            if relay not in (peer, mesh.id) and mesh.path(PeerId(relay)) is None:
                nursery.start_soon(meet_relay, PeerId(relay), address)
    return []


async def _look_up(node: Node, peer: PeerId) -> Location:
    # The id may come from another member's message, so its length cannot be trusted.
    for record in await node.lookup(peer, KIND) if len(peer) == ID_BYTES else ():
        if peer_id(record.issuer) == peer:
            with suppress(codec.CodecError):
                return codec.decode(record.value, Location).checked()
    return Location((), ())
