"""The mesh, which manages the daemon's TCP connections to all other peers.

Callers address a peer by its id, and the mesh opens, reuses and closes connections for them.
Incoming traffic goes to a `MeshHandler`. Each pair of peers has one control connection, which
carries messages and requests in both directions. Blobs (stored files, identified by their hashes)
use a separate connection, so that a heartbeat never waits behind megabytes of data. A `Link` is one
connection of either kind, and to dial a peer means to open a connection to it.

- `send`, `request` and `read_blob` connect on demand. Concurrent callers share one attempt.
- A peer that can't be dialled is reached through another member (see `grid.transport.paths`).
- A peer's messages are handled in order, one at a time, between the handler's `on_up` and
  `on_down`. Its requests are handled concurrently. A slow handler delays only that peer.
- Delivery is at most once. A connection that breaks loses its queued and in-flight messages.
- If two running processes have the same key, for example because a disk was cloned, the process
  that started first keeps its connection (see `grid.transport.twins`).
- A misbehaving peer, or an exception while handling its traffic, ends only that peer's connection.
"""

from __future__ import annotations

import logging
import math
import os
import random
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

import trio
from trio.abc import HalfCloseableStream

from dht.address import format_address, parse_address
from dht.core.identity import PeerId
from dht.core.membership import Membership, MembershipError
from dht.core.rates import Buckets
from dht.network import Address, Network
from dht.supervision import Overseer, contained
from grid.protocol import codec
from grid.transport import compression
from grid.transport.channel import Path, SecureChannel
from grid.transport.dialling import AddressBook, Dialler, Locate, brief
from grid.transport.errors import BlobMissing, HandshakeError, PeerUnreachable, Refused, RemoteError
from grid.transport.frames import DIAL_ME, MESSAGE, TWIN, Frame
from grid.transport.handler import MeshHandler as MeshHandler
from grid.transport.hello import (
    BLOBS,
    KNOCK,
    PEER,
    TICKET,
    Code,
    Credentials,
    Hello,
    HelloInfo,
    Verdict,
)
from grid.transport.limits import (
    BLOB_READ_S,
    BLOB_READ_S_MAX,
    BLOB_SERVED_AT_ONCE,
    CLOSE_S,
    CONNECT_S,
    CONNECTIONS_MAX,
    HANDSHAKE_S,
    HOUSEKEEPING_S,
    IDLE_S,
    KEEP_S,
    REDIAL_S_MAX,
    REDIAL_S_MIN,
    REQUESTS_RUNNING_MAX,
    UNREPORTED_LINKS_MAX,
)
from grid.transport.link import Link
from grid.transport.meter import Meter, Traffic
from grid.transport.paths.paths import Paths
from grid.transport.paths.routes import Member
from grid.transport.reception import Reception
from grid.transport.remote import Dial, Remote
from grid.transport.service import ReadBlob, Service, check_size
from grid.transport.twins import Twins

log = logging.getLogger(__name__)

