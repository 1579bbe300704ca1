"""Decides whether this peer keeps an incoming connection from another member of the grid.

`reception.py` has already run the handshake. The decision depends on the connections that exist:
another running process may have the caller's key, both peers may have dialled each other at once,
or this peer may have reached its limit of connections.
"""

from __future__ import annotations

from dataclasses import dataclass

from grid.protocol import codec
from grid.transport.channel import SecureChannel
from grid.transport.connections import Connections
from grid.transport.duplicates import DuplicatePeers
from grid.transport.hello import (
    BLOBS,
    TICKET,
    Code,
    Verdict,
)
from grid.transport.limits import (
    UNREPORTED_LINKS_MAX,
)
from grid.transport.paths.tickets import Tickets
from grid.transport.remote import Remotes


@dataclass(eq=False)
class Acceptor:
    """The rules for incoming connections. `remotes` holds the state of each other peer."""

    remotes: Remotes
    connections: Connections
    tickets: Tickets
    duplicates: DuplicatePeers

    async def decide(self, channel: SecureChannel, began: float) -> Verdict:
        """Decide on an incoming connection with `_accept`, after checking for a cloned machine.

        If two running processes have the same key, the one that started later is refused.
        """
        # A ticket identifies a connection that was arranged in advance over another one.
        if channel.hello.purpose == TICKET:
            return await self.tickets.accept(channel)
        if channel.peer == self.remotes.own_id:
            self.duplicates.compare_with_self(channel.hello)
            return Verdict(
                Code.REFUSED, "the peer connected to itself, or to a clone of its machine"
            )
        link = self.remotes.of(channel.peer).link
        if link is not None and (verdict := await self.duplicates.separate(link, channel.hello)):
            return verdict
        return self._accept(channel, began)

    def _accept(self, channel: SecureChannel, began: float) -> Verdict:
        """Decide on a member's incoming connection, and start to use it if it is accepted.

        If two peers dial each other at the same time, the connection opened by the peer with the
        lower id wins. That peer therefore refuses the incoming connection once its own dial has
        authenticated the other side.

        `began` is the time at which the incoming connection arrived. Suppose that we have the lower
        id, and that the connection arrived before our own dial completed. The other side has then
        abandoned its connection in favour of ours. We refuse the incoming connection, because
        accepting it would replace a working connection with a dead one.
        """
        remote = self.remotes.of(channel.peer)
        self.remotes.addresses.learn_from(channel)
        dial = remote.dial
        link = remote.link
        for_blobs = channel.hello.purpose == BLOBS
        own_dial_is_finishing = dial is not None and dial.authenticated
        own_dial_has_won = link is not None and link.channel.initiator and began <= link.began
        has_priority = self.remotes.own_id < remote.id and not for_blobs
        if has_priority and (own_dial_is_finishing or own_dial_has_won):
            return Verdict(
                Code.DUPLICATE, "the peer has already connected to the caller, or is about to"
            )
        # A control connection that replaces an existing one needs no additional room.
        needs_room = for_blobs or link is None
        if len(remote.unreported_links) >= UNREPORTED_LINKS_MAX or (
            needs_room and not self.connections.make_room()
        ):
            return Verdict(Code.FULL, "the peer has too many connections: try again later")
        verdict = Verdict(Code.OK)
        adopt = self.connections.adopt_for_blobs if for_blobs else self.connections.adopt
        adopt(remote, channel, codec.encode(verdict))
        return verdict
