"""The entry point for reaching peers that can't be dialled, through a relay or through a NAT.

`Mesh`, which manages this peer's connections, has one `Paths` object. That object combines the
parts of this package, and answers other peers' messages about routes, relays and direct
connections.

A *neighbour* is a member that has dialled this peer, or that this peer has dialled. A *circuit*
connects two members through a common neighbour, the relay, and its two TCP connections are its
*legs*. A `Meeting` waits for a connection that two peers have agreed to open, and recognizes it by
a random *ticket*. A *link* is a running, authenticated connection.

Suppose that A can't dial B, and that both are neighbours of R:

1. A calls `open_through`, which sends R an `OpenCircuit` and opens A's leg.
2. R gets that request in `_answer`. Its `Relay` sends B an `IncomingCircuit`.
3. B gets that in `_answer`, and opens its leg in `_serve_circuit`. R copies bytes between the legs.
4. A and B shake hands through the circuit, and each calls `attach` with the new link. One of them
   then proposes `GoDirect`, to replace the circuit with a direct connection.

Apart from that, a peer can ask a neighbour to `dial_back`, to learn whether its own port is open.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Final

import trio
from trio.abc import HalfCloseableStream

from dht.address import parse_address
from dht.core.identity import PeerId
from dht.core.rates import Buckets
from dht.network import Network
from dht.supervision import Nursery
from grid.protocol import codec
from grid.transport.channel import Path, Way
from grid.transport.dialling import Dialler, brief
from grid.transport.errors import (
    ChannelClosed,
    HandshakeError,
    PeerUnreachable,
    RemoteError,
    TransportError,
)
from grid.transport.frames import PATH_REQUEST
from grid.transport.hello import KNOCK, Credentials
from grid.transport.limits import CONNECT_S, HANDSHAKE_S
from grid.transport.link import Link
from grid.transport.paths import messages
from grid.transport.paths.datagrams import Datagrams
from grid.transport.paths.direct import DirectPaths, Welcome
from grid.transport.paths.relay import Relay, open_leg
from grid.transport.paths.routes import Member, Routes
from grid.transport.paths.tickets import Meeting, Tickets

REQUESTS: Final = (100.0, 512)
"""The limit on one member's requests, as (per second, burst size). Each costs a handshake."""
DIAL_BACKS: Final = (1.0, 5)
"""The lower limit on one member's requests to be dialled back."""
SEEN_HOSTS_MAX: Final = 2
"""The number of addresses that `Paths.seen_hosts` returns: usually one for each IP version."""
OBSERVERS_MAX: Final = 32
"""The number of links that `Paths.seen_hosts` looks at. It runs for each handshake."""


