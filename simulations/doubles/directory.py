"""An in-memory replacement for the DHT, with the methods of `dht.node.Node` that a peer uses.

All simulated nodes share one table and send no datagrams. Each node sees only the nodes that the
simulated network lets it reach. A peer that is dead, or cut off in either direction, remains a
contact for `NOTICED_S`, as it would until the real DHT's pings fail.

A record is stored on the reachable nodes that are nearest to its key when it is published. It can
be found as long as one of those nodes is reachable. A node has no background task other than `run`.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any

import trio

from dht.core.identity import PeerId
from dht.core.membership import Chain, Membership
from dht.core.records import Record, RecordError, Validator, make_record
from dht.kademlia.contact import Contact
from dht.kademlia.rpc import Unanswered
from dht.kademlia.upkeep import REPLICAS
from dht.network import Address
from simulations.doubles.network import MemoryHost, MemoryNetwork

NOTICED_S = 3.0
"""The time after which an unreachable peer is dropped from a node's contacts."""
LOOKUP_S = 0.02
"""The duration of a lookup."""
CONTACTS_MAX = 160
"""The most contacts that a node has, which is roughly the size of a real routing table."""
CHOSEN_S = 60.0
"""How long a node in a large grid keeps its choice of contacts."""


class Directory:
    """The table that all nodes of a simulation share."""

    def __init__(self, network: MemoryNetwork) -> None:
        self.network = network
        self.nodes: dict[PeerId, DirectoryNode] = {}

    def sees(self, a: DirectoryNode, b: DirectoryNode) -> bool:
        """Return whether two nodes can currently reach each other."""
        return b.running and not (
            self.network.is_cut(a.host, b.host) or self.network.is_cut(b.host, a.host)
        )


