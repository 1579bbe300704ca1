"""Knows which members can be reached through which neighbour.

A *neighbour* is a member with which this peer has a control connection that one of them has simply
dialled. Each peer tells its neighbours who its other neighbours are, and nothing is passed on any
further. A peer thus knows the grid up to two hops away, which is as far as a relay reaches.

A neighbour's list is a claim and not a proof. A false entry costs a failed attempt, because the
member at the far end must still prove its identity.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

import trio

from dht.address import Address
from dht.core.identity import PeerId, peer_id
from dht.core.rates import Buckets
from grid.protocol import codec
from grid.transport.dialling import likely_address
from grid.transport.frames import PATH_NOTE, Frame
from grid.transport.limits import LISTED_MAX
from grid.transport.link import Link
from grid.transport.paths.messages import Neighbours, is_endpoint

BATCH_S: Final = 0.1
"""Changes are collected for this long, so that a burst of connections causes a single message."""
REPORTED: Final = (2.0, 128)
"""The number of one neighbour's entries that this peer acts on at once, as (per second, burst
size). Each makes it contact an address of that neighbour's choice. Further entries still serve as
routes.
"""


class Member(NamedTuple):
    """A member's public key, and the address at which it probably listens."""

    key: bytes
    address: Address


class Routes:
    """This peer's control links to peers with the feature "paths", and their neighbours."""

    def __init__(self, found: Callable[[PeerId, Member], None]) -> None:
        """`found` is called for a member whenever a new route to it appears."""
        self.links: dict[PeerId, Link] = {}
        self._found = found
        self._reported = Buckets(*REPORTED)
        self._beyond: dict[PeerId, dict[PeerId, Member]] = {}
        """The neighbours of each neighbour."""
        self._announced: dict[PeerId, Member] = {}
        self._informed_links: dict[Link, None] = {}
        """The links whose other side knows `_announced`, and needs to hear only of changes."""
        self._changed = trio.Event()
        self._report_waiters = trio.lowlevel.ParkingLot()

    def add(self, link: Link) -> None:
        """Record a new control link, or one that has moved to another path."""
        peer = link.channel.peer
        self.links[peer] = link
        self._changed.set()
        if member := _member_at(link):
            self._found(peer, member)

    def remove(self, link: Link) -> None:
        """Forget a link that has ended, and the routes through it."""
        peer = link.channel.peer
        self._informed_links.pop(link, None)
        if self.links.get(peer) is link:
            del self.links[peer]
            self._beyond.pop(peer, None)
            self._changed.set()

    def neighbour(self, peer: PeerId) -> Link | None:
        """Return the link to `peer` if that peer is a neighbour."""
        link = self.links.get(peer)
        # A path is `repeatable` if one side simply dialled the other, without a relay or hole
        # punching.
        return link if link is not None and link.channel.path.repeatable else None

    def beyond(self) -> dict[PeerId, list[PeerId]]:
        """Return the members that neighbours are connected to, each with those neighbours."""
        neighbours_by_member: dict[PeerId, list[PeerId]] = {}
        for neighbour, members in self._beyond.items():
            for peer in members:
                neighbours_by_member.setdefault(peer, []).append(neighbour)
        return neighbours_by_member

    def relays_to(self, peer: PeerId) -> list[PeerId]:
        """Return the neighbours that offer to relay to `peer`.

        They are ordered by the distance of their ids from `peer`, which spreads the load.
        """
        relays = [
            neighbour
            for neighbour, members in self._beyond.items()
            if peer in members and (link := self.neighbour(neighbour)) and link.channel.hello.relays
        ]
        return sorted(relays, key=lambda relay: int.from_bytes(relay) ^ int.from_bytes(peer))

    def address_of(self, peer: PeerId) -> Address | None:
        """Return the best guess of the address at which `peer` listens, if there is a route."""
        link = self.links.get(peer)
        linked_member = _member_at(link) if link is not None else None
        # A direct link shows the peer's address. With a relayed link, a neighbour knows it better.
        if link is not None and linked_member is not None and link.channel.path.relay is None:
            return linked_member.address
        member = next(
            (members[peer] for members in self._beyond.values() if peer in members), linked_member
        )
        return member.address if member is not None else None

    def hear(self, link: Link, change: Neighbours) -> None:
        """Apply a neighbour's report of its own neighbours."""
        sender = link.channel.peer
        if self.links.get(sender) is not link:
            return
        if change.whole:
            self._beyond[sender] = {}
        members = self._beyond.setdefault(sender, {})
        for gone in change.removed:
            members.pop(PeerId(gone), None)
        for key, address in change.added[: LISTED_MAX - len(members)]:
            # Skip an address that is too long for a message, or can't be a real host's.
            if is_endpoint(address):
                peer = peer_id(key)
                members[peer] = Member(key, address)
                if self._reported.allows(sender, trio.current_time()):
                    self._found(peer, members[peer])
        self._report_waiters.unpark_all()

    async def heard_from(self, neighbour: PeerId) -> None:
        """Wait until `neighbour` has reported its own neighbours."""
        while neighbour not in self._beyond:
            await self._report_waiters.park()

    async def run(self) -> None:
        """Keep the neighbours informed of each other, until cancelled."""
        while True:
            await self._changed.wait()
            await trio.sleep(BATCH_S)
            self._changed = trio.Event()
            self._announce()

    def _announce(self) -> None:
        """Send new neighbours the whole list of our neighbours, and the others its changes."""
        links = {peer: link for peer in self.links if (link := self.neighbour(peer))}
        old_members = self._announced
        members = {peer: _member_at(link) for peer, link in links.items()}
        listed = [(peer, member) for peer, member in members.items() if member]
        new_members = self._announced = dict(listed[:LISTED_MAX])
        added = tuple(
            member for peer, member in new_members.items() if old_members.get(peer) != member
        )
        removed = tuple(peer for peer in old_members if peer not in new_members)
        full_note = codec.encode(
            Neighbours(whole=True, added=tuple(new_members.values()), removed=())
        )
        change_note = codec.encode(Neighbours(whole=False, added=added, removed=removed))
        for link in links.values():
            informed = link in self._informed_links
            if informed and not (added or removed):
                continue
            if link.outbox.offer(Frame(PATH_NOTE, 0, change_note if informed else full_note)):
                self._informed_links[link] = None
            else:  # The link's queue is full. It gets the whole list in the next round.
                self._informed_links.pop(link, None)
                self._changed.set()


def _member_at(link: Link) -> Member | None:
    address = likely_address(link.channel)
    if address is None or not is_endpoint(address):
        return None
    return Member(link.channel.hello.public, address)
