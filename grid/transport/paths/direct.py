"""Moves a relayed link to a direct path, if the networks between its two peers allow one.

The peer with the lower id *leads*: it proposes an attempt over the link itself. Both sides then try
two things.

1. Each dials the other. The dial that made the link went in one direction only, and the reverse may
   work.
2. Half a second later, they try a simultaneous open, as libp2p's DCUtR does. Each has picked a
   local port, and has learned how its NAT maps that port by connecting to a neighbour from it. They
   exchange these endpoints, and connect to each other at the same moment. Each NAT or firewall sees
   a packet go out, and lets the other side's packet in as if it were the answer.

A simultaneous open fails if a NAT picks a new port for each destination. The link then stays on its
relay, and later attempts are ever rarer.

Several connections may succeed at once. The leader picks the first, and says so on it. Only then
does either side move the link, so that both always move to the same connection.

To *punch* is to try a simultaneous open (TCP hole punching). The leader here has nothing to do with
a job's leader. A `Meeting` collects the connections of one attempt, which identify themselves with
a random *ticket* (see `tickets.py`).
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, NamedTuple

import trio
from trio.abc import HalfCloseableStream

from dht.address import Address, parse_address
from dht.core.identity import short_id
from dht.core.rates import Buckets
from dht.network import Network, local_address
from dht.supervision import Nursery
from grid.protocol import codec
from grid.transport.channel import Path, Way, initiate
from grid.transport.dialling import Dialler, open_stream
from grid.transport.errors import RemoteError, TransportError
from grid.transport.frames import PATH_REQUEST
from grid.transport.hello import KNOCK, TICKET, Credentials
from grid.transport.link import Link
from grid.transport.paths.messages import (
    ENDPOINTS_MAX,
    TICKET_BYTES,
    GoDirect,
    GoingDirect,
    is_endpoint,
)
from grid.transport.paths.routes import Routes
from grid.transport.paths.tickets import Meeting, Tickets

log = logging.getLogger(__name__)

ATTEMPT_S: Final = 5.0
"""The time for which the leader waits for a direct connection. The other side waits twice as long,
so that it is still there when the leader makes its choice.
"""
PROPOSAL_S: Final = 30.0
"""The timeout for the answer to a proposal, which may queue behind blobs on a slow path."""
MAPPING_S: Final = 2.0
"""The timeout for learning how a port is mapped."""
PUNCH_AFTER_S: Final = 0.5
PUNCH_AGAIN_S: Final = 0.25
"""The pause after a router has refused a connection, because the other side's had not left yet."""
RETRY_S_MIN: Final = 5.0
RETRY_S_MAX: Final = 600.0
"""The pause between two attempts starts at `RETRY_S_MIN`, and quadruples up to this limit."""
ATTEMPTS: Final = (0.1, 10)
"""The limit on attempts with one member, as (per second, burst size). In an attempt, this peer
connects to addresses of that member's choice. The limit covers all of the member's links, because
it can open new ones at will.
"""
CHOSEN: Final = b"chosen"
"""The record with which the leader marks the connection that it has picked."""
_FAILURES: Final = (OSError, TransportError, codec.CodecError)

Welcome = Callable[[HalfCloseableStream, Path], Awaitable[None]]
"""A function that runs the responder's side of the handshake on a stream."""


class _Port(NamedTuple):
    """A local port for a simultaneous open, and the endpoints at which others may see it.

    The number 0 means that no port could be mapped. This side then only dials.
    """

    number: int = 0
    endpoints: tuple[Address, ...] = ()


