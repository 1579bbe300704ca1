"""`Node`, the interface through which this peer uses the distributed hash table (DHT).

A node finds other members of the grid by their ids, and it publishes and looks up small signed
records. A contact is another peer's public key and UDP address. A record is stored on the peers
whose ids are nearest to its key. Large grids store a second set of copies near the key's bitwise
complement. The key and its complement are called the key's places.

- All background tasks run inside `Node.run`. When it ends, no task is left, and the nearest
  contacts have been notified that this peer is leaving.
- Results are verified. A returned contact has proven its address, and a returned record has a valid
  signature by a member.
- A published record is stored again periodically until it expires. The number of published records
  is bounded.
"""

from __future__ import annotations

import random
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import trio

from dht.address import format_address
from dht.core.backoff import Backoff
from dht.core.callbacks import Clock
from dht.core.datagram import Kind
from dht.core.identity import ID_BYTES, PeerId
from dht.core.membership import Chain, Membership, MembershipError
from dht.core.records import LIFETIME_S_MAX, Record, RecordError, Validator, make_record, newest
from dht.kademlia.contact import Contact, Target
from dht.kademlia.crawling import Census, ContactCrawl, Crawl, ValueCrawl
from dht.kademlia.indirect_reports import Report
from dht.kademlia.protocol import Protocol
from dht.kademlia.rpc import Unanswered
from dht.kademlia.saved import SavedContacts
from dht.kademlia.storage import Storage
from dht.kademlia.tuning import Tuning
from dht.kademlia.tunnel import TUNNEL, Tunnel, Tunnelled
from dht.kademlia.upkeep import REPLICAS, Upkeep, places
from dht.network import Address, DatagramSocket, Network
from dht.supervision import Supervisor

__all__ = ["Contact", "Node", "Unanswered"]

PUBLISHED_MAX = 500
"""The maximum number of records that one node publishes. Other peers limit the number of records
that they store for each publisher, and this number is just below their limit.
"""
REPUBLISH_S_MIN = 30.0
REPUBLISH_TICK_S = 5.0
REPUBLISHED_PER_TICK = 16
LOOKUP_TRIES = 2
"""The number of attempts at a lookup that gets no answer. A request is sent three times before it
fails. In a grid of two peers, a lookup has only one peer to ask. Without a second attempt, just
three lost datagrams would make that lookup fail.
"""
OTHER_PLACE_S = 1.0
"""Once the peers at one of a key's two places have returned records, a lookup waits only this long
for the peers at the other place. Those peers may be stalling on purpose.
"""
WIDER_MAX = 64
"""If its first search finds nothing, `locate` makes a wider search. This is the maximum number of
contacts in that search.
"""
GOODBYES_MAX = 64
GOODBYE_S_MAX = 0.5
"""The time limit for notifying contacts at shutdown."""


@dataclass
class _Published:
    record: Record
    until_s: float  # The Unix time at which publishing stops.
    due_s: float  # The monotonic time at which the record is stored again.
    backoff: Backoff  # The pauses after that.