class DirectoryNode:
    """One peer's node."""

    def __init__(
        self,
        directory: Directory,
        *,
        membership: Membership,
        network: MemoryHost,
        address: Address,
        rng: random.Random,
        clock: Callable[[], float],
        info: Callable[[], bytes] = bytes,
        **_unused: Any,
    ) -> None:
        self.membership = membership
        self.ready = trio.Event()
        self.polite = True
        self.known: list[Address] = []
        self.clock = clock
        self.address = address
        self.host = network.name
        self.left: set[PeerId] = set()
        self.contact = Contact(membership.identity.public, address)
        self.running = False
        self.counters: Counter[str] = Counter()
        self.records: dict[tuple[bytes, str, bytes], Record] = {}
        self._directory = directory
        self._network = network
        self._rng = rng
        self._info = info
        self._validators: dict[str, Validator] = {}
        self._seen_s: dict[PeerId, float] = {}
        self._chosen: list[PeerId] = []
        self._chosen_s = float("-inf")
        self._listed: list[Contact] = []
        self._listed_s = float("-inf")
        self._me = membership.identity.id

    async def run(
        self,
        *,
        bootstrap: Sequence[Address] = (),
        task_status: trio.TaskStatus[Address] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """See `Node.run`."""
        self.running = True
        self._directory.nodes[self._me] = self
        for node in self._directory.nodes.values():
            node.left.discard(self._me)
        try:
            task_status.started(self.address)
            self.ready.set()
            await trio.sleep_forever()
        finally:
            self.running = False
            if self.polite and not self._network.dead:
                for node in self._directory.nodes.values():
                    if self._directory.sees(self, node):
                        node.left.add(self._me)

    def contacts(self) -> list[Contact]:
        """See `Node.contacts`. In a large grid, the list is up to `NOTICED_S` old."""
        now_s = trio.current_time()
        if len(self._directory.nodes) > CONTACTS_MAX // 2 and now_s < self._listed_s + NOTICED_S:
            return list(self._listed)
        found = []
        for peer, node in self._known(now_s):
            if node is self:
                continue
            if self._directory.sees(self, node):
                self._seen_s[peer] = now_s
            if now_s - self._seen_s.get(peer, float("-inf")) <= NOTICED_S:
                found.append(node.contact)
        self._listed, self._listed_s = found, now_s
        return list(found)

    def _known(self, now_s: float) -> list[tuple[PeerId, DirectoryNode]]:
        """Return the known nodes with their ids. In a large grid, these are only the nearest nodes
        and a sample of the others.
        """
        nodes = self._directory.nodes
        if len(nodes) <= CONTACTS_MAX:
            return sorted(nodes.items())
        if now_s - self._chosen_s > CHOSEN_S:
            self._chosen_s = now_s
            at = int.from_bytes(self._me, "big")
            by_distance = sorted(nodes, key=lambda peer: int.from_bytes(peer, "big") ^ at)
            near, far = by_distance[: CONTACTS_MAX // 8], by_distance[CONTACTS_MAX // 8 :]
            self._chosen = sorted([*near, *self._rng.sample(far, CONTACTS_MAX - len(near))])
        return [(peer, nodes[peer]) for peer in self._chosen]

    def has_left(self, peer: PeerId) -> bool:
        """See `Node.has_left`."""
        return peer in self.left

    def indirect_reports(self) -> dict[PeerId, Any]:
        """See `Node.indirect_reports`. These nodes tell each other nothing."""
        return {}

    def _nearest(self, key: bytes) -> list[Contact]:
        at = int.from_bytes(key, "big")
        return sorted(self.contacts(), key=lambda contact: int.from_bytes(contact.id, "big") ^ at)

    async def locate(self, peer: PeerId) -> Contact | None:
        """See `Node.locate`."""
        await trio.sleep(LOOKUP_S)
        return next((contact for contact in self.contacts() if contact.id == peer), None)

    async def crawl(self) -> list[Contact]:
        """See `Node.crawl`."""
        await trio.sleep(LOOKUP_S)
        return self.contacts()

    async def ask_info(self, contact: Contact, timeout_s: float = 2.0) -> bytes:
        """See `Node.ask_info`."""
        await trio.sleep(LOOKUP_S)
        node = self._directory.nodes.get(contact.id)
        if node is None or not self._directory.sees(self, node):
            raise Unanswered("the peer is unreachable")
        return node._info()

    async def add(self, address: Address, key: bytes | None = None) -> Contact | None:
        """See `Node.add`."""
        await trio.sleep(LOOKUP_S)
        return next((contact for contact in self.contacts() if contact.address == address), None)

    def receive_tunnelled(self, datagram: bytes, origin: object) -> None:
        """See `Node.receive_tunnelled`. These nodes send no datagrams."""

    def is_tunnelled(self, peer: PeerId) -> bool:
        """See `Node.is_tunnelled`."""
        return False

    def meet(self, key: bytes, address: Address) -> None:
        """See `Node.meet`."""

    def expect(self, chain: Chain) -> None:
        """See `Node.expect`."""

    def chain_of(self, key: bytes) -> Chain | None:
        """See `Node.chain_of`."""
        for node in self._directory.nodes.values():
            if node.membership.identity.public == key:
                return node.membership.chain
        return None

    def validate(self, kind: str, validator: Validator) -> None:
        """See `Node.validate`."""
        self._validators[kind] = validator

    async def publish(self, record_kind: str, key: bytes, value: bytes, lifetime_s: float) -> int:
        """See `Node.publish`."""
        seq = int(self.clock() * 1000)
        expires_s = int(self.clock() + lifetime_s) + 1
        identity = self.membership.identity
        record = make_record(
            self.membership.grid, identity, key, record_kind, seq, expires_s, value
        )
        name = (key, record_kind, identity.public)
        self.records[name] = record
        await trio.sleep(LOOKUP_S)
        stored = 0
        for contact in self._nearest(key)[:REPLICAS]:
            node = self._directory.nodes[contact.id]
            if self._directory.sees(self, node):
                try:
                    if record_kind in node._validators:
                        node._validators[record_kind](record)
                except RecordError:
                    continue
                node.records[name] = record
                stored += 1
        return stored

    def held(self, key: bytes, kind: str) -> list[Record]:
        """See `Node.held`."""
        return [
            record
            for name, record in self.records.items()
            if name[:2] == (key, kind) and record.expires_s > self.clock()
        ]

    async def lookup(self, key: bytes, kind: str | None = None) -> list[Record]:
        """See `Node.lookup`."""
        await trio.sleep(LOOKUP_S)
        found: dict[tuple[bytes, str, bytes], Record] = {}
        for node in self._directory.nodes.values():
            if node is self or self._directory.sees(self, node):
                for name, record in node.records.items():
                    newer = name not in found or record.seq > found[name].seq
                    if (
                        name[0] == key
                        and kind in (None, name[1])
                        and newer
                        and record.expires_s > self.clock()
                    ):
                        found[name] = record
        return [found[name] for name in sorted(found)]