@dataclass(eq=False)
class DirectPaths:
    """This peer's attempts to move its relayed links."""

    network: Network
    credentials: Credentials
    dialler: Dialler
    tickets: Tickets
    routes: Routes
    welcome: Welcome

    def __post_init__(self) -> None:
        self._links_being_moved: dict[Link, None] = {}
        self._attempt_limit = Buckets(*ATTEMPTS)

    # ---- the leader's side ----

    async def lead(self, link: Link) -> None:
        """Make attempts until `link` has moved or ended."""
        pause_s = RETRY_S_MIN
        while not link.ended.is_set():
            try:
                await self._attempt(link)
                return
            except (*_FAILURES, trio.TooSlowError) as error:
                log.debug("no direct path to %s: %r", short_id(link.channel.peer), error)
            with trio.move_on_after(pause_s):
                await link.ended.wait()
            pause_s = min(4 * pause_s, RETRY_S_MAX)

    async def _attempt(self, link: Link) -> None:
        """Propose one attempt, and move `link` to the first connection that succeeds."""
        self._count_attempt(link)
        port = await self._map_port()
        ticket = self.credentials.entropy(TICKET_BYTES)
        async with self.tickets.expect(link.channel.peer, ticket) as meeting:
            asked_s = trio.current_time()
            with trio.fail_after(PROPOSAL_S):
                data = await link.request(
                    codec.encode(GoDirect(ticket, port.endpoints)), PATH_REQUEST
                )
            answer = codec.decode(data, GoingDirect)
            # The other side started its countdown when it answered, half a round trip ago.
            # `spent_s` is the time that it took to answer, which is no part of the round trip.
            one_way_s = (trio.current_time() - asked_s - answer.spent_s) / 2
            punch_at_s = trio.current_time() + PUNCH_AFTER_S - max(0.0, one_way_s)

            # `initiate` is our side of the handshake. The purpose `TICKET` tells the other side
            # that the connection was arranged in advance.
            async def identify(stream: HalfCloseableStream, path: Path) -> None:
                channel, _ = await initiate(
                    stream,
                    self.credentials,
                    TICKET,
                    expected=meeting.peer,
                    path=path,
                    ticket=ticket,
                )
                await meeting.add(channel)

            with trio.fail_after(ATTEMPT_S):
                async with trio.open_nursery() as nursery:
                    self._start(nursery, meeting, port, answer.endpoints, punch_at_s, identify)
                    await meeting.wait()
                    nursery.cancel_scope.cancel()
            channel = await meeting.take()
        try:
            await channel.send(CHOSEN)
        except BaseException:
            await channel.aclose()
            raise
        await link.move(channel)

    # ---- the other side ----

    async def follow(
        self, nursery: Nursery, link: Link, proposal: GoDirect, moved: Callable[[], None]
    ) -> GoingDirect:
        """Start the attempt that the leader proposes, and return the answer. Raises RemoteError.

        `moved` is called if the attempt succeeds.
        """
        if link.channel.path.way is not Way.RELAYED or link in self._links_being_moved:
            raise RemoteError("refused", "the connection is direct, or is already being moved")
        self._count_attempt(link)
        began_s = trio.current_time()
        self._links_being_moved[link] = None
        try:
            port = await self._map_port()
            meeting = self.tickets.expect(link.channel.peer, proposal.ticket)
        except BaseException:
            del self._links_being_moved[link]
            raise
        nursery.start_soon(self._follow, link, meeting, port, proposal, moved)
        return GoingDirect(port.endpoints, min(trio.current_time() - began_s, MAPPING_S))

    async def _follow(
        self,
        link: Link,
        meeting: Meeting,
        port: _Port,
        proposal: GoDirect,
        moved: Callable[[], None],
    ) -> None:
        """Dial and punch until the leader chooses a connection, or the attempt times out."""

        async def take_candidate() -> None:
            """Wait for a connection, and move to it if the leader chooses it."""
            channel = await meeting.take()
            nursery.start_soon(take_candidate)
            chosen = False
            try:
                with suppress(TransportError):
                    chosen = await channel.receive() == CHOSEN
            finally:
                if not chosen:
                    await channel.aclose()
            if chosen:
                await link.move(channel)
                moved()
                nursery.cancel_scope.cancel()

        punch_at_s = trio.current_time() + PUNCH_AFTER_S
        try:
            async with meeting, trio.open_nursery() as nursery:
                nursery.cancel_scope.deadline = trio.current_time() + 2 * ATTEMPT_S
                self._start(nursery, meeting, port, proposal.endpoints, punch_at_s, self.welcome)
                await take_candidate()
        finally:
            del self._links_being_moved[link]

    # ---- both sides ----

    def _count_attempt(self, link: Link) -> None:
        if not self._attempt_limit.allows(link.channel.peer, trio.current_time()):
            raise RemoteError("busy", "there were too many attempts to move: try again later")

    def _start(
        self,
        nursery: trio.Nursery,
        meeting: Meeting,
        port: _Port,
        remote_endpoints: tuple[Address, ...],
        punch_at_s: float,
        handshake: Welcome,
    ) -> None:
        """Start to dial and to punch. `handshake` is called with each stream that is punched."""

        async def dial() -> None:
            with suppress(TransportError):
                await meeting.add(
                    await self.dialler.reach(meeting.peer, TICKET, ticket=meeting.ticket)
                )

        async def punch(endpoint: Address) -> None:
            await trio.sleep_until(punch_at_s)
            while True:
                try:
                    stream = await open_stream(self.network, endpoint, port.number)
                    break
                except OSError:
                    await trio.sleep(PUNCH_AGAIN_S)
            with suppress(TransportError):
                await handshake(stream, Path(Way.PUNCHED, endpoint, local_address(stream)[0]))

        nursery.start_soon(dial)
        for endpoint in filter(is_endpoint, remote_endpoints) if port.number else ():
            nursery.start_soon(punch, endpoint)

    async def _map_port(self) -> _Port:
        """Pick a local port, and ask a neighbour at which endpoint it sees that port.

        A neighbour outside this machine's subnets is preferred, because only it sees the effect of
        a NAT. The port's local endpoints are offered too, for two firewalled machines on one LAN.
        """
        channels = [link.channel for link in self.routes.links.values()]
        dialled = [channel for channel in channels if channel.path.way is Way.DIALLED]
        observer = min(
            dialled, key=lambda each: self.network.is_near(each.path.address[0]), default=None
        )
        if observer is None:
            return _Port()
        with trio.move_on_after(MAPPING_S), suppress(*_FAILURES):
            # A `KNOCK` connection ends after its handshake, in which the neighbour tells the
            # address from which it sees us (`hello.seen`). Source port 0 lets the system pick the
            # port.
            stream = await open_stream(self.network, observer.path.address, source_port=0)
            local_port = local_address(stream)[1]
            channel, _ = await initiate(
                stream, self.credentials, KNOCK, expected=observer.peer, path=observer.path
            )
            await channel.aclose()
            endpoints = [parse_address(channel.hello.seen)]
            endpoints += [(host, local_port) for host in self.network.own_hosts()]
            usable = [each for each in endpoints if each and is_endpoint(each)]
            return _Port(local_port, tuple(dict.fromkeys(usable))[:ENDPOINTS_MAX])
        return _Port()
