"""The background work of a DHT node, which `dht.node.Node.run` starts.

The node pings its contacts to detect failures, and searches for new contacts to fill its routing
table. It also copies its stored records to peers that have become responsible for them. A record
belongs on the `REPLICAS` peers whose ids are nearest to its key.

- Each round makes a bounded number of requests, and each request has a timeout.
- Intervals vary randomly, so that peers that started together do not act in lockstep.
- The peers that store a key's records are its holders. To avoid duplicate traffic, only the two
  holders nearest to the key copy the records to a new holder. In addition, every holder sends them
  to all others once in `Tuning.reoffer_s`.
- A node without contacts keeps trying all addresses that it knows, with growing pauses. An address
  that doesn't answer by UDP is tried through the tunnel (see `dht.kademlia.tunnel`).
"""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from math import ceil

import trio

from dht.core.backoff import Backoff
from dht.core.records import Record, antipode
from dht.kademlia.contact import Contact, Target
from dht.kademlia.crawling import Crawl
from dht.kademlia.protocol import Protocol
from dht.kademlia.routing import ID_BITS
from dht.kademlia.rpc import Unanswered
from dht.kademlia.tuning import Tuning
from dht.network import Address
from dht.ticks import next_tick_s

REPLICAS = 8
"""The number of peers that store a record. If 15 of 50 peers fail together, all copies are lost
with a probability of about 1 in 100,000.
"""
ONE_PLACE_MAX = 2 * REPLICAS
"""A node with more contacts than this also stores records in a second place, near the key's bitwise
complement (see `dht.core.records.antipode`). Hostile peers that surround the key then cannot hide
its records. With fewer contacts no second place is needed, because at least about half of all peers
already store each record.
"""
SMALL_GRID = 20
"""A node with at most this many contacts pings each of them once in `Tuning.alive_for_s`."""
TICK_S = 0.5
NAMED_PER_TICK = 8
"""The maximum number of newly reported contacts that are pinged in one tick (every `TICK_S`
seconds).

A contact that another peer reports enters the routing table only after the contact has answered a
ping. This limit allows 16 pings a second, so a table of several hundred contacts fills within a
minute.
"""
ALARM_S = 5.0
ALARM_FACTOR = 4
"""Peers often fail together, so the ping rate is multiplied by this factor for `ALARM_S` after a
contact is found dead.
"""
PINGS_AT_ONCE_MAX = 32
BOOTSTRAPS_AT_ONCE_MAX = 16
KEYS_PER_ROUND = 64
"""The maximum number of keys that one round of `Upkeep.replicate` examines."""
STORES_PER_ROUND = 64
"""A round of `Upkeep.replicate` stops after sending this many copies. By default a round runs every
5 s, so the rate is limited to about 13 copies a second.
"""
REFRESHES_PER_ROUND = 4
EXPLORED_PER_ROUND = 4
"""The number of contacts that `Upkeep._explore` queries in one round."""
EMPTIEST_BUCKETS = 3
SUBTREES_ASKED = 8
"""The number of subtrees of the id space that a joining node asks about (see
`Upkeep._ask_subtrees`). The remaining subtrees contain only 1/256 of all peers.
"""
RESPONSIBLE = 2
"""The number of nearest holders that copy a key's records. A single holder is not enough, because
it may have just failed.
"""


def places(protocol: Protocol, key: bytes) -> list[Target]:
    """Return the one or two ids near which the records of `key` are stored."""
    return (
        [Target(key), Target(antipode(key))]
        if len(protocol.router) > ONE_PLACE_MAX
        else [Target(key)]
    )


@dataclass
class _Placement:
    """The peers that should store a key's records, and when the records last went to them all."""

    holders: dict[bytes, None]
    """The ids of those peers, as an ordered set."""
    offered_s: float
    """The records are resent ("reoffered") to all holders `Tuning.reoffer_s` after this time."""


