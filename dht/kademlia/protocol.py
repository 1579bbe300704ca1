"""Makes and answers the DHT's requests, and updates the routing table from their outcomes.

`Protocol` extends the `kademlia` package's class, but sends signed datagrams through
`dht.kademlia.rpc`. The `rpc_*` methods answer requests and never block. The `call_*` methods make
requests and raise `Unanswered` on failure.

- Only members of the grid get answers, and only their answers are used.
- A contact enters the routing table when it answers a request. It also enters when it sends a
  request with a token that proves its address. A report from another peer is not enough.
- A contact is removed after three consecutive unanswered requests (misses), or when it announces
  its shutdown.
- A new contact may need copies of records that this peer stores. Adding the contact to the routing
  table is cheap nonetheless, because `dht.kademlia.upkeep` sends those copies later, at a bounded
  rate.
- A record is verified before it is stored or returned from a lookup.
"""

from __future__ import annotations

import random
from collections import OrderedDict
from collections.abc import Callable, Sequence
from typing import Any, NoReturn, TypeVar

import trio
from kademlia.protocol import KademliaProtocol

from dht.core.bounded import BoundedTable
from dht.core.callbacks import Clock
from dht.core.codec import CodecError, Struct, decode, encode
from dht.core.datagram import BODY_BYTES_MAX, Kind, Packet
from dht.core.membership import Chain, Membership, MembershipError
from dht.core.messages import (
    CERTIFICATES_MAX,
    HOST_CHARS_MAX,
    NEED_CHAIN,
    RECORDS_MAX,
    REFUSED,
    STALE,
    STORED,
    ContactInfo,
    Find,
    Found,
    Hello,
    Ping,
    Store,
    Stored,
    Value,
    Values,
    Welcome,
)
from dht.core.records import Record, RecordError, antipode, verify_record
from dht.core.trust import Trust
from dht.kademlia.contact import Contact, Target
from dht.kademlia.indirect_reports import IndirectReports, Report
from dht.kademlia.introductions import Introductions
from dht.kademlia.routing import Table
from dht.kademlia.rpc import Rpc, Unanswered
from dht.kademlia.storage import Storage
from dht.kademlia.tunnel import Tunnel
from dht.network import Address, DatagramSocket

K = 20
"""The number of contacts in a bucket and in an answer (k in the Kademlia paper)."""
MISSES_MAX = 3
"""The number of consecutive misses after which a contact is removed.

Two would be too few. With 10% packet loss, 19% of round trips fail. A request is sent up to three
times, so 0.7% of requests are missed. A live contact would then miss two in a row, and be removed,
about once in 20,000 pings.
"""
INTRODUCTIONS_MAX = 2
"""A peer may have forgotten our certificates. One call resends them at most this many times."""
SUSPECTS_MAX = 256
"""The size limit of the queue `suspects`. Each contact in it gets a ping that checks whether the
contact is still alive.
"""
NAMED_MAX = 256
"""The size limit of the queue `named`. It holds contacts that other peers have reported to us. They
wait there for our first ping.
"""
GONE_MAX = 512
GONE_S = 10.0
"""After a contact has failed or left, other peers' reports of it are ignored for this long."""
CLAIMS_MAX = 64
"""The size limit of the queue `claims`. It holds addresses that peers have advertised as their own.
They wait there until a ping verifies them.
"""
PAGE_OVERHEAD_BYTES = 16
VALUE_CONTACTS_MAX = 8
"""The maximum number of contacts on the first page of an answer to a request for records."""
INFO_BYTES_MAX = 1_024
"""The size limit of a peer's description of itself, which must fit into one datagram."""

T = TypeVar("T")


