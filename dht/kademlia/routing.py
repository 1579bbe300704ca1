"""The Kademlia routing table, which holds this peer's contacts. Each bucket covers a range of ids.

The classes extend those of the `kademlia` package, with these guarantees:

- `find_neighbors` compares all contacts, so it returns the true nearest ones from any bucket.
- A bucket is ordered by when each contact was last heard from, oldest first. A new contact never
  evicts an old one from a full bucket. The old contact is removed only after it has stopped
  answering (see `dht.kademlia.protocol.MISSES_MAX`).
- The caller supplies the clock, so tests can use virtual time.
"""

from __future__ import annotations

import bisect
import heapq
from collections.abc import Iterator

from kademlia.node import Node as KademliaNode
from kademlia.routing import KBucket, RoutingTable

from dht.core.callbacks import Clock
from dht.kademlia.contact import Contact

ID_BITS = 160
LONELY_S = 3_600.0
"""A bucket without activity for this long is refreshed by a lookup (Kademlia paper, section
2.3).
"""
DEPTH_STEP = 5
"""A full bucket is split if its range contains this peer's id, or if its depth is not a multiple of
this number. The depth is the length of the prefix that the bucket's ids share.

Splitting by depth shortens lookups. `DEPTH_STEP` is parameter b in section 4.2 of the Kademlia
paper.
"""


class Bucket(KBucket):  # type: ignore[misc]
    """A k-bucket with an injected clock."""

    def __init__(self, lower: int, upper: int, ksize: int, now: Clock) -> None:
        self._now = now
        super().__init__(lower, upper, ksize)

    def touch_last_updated(self) -> None:
        self.last_updated = self._now()

    def split(self) -> tuple[Bucket, Bucket]:
        middle = (self.range[0] + self.range[1]) // 2
        lower = Bucket(self.range[0], middle, self.ksize, self._now)
        upper = Bucket(middle + 1, self.range[1], self.ksize, self._now)
        for half in (lower, upper):
            half.last_updated = self.last_updated
        for node in [*self.nodes.values(), *self.replacement_nodes.values()]:
            (lower if lower.has_in_range(node) else upper).add_node(node)
        return lower, upper


class Table(RoutingTable):  # type: ignore[misc]
    """The routing table of the peer `node`."""

    buckets: list[Bucket]

    def __init__(self, ksize: int, node: KademliaNode, now: Clock) -> None:
        self._now = now
        super().__init__(None, ksize, node)

    def flush(self) -> None:
        self.buckets = [Bucket(0, 2**ID_BITS - 1, self.ksize, self._now)]

    def __len__(self) -> int:
        return sum(len(bucket.nodes) for bucket in self.buckets)

    def __iter__(self) -> Iterator[Contact]:
        for bucket in self.buckets:
            yield from bucket.nodes.values()

    def get_bucket_for(self, node: KademliaNode) -> int:
        """Return the index of the bucket whose range contains `node`."""
        return bisect.bisect_left(self.buckets, node.long_id, key=lambda bucket: bucket.range[1])

    def bucket_of(self, node: KademliaNode) -> Bucket:
        """Return the bucket whose range contains `node`."""
        return self.buckets[self.get_bucket_for(node)]

    def get(self, node: KademliaNode) -> Contact | None:
        """Return the contact that has `node`'s id, or None if it is not in the table."""
        contact: Contact | None = self.bucket_of(node).nodes.get(node.id)
        return contact

    def add_contact(self, node: Contact) -> Contact | None:
        """Add or update a contact that was just heard from, and move it to the end of its bucket.

        Return None on success. If the bucket is full, put the contact on the bucket's list of
        replacements and return the bucket's oldest contact, which the caller should ping.
        """
        while True:
            index = self.get_bucket_for(node)
            bucket = self.buckets[index]
            if bucket.add_node(node):
                bucket.touch_last_updated()
                return None
            if not bucket.has_in_range(self.node) and bucket.depth() % DEPTH_STEP == 0:
                head: Contact = bucket.head()
                return head
            self.split_bucket(index)

    def find_neighbors(
        self, node: KademliaNode, k: int | None = None, exclude: KademliaNode | None = None
    ) -> list[Contact]:
        """Return the `k` contacts nearest to `node`, leaving out the contact `exclude`."""
        candidates = (c for c in self if exclude is None or c.id != exclude.id)
        return heapq.nsmallest(k or self.ksize, candidates, key=node.distance_to)

    def lonely_buckets(self) -> list[Bucket]:
        """Return the buckets that have had no activity for `LONELY_S`."""
        before_s = self._now() - LONELY_S
        return [bucket for bucket in self.buckets if bucket.last_updated < before_s]