class Node:
    """One peer's DHT node.

    `rng` generates message ids and tokens. Another peer proves its address by sending a token back.
    An attacker must not be able to guess these values, so only tests may replace the default,
    `random.SystemRandom()`.

    `clock` returns the Unix time in seconds. `info` returns a description of this peer (at most 1
    KiB), which other peers request with `ask_info`. `state_path` is the file in which contacts are
    saved across restarts. `tunnel` carries datagrams to peers that UDP doesn't reach.
    """

    def __init__(
        self,
        *,
        membership: Membership,
        network: Network,
        address: Address,
        advertise: Address | None = None,
        rng: random.Random | None = None,
        clock: Clock = time.time,
        state_path: Path | None = None,
        info: Callable[[], bytes] = bytes,
        tuning: Tuning | None = None,
        tunnel: Tunnel | None = None,
    ) -> None:
        self._tunnel = tunnel or Tunnel()
        self.membership = membership
        self.ready = trio.Event()
        self.known: list[Address] = []
        """The addresses that `run` tried at startup: bootstrap addresses and saved contacts."""
        self.polite = True
        """If true, `run` notifies the nearest contacts when it ends."""
        self._network = network
        self._address = address
        self._advertise = advertise
        self._rng = rng if rng is not None else random.SystemRandom()
        self.clock = clock
        self._info = info
        self._tuning = tuning or Tuning()
        self._saved = SavedContacts(state_path)
        self._storage = Storage(membership.identity.id, clock)
        self._published: dict[tuple[bytes, str], _Published] = {}
        self._running: Protocol | None = None

    # ---- starting and stopping ----

    async def run(
        self,
        *,
        bootstrap: Sequence[Address] = (),
        task_status: trio.TaskStatus[Address] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Serve until cancelled. The bound address is passed to `task_status.started`.

        The node tries all `bootstrap` addresses and the contacts that a previous run saved, and it
        keeps trying while it has no contact. `ready` is set when the first of them answers, or when
        each of them has been tried once without an answer.

        Raises `OSError` if the address cannot be bound, and `MembershipError` if this peer's own
        certificate is invalid.
        """
        self.membership.check(self.membership.chain, self.clock())
        socket = await self._network.open_datagram(self._address)
        try:
            self.address: Address = socket.address
            protocol = self._protocol_on(socket)
            self.known = [*bootstrap, *(contact.address for contact in self._saved.load())]
            upkeep = Upkeep(protocol, self._tuning, self.known, self.ready)
            self._running = protocol
            async with trio.open_nursery() as nursery:
                supervisor = Supervisor(nursery)
                supervisor.keep(protocol.rpc.serve)
                supervisor.keep(upkeep.run)
                supervisor.keep(upkeep.every, REPUBLISH_TICK_S, self._republish)
                supervisor.keep(upkeep.every, self._tuning.save_s, self._save)
                task_status.started(socket.address)
        finally:
            if self._running is not None:
                await self._leave(self._running)
            self._running = None
            socket.close()

    def _protocol_on(self, socket: DatagramSocket) -> Protocol:
        source = Contact(self.membership.identity.public, self._advertise or socket.address)
        return Protocol(
            self.membership,
            source,
            self._storage,
            socket,
            self._tunnel,
            rng=self._rng,
            clock=self.clock,
            info=self._info,
            advertise=self._advertise,
        )

    async def _leave(self, protocol: Protocol) -> None:
        await self._save()
        if self.polite:
            with trio.move_on_after(GOODBYE_S_MAX, shield=True):
                # If the socket is already closed, no contact can be notified.
                with suppress(trio.ClosedResourceError):
                    for contact in protocol.router.find_neighbors(
                        protocol.source_node, GOODBYES_MAX
                    ):
                        await protocol.rpc.tell(contact, Kind.BYE)

    async def _save(self) -> None:
        self._saved.save(self._protocol.router)

    @property
    def _protocol(self) -> Protocol:
        if self._running is None:
            raise RuntimeError("the node is not running")
        return self._running

    @property
    def counters(self) -> Counter[str]:
        """The numbers of datagrams received, sent and dropped (by reason), for diagnosis."""
        return self._protocol.rpc.counters

    # ---- the tunnel ----

    def receive_tunnelled(self, datagram: bytes, origin: Tunnelled) -> bytes | None:
        """Handle a datagram from the tunnel, and return the datagram to send back, if any."""
        if self._running is None:
            return None
        return self._running.rpc.receive(datagram, TUNNEL, origin)

    def is_tunnelled(self, peer: PeerId) -> bool:
        """Return whether the last answer from `peer` came through the tunnel, and not by UDP."""
        return self._running is not None and self._running.rpc.is_tunnelled(peer)

    def meet(self, key: bytes, address: Address) -> None:
        """Ping a member that the tunnel has just begun to reach, unless it is a contact already."""
        contact = Contact(key, address)
        protocol = self._running
        if protocol is not None and protocol.router.get(contact) is None:
            # Queue a ping, even if this contact has lately failed to answer (`is_fresh`).
            # `attention` wakes the background task that sends the pings.
            protocol.meet(contact, is_fresh=True)
            protocol.attention.set()

    # ---- finding peers ----

    def contacts(self) -> list[Contact]:
        """Return the contacts in the routing table, sorted by id.

        In a grid of up to a few hundred peers, these are all the running members.
        """
        return (
            []
            if self._running is None
            else sorted(self._running.router, key=lambda contact: contact.id)
        )

    def has_left(self, peer: PeerId) -> bool:
        """Return whether `peer` has announced its shutdown and has not been heard from since."""
        return self._running is not None and peer in self._running.left

    def indirect_reports(self) -> Mapping[PeerId, Report]:
        """Return the last report of each member that answers others, but has long stopped answering
        this peer (see `dht.kademlia.indirect_reports`).
        """
        return {} if self._running is None else self._running.indirect_reports.reports

    async def locate(self, peer: PeerId) -> Contact | None:
        """Find `peer` in the routing table or by a lookup. Return None if it does not answer."""
        # The id may come from another member's message, so its length cannot be trusted.
        if len(peer) != ID_BYTES:
            return None
        protocol = self._protocol
        target = Target(peer)
        table_entry = protocol.router.get(target)
        # A contact is "missing" if it has left a request unanswered since it was last heard from.
        if table_entry is not None and not protocol.is_missing(table_entry):
            return table_entry
        # A crawl is Kademlia's iterative lookup. This one seeks only the single nearest contact.
        crawl = ContactCrawl(protocol, target, 1)
        contact = await crawl.locate()
        # A wider search can't help if the peer itself was asked and didn't answer. It is also
        # skipped in a small grid, with no more contacts than a record has copies (`REPLICAS`).
        if contact or peer in crawl.nearest.contacted or len(protocol.router) <= REPLICAS:
            return contact
        # No peer reported the target. Its nearest neighbours may be hiding it, so ask more peers.
        search_width = min(len(protocol.router) // 3, WIDER_MAX)
        nearest = protocol.router.find_neighbors(target, search_width)
        return await ContactCrawl(protocol, target, search_width, nearest).locate()

    async def crawl(self) -> list[Contact]:
        """Contact every reachable member and return those that answer, excluding this peer."""
        return await Census(self._protocol).count()

    async def ask_info(self, contact: Contact, timeout_s: float = 2.0) -> bytes:
        """Return the result of another node's `info` function. Raises `Unanswered`."""
        with trio.move_on_after(timeout_s):
            return await self._protocol.call(contact, Kind.INFO, b"")
        raise Unanswered(f"no answer from {format_address(contact.address)} within {timeout_s} s")

    async def add(
        self, address: Address, key: bytes | None = None, *, or_tcp: bool = False
    ) -> Contact | None:
        """Ping the peer at `address`, and add it to the routing table if it answers as a member.

        Pass the peer's public `key` if it is known, which saves a request. With `or_tcp`, a peer
        that doesn't answer by UDP is greeted through the tunnel. Return the contact, or None if no
        member answered.
        """
        protocol = self._protocol
        try:
            find = protocol.rpc.identify if or_tcp else protocol.rpc.probe
            contact = Contact(key, address) if key is not None else await find(address)
            await protocol.call_ping(contact)
        except Unanswered:
            return None
        return protocol.router.get(contact) or contact

    def expect(self, chain: Chain) -> None:
        """Cache a member's certificate chain before that member contacts this node. Otherwise the
        member's first datagrams would fall under the rate limit for non-members.
        """
        with suppress(MembershipError):
            self._protocol.trust.learn(chain, self.clock())

    def chain_of(self, key: bytes) -> Chain | None:
        """Return the verified chain of a peer or of a record's issuer, or None if it is unknown."""
        return self._protocol.chain_of(key)

    # ---- publishing and looking up records ----

    def validate(self, kind: str, validator: Validator) -> None:
        """Apply `validator` to every record of `kind` that this node stores or looks up."""
        self._storage.validate(kind, validator)

    async def publish(self, record_kind: str, key: bytes, value: bytes, lifetime_s: float) -> int:
        """Store a record locally and at the peers nearest to `key`, and keep renewing it until
        `lifetime_s` has passed.

        Return the number of other peers that acknowledged the record, which is 0 in a grid of one
        peer. Raises `RecordError` if the record is too large or this node publishes too many
        records.
        """
        protocol = self._protocol
        now_s = self.clock()
        old = self._published.get((key, record_kind))
        if old is None and len(self._published) >= PUBLISHED_MAX:
            raise RecordError(f"this peer already publishes the maximum of {PUBLISHED_MAX} records")
        own_records = [
            r
            for r in self._storage.records(key, record_kind)
            if r.issuer == self.membership.identity.public
        ]
        # A version that follows the clock also supersedes the records from before a restart.
        seq = max([int(now_s * 1000), *(r.seq + 1 for r in own_records)])
        record = self._sign(key, record_kind, seq, value, now_s + lifetime_s)
        self._published[key, record_kind] = _Published(
            record,
            now_s + lifetime_s,
            trio.current_time() + REPUBLISH_S_MIN,
            Backoff(2 * REPUBLISH_S_MIN, self._tuning.republish_s_max),
        )
        # Store the record locally, with the certificate chain that proves its issuer's membership.
        protocol.keep(record, self.membership.chain)
        return await self._store(record)

    async def lookup(self, key: bytes, kind: str = "") -> list[Record]:
        """Ask the peers nearest to `key`, and return each issuer's newest record of each kind."""
        protocol = self._protocol
        crawls: list[ValueCrawl] = []

        async def collect(place: Target) -> None:
            for _ in range(LOOKUP_TRIES):
                crawl = ValueCrawl(protocol, place, REPLICAS, key, kind)
                crawls.append(crawl)
                # If this place has records, limit the wait for the other place.
                if await crawl.collect():
                    nursery.cancel_scope.deadline = trio.current_time() + OTHER_PLACE_S
                if crawl.answered:
                    return

        async with trio.open_nursery() as nursery:
            for place in places(protocol, key):
                nursery.start_soon(collect, place)
        remote_records = [record for crawl in crawls for record in crawl.records.values()]
        return newest([*remote_records, *self.held(key, kind)])

    def held(self, key: bytes, kind: str) -> list[Record]:
        """Return the records under `key` from this peer's own storage.

        A record is left out unless its issuer's certificate chain is known and verified.
        """
        return [
            record
            for record in self._storage.records(key, kind)
            if self.chain_of(record.issuer) is not None
        ]

    def _sign(self, key: bytes, kind: str, seq: int, value: bytes, until_s: float) -> Record:
        # A peer whose clock is behind ours would refuse a record with the full lifetime.
        expires_s = int(min(until_s, self.clock() + 0.9 * LIFETIME_S_MAX)) + 1
        return make_record(
            self.membership.grid, self.membership.identity, key, kind, seq, expires_s, value
        )

    async def _store(self, record: Record) -> int:
        """Store `record` near its key and, in a large grid, also near the key's complement.

        If no peer at one of these places acknowledges the record, that place is tried once more.
        Return the number of acknowledgements at the place that had the most.
        """
        counts = []

        async def store(place: Target) -> None:
            count = await self._store_once(record, place)
            counts.append(
                count or (await self._store_once(record, place) if self.contacts() else 0)
            )

        async with trio.open_nursery() as nursery:
            for place in places(self._protocol, record.key):
                nursery.start_soon(store, place)
        return max(counts)

    async def _store_once(self, record: Record, place: Target) -> int:
        """Store `record` at the contacts nearest to `place`, and return how many acknowledged it.
        If a contact does not answer, the next candidate is tried instead.
        """
        protocol = self._protocol
        table_neighbours = protocol.router.find_neighbors(place)
        crawl = Crawl(protocol, place, REPLICAS, table_neighbours)
        await crawl.find()
        # The tasks below share this iterator, so that no two of them ask the same contact.
        candidates = iter(
            {contact.id: contact for contact in (*crawl.in_order(), *table_neighbours)}.values()
        )
        acknowledged = 0

        async def store() -> None:
            nonlocal acknowledged
            for contact in candidates:
                try:
                    is_stored = await protocol.call_store(contact, record)
                except Unanswered:
                    protocol.rpc.counters["store_unanswered"] += 1
                else:
                    acknowledged += is_stored
                    return

        async with trio.open_nursery() as nursery:
            for _ in range(REPLICAS):
                nursery.start_soon(store)
        return acknowledged

    async def _republish(self) -> None:
        now_s = self.clock()
        renewals = 0
        for key_and_kind, published in list(self._published.items()):
            if published.until_s <= now_s:
                del self._published[key_and_kind]
            elif published.due_s <= trio.current_time() and renewals < REPUBLISHED_PER_TICK:
                renewals += 1
                await self._renew(published)

    async def _renew(self, published: _Published) -> None:
        """Store a record again. Sign a new version first if it would expire too soon."""
        record = published.record
        if record.expires_s < min(published.until_s, self.clock() + LIFETIME_S_MAX / 2):
            record = self._sign(
                record.key, record.kind, record.seq + 1, record.value, published.until_s
            )
            published.record = record
        pause_s = self._rng.uniform(0.75, 1.25) * published.backoff.take()
        published.due_s = trio.current_time() + pause_s
        try:
            self._protocol.keep(record, self.membership.chain)
        except RecordError:
            self.counters["refused_record"] += 1
        await self._store(record)