JOINER_ADDRESSES_MAX: Final = 16
"""A joining machine is given at most this many addresses. It finds the other members in the DHT."""
ADDRESSES_EACH_MAX: Final = 3
"""The number of one member's addresses that are handed out. It covers a private and a public IPv4
address, and one of IPv6.
"""
REVERSE_AFTER_S: Final = 0.25
"""The head start of this peer's dial for a blob connection, before the other peer is asked to dial
as well.
"""
REVERSE_DIALS: Final = (1.0, 10)
"""The limit on one member's requests to be dialled for blobs, as (per second, burst size). Each
starts a race over addresses of that member's choice, and uses this peer's allowance at its relays.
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
        clock: Callable[[], float] = time.time,
        rng: random.Random | None = None,
        entropy: Callable[[int], bytes] = os.urandom,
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
        """The counts of dials, connections, handler exceptions and each kind of failed
        handshake.
        """
        self.on_incompatible: Callable[[PeerId, int], None] = lambda peer, protocol: None
        """A callback for a dialled peer that turns out to speak another version of the protocol."""
        self.on_incompatible_caller: Callable[[str, int], None] = lambda host, protocol: None
        """A callback for an incoming connection with another version of the protocol. Only the host
        is known, because the handshake ends before the peer identifies itself.
        """
        self.on_route: Callable[[bytes, Address], None] = lambda key, address: None
        """A callback for a member to which a new route has appeared. It gets the member's public
        key and likely address.
        """
        self._membership = membership
        self._network = network
        self._service = Service(handler, self.counters, self._lose)
        self._clock = clock
        self._rng = rng if rng is not None else random.Random()
        self.credentials = Credentials(
            membership.grid,
            membership.identity,
            chain=lambda: membership.chain,
            check=lambda chain: membership.check(chain, clock()),
            describe=describe,
            entropy=entropy,
            started_s=clock(),
        )
        self.twins = Twins(self.credentials)
        self._remotes: dict[PeerId, Remote] = {}
        self._book = AddressBook(self._remotes.__contains__)
        self._dialler = Dialler(network, self.credentials, locate, self._book)
        self._reverse_dials = Buckets(*REVERSE_DIALS)
        self._nursery: Overseer | None = None
        self._links: dict[Link, None] = {}
        """All running links, including those for blobs."""
        self._traffic = Traffic()
        self._reception = Reception(
            self.credentials,
            self._service,
            self._accept_unless_twin,
            self._addresses_for_joiner,
            self.counters,
            lambda host, protocol: self.on_incompatible_caller(host, protocol),
        )
        self.codes = self._reception.codes
        """The short codes that this peer offers at its port."""
        self.paths = Paths(
            network,
            self.credentials,
            self._dialler,
            lambda: self.running,
            self._reception.welcome,
            self._found_route,
            self.counters,
            relay_bytes_per_s,
        )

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
                self._nursery = Overseer(nursery)
                self._nursery.keep(self._housekeeping)
                self._nursery.keep(self._stay_connected)
                self._nursery.keep(self.paths.routes.run)
                self._nursery.keep(self._reception.run, listener)
                task_status.started(listener.address)
        finally:
            self._nursery = None
            with trio.CancelScope(shield=True):
                await listener.aclose()

    @property
    def running(self) -> Overseer:
        """The nursery for this mesh's tasks. Raises PeerUnreachable unless `run` is running."""
        if self._nursery is None:
            raise PeerUnreachable(self.id, "this peer's mesh is not running")
        return self._nursery

    async def _housekeeping(self) -> None:
        while True:
            await trio.sleep(HOUSEKEEPING_S)
            self.recheck()
            for link in self._unused(IDLE_S):
                link.finish("idle")
            for remote in list(self._remotes.values()):
                if remote.forgettable:
                    del self._remotes[remote.id]
            self._book.tidy()

    async def _stay_connected(self) -> None:
        while True:
            for remote in list(self._remotes.values()):
                self._dial_kept(remote)
            await trio.sleep(KEEP_S)

    def _dial_kept(self, remote: Remote) -> None:
        if remote.kept:
            self._dial_if_due(remote)

    def _dial_if_due(self, remote: Remote, addresses: Sequence[Address] = ()) -> None:
        if not (remote.link or remote.dial) and trio.current_time() >= remote.retry_at:
            self._start_dial(remote, addresses)

    def _found_route(self, peer: PeerId, member: Member) -> None:
        if (remote := self._remotes.get(peer)) is not None:
            remote.retry_at = 0.0
        if peer != self.id:
            self.on_route(*member)

    def network_changed(self, lost_hosts: Sequence[str]) -> None:
        """Close the connections from addresses that this machine has lost, and dial again at once
        instead of waiting for the pauses after earlier failures.
        """
        for link in list(self._links):
            if link.channel.path.local_host in lost_hosts:
                self._lose(self._remote(link.channel.peer), link, "this machine's address changed")
        for remote in self._remotes.values():
            remote.failures, remote.retry_at = 0, 0.0

    def recheck(self) -> None:
        """Close the connections of revoked or expired members. Call this method after a
        revocation.
        """
        for link in [
            *self._links,
            *(remote.link for remote in self._remotes.values() if remote.link is not None),
        ]:
            try:
                self._membership.amendments.check(link.channel.hello.chain, self._clock())
            except MembershipError as error:
                self._lose(
                    self._remote(link.channel.peer),
                    link,
                    f"the peer is not a member any more: {error}",
                )
        amendments = self._membership.amendments
        self.paths.relay.close_unless(lambda hello: amendments.holds(hello.chain, self._clock()))

    # ---- connections ----

    def connected(self) -> list[PeerId]:
        return [remote.id for remote in self._remotes.values() if remote.link is not None]

    def traffic(self) -> Traffic:
        """Return the bytes of messages and blobs since the start, including those relayed for
        others. The DHT's datagrams are not counted.
        """
        own, relayed = self._traffic, self.paths.relay.relayed_bytes
        return Traffic(own.sent_bytes + relayed, own.received_bytes + relayed)

    def channels(self) -> list[SecureChannel]:
        """Return the channel of each control connection."""
        return [remote.link.channel for remote in self._remotes.values() if remote.link is not None]

    def neighbours(self) -> list[PeerId]:
        """Return the connected peers whose connection is permanent, because either side has called
        `keep`.
        """
        links = {
            remote.id: remote.link for remote in self._remotes.values() if remote.link is not None
        }
        return [peer for peer, link in links.items() if link.kept() or link.kept_there]

    def incompatible(self) -> dict[PeerId, int]:
        """Return the protocol version of each incompatible peer. A peer is incompatible if our last
        dial to it failed because the versions differ.
        """
        return {
            remote.id: remote.protocol
            for remote in self._remotes.values()
            if remote.protocol is not None
        }

    def hello(self, peer: PeerId) -> Hello | None:
        """Return the description that `peer` sent in its handshake, or None if it is not
        connected.
        """
        remote = self._remotes.get(peer)
        return remote.link.channel.hello if remote is not None and remote.link is not None else None

    def path(self, peer: PeerId) -> Path | None:
        """Return the path of the control connection to `peer`, or None if it is not connected."""
        remote = self._remotes.get(peer)
        return remote.link.channel.path if remote is not None and remote.link is not None else None

    def failure(self, peer: PeerId) -> str:
        """Return why the last dial to `peer` failed, or "" if it did not, or there was none."""
        remote = self._remotes.get(peer)
        return remote.why if remote is not None and remote.failures else ""

    def learn(self, peer: PeerId, addresses: Sequence[Address]) -> None:
        """Remember `addresses` as the first to try when `peer` is next dialled."""
        self._book.learn(peer, addresses)

    def grid_addresses(self) -> list[Address]:
        """Return addresses of this peer and the connected members, for a machine that is to find
        the grid from anywhere.

        Every member's best address comes before any member's second, so the list may be cut short.
        """
        own = self.credentials.describe()
        offered = filter(None, map(parse_address, own.addresses or [own.address]))
        members = [list(offered), *map(self._book.get, self.connected())]
        ranked = (each for n in range(ADDRESSES_EACH_MAX) for m in members for each in m[n : n + 1])
        return list(dict.fromkeys(ranked))

    def _addresses_for_joiner(self) -> list[str]:
        return [format_address(each) for each in self.grid_addresses()[:JOINER_ADDRESSES_MAX]]

    async def connect(self, peer: PeerId, addresses: Sequence[Address] = ()) -> None:
        """Connect to `peer` unless it is already connected. Raises PeerUnreachable."""
        remote = self._remote(peer)
        if remote.link is None:
            dial = remote.dial or self._start_dial(remote, addresses)
            await dial.done.wait()
            if dial.error:
                raise PeerUnreachable(peer, dial.error)

    def connect_soon(self, peer: PeerId, addresses: Sequence[Address] = ()) -> None:
        """Start to connect to `peer`, unless it is connected or a recent attempt has failed."""
        if self._nursery is not None and peer != self.id:
            self._dial_if_due(self._remote(peer), addresses)

    async def greet(self, address: Address) -> Hello | None:
        """Connect to whichever member listens at `address`. Return its hello, or None."""
        hello = await self.knock(address)
        if hello is not None:
            with suppress(PeerUnreachable):
                await self.connect(hello.id, [address])
                return hello
        return None

    async def admit(self, stream: HalfCloseableStream, path: Path) -> Hello:
        """Admit a joining machine on a stream that this peer has opened (see `Reception.admit`)."""
        return await self._reception.admit(stream, path)

    def keep_relays(self, relays: Sequence[PeerId]) -> None:
        """Stay connected to `relays`, in place of those of the previous call."""
        for peer in relays:
            self._remote(peer)
        for remote in self._remotes.values():
            remote.is_relay = remote.id in relays

    def keep(self, peer: PeerId, addresses: Sequence[Address] = ()) -> None:
        """Stay connected to `peer`, and reconnect after any break, until `unkeep` is called."""
        self._book.learn(peer, addresses)
        remote = self._remote(peer)
        was_wanted, remote.wanted = remote.wanted, True
        if remote.link is not None and not was_wanted:
            remote.link.ping()
        self._dial_kept(remote)

    def unkeep(self, peer: PeerId) -> None:
        self._remote(peer).wanted = False

    async def close(self, peer: PeerId) -> None:
        """Send the messages that are queued for `peer`, and then close its control connection."""
        self.unkeep(peer)
        link = self._remote(peer).link
        if link is not None:
            link.finish("closed")
            with trio.move_on_after(2 * CLOSE_S):
                await link.ended.wait()
            link.end("closed")

    def _remote(self, peer: PeerId) -> Remote:
        if peer == self.id:
            raise PeerUnreachable(peer, "that id belongs to this peer itself")
        remote = self._remotes.get(peer)
        if remote is None:
            remote = self._remotes[peer] = Remote(peer)
        return remote

    async def _accept_unless_twin(self, channel: SecureChannel, began: float) -> Verdict:
        """Decide on an incoming connection with `_accept`, after checking for a cloned machine.

        If two running processes have the same key, the one that started later is refused.
        """
        if channel.hello.purpose == TICKET:
            return await self.paths.tickets.accept(channel)
        if channel.peer == self.id:
            self.twins.compare_with_self(channel.hello)
            return Verdict(
                Code.REFUSED, "the peer connected to itself, or to a clone of its machine"
            )
        link = self._remote(channel.peer).link
        if link is not None and (verdict := await self.twins.separate(link, channel.hello)):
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
        remote = self._remote(channel.peer)
        self._book.learn_from(channel)
        dial, link = remote.dial, remote.link
        for_blobs = channel.hello.purpose == BLOBS
        ahead = (dial is not None and dial.authenticated) or (
            link is not None and link.channel.initiator and began <= link.began
        )
        if ahead and self.id < remote.id and not for_blobs:
            return Verdict(
                Code.DUPLICATE, "the peer has already connected to the caller, or is about to"
            )
        if len(remote.unreported_links) >= UNREPORTED_LINKS_MAX or (
            (for_blobs or link is None) and not self._make_room()
        ):
            return Verdict(Code.FULL, "the peer has too many connections: try again later")
        verdict = Verdict(Code.OK)
        adopt = self._adopt_for_blobs if for_blobs else self._adopt
        adopt(remote, channel, codec.encode(verdict))
        return verdict

    def _make_room(self) -> bool:
        if len(self._links) < CONNECTIONS_MAX:
            return True
        oldest = min(self._unused(HOUSEKEEPING_S), key=lambda link: link.last_used, default=None)
        if oldest is None:
            return False
        self._lose(
            self._remotes[oldest.channel.peer],
            oldest,
            "there are too many connections, and this one was idle longest",
        )
        return True

    def _unused(self, silent_s: float) -> list[Link]:
        """Return the connections that are not in use and have carried only pings for `silent_s`
        seconds.
        """
        until = trio.current_time() - silent_s
        return [link for link in self._links if link.quiet and link.last_used < until]

    def _adopt(self, remote: Remote, channel: SecureChannel, first: bytes | None = None) -> None:
        """Make `channel` the control connection to `remote`, replacing any previous connection."""
        if remote.link is not None:
            self._lose(remote, remote.link, "replaced by a newer connection")
        if remote.dial is not None and not channel.initiator:
            remote.dial.scope.cancel()
        link = Link(channel, partial(self._answer, remote), REQUESTS_RUNNING_MAX, first)
        link.kept = lambda: remote.kept
        remote.link, remote.failures, remote.protocol = link, 0, None
        remote.unreported_links.append(link)
        self.counters["connections"] += 1
        if remote.kept:
            link.ping()
        self.paths.attach(link, control=True)
        self.running.start_soon(self._run_link, remote, link)
        if len(remote.unreported_links) == 1:
            self.running.start_soon(self._service.dispatch, remote)
        remote.up.unpark_all()

    async def _run_link(self, remote: Remote, link: Link) -> None:
        self._links[link] = None
        link.traffic = self._traffic
        try:
            with contained("a connection"):
                await link.run()
        finally:
            del self._links[link]
            remote.remove_blob_link(link)
            self._lose(remote, link, "")
            link.wake_waiters()

    def _lose(self, remote: Remote, link: Link, why: str) -> None:
        """End `link` if it is still running, and stop using it as the control connection."""
        link.end(why)
        self.paths.routes.remove(link)
        if remote.link is link:
            log.debug("connection to %s: %s", remote.id.hex()[:10], link.why)
            remote.link = None

    async def _answer(self, remote: Remote, kind: int, message: bytes) -> bytes:
        if kind == TWIN:
            return self.twins.answer_report(remote, message)
        if kind != DIAL_ME:
            return await self._service.answer(remote.id, message)
        if not self._reverse_dials.allows(remote.id, trio.current_time()):
            raise RemoteError("busy", "the peer has had too many such requests: try again later")
        try:
            await self._dial_for_blobs(remote)
        except PeerUnreachable as error:
            raise RemoteError("unreachable", error.why) from error
        return b""

    async def look_for_twin(self, address: Address) -> None:
        """Check whether another process with this peer's key listens at `address`.

        The result is recorded in `self.twins`.
        """
        heard: list[Hello] = []
        with suppress(OSError, HandshakeError):
            await (await self._dialler.open(address, PEER, self.id, heard.append)).aclose()
        # The younger twin stops as soon as it knows. It must finish the handshake first, or the
        # older one would never learn of it.
        for hello in heard:
            self.twins.compare_with_self(hello)

    async def knock(
        self, address: Address, failed: Callable[[str], None] = lambda error: None
    ) -> Hello | None:
        """Return the hello of the member at `address`, or None. No connection is kept.

        `failed` is told the reason for a failure. If our own membership was revoked, that member
        sends the signed revocation as proof.
        """
        try:
            channel = await self._dialler.open(address, KNOCK)
            await channel.aclose()
        except (OSError, HandshakeError) as error:
            failed(brief(error))
            return None
        return channel.hello

    # ---- dialling ----

    def _start_dial(self, remote: Remote, addresses: Sequence[Address] = ()) -> Dial:
        nursery = self.running
        remote.dial = Dial()
        nursery.start_soon(self._dial, remote, remote.dial, addresses)
        return remote.dial

    async def _dial(self, remote: Remote, dial: Dial, addresses: Sequence[Address]) -> None:
        why, protocol = "the attempt to connect did not finish", None
        self.counters["dials"] += 1
        try:
            with dial.scope:  # This scope is cancelled if the other peer's dial succeeds first.
                self._adopt(
                    remote,
                    await self._dialler.reach(
                        remote.id, PEER, addresses, dial.prove, relays=self.paths
                    ),
                )
        except Refused as refused:
            why = refused.text
            if refused.code == Code.TWIN:
                self.twins.check_refusal(refused.proof)
            if refused.code == Code.DUPLICATE and remote.link is None:
                with trio.move_on_after(HANDSHAKE_S):
                    await remote.up.park()
        except PeerUnreachable as error:
            why, protocol = error.why, error.protocol
        finally:
            if remote.link is None:
                remote.failures += 1
                remote.why = dial.error = why
                remote.retry_at = trio.current_time() + self._pause_s(remote)
                remote.protocol = protocol
            remote.dial = None
            dial.done.set()
        if remote.protocol is not None:
            self.on_incompatible(remote.id, remote.protocol)

    def _pause_s(self, remote: Remote) -> float:
        most = min(REDIAL_S_MAX, REDIAL_S_MIN * 2.0 ** min(remote.failures, 16))
        return most * (0.5 + self._rng.random() / 2)

    # ---- messages ----

    async def send(self, peer: PeerId, message: bytes) -> None:
        """Queue a message for `peer`, connecting if necessary and waiting while the queue is full.

        A return does not mean that the message was delivered. Raises PeerUnreachable.
        """
        link = await self._reach(peer, message)
        await link.outbox.put(Frame(MESSAGE, 0, message))

    def post(self, peer: PeerId, message: bytes) -> bool:
        """Queue a message without waiting. Return False if `peer` is not connected or its queue is
        full.
        """
        check_size(message)
        remote = self._remotes.get(peer)
        link = remote.link if remote is not None else None
        return (
            link is not None
            and not link.finishing
            and link.outbox.offer(Frame(MESSAGE, 0, message))
        )

    async def request(self, peer: PeerId, message: bytes, timeout_s: float) -> bytes:
        """Send a request to `peer` and return its answer.

        Raises PeerUnreachable, RemoteError, or trio.TooSlowError after `timeout_s`.
        """
        with trio.fail_after(timeout_s):
            return await (await self._reach(peer, message)).request(message)

    async def _reach(self, peer: PeerId, message: bytes) -> Link:
        check_size(message)
        link = self._remote(peer).link
        if link is not None and link.finishing:
            await link.ended.wait()
        remote = self._remote(peer)
        if remote.link is None:
            if remote.dial is None and trio.current_time() < remote.retry_at:
                raise PeerUnreachable(peer, remote.why)
            await self.connect(peer)
        if remote.link is None:
            raise PeerUnreachable(peer, "its connections break as soon as they are established")
        return remote.link

    # ---- blobs ----

    async def read_blob(self, peer: PeerId, blob: bytes, offset: int, length: int) -> bytes:
        """Return `length` bytes (at most 1 MiB) of a blob from `peer`. The caller must verify them.

        Raises BlobMissing or PeerUnreachable.
        """
        remote = self._remote(peer)
        async with remote.reads:
            link = await self._link_for_blobs(remote)
            try:
                with trio.fail_after(BLOB_READ_S_MAX):
                    asked = codec.encode(ReadBlob(blob, offset, length))
                    data = await link.request(asked, stalled_s=BLOB_READ_S)
            except trio.TooSlowError:
                raise PeerUnreachable(
                    peer, f"downloading a piece of a blob took over {BLOB_READ_S:g} s"
                ) from None
            except RemoteError as error:
                raise PeerUnreachable(peer, error.text) from error
        if 0 < len(data) < length:
            # An answer that is shorter than requested is compressed data. Decompressing it blocks
            # the event loop for only a few milliseconds, far less than the transfer took.
            data = compression.decompress(data, length)
        if len(data) != length:
            raise BlobMissing(peer, blob)
        return data

    async def _link_for_blobs(self, remote: Remote) -> Link:
        """Return the blob connection to `remote`, opening it if necessary. Raises PeerUnreachable.

        If this side's dial takes long or fails, the other peer is asked over the control connection
        to dial as well. The first connection is used, and the other attempt is left to finish:
        cancelling it could break a connection that the other peer has just begun to use. Attempts
        thus outlive their callers, and a later caller waits for them instead of starting more.
        """
        why = "no connection for blobs could be made in either direction"

        async def attempt(reverse: bool) -> None:
            nonlocal why
            try:
                if not reverse:
                    await self._dial_for_blobs(remote)
                elif remote.link is not None:
                    with trio.move_on_after(CONNECT_S + HANDSHAKE_S):
                        await remote.link.request(b"", DIAL_ME)
            except (PeerUnreachable, RemoteError) as error:
                if remote.link is None and isinstance(error, PeerUnreachable):
                    why = error.why
            finally:
                remote.blob_attempts.remove(reverse)
                remote.blobs_changed.unpark_all()

        async with remote.blobs_lock:
            for reverse, patience_s in ((False, REVERSE_AFTER_S), (True, math.inf)):
                if remote.usable_blobs is None and reverse not in remote.blob_attempts:
                    self.running.start_soon(attempt, reverse)
                    remote.blob_attempts.add(reverse)
                with trio.move_on_after(patience_s):
                    while remote.blob_attempts and remote.usable_blobs is None:
                        await remote.blobs_changed.park()
            if (link := remote.usable_blobs) is None:
                raise PeerUnreachable(remote.id, why)
            return link

    async def _dial_for_blobs(self, remote: Remote) -> None:
        try:
            channel = await self._dialler.reach(remote.id, BLOBS, relays=self.paths)
            self._adopt_for_blobs(remote, channel)
        except Refused as error:
            raise PeerUnreachable(remote.id, error.text) from error

    def _adopt_for_blobs(
        self, remote: Remote, channel: SecureChannel, first: bytes | None = None
    ) -> None:
        meter = Meter()
        link = Link(
            channel, partial(self._service.read_blob, remote.id, meter), BLOB_SERVED_AT_ONCE, first
        )
        link.meter = meter
        link.known.set()
        self.paths.attach(link, control=False)
        remote.add_blob_link(link)
        self.running.start_soon(self._run_link, remote, link)