class Protocol(KademliaProtocol):  # type: ignore[misc]
    """The request handlers and calls of one node.

    `source` is this peer's own contact, and `clock` returns the Unix time. The queues `suspects`,
    `claims` and `named` hold contacts that `dht.kademlia.upkeep` must ping. Setting the event
    `attention` wakes the upkeep task.
    """

    def __init__(
        self,
        membership: Membership,
        source: Contact,
        storage: Storage,
        socket: DatagramSocket,
        tunnel: Tunnel,
        *,
        rng: random.Random,
        clock: Clock,
        info: Callable[[], bytes],
        advertise: Address | None,
    ) -> None:
        # The base class's __init__ is skipped, because its routing table uses the system clock.
        # `trust` caches the members' certificates, and `introductions` exchanges them with peers.
        self.trust = Trust(membership)
        self.rpc = Rpc(membership, socket, tunnel, rng, self.handle, self.trust)
        self.introductions = Introductions(membership, self.trust, self.rpc, storage, clock)
        self.chain_of = self.introductions.chain_of
        self.router = Table(K, source, trio.current_time)
        self.storage: Storage = storage
        self.source_node: Contact = source
        self.membership = membership
        self.rng = rng
        self.clock = clock
        self.info = info
        self.advertise = advertise
        self.suspects: OrderedDict[bytes, Contact] = OrderedDict()
        self.claims: OrderedDict[bytes, Contact] = OrderedDict()
        self.named: OrderedDict[bytes, Contact] = OrderedDict()
        # The time at which each contact failed or left (see `GONE_S`). An id that is evicted from
        # this table is dropped from `left` too, which keeps that set bounded.
        self._gone_s = BoundedTable[bytes, float](GONE_MAX, lambda id_, _: self.left.discard(id_))
        # The ids of the peers in `_gone_s` that announced their shutdown.
        self.left: set[bytes] = set()
        # This notices members that other peers keep reporting, but that never answer us. It serves
        # only to inform the user.
        self.indirect_reports = IndirectReports()
        self.attention = trio.Event()
        # The time at which a contact was last removed for not answering.
        self.lost_s = float("-inf")
        # `keep` calls this with each record's key. `upkeep.py` assigns it, because the upkeep is
        # built on the protocol.
        self.on_kept: Callable[[bytes], None] = lambda key: None

    def __getattr__(self, name: str) -> NoReturn:
        """Raise AttributeError, because the base class would turn a typo into a remote call."""
        raise AttributeError(name)

    # ---- maintaining the routing table ----

    def heard(self, contact: Contact) -> None:
        """Record that a member has just proven to be alive at the address of `contact`."""
        if contact.id == self.source_node.id:
            return
        # `rpc.states` has what we know about each peer, whether or not it is in the routing table.
        state = self.rpc.states.of(contact.id)
        state.heard_s, state.heard_at, state.misses = trio.current_time(), contact.address, 0
        self.suspects.pop(contact.id, None)
        self.named.pop(contact.id, None)
        self.left.discard(contact.id)
        self.indirect_reports.forget(contact.id)
        # An address that the peer has advertised, and that a ping has verified, takes precedence.
        if state.advertised is not None:
            contact = Contact(contact.key, state.advertised)
        # If the bucket is full, the contact waits as a replacement, and the oldest one is pinged.
        oldest_in_bucket = self.router.add_contact(contact)
        if oldest_in_bucket is not None:
            self.suspect(oldest_in_bucket)

    def missed(self, contact: Contact, asked_s: float) -> None:
        """Record that a request sent at `asked_s` got no answer.

        If several requests to a contact were in flight together, they count as only one miss.
        """
        table_entry = self.router.get(contact)
        if table_entry is None:
            self._remember_gone(contact)
        # Silence at another address than the table's says nothing about the table's entry.
        if table_entry is None or table_entry.address != contact.address:
            return
        state = self.rpc.states.of(contact.id)
        # Ignore a request that was sent before the last counted miss or the last sign of life.
        if asked_s <= state.missed_s or asked_s < state.heard_s:
            return
        state.misses, state.missed_s = state.misses + 1, trio.current_time()
        if state.misses >= MISSES_MAX:
            self.lost_s = trio.current_time()
            self.let_go(table_entry)
        else:
            self.suspect(table_entry)

    def suspect(self, contact: Contact) -> None:
        """Schedule a ping that checks whether the contact is still alive."""
        if contact.id not in self.suspects and len(self.suspects) < SUSPECTS_MAX:
            self.suspects[contact.id] = contact
            self.attention.set()

    def suspect_if_known(self, contact: Contact) -> None:
        """Schedule a ping for `contact` if it is in the routing table with the same address."""
        table_entry = self.router.get(contact)
        if table_entry is not None and table_entry.address == contact.address:
            self.suspect(table_entry)

    def let_go(self, contact: Contact) -> None:
        """Remove a contact from the routing table, and schedule a ping for its replacement."""
        self.suspects.pop(contact.id, None)
        self._remember_gone(contact)
        bucket = self.router.bucket_of(contact)
        # The bucket fills the gap from its list of replacements, which may be long out of date.
        previous_ids = set(bucket.nodes)
        self.router.remove_contact(contact)
        self.rpc.states.pop(contact.id, None)
        for id_, node in bucket.nodes.items():
            if id_ not in previous_ids:
                self.suspect(node)

    def _remember_gone(self, contact: Contact) -> None:
        self.named.pop(contact.id, None)
        self.indirect_reports.missed(contact.id, trio.current_time())
        self._gone_s.renew(contact.id, trio.current_time())

    def meet(self, contact: Contact, *, is_fresh: bool = False) -> None:
        """Schedule a ping for a contact reported by another peer, if the routing table has room.

        `is_fresh` says that the contact has just connected, so an earlier failure doesn't count.
        """
        bucket = self.router.bucket_of(contact)
        gone_s = float("-inf") if is_fresh else self._gone_s.get(contact.id, float("-inf"))
        # A full bucket that covers our own id has room too, because it can be split.
        has_room = len(bucket) < self.router.ksize or bucket.has_in_range(self.source_node)
        if has_room and len(self.named) < NAMED_MAX and trio.current_time() > gone_s + GONE_S:
            self.named.setdefault(contact.id, contact)

    def is_missing(self, contact: Contact) -> bool:
        """Return whether the contact has missed a request since it was last heard from."""
        state = self.rpc.states.get(contact.id)
        return state is not None and state.misses > 0

    def slow_after_s(self, contact: Contact, least_s: float) -> float:
        """Return the seconds after which a lookup should treat a call to `contact` as slow."""
        # A new contact needs extra round trips for the address token and the certificates.
        trips = 1 if self.rpc.has_token(contact) and self.chain_of(contact.key) else 3
        return max(least_s, 2.5 * self.rpc.states.rtt_s(contact.id) * trips)

    # ---- answering requests ----

    def handle(self, sender: Contact, kind: Kind, packet: Packet) -> tuple[Kind, bytes] | None:
        """Return the kind and body of the answer to a request, or None if it needs no answer.

        The caller has verified the sender's signature and address. This method checks that the
        sender is a member.
        """
        # HELLO brings the certificates that prove membership, so it precedes the check. The answer
        # WHO asks an unknown sender for them.
        if kind is Kind.HELLO:
            return self.rpc_hello(sender, decode(packet.body, Hello))
        if not self.introductions.is_member(sender.key):
            self.rpc.counters["not_a_member"] += 1
            return Kind.WHO, b""
        # A repeated request may be an attacker's replay. It is answered, but it proves neither that
        # the sender is alive nor that it is leaving.
        is_repeated = self.rpc.is_repeated(sender, packet)
        if kind is Kind.BYE:
            if not is_repeated:
                self.let_go(sender)
                self.left.add(sender.id)
            return None
        if not is_repeated:
            self.heard(sender)
        return Kind.ANSWER, self._answer(sender, kind, packet.body)

    def _answer(self, sender: Contact, kind: Kind, body: bytes) -> bytes:
        match kind:
            case Kind.PING:
                return self.rpc_ping(sender, decode(body, Ping))
            case Kind.FIND:
                return encode(self.rpc_find_node(sender, decode(body, Find)))
            case Kind.VALUE:
                return encode(self.rpc_find_value(sender, decode(body, Value)))
            case Kind.STORE:
                return encode(self.rpc_store(sender, decode(body, Store)))
            case Kind.INFO:
                return self.info()[:INFO_BYTES_MAX]
        raise CodecError(f"a datagram of kind {kind!r} is not a request")

    def rpc_hello(self, sender: Contact, hello: Hello) -> tuple[Kind, bytes]:
        """Store the sender's certificates, and answer its request for a certificate chain.

        Only a member gets the chain. A long chain is sent in parts, one for each request.
        """
        try:
            self.trust.learn(hello.certificates, self.clock())
        except MembershipError:
            self.rpc.counters["bad_certificate"] += 1
        if not self.introductions.is_member(sender.key):
            return Kind.WHO, b""
        # `want` is the public key whose chain the sender asks for.
        chain = self.chain_of(hello.want) or ()
        return Kind.ANSWER, encode(
            Welcome(chain[hello.offset : hello.offset + CERTIFICATES_MAX], len(chain))
        )

    def rpc_ping(self, sender: Contact, ping: Ping) -> bytes:
        """Answer a ping. A newly advertised address is queued in `claims`, to be verified."""
        state = self.rpc.states.of(sender.id)
        if ping.advertise is None:
            state.advertised = None
        elif ping.advertise != state.advertised and len(self.claims) < CLAIMS_MAX:
            self.claims[sender.id] = Contact(sender.key, ping.advertise)
            self.attention.set()
        return b""

    def rpc_find_node(self, sender: Contact, find: Find) -> Found:
        return Found(self._infos(find.target, sender, self.router.ksize))

    def rpc_find_value(self, sender: Contact, value: Value) -> Values:
        """Return one page of the records under a key (see `dht.core.messages.Value`)."""
        # A large grid stores records near their key, and also near its bitwise complement, the
        # antipode. The place decides only which contacts are returned.
        place = antipode(value.key) if value.at_antipode else value.key
        contacts = self._infos(place, sender, VALUE_CONTACTS_MAX) if value.page == 0 else ()
        # `value.kind` is a kind of record, or "" for all. It is unrelated to a datagram's `Kind`.
        records = self.storage.records(value.key, value.kind)
        # Page n starts at the record with index n - 1. Pages 0 and 1 thus start at the same record,
        # but page 0 also has the contacts, which may leave no room for it. In the answer, a next
        # page of 0 means that no records are left.
        start = max(0, value.page - 1)
        free_bytes = BODY_BYTES_MAX - len(encode(contacts)) - PAGE_OVERHEAD_BYTES
        page: list[Record] = []
        for record in records[start : start + RECORDS_MAX]:
            free_bytes -= len(encode(record))
            if free_bytes < 0:
                break
            page.append(record)
        end = start + len(page)
        return Values(contacts, tuple(page), end + 1 if end < len(records) else 0)

    def rpc_store(self, sender: Contact, store: Store) -> Stored:
        record = store.record
        try:
            verify_record(self.membership.grid, record, self.clock())
            chain = self.chain_of(record.issuer)
            if chain is None:
                # The sender must give us the issuer's certificates, and then ask again.
                return Stored(NEED_CHAIN)
            return Stored(STORED if self.keep(record, chain) else STALE)
        except RecordError:
            self.rpc.counters["refused_record"] += 1
            return Stored(REFUSED)

    def keep(self, record: Record, chain: Chain) -> bool:
        """Store a verified record. The result and the exceptions are those of `Storage.put`."""
        is_kept = self.storage.put(record, chain)
        self.on_kept(record.key)
        return is_kept

    def _infos(self, target: bytes, asker: Contact, count: int) -> tuple[ContactInfo, ...]:
        """Return up to `count` contacts nearest to `target`, as many as fit into a datagram.

        Loopback addresses are left out unless `asker` is on this machine too.
        """
        nearest = self.router.find_neighbors(Target(target), count, exclude=asker)
        infos = [
            (c.key, c.ip, c.port)
            for c in nearest
            if len(c.ip) <= HOST_CHARS_MAX and (is_loopback(asker.ip) or not is_loopback(c.ip))
        ]
        # Leave a few bytes for the encoding of the message around the list.
        while len(encode(infos)) > BODY_BYTES_MAX - 8:
            infos.pop()
        return tuple(infos)

    # ---- making requests ----

    async def call(self, contact: Contact, kind: Kind, body: bytes) -> bytes:
        """Send a request and return the answer's body. Exchange certificates first if necessary."""
        asked_s = trio.current_time()
        try:
            answer = await self._call(contact, kind, body)
        except Unanswered:
            self.missed(contact, asked_s)
            raise
        # The tunnel carries datagrams over TCP, and finds a peer by its id. An answer through it
        # says nothing about the UDP address that was tried, so the table keeps its address.
        table_entry = self.router.get(contact) if self.rpc.is_tunnelled(contact.id) else None
        self.heard(table_entry or contact)
        return answer

    async def _call(self, contact: Contact, kind: Kind, body: bytes) -> bytes:
        if contact.id == self.source_node.id:
            raise Unanswered("the contact is this peer itself")
        if not self.introductions.is_member(contact.key):
            await self.introductions.introduce(contact)
        for _ in range(INTRODUCTIONS_MAX):
            packet = await self.rpc.ask(contact, kind, body)
            # The only other answer is WHO, which means that the contact lacks our certificates.
            if packet.kind == Kind.ANSWER:
                return packet.body
            await self.introductions.introduce(contact)
        raise Unanswered("the remote peer does not accept this peer as a member")

    async def _ask_for(self, contact: Contact, kind: Kind, body: Struct, type_: type[T]) -> T:
        answer = await self.call(contact, kind, encode(body))
        try:
            return decode(answer, type_)
        except CodecError as error:
            self.rpc.counters["malformed"] += 1
            raise Unanswered(f"the peer's answer is malformed: {error}") from None

    async def call_ping(self, node_to_ask: Contact) -> None:
        await self.call(node_to_ask, Kind.PING, encode(Ping(self.advertise)))

    async def call_find_node(self, node_to_ask: Contact, node_to_find: Any) -> list[Contact]:
        found = await self._ask_for(node_to_ask, Kind.FIND, Find(node_to_find.id), Found)
        return self._contacts(found.contacts, node_to_ask)

    async def call_find_value(
        self,
        node_to_ask: Contact,
        node_to_find: Any,
        kind: str = "",
        page: int = 0,
        at_antipode: bool = False,
    ) -> tuple[list[Contact], tuple[Record, ...], int]:
        """Return contacts, unverified records, and the number of the next page (0 if none)."""
        values = await self._ask_for(
            node_to_ask, Kind.VALUE, Value(node_to_find.id, kind, page, at_antipode), Values
        )
        return self._contacts(values.contacts, node_to_ask), values.records, values.next

    async def call_store(self, node_to_ask: Contact, record: Record) -> bool:
        """Ask a contact to store `record`.

        Return whether the contact now holds that record or a newer version of it.
        """
        stored = await self._ask_for(node_to_ask, Kind.STORE, Store(record), Stored)
        if stored.status == NEED_CHAIN:
            chain = self.chain_of(record.issuer)
            if chain is None:
                return False
            await self.introductions.push(node_to_ask, chain)
            stored = await self._ask_for(node_to_ask, Kind.STORE, Store(record), Stored)
        return stored.status in (STORED, STALE)

    async def believe(self, sender: Contact, record: Record) -> bool:
        """Return whether `record` is valid and was issued by a member.

        If the issuer's certificate chain is unknown, it is fetched from `sender`.
        """
        try:
            verify_record(self.membership.grid, record, self.clock())
            self.storage.check_value(record)
            if self.chain_of(record.issuer) is None:
                await self.introductions.pull(sender, record.issuer)
        except (RecordError, Unanswered):
            self.rpc.counters["disbelieved_record"] += 1
            return False
        return True

    def _contacts(self, infos: Sequence[ContactInfo], reporter: Contact) -> list[Contact]:
        """Convert another peer's report into contacts, preferring addresses from our own table."""
        contacts = []
        report = Report(reporter.id, trio.current_time())
        table_size = len(self.router)
        for contact in (Contact(key, (host, port)) for key, host, port in infos):
            if contact.id == self.source_node.id:
                continue
            table_entry = self.router.get(contact)
            if table_entry is None:
                self.meet(contact)
                self.indirect_reports.reported(contact.id, report, table_size)
            contacts.append(table_entry or contact)
        return contacts


def is_loopback(host: str) -> bool:
    return host.startswith("127.") or host == "::1"
