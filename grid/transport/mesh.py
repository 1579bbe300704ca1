"""The mesh, which manages this peer's TCP connections to all other peers.

Callers address a peer by its id, and the mesh opens, reuses and closes connections for them.
Incoming traffic goes to a `MeshHandler`. Each pair of peers has one control connection, which
carries messages and requests in both directions. Blobs use a separate connection, so that a
heartbeat never waits behind megabytes of data. A `Link` is one connection of either kind, and to
dial a peer means to open a connection to it. A `Hello` is the description that a peer gives of
itself in the handshake.

- `send`, `request` and `read_blob` connect on demand. Concurrent callers share one attempt.
- No connection is made between incompatible releases (see `grid.ipc.release.can_talk`).
- A peer that can't be dialled is reached through another member (see `grid.transport.paths`).
- A peer's messages are handled in order, one at a time, between the handler's `on_up` and
  `on_down`. Its requests are handled concurrently. A slow handler delays only that peer. Urgent
  messages, such as heartbeats, overtake the others.
- Delivery is at most once. A connection that breaks loses its queued and in-flight messages.
- If two running processes have the same key, for example because a disk was cloned, the process
  that started first keeps its connection (see `grid.transport.duplicates`).
- A misbehaving peer, or an exception while handling its traffic, ends only that peer's connection.

`Mesh` sends messages itself, and builds one object for each other job: `Remotes` knows the state of
each peer, `Connector` dials, `Acceptor` accepts, `Connections` runs the links, and `BlobReader`
reads blobs.
"""

from __future__ import annotations

import math
import os
import random
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

import trio

from dht.address import format_address, parse_address
from dht.core.callbacks import Clock, Entropy
from dht.core.identity import PeerId
from dht.core.membership import Membership
from dht.network import Address, Network
from dht.supervision import Supervisor
from dht.ticks import next_tick
from grid.transport.acceptor import Acceptor
from grid.transport.blob_reader import BlobReader
from grid.transport.connections import Connections
from grid.transport.connector import Connector
from grid.transport.dialling import Dialler, Locate, first_attempt
from grid.transport.duplicates import DuplicatePeers
from grid.transport.errors import HandshakeError, PeerUnreachable
from grid.transport.frames import DIAL_ME, MESSAGE, TWIN, Frame
from grid.transport.handler import MeshHandler as MeshHandler
from grid.transport.hello import (
    KNOCK,
    PEER,
    Credentials,
    Hello,
    HelloInfo,
)
from grid.transport.limits import (
    HOUSEKEEPING_S,
)
from grid.transport.link import Link
from grid.transport.paths.paths import Paths
from grid.transport.paths.routes import Member
from grid.transport.reception import Reception
from grid.transport.remote import Remote, Remotes
from grid.transport.service import Service, check_size
from grid.transport.streams import Stream

JOINER_ADDRESSES_MAX: Final = 16
"""A joining machine is given at most this many addresses. It finds the other members in the DHT."""
ADDRESSES_EACH_MAX: Final = 3
"""The number of one member's addresses that are handed out. It covers a private and a public IPv4
address, and one of IPv6.
"""


async def _nowhere(peer: PeerId) -> Sequence[Address]:
    return ()