class Paths:
    """Everything that one mesh does to reach peers that it can't simply dial."""

    def __init__(
        self,
        network: Network,
        credentials: Credentials,
        dialler: Dialler,
        nursery: Callable[[], Nursery],
        welcome: Welcome,
        found: Callable[[PeerId, Member], None],
        counters: Counter[str],
        relay_bytes_per_s: float,
    ) -> None:
        """`welcome` serves an incoming stream, and `found` is told of each new route."""
        self.tickets = Tickets()
        self.routes = Routes(found)
        self.relay = Relay(dialler, self.tickets, relay_bytes_per_s)
        self.datagrams = Datagrams(credentials.identity.id, self.routes, lambda: self._is_relay)
        self._direct = DirectPaths(
            network, credentials, dialler, self.tickets, self.routes, welcome
        )
        self._credentials = credentials
        self._dialler = dialler
        self._nursery = nursery
        self._welcome = welcome
        self._counters = counters
        self._is_relay = False
        """True if this peer offers to relay for others, as of the latest `attach`."""
        self._request_limit = Buckets(*REQUESTS)
        self._dial_back_limit = Buckets(*DIAL_BACKS)

    def attach(self, link: Link, *, control: bool) -> None:
        """Start to handle paths on a new link. `control` is false for a link that carries blobs."""
        self._is_relay = self._credentials.describe().relays
        link.on_path = partial(self._answer, link)
        if control:
            link.on_note = partial(self._handle_note, link)
            self.routes.add(link)
        # Of the two ends of a relayed link, the one with the lower id looks for a direct path.
        if (
            link.channel.path.way is Way.RELAYED
            and self._credentials.identity.id < link.channel.peer
        ):
            self._nursery().start_soon(self._seek_direct_path, link)

    async def _seek_direct_path(self, link: Link) -> None:
        # `lead` keeps proposing `GoDirect` until the link is direct or has ended. The other end
        # answers with `follow`.
        await self._direct.lead(link)
        self._update_route(link)

    def _update_route(self, link: Link) -> None:
        """Record the link's present path, which may have become direct, unless it was replaced."""
        if self.routes.links.get(link.channel.peer) is link:
            self.routes.add(link)

    # ---- asking ----

    def relays_to(self, peer: PeerId) -> list[PeerId]:
        """Return the neighbours that offer to relay to `peer`, best first."""
        return self.routes.relays_to(peer)

    async def open_through(self, relay: PeerId, peer: PeerId) -> tuple[HalfCloseableStream, Path]:
        """Return a circuit to `peer`, and its path. Raises OSError or TransportError."""
        link = self._neighbour(relay)
        ticket = self._credentials.entropy(messages.TICKET_BYTES)
        async with self.tickets.expect(relay, ticket) as meeting:
            with trio.move_on_after(CONNECT_S):
                await link.request(codec.encode(messages.OpenCircuit(ticket, peer)), PATH_REQUEST)
                return await self._open_own_leg(link, meeting)
        raise TimeoutError(f"no answer within {CONNECT_S:g} s")

    async def _open_own_leg(self, link: Link, meeting: Meeting) -> tuple[HalfCloseableStream, Path]:
        leg = await open_leg(self._dialler, link, meeting)
        # `unwrap` drops the channel to the relay, and leaves the plain stream that it copies.
        return leg.unwrap(), leg.path._replace(way=Way.RELAYED, relay=meeting.peer)

    async def dial_back(self, peer: PeerId, port: int) -> messages.DialledBack:
        """Ask a neighbour to dial this machine at `port`, and return its report.

        The neighbour needs up to `CONNECT_S`, and the caller must set a timeout. Raises
        TransportError.
        """
        request = codec.encode(messages.DialBack(port))
        try:
            answer = await self._neighbour(peer).request(request, PATH_REQUEST)
            return codec.decode(answer, messages.DialledBack)
        except codec.CodecError as error:
            raise RemoteError("garbled", str(error)) from error

    def _neighbour(self, peer: PeerId) -> Link:
        link = self.routes.neighbour(peer)
        if link is None:
            raise PeerUnreachable(peer, "there is no direct connection to it")
        return link

    def seen_hosts(self) -> list[str]:
        """Return the addresses from which most connected members see this machine."""
        channels = [link.channel for link in islice(self.routes.links.values(), OBSERVERS_MAX)]
        # In its handshake (`hello`), each member has said from which address it sees us.
        seen_addresses = (parse_address(channel.hello.seen) for channel in channels)
        hosts = Counter(each[0] for each in seen_addresses if each and messages.is_endpoint(each))
        local_hosts = {channel.path.local_host for channel in channels}
        # A link-local address has a "%" and an interface, and is of no use to other members.
        external_hosts = [
            host for host, _ in hosts.most_common() if host not in local_hosts and "%" not in host
        ]
        return external_hosts[:SEEN_HOSTS_MAX]

    # ---- answering ----

    def _handle_note(self, link: Link, data: bytes) -> None:
        """Handle a one-way message: a change in the sender's neighbours, or a datagram of the DHT.

        Raises ChannelClosed if it is malformed.
        """
        try:
            note: messages.Note = codec.decode(data, messages.Note)  # type: ignore[arg-type]
        except codec.CodecError as error:
            self._counters["malformed"] += 1
            raise ChannelClosed("the other end sent a malformed note about paths") from error
        if isinstance(note, messages.Neighbours):
            self.routes.hear(link, note)
        else:
            self.datagrams.hear(link, note)

    async def _answer(self, link: Link, data: bytes) -> bytes:
        """Return the answer to a request. Raises RemoteError."""
        peer = link.channel.peer
        try:
            request: messages.Request = codec.decode(data, messages.Request)  # type: ignore[arg-type]
        except codec.CodecError as error:
            self._counters["malformed"] += 1
            raise RemoteError("garbled", str(error)) from error
        limit = (
            self._dial_back_limit if isinstance(request, messages.DialBack) else self._request_limit
        )
        if not limit.allows(peer, trio.current_time()):
            self._counters["throttled"] += 1
            raise RemoteError("busy", "the peer has had too many such requests: try again later")
        if isinstance(request, messages.GoDirect):
            moved = partial(self._update_route, link)
            return codec.encode(await self._direct.follow(self._nursery(), link, request, moved))
        if self.routes.neighbour(peer) is not link:
            raise RemoteError("refused", "this request needs a direct control connection")
        if isinstance(request, messages.DialBack):
            return codec.encode(await self._answer_dial_back(link, request.port))
        if isinstance(request, messages.IncomingCircuit):
            meeting = self.tickets.expect(peer, request.ticket)
            self._nursery().start_soon(self._serve_circuit, link, meeting)
            return b""
        # The only remaining request is `OpenCircuit`, which asks this peer to be the relay.
        target = self.routes.neighbour(PeerId(request.target))
        if not self._is_relay:
            raise RemoteError("refused", "that machine does not relay")
        if target is None or target is link:
            raise RemoteError("unreachable", "the relay is not connected to the peer")
        self.relay.open(self._nursery(), link, target, request.ticket)
        return b""

    async def _serve_circuit(self, link: Link, meeting: Meeting) -> None:
        """Open this peer's leg of an incoming circuit, and serve the member at its other end."""
        async with meeting:
            with trio.move_on_after(CONNECT_S + HANDSHAKE_S), suppress(OSError, TransportError):
                await self._welcome(*await self._open_own_leg(link, meeting))

    async def _answer_dial_back(self, link: Link, port: int) -> messages.DialledBack:
        """Dial the requester at `port`, hang up after the handshake, and report the outcome."""
        address = (link.channel.path.address[0], port)
        error = ""
        try:
            # `KNOCK` tells the other end that this connection ends with the handshake.
            await (await self._dialler.open(address, KNOCK, link.channel.peer)).aclose()
        except (OSError, HandshakeError) as failure:
            error = brief(failure)[:200]
        return messages.DialledBack(address, error)
