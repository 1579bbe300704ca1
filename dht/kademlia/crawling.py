"""Kademlia lookups, which find the peers nearest to an id by asking ever nearer peers.

The `kademlia` package calls a lookup a crawl. It sends requests in rounds and waits for each round
to finish, so one dead peer delays the whole lookup. The crawls here keep `ALPHA` requests in flight
instead. A request that takes longer than is usual for its peer is marked as slow. It stays open but
does not count towards `ALPHA`, so another peer is asked in the meantime.

- A lookup ends when the wanted number of nearest peers have answered, not counting slow and failed
  peers. It waits for slow peers only if too few others have answered.
- A peer that failed is not asked again in the same lookup, even if other peers report it.
- A hostile peer could report many dead contacts to crowd out the real ones. Once several contacts
  from one peer have not answered, its remaining contacts are asked last.
- Open requests are cancelled when a lookup ends. The slow contacts are then scheduled for a ping,
  to find out whether they have failed.
- The number of requests and the duration of a lookup are bounded.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Awaitable, Callable, Iterable

import trio
from kademlia.crawling import SpiderCrawl
from kademlia.node import Node as KademliaNode

from dht.core.records import Record, newest
from dht.kademlia.contact import Contact, Target
from dht.kademlia.protocol import Protocol
from dht.kademlia.rpc import Unanswered

ALPHA = 5
"""The number of requests in flight. The Kademlia paper uses 3, which makes lookups too slow when a
third of the grid is down.
"""
SLOW_S_MIN = 0.15
"""The minimum wait before a request counts as slow, because even a nearby process can pause."""
CRAWL_S_MAX = 8.0
"""The time limit of a lookup. When it is reached, the lookup returns its results so far."""
ASKED_MAX = 160
"""The maximum number of contacts asked in one lookup. A normal lookup among 10,000 peers asks about
30.
"""
FALSE_LEADS_MAX = 5
"""The limit on slow or failed contacts from one peer. Once a peer reaches this limit, the other
contacts that it reported are asked last.
"""
PAGES_MAX = 64
"""The maximum number of pages (datagrams of records) that are read from one peer. This is enough to
read all records under a key, even if each page has only one record.
"""

CENSUS_ALPHA = 16
"""The number of members that a `Census` contacts concurrently."""
MEMBERS_MAX = 20_000
"""The maximum number of members that a `Census` contacts. Each thousand takes a few seconds."""

Ask = Callable[[Contact, KademliaNode], Awaitable[list[Contact]]]


class Crawl(SpiderCrawl):  # type: ignore[misc]
    """A lookup of the `want` responsive contacts nearest to `node`, starting from `peers`.

    The base class supplies these attributes:

    - `nearest.heap` has all contacts that the lookup has learnt of, and `nearest.contacted` has the
      ids of those that it has asked.
    - `ksize` is the number of nearest contacts that are considered for asking.
    - `alpha` is `ALPHA`.

    A contact that is asked enters `_slow_at_s`, moves to `_slow` if its time there runs out, and
    ends in `answered` or `failed`. All four are keyed by the contact's id.
    """

    def __init__(
        self, protocol: Protocol, node: KademliaNode, want: int, peers: list[Contact] | None = None
    ) -> None:
        """Prepare a lookup that starts at `peers`, or else at the contacts nearest to `node`."""
        peers = peers or protocol.router.find_neighbors(node)
        super().__init__(protocol, node, peers, max(want, protocol.router.ksize), ALPHA)
        self.want = want
        self.answered: dict[bytes, Contact] = {}
        self.failed: dict[bytes, None] = {}
        # The requests in flight that are not slow yet, with the time at which each becomes slow.
        self._slow_at_s: dict[bytes, tuple[float, Contact]] = {}
        # The requests in flight that are slow.
        self._slow: dict[bytes, Contact] = {}
        # For each contact that is not in the routing table, the ids of the peers that reported it.
        self._reporters: dict[bytes, list[bytes]] = {}
        self._changed = trio.Event()

    async def find(self) -> list[Contact]:
        """Run the lookup and return the nearest contacts that answered, nearest first."""
        return await self._find(self.protocol.call_find_node)

    async def _find(self, rpcmethod: Ask) -> list[Contact]:
        with trio.move_on_after(CRAWL_S_MAX):
            async with trio.open_nursery() as nursery:
                while True:
                    self._launch(nursery, rpcmethod)
                    if self._is_over():
                        nursery.cancel_scope.cancel()
                        break
                    await self._wait()
        for contact in self._slow.values():
            self.protocol.suspect_if_known(contact)
        return self.in_order()[: self.want]

    def in_order(self) -> list[Contact]:
        """Return all contacts that have answered, nearest first."""
        return sorted(self.answered.values(), key=self.node.distance_to)

    def _candidates(self) -> list[Contact]:
        """Return the nearest contacts that have not failed and are not slow."""
        # The heap holds (distance, contact).
        nodes = [node for _, node in sorted(self.nearest.heap, key=lambda entry: entry[0])]
        false_leads = Counter(
            reporter
            for id_ in (*self.failed, *self._slow)
            for reporter in self._reporters.get(id_, ())
        )
        if bad_reporters := {
            reporter for reporter, count in false_leads.items() if count >= FALSE_LEADS_MAX
        }:
            # Contacts that only bad reporters vouch for go last. The default [b""] exempts those
            # from our own routing table, which have no reporter.
            nodes.sort(
                key=lambda n: (
                    n.id not in self.answered
                    and bad_reporters.issuperset(self._reporters.get(n.id, [b""]))
                )
            )
        responsive = [n for n in nodes if n.id not in self.failed and n.id not in self._slow]
        return responsive[: self.ksize]

    def _launch(self, nursery: trio.Nursery, ask: Ask) -> None:
        """Start requests until `alpha` requests that are not slow are in flight."""
        now_s = trio.current_time()
        for id_, (at_s, contact) in list(self._slow_at_s.items()):
            if at_s <= now_s:
                del self._slow_at_s[id_]
                self._slow[id_] = contact
        for contact in self._candidates():
            if len(self._slow_at_s) >= self.alpha or len(self.nearest.contacted) >= ASKED_MAX:
                return
            if contact.id in self.nearest.contacted:
                continue
            self.nearest.mark_contacted(contact)
            # A contact that left its last request unanswered counts as slow from the start.
            if self.protocol.is_missing(contact):
                self._slow[contact.id] = contact
            else:
                self._slow_at_s[contact.id] = (
                    now_s + self.protocol.slow_after_s(contact, SLOW_S_MIN),
                    contact,
                )
            nursery.start_soon(self._ask, contact, ask)

    async def _ask(self, contact: Contact, ask: Ask) -> None:
        try:
            neighbours = await ask(contact, self.node)
        except Unanswered:
            self.failed[contact.id] = None
        else:
            self.answered[contact.id] = contact
            for neighbour in neighbours:
                if self.protocol.router.get(neighbour) is None:
                    self._reporters.setdefault(neighbour.id, []).append(contact.id)
            self.nearest.push([c for c in neighbours if c.id not in self.failed])
        finally:
            self._slow_at_s.pop(contact.id, None)
            # A slow request that is cancelled stays in `_slow`, so that `_find` schedules a ping.
            if contact.id in self.answered or contact.id in self.failed:
                self._slow.pop(contact.id, None)
            self._changed.set()

    def _is_over(self) -> bool:
        nearest = self._candidates()[: self.want]
        if self._satisfied() or (
            len(nearest) == self.want and all(c.id in self.answered for c in nearest)
        ):
            return True
        # `_launch` has just run, so with no request in flight there is nobody left to ask.
        return not self._slow_at_s and not self._slow

    def _satisfied(self) -> bool:
        """Return whether the lookup can end early. Subclasses override this method."""
        return False

    async def _wait(self) -> None:
        """Wait until a request ends or becomes slow. Either makes room for another request."""
        next_s = min((at_s for at_s, _ in self._slow_at_s.values()), default=float("inf"))
        with trio.move_on_at(next_s):
            await self._changed.wait()
        self._changed = trio.Event()


class ContactCrawl(Crawl):
    """A lookup of one peer by its id."""

    async def locate(self) -> Contact | None:
        await self.find()
        return self.answered.get(self.node.id)

    def _satisfied(self) -> bool:
        return self.node.id in self.answered


class ValueCrawl(Crawl):
    """A lookup that collects the records under `key` from the `want` contacts nearest to `node`.

    `node` is the key itself or its bitwise complement. Large grids store a second set of copies
    near the complement (see `dht.core.records.antipode`).
    """

    def __init__(self, protocol: Protocol, node: Target, want: int, key: bytes, kind: str) -> None:
        super().__init__(protocol, node, want)
        self.key = key
        self.kind = kind
        self.records: dict[bytes, Record] = {}

    async def collect(self) -> list[Record]:
        """Run the lookup and return the newest verified record of each issuer and kind."""
        await self._find(self._ask_for_records)
        return newest(self.records.values())

    async def _ask_for_records(self, contact: Contact, node: KademliaNode) -> list[Contact]:
        """Add all of a contact's records to `records`, and return its contacts near `node`.

        Only the first page, number 0, has contacts. Each answer gives the number of the next page,
        or 0 if there is none.
        """
        key = Target(self.key)
        # The last argument tells the contact that this lookup is for the key's complement.
        contacts, records, page = await self.protocol.call_find_value(
            contact, key, self.kind, 0, node.id != self.key
        )
        await self._take(contact, records)
        for _ in range(PAGES_MAX):
            if not page:
                break
            _, records, next_page = await self.protocol.call_find_value(
                contact, key, self.kind, page
            )
            await self._take(contact, records)
            # Pages must advance, or a hostile peer could make us read in circles.
            page = next_page if next_page > page else 0
        neighbours: list[Contact] = contacts
        return neighbours

    async def _take(self, contact: Contact, records: Iterable[Record]) -> None:
        """Keep the records that were asked for. If `kind` is "", all kinds are.

        `believe` checks that a record is valid and that a member has issued it.
        """
        for record in records:
            if record.key != self.key or (self.kind and record.kind != self.kind):
                continue
            if record.signature not in self.records and await self.protocol.believe(
                contact, record
            ):
                self.records[record.signature] = record


class Census:
    """A traversal of the whole grid, which asks each reachable member for its nearest
    neighbours.
    """

    def __init__(self, protocol: Protocol) -> None:
        self._protocol = protocol
        self._waiting: deque[Contact] = deque()
        # The ids of all contacts that were ever queued, and our own, so that none is visited twice.
        self._seen_ids: dict[bytes, None] = {protocol.source_node.id: None}
        self._members: list[Contact] = []
        self._visits_in_flight = 0

    async def count(self) -> list[Contact]:
        """Return the members that answered, excluding this peer."""
        async with trio.open_nursery() as nursery:
            self._take(self._protocol.router, nursery)
        return sorted(self._members, key=lambda contact: contact.id)

    def _take(self, contacts: Iterable[Contact], nursery: trio.Nursery) -> None:
        """Queue the new ones among `contacts`, and start as many visits as may run at once."""
        for contact in contacts:
            if contact.id not in self._seen_ids and len(self._seen_ids) < MEMBERS_MAX:
                self._seen_ids[contact.id] = None
                self._waiting.append(contact)
        while self._waiting and self._visits_in_flight < CENSUS_ALPHA:
            self._visits_in_flight += 1
            nursery.start_soon(self._visit, self._waiting.popleft(), nursery)

    async def _visit(self, contact: Contact, nursery: trio.Nursery) -> None:
        try:
            neighbours = await self._protocol.call_find_node(contact, contact)
            self._members.append(contact)
        except Unanswered:
            neighbours = []
        self._visits_in_flight -= 1
        self._take(neighbours, nursery)