class Mesh:
    """One peer's connections. Start `run` in a nursery, and use the mesh only from that thread."""

    def __init__(
        self,
        *,
        membership: Membership,
        network: Network,
        handler: MeshHandler,
        locate: Locate = _nowhere,
        describe: Callable[[], HelloInfo] = HelloInfo,
        clock: Clock = time.time,
        rng: random.Random | None = None,
        entropy: Entropy = os.urandom,
        relay_bytes_per_s: float = math.inf,
    ) -> None:
        """Create a mesh that passes incoming traffic to `handler`.

        `locate` looks up a peer's addresses when no known address works. `describe` supplies this
        peer's description for each handshake, and `clock` returns the Unix time. `rng` adds jitter
        to retries. `entropy` generates keys, and only tests replace `os.urandom`.
        `relay_bytes_per_s` limits the traffic that this peer relays for others.
        """
        self.id = membership.identity.id
        self.counters: Counter[str] = Counter()
        """The counts of dials, connections, handler exceptions and failed handshakes by kind."""
        self.on_incompatible: Callable[[PeerId, str], None] = lambda peer, version: None
        """A callback for a member that turns out to run an incompatible release.

        `peer/members/releases.py`, which is built on the mesh, assigns it.
        """
        self.on_route: Callable[[bytes, Address], None] = lambda key, address: None
        """A callback for a member to which a new route has appeared. It gets the member's public
        key and likely address. The peer assigns it once it has the DHT, which is built on the mesh.
        """
        self._membership = membership
        self._network = network
        self._clock = clock
        self._nursery: Supervisor | None = None
        self.credentials = Credentials(
            membership.grid,
            membership.identity,
            chain=lambda: membership.chain,
            check=lambda chain: membership.check(chain, clock()),
            describe=describe,
            entropy=entropy,
            started_s=clock(),
        )
        self.duplicates = DuplicatePeers(self.credentials)
        self._remotes = Remotes(self.id, lambda peer, version: self.on_incompatible(peer, version))
        # `Dialler` opens one connection and runs its handshake, whereas `Connector` decides when to
        # dial. `Service` passes incoming traffic to `handler`.
        self._dialler = Dialler(network, self.credentials, locate, self._remotes.addresses)
        self._service = Service(handler, self.counters)
        self._build_parts(rng or random.Random(), relay_bytes_per_s)
        self._offer_methods()

    def _build_parts(self, rng: random.Random, relay_bytes_per_s: float) -> None:
        """Create the objects that do the mesh's other jobs.

        They get lambdas for whatever is assigned later: `acceptor`, the callbacks, and the nursery,
        which exists only while `run` is running.
        """

        def nursery() -> Supervisor:
            return self.running

        remotes = self._remotes
        dialler = self._dialler
        counters = self.counters
        # `Reception` runs the handshake of an incoming connection. `acceptor` then decides whether
        # to use it, given the time at which it arrived (`began`).
        self._reception = Reception(
            self.credentials,
            self._service,
            lambda channel, began: acceptor.decide(channel, began),
            self._addresses_for_joiner,
            counters,
            remotes.note_incompatible,
        )
        # `Paths` reaches the peers that can't be dialled directly.
        self.paths = paths = Paths(
            self._network,
            self.credentials,
            dialler,
            nursery,
            self._reception.welcome,
            self._found_route,
            counters,
            relay_bytes_per_s,
        )
        self._connections = Connections(
            remotes, self._service, paths, nursery, self._answer, counters
        )
        acceptor = Acceptor(remotes, self._connections, paths.tickets, self.duplicates)
        self._blobs = BlobReader(remotes, self._connections, dialler, paths, nursery)
        self._connector = Connector(
            remotes,
            self._connections,
            dialler,
            paths,
            self.duplicates,
            nursery,
            counters,
            rng,
        )

    def _offer_methods(self) -> None:
        """Expose methods of the parts as the mesh's own, such as `mesh.connect`."""
        remotes = self._remotes
        connector = self._connector
        self.connected, self.neighbours = remotes.connected, remotes.neighbours
        self.hello, self.path, self.channels = remotes.hello, remotes.path, remotes.channels
        self.failure, self.incompatible = remotes.failure, remotes.incompatible
        self.learn = remotes.addresses.learn
        self.connect = connector.connect
        self.keep, self.unkeep = connector.keep, connector.unkeep
        self.keep_relays = connector.keep_relays
        self.admit, self.codes = self._reception.admit, self._reception.codes
        self.traffic = self._connections.traffic
        self.read_blob = self._blobs.read

    # ---- running ----

    async def run(
        self, listen: Address, *, task_status: trio.TaskStatus[Address] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Listen and serve until cancelled. Raises OSError if `listen` cannot be bound.

        The bound address is passed to `task_status.started`.
        """
        listener = await self._network.listen_stream(listen)
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = Supervisor(nursery)
                self._nursery.keep(self._housekeeping)
                self._nursery.keep(self._connector.run)
                self._nursery.keep(self.paths.routes.run)
                self._nursery.keep(self._reception.run, listener)
                task_status.started(listener.address)
        finally:
            self._nursery = None
            with trio.CancelScope(shield=True):
                await listener.aclose()

    @property
    def running(self) -> Supervisor:
        """The nursery for this mesh's tasks. Raises PeerUnreachable unless `run` is running."""
        # A nursery without tasks may have closed already.
        if self._nursery is None or not self._nursery.has_tasks:
            raise PeerUnreachable(self.id, "this peer's mesh is not running")
        return self._nursery

    async def _housekeeping(self) -> None:
        while True:
            await next_tick(HOUSEKEEPING_S)
            self.recheck()
            self._connections.close_idle()
            self._remotes.tidy()

    def _found_route(self, peer: PeerId, member: Member) -> None:
        """Handle a new route to `peer`: allow a dial at once, and call `on_route`."""
        if (remote := self._remotes.get(peer)) is not None:
            # `retry_at` is the time before which a peer is not dialled again after a failure.
            remote.retry_at = 0.0
        if peer != self.id:
            self.on_route(*member)

    def network_changed(self, lost_hosts: Sequence[str]) -> None:
        """Close the connections from addresses that this machine has lost, and dial again at once
        instead of waiting for the pauses after earlier failures.
        """
        self._connections.close_from(lost_hosts)
        for remote in self._remotes.values():
            remote.forget_failures()
            remote.retry_at = 0.0

    def recheck(self) -> None:
        """Close the connections of revoked or expired members. Call this after a revocation."""
        self._connections.close_former_members(self._membership.amendments, self._clock())

    def owner_of(self, peer: PeerId) -> bytes | None:
        """Return the id of the owner of this peer or of a connected one, and otherwise None."""
        if peer == self.id:
            return self._membership.owner
        hello = self.hello(peer)
        # `chain` has the certificates that prove the peer's membership. The last is its own.
        return hello.chain[-1].owner if hello else None

    # ---- finding peers ----

    def grid_addresses(self) -> list[Address]:
        """Return addresses of this peer and the connected members, for a machine that is to find
        the grid from anywhere.

        Every member's best address comes before any member's second, so the list may be cut short.
        """
        own_info = self.credentials.describe()
        offered = filter(None, map(parse_address, own_info.addresses or [own_info.address]))
        address_lists = [list(offered), *map(self._remotes.addresses.get, self.connected())]
        ranked = (
            address
            for rank in range(ADDRESSES_EACH_MAX)
            for addresses in address_lists
            for address in addresses[rank : rank + 1]
        )
        return list(dict.fromkeys(ranked))

    def _addresses_for_joiner(self) -> list[str]:
        return [format_address(each) for each in self.grid_addresses()[:JOINER_ADDRESSES_MAX]]

    def connect_soon(self, peer: PeerId, addresses: Sequence[Address] = ()) -> None:
        """Start to connect to `peer`, unless it is connected or a recent attempt has failed."""
        if self._nursery is not None and peer != self.id:
            self._connector.dial_if_due(self._remotes.of(peer), addresses)

    async def greet(self, address: Address) -> Hello | None:
        """Connect to whichever member listens at `address`. Return its hello, or None."""
        hello = await self.knock(address)
        if hello is not None:
            with suppress(PeerUnreachable):
                await self.connect(hello.id, [address])
                return hello
        return None

    async def knock(
        self, address: Address, failed: Callable[[BaseException], None] = lambda error: None
    ) -> Hello | None:
        """Return the hello of the member at `address`, or None. No connection is kept.

        `failed` is told the reason for a failure. If our own membership was revoked, that member
        sends the signed revocation as proof.
        """
        try:
            # `KNOCK` tells the other side that the connection ends after the handshake.
            channel = await self._dialler.open(address, KNOCK)
            await channel.aclose()
        except (OSError, HandshakeError) as error:
            # `first_attempt` takes the real reason out of trio's "all attempts failed".
            failed(first_attempt(error))
            return None
        return channel.hello

    async def look_for_duplicate(self, address: Address) -> None:
        """Check whether another process with this peer's key listens at `address`.

        The result is recorded in `self.duplicates`.
        """
        # Dial as for a control connection (`PEER`), but expect our own id. The callback gets the
        # hello once the other side is authenticated, even if it then refuses the connection.
        hellos: list[Hello] = []
        with suppress(OSError, HandshakeError):
            await (await self._dialler.open(address, PEER, self.id, hellos.append)).aclose()
        # The newer process stops as soon as it knows. It must finish the handshake first, or the
        # older one would never learn of it.
        for hello in hellos:
            self.duplicates.compare_with_self(hello)

    # ---- messages ----

    async def send(self, peer: PeerId, message: bytes) -> None:
        """Queue a message for `peer`, connecting if necessary and waiting while the queue is full.

        A return does not mean that the message was delivered. Raises PeerUnreachable.
        """
        link = await self._reach(peer, message)
        await link.outbox.put(Frame(MESSAGE, 0, message))

    def has_room_for(self, peer: PeerId) -> bool:
        """Return True if `send` would return at once, so that `send_now` may take its place."""
        link = self._remotes.link(peer)
        return bool(link and link.known.is_set() and not link.finishing and link.outbox.has_room)

    def send_now(self, peer: PeerId, message: bytes) -> None:
        """Do what `send` does. Call this only after `has_room_for`, without an `await` between."""
        check_size(message)
        link = self._remotes.link(peer)
        assert link is not None, f"there is no connection to {peer.hex()}"
        link.outbox.force(Frame(MESSAGE, 0, message))

    def post(self, peer: PeerId, message: bytes, urgent: bool = False) -> bool:
        """Queue a message now, or return False if `peer` is not connected or its queue is full.

        An `urgent` message must be small. It overtakes the messages that wait on either side.
        """
        check_size(message)
        link = self._remotes.link(peer)
        # A `finishing` link is being closed.
        if link is None or link.finishing:
            return False
        offer = link.outbox.offer_urgent if urgent else link.outbox.offer
        # A message needs no id, so that field of its frame marks it as urgent.
        return offer(Frame(MESSAGE, int(urgent), message))

    def tolerate(self, peer: PeerId, silence_s: float) -> None:
        """Keep the connection to `peer` for the next `silence_s`, even if the peer falls silent."""
        if (link := self._remotes.link(peer)) is not None:
            link.tolerated_until_s = max(link.tolerated_until_s, trio.current_time() + silence_s)

    async def request(self, peer: PeerId, message: bytes, timeout_s: float) -> bytes:
        """Send a request to `peer` and return its answer.

        Raises PeerUnreachable, RemoteError, or trio.TooSlowError after `timeout_s`.
        """
        with trio.fail_after(timeout_s):
            return await (await self._reach(peer, message)).request(message)

    async def open_stream(self, peer: PeerId, request: bytes) -> Stream:
        """Return a stream of bytes that `peer` has accepted. The caller must close it.

        Raises PeerUnreachable, or RemoteError if the peer refuses `request`.
        """
        link = await self._blobs.link_to(self._remotes.of(peer))
        stream = self._connections.streams[link].open(request)
        try:
            await stream.await_acceptance()
        except BaseException:
            stream.close()
            raise
        stream.accept()
        return stream

    async def _reach(self, peer: PeerId, message: bytes) -> Link:
        """Check the size of `message`, and return the link to `peer`, connecting if necessary."""
        check_size(message)
        link = self._remotes.of(peer).link
        # A link that is being closed answers no new requests, so wait and make a new one.
        if link is not None and link.finishing:
            await link.ended.wait()
        remote = self._remotes.of(peer)
        if remote.link is None:
            # After a failed dial, fail at once until the pause ends, unless a dial is under way.
            if remote.dial is None and trio.current_time() < remote.retry_at:
                raise PeerUnreachable(peer, remote.why)
            await self.connect(peer)
        if remote.link is None:
            raise PeerUnreachable(peer, "its connections break as soon as they are established")
        return remote.link

    async def _answer(self, remote: Remote, kind: int, message: bytes) -> bytes:
        """Answer an incoming request. The mesh handles two kinds itself, and the handler the rest.

        `TWIN` warns that another process uses this peer's key. `DIAL_ME` asks this peer to open a
        connection for blobs, because the sender can't.
        """
        if kind == TWIN:
            return self.duplicates.answer_report(remote, message)
        if kind == DIAL_ME:
            return await self._blobs.answer_dial_me(remote)
        return await self._service.answer(remote.id, message)
