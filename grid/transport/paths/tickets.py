"""Matches extra connections between two peers with the purposes for which they were agreed.

Peers that can't reach each other talk through a relay. Each has one extra connection with the
relay, called a *leg*. The relay copies bytes between the two legs, which form a *circuit*.

A relay's leg and a direct path are both arranged over an existing link. The two peers agree on a
random *ticket*, and each starts a `Meeting` for it. Either of them can then open a connection with
the purpose `TICKET`. The handshake proves the caller's identity as usual, and the ticket tells the
other side which meeting the connection belongs to. A connection with an unknown ticket is refused.
"""

from __future__ import annotations

from collections import deque
from typing import Final

import trio

from dht.core.identity import PeerId
from grid.protocol import codec
from grid.transport.channel import SecureChannel, Way
from grid.transport.errors import RemoteError
from grid.transport.hello import Code, Verdict

MEETINGS_OF_PEER_MAX: Final = 256
"""The maximum number of meetings with one peer. Each lasts a few seconds at most. A relay has two
with a member for each pair that the member is part of, and all pairs may connect at once.
"""
MEETINGS_MAX: Final = 1_024
CHANNELS_MAX: Final = 8
"""The maximum number of connections that one meeting accepts."""


class Meeting:
    """The connections that have arrived for one ticket.

    Use a meeting in `async with`. At its end, the connections that were not taken are closed.
    """

    def __init__(self, tickets: Tickets, peer: PeerId, ticket: bytes) -> None:
        self.peer = peer
        self.ticket = ticket
        self._tickets = tickets
        self._room = CHANNELS_MAX
        self._channels: deque[SecureChannel] = deque()
        self._arrived = trio.lowlevel.ParkingLot()

    async def add(self, channel: SecureChannel) -> None:
        """Offer a connection to `take`, or close it if the meeting is over or full."""
        if not self._room:
            await channel.aclose()
            return
        self._room -= 1
        self._channels.append(channel)
        self._arrived.unpark()

    async def wait(self) -> None:
        """Wait until `take` would return at once."""
        while not self._channels:
            await self._arrived.park()

    async def take(self) -> SecureChannel:
        """Wait for the next connection. The caller must close it."""
        await self.wait()
        return self._channels.popleft()

    async def __aenter__(self) -> Meeting:
        return self

    async def __aexit__(self, *error: object) -> None:
        self._room = 0
        self._tickets.forget(self)
        with trio.CancelScope(shield=True):
            while self._channels:
                await self._channels.pop().aclose()


class Tickets:
    """The meetings in which this peer is waiting for connections."""

    def __init__(self) -> None:
        self._meetings: dict[PeerId, dict[bytes, Meeting]] = {}

    def __len__(self) -> int:
        return sum(map(len, self._meetings.values()))

    def expect(self, peer: PeerId, ticket: bytes) -> Meeting:
        """Start a meeting with `peer`. Raises RemoteError if there are too many."""
        meetings = self._meetings.get(peer, {})
        if ticket in meetings:
            raise RemoteError("refused", "that ticket is already in use")
        if len(meetings) >= MEETINGS_OF_PEER_MAX or len(self) >= MEETINGS_MAX:
            raise RemoteError("busy", "too many connections are being arranged: try again later")
        meetings[ticket] = Meeting(self, peer, ticket)
        self._meetings[peer] = meetings
        return meetings[ticket]

    def forget(self, meeting: Meeting) -> None:
        """Stop accepting connections for `meeting`."""
        del self._meetings[meeting.peer][meeting.ticket]
        if not self._meetings[meeting.peer]:
            del self._meetings[meeting.peer]

    async def accept(self, channel: SecureChannel) -> Verdict:
        """Pass an incoming connection to its meeting, or return the verdict that refuses it.

        An accepting verdict has already been sent when this method returns. Raises ChannelClosed.
        """
        meeting = self._meetings.get(channel.peer, {}).get(channel.hello.ticket)
        # A relayed connection is neither a direct path nor a leg: circuits don't nest.
        if meeting is None or channel.path.way is Way.RELAYED:
            return Verdict(Code.REFUSED, "the peer does not expect this connection")
        verdict = Verdict(Code.OK)
        try:
            await channel.send(codec.encode(verdict))
        except BaseException:
            await channel.aclose()
            raise
        await meeting.add(channel)
        return verdict