class Upkeep:
    """The background work of one node."""

    def __init__(
        self, protocol: Protocol, tuning: Tuning, addresses: Sequence[Address], ready: trio.Event
    ) -> None:
        # `protocol.router` is the routing table, and `protocol.source_node` is this peer's own
        # contact.
        self._protocol = protocol
        self._tuning = tuning
        self._addresses = list(dict.fromkeys(addresses))
        # The holders of each stored key, as they were when the key was last examined.
        self._placements: dict[bytes, _Placement] = {}
        # The ids of the contacts with a ping in flight.
        self._pinging: dict[bytes, None] = {}
        # The keys that `replicate` has yet to examine in its current pass over the storage.
        self._keys: list[bytes] = []
        # This is set once a known address has answered, or all have been tried.
        self.ready = ready
        self._found_somebody = trio.Event()
        # The protocol calls this with the key of each record that it stores.
        protocol.on_kept = self._note_kept

    def _jittered(self, seconds: float) -> float:
        return seconds * self._protocol.rng.uniform(0.75, 1.25)

    async def every(self, seconds: float, work: Callable[[], Awaitable[None]]) -> None:
        """Call `work` about every `seconds`, until cancelled."""
        while True:
            await trio.sleep(self._jittered(seconds))
            await work()

    async def run(self) -> None:
        """Run all background work until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._bootstrap)
            nursery.start_soon(self._discover)
            nursery.start_soon(self._keep_pinging)
            nursery.start_soon(self.every, self._tuning.replicate_s, self.replicate)
            nursery.start_soon(self.every, self._tuning.refresh_s, self._refresh)

    # ---- detecting failed contacts ----

    async def _keep_pinging(self) -> None:
        protocol = self._protocol
        async with trio.open_nursery() as nursery:
            while True:
                # The protocol sets this event when it adds to `suspects` or `claims`, so that their
                # pings need not wait for the next tick.
                protocol.attention = trio.Event()
                for contact in self._due():
                    if contact.id not in self._pinging and len(self._pinging) < PINGS_AT_ONCE_MAX:
                        self._pinging[contact.id] = None
                        nursery.start_soon(self._ping, contact)
                # `claims` has the addresses that peers have advertised as their own, and that no
                # ping has verified yet.
                while protocol.claims:
                    nursery.start_soon(self._probe_address, protocol.claims.popitem(last=False)[1])
                with trio.move_on_at(next_tick_s(TICK_S)):
                    await protocol.attention.wait()

    def _due(self) -> list[Contact]:
        """Return the contacts to ping in this tick.

        The list has the contacts that are suspected of having failed (`protocol.suspects`), and
        some that other peers reported (`protocol.named`). It also has the contacts that have been
        silent the longest, as far as the ping rate allows.
        """
        protocol = self._protocol
        now_s = trio.current_time()
        due = []
        for contact in list(protocol.suspects.values()):
            state = protocol.rpc.states.of(contact.id)
            # After two misses (unanswered requests), the third and last attempt follows without a
            # pause.
            pause_s = self._tuning.second_miss_after_s if state.misses < 2 else 0.0
            if now_s >= state.missed_s + pause_s:
                del protocol.suspects[contact.id]
                due.append(contact)
        last_heard = [(protocol.rpc.states.of(c.id).heard_s, c) for c in protocol.router]
        is_small = len(last_heard) <= SMALL_GRID
        rate = self._tuning.pings_per_s if is_small else self._tuning.pings_per_s_large
        # `lost_s` is the time at which a contact was last found dead.
        if now_s - protocol.lost_s < ALARM_S:
            rate *= ALARM_FACTOR
        due += [
            protocol.named.popitem(last=False)[1]
            for _ in range(min(NAMED_PER_TICK, len(protocol.named)))
        ]
        overdue = [
            (heard_s, c) for heard_s, c in last_heard if now_s - heard_s >= self._tuning.alive_for_s
        ]
        overdue.sort(key=lambda entry: entry[0])
        return due + [contact for _, contact in overdue[: ceil(rate * TICK_S)]]

    async def _ping(self, contact: Contact) -> None:
        try:
            await self._protocol.call_ping(contact)
        except Unanswered:
            pass  # `Protocol.call` has recorded the miss.
        finally:
            del self._pinging[contact.id]

    async def _probe_address(self, contact: Contact) -> None:
        """Ping a peer at the address that it advertises, and use that address if it answers."""
        try:
            await self._protocol.call_ping(contact)
        except Unanswered:
            return
        # An answer through the tunnel says nothing about the address.
        if not self._protocol.rpc.is_tunnelled(contact.id):
            self._protocol.rpc.states.of(contact.id).advertised = contact.address
            # This updates the routing table, in which an `advertised` address takes precedence.
            self._protocol.heard(contact)

    # ---- finding new contacts ----

    async def _bootstrap(self) -> None:
        """Keep trying to reach the known addresses. Skip those of contacts in the routing table."""
        protocol = self._protocol
        backoff = Backoff(0.5, self._tuning.bootstrap_s_max)
        if not self._addresses:
            self.ready.set()
        while True:
            contact_addresses = {contact.address for contact in protocol.router}
            missing = [address for address in self._addresses if address not in contact_addresses]
            limiter = trio.CapacityLimiter(BOOTSTRAPS_AT_ONCE_MAX)
            async with trio.open_nursery() as nursery:
                for address in missing:
                    nursery.start_soon(self._bootstrap_from, address, limiter)
            self.ready.set()
            if len(protocol.router):
                await trio.sleep(self._jittered(self._tuning.rebootstrap_s))
                backoff.reset()
            else:
                self._found_somebody = trio.Event()
                with trio.move_on_after(self._jittered(backoff.take())):
                    await self._found_somebody.wait()

    async def _bootstrap_from(self, address: Address, limiter: trio.CapacityLimiter) -> None:
        async with limiter:
            try:
                contact = await self._protocol.rpc.identify(address)
                if self._protocol.router.get(contact) is not None and self.ready.is_set():
                    return  # This is a further address of a peer that is a contact already.
                await self._protocol.call_ping(contact)
            except Unanswered:
                return
        await self.look_around()
        await self._ask_subtrees(contact)
        self._found_somebody.set()
        self.ready.set()

    async def look_around(self) -> None:
        """Look up this peer's own id, so that the peer and its neighbours learn of each other."""
        await self._crawl(self._protocol.source_node.id)

    async def _explore(self) -> None:
        """Ask a few random contacts for peers that belong in the emptiest buckets.

        A normal lookup asks only the contacts nearest to its target. If none of those contacts
        knows a peer in some part of the id space, lookups alone would never find the peers in that
        part.
        """
        protocol = self._protocol
        emptiest = sorted(protocol.router.buckets, key=len)[:EMPTIEST_BUCKETS]
        contacts = list(protocol.router)
        async with trio.open_nursery() as nursery:
            for contact in protocol.rng.sample(contacts, min(EXPLORED_PER_ROUND, len(contacts))):
                target = protocol.rng.randint(*protocol.rng.choice(emptiest).range)
                nursery.start_soon(self._ask_about, contact, target)

    async def _ask_subtrees(self, contact: Contact) -> None:
        """Ask `contact` for peers at each distance from this peer's id.

        Subtree n consists of the ids that share exactly their first n bits with this peer's id.
        """
        own_id = self._protocol.source_node.long_id
        async with trio.open_nursery() as nursery:
            for depth in range(SUBTREES_ASKED):
                free_bits = ID_BITS - 1 - depth
                random_suffix = self._protocol.rng.getrandbits(free_bits)
                # Keep the first `depth` bits of our id, and flip the next one.
                target = ((own_id >> free_bits) ^ 1) << free_bits | random_suffix
                nursery.start_soon(self._ask_about, contact, target)

    async def _ask_about(self, contact: Contact, target: int) -> None:
        """Ask `contact` for peers near `target`. The reported peers are queued for a ping."""
        with contextlib.suppress(Unanswered):
            await self._protocol.call_find_node(contact, Target(target.to_bytes(20, "big")))

    async def _crawl(self, target: bytes) -> None:
        await Crawl(self._protocol, Target(target), self._protocol.router.ksize).find()

    async def _discover(self) -> None:
        """Keep searching for new contacts, less and less often while the table doesn't grow."""
        backoff = Backoff(1.0, self._tuning.discover_s_max)
        while True:
            await trio.sleep(self._jittered(backoff.take()))
            old_count = len(self._protocol.router)
            if old_count:
                await self.look_around()
                await self._explore()
            if not old_count or len(self._protocol.router) > old_count:
                backoff.reset()

    async def _refresh(self) -> None:
        """Look up a random id in a few of the buckets that have long been inactive."""
        inactive_buckets = self._protocol.router.lonely_buckets()
        for bucket in inactive_buckets[:REFRESHES_PER_ROUND]:
            bucket.touch_last_updated()
            await self._crawl(self._protocol.rng.randint(*bucket.range).to_bytes(20, "big"))

    # ---- copying records ----

    async def replicate(self) -> None:
        """Copy a batch of stored records to the contacts that have become responsible for them."""
        storage = self._protocol.storage
        stores_left = STORES_PER_ROUND
        # A pass over all keys may take many rounds. Begin the next one without the expired keys.
        if not self._keys:
            storage.cull()
            self._keys = storage.held_keys()
            stored_keys = set(self._keys)
            self._placements = {
                key: placement for key, placement in self._placements.items() if key in stored_keys
            }
        for _ in range(min(KEYS_PER_ROUND, len(self._keys))):
            if stores_left <= 0:
                return
            key = self._keys.pop()
            records = storage.records(key)
            new_holders = self._new_holders(key) if records else []
            stores_left -= len(new_holders) * len(records)
            async with trio.open_nursery() as nursery:
                for contact in new_holders:
                    nursery.start_soon(self._hand_over, key, records, contact)

    def _place(self, key: bytes) -> Target:
        """Return the id among `places(key)` that is nearest to this peer."""
        return min(places(self._protocol, key), key=self._protocol.source_node.distance_to)

    def _note_kept(self, key: bytes) -> None:
        """Record the current holders of a newly stored key.

        The sender of a record stores it on all current holders, so this peer needs to copy it only
        to peers that become holders later.
        """
        if key not in self._placements:
            nearest = self._protocol.router.find_neighbors(self._place(key), REPLICAS)
            # This time lies in the future, which delays the first resending by a random amount. The
            # holders all got the record at once, and would otherwise all resend it at once.
            offered_s = trio.current_time() + self._jittered(0.5 * self._tuning.reoffer_s)
            self._placements[key] = _Placement({c.id: None for c in nearest}, offered_s)

    def _new_holders(self, key: bytes) -> list[Contact]:
        """Return the holders of `key` to which this peer should copy the key's records.

        The list is empty if peers that are nearer to the key are responsible for the copying.

        For example, the holders are A, B, C and so on, nearest first, and N joins even nearer to
        the key. A and B send N the records. C does not, because it sees `RESPONSIBLE` nearer peers
        that were holders before.

        This also records the present holders, so the next call no longer takes them for new.
        """
        protocol = self._protocol
        now_s = trio.current_time()
        target = self._place(key)
        me = protocol.source_node
        nearest = protocol.router.find_neighbors(target, REPLICAS)
        nearer_contacts = [c for c in nearest if target.distance_to(c) < target.distance_to(me)]
        holders: dict[bytes, None] = {c.id: None for c in nearest}
        placement = self._placements.setdefault(key, _Placement(holders, now_s))
        old_holders = placement.holders
        placement.holders = holders
        if len(nearer_contacts) >= REPLICAS:
            return []  # This peer is no longer among the key's holders.
        # When it is time to resend the records, all holders are treated as new.
        if now_s - placement.offered_s > self._tuning.reoffer_s:
            old_holders = {}
            placement.offered_s = now_s
        # A nearer peer that is new has no records yet, so the copying can't be left to it.
        nearer_holder_count = sum(c.id in old_holders for c in nearer_contacts)
        new_holders = [c for c in nearest if c.id not in old_holders]
        return new_holders if nearer_holder_count < RESPONSIBLE else []

    async def _hand_over(self, key: bytes, records: Sequence[Record], contact: Contact) -> None:
        try:
            for record in records:
                await self._protocol.call_store(contact, record)
        except Unanswered:
            # Forget this holder, so that the next pass takes it for new and tries again.
            if key in self._placements:
                self._placements[key].holders.pop(contact.id, None)
