"""Decides which peers should hold copies of the contents of `grid://` files.

`grid://` is the file system that the grid's machines share. A `PlacementPlan` starts from the
status of every peer that answers, and collects the copies that each peer should fetch or drop.
`repair.py` makes a plan in each round of repairs, and `contents.py` makes one to place new files.
This module does no I/O.

- Each file's content should have three copies. If fewer than three peers store files, each of them
  should have a copy. A peer with a copy is called a holder.
- A new copy goes to the peer that has used the smallest share of its quota. A borrowed peer, which
  will leave at a set time, is the last choice.
- A peer that has only just become unreachable may be restarting. Its copy is not replaced yet,
  unless only one other copy is left.
- A copy is dropped only if three other reachable peers have the content. To move a copy, the plan
  therefore adds a fourth copy. A later plan drops the surplus.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Container, Mapping
from typing import Final

from dht.core.identity import PeerId
from grid.filesystem.events import Content
from grid.filesystem.messages import BLOBS_MAX, Status
from grid.storage.blobs.blob import BlobId
from grid.storage.blobs.disk import allocated

COPIES: Final = 3
"""The number of copies of each content. With three, any two machines may fail at once."""
ROUND_BYTES: Final = 1 << 30
"""Once a peer has this many bytes to fetch, the plan assigns it no further copies. Fetching that
much takes ten seconds on a gigabit network, and a new plan is made afterwards.
"""
IMBALANCE: Final = 1.2
"""Copies are moved from one peer to another only if the first is fuller by this factor. A smaller
difference is not worth the traffic.
"""


class PlacementPlan:
    """The copies that each peer should fetch (`fetch`) and delete (`drop`)."""

    def __init__(self, statuses: Mapping[PeerId, Status]) -> None:
        self.fetch: defaultdict[PeerId, list[Content]] = defaultdict(list)
        self.drop: defaultdict[PeerId, list[BlobId]] = defaultdict(list)
        self._statuses = statuses
        self._used = {peer: status.used_bytes for peer, status in statuses.items() if status.stores}
        """The bytes that each peer will use after this plan. Only the peers that accept copies have
        an entry, so the keys also serve as the set of those peers.
        """
        self._fetch_bytes: Counter[PeerId] = Counter()
        self._kept_by_holders: dict[tuple[PeerId, ...], tuple[PeerId, ...]] = {}

    def fill(self, peer: PeerId, more: int = 0) -> float:
        """Return the fraction of its quota that `peer` will use after this plan, if it also stores
        `more` additional bytes.
        """
        return (self._used[peer] + more) / self._statuses[peer].quota_bytes

    def targets(self, content: Content, without: Container[PeerId] = ()) -> list[PeerId]:
        """Return the peers that could take a new copy of `content`, best first.

        Peers that already hold a copy are left out, and so are the peers in `without`.
        """
        size = allocated(content.size)
        candidates = (
            peer for peer in self._used if peer not in content.holders and peer not in without
        )
        return sorted(
            (peer for peer in candidates if self.fill(peer, size) <= 1), key=self._preference
        )

    def _preference(self, peer: PeerId) -> tuple[bool, float]:
        return self._statuses[peer].is_borrowed, self.fill(peer)

    def add(self, peer: PeerId, content: Content) -> None:
        """Plan that `peer` fetches a copy of `content`."""
        self.fetch[peer].append(content)
        self._used[peer] += allocated(content.size)
        self._fetch_bytes[peer] += content.size

    def kept(self, content: Content) -> tuple[PeerId, ...]:
        """Return the holders of `content`, leaving out any copy that doesn't count towards
        `COPIES`.

        A copy counts if its holder is reachable, offers storage, and is not leaving the grid.
        """
        # The result is cached, because many contents have the same holders.
        if (kept := self._kept_by_holders.get(content.holders)) is None:
            kept = self._kept_by_holders[content.holders] = tuple(
                peer for peer in content.holders if peer in self._used
            )
        return kept

    def repair(self, content: Content, expected: Container[PeerId]) -> None:
        """Plan the fetches or drops that give `content` the right number of copies.

        `expected` contains the peers that have only just become unreachable and are expected to
        return.
        """
        live_holders = self.kept(content)
        if len(live_holders) == len(content.holders) == COPIES:
            return
        if len(live_holders) >= COPIES:
            # Keep the copies on the preferred holders, and drop any beyond `COPIES`.
            for peer in (
                sorted(live_holders, key=self._preference)[COPIES:]
                if len(live_holders) > COPIES
                else ()
            ):
                self.drop[peer].append(content.blob)
                self._used[peer] -= allocated(content.size)
            # A holder whose quota is 0 no longer offers storage, so it drops its copy too.
            for peer in content.holders:
                if peer in self._statuses and not self._statuses[peer].quota_bytes:
                    self.drop[peer].append(content.blob)
        elif len(live_holders) < len(self._used):
            # There are too few copies, and some peer has none. Holders that are expected back count
            # as copies. But if at most one copy is reachable, at least one more is made.
            missing_copies = (
                COPIES - len(live_holders) - sum(peer in expected for peer in content.holders)
            )
            for peer in self.targets(content)[: max(missing_copies, int(len(live_holders) <= 1))]:
                self._copy(peer, content)

    def balance(self, content: Content) -> None:
        """Plan to move a copy of `content` from its fullest holder to the emptiest other peer, if
        the imbalance justifies it.
        """
        live_holders = self.kept(content)
        size = allocated(content.size)
        if len(live_holders) == COPIES and size and (targets := self.targets(content)):
            source = max(live_holders, key=self.fill)
            target = targets[0]
            # The bound of 1 makes a holder that exceeds its quota always give up copies.
            worth_it = self.fill(source) > min(1, IMBALANCE * self.fill(target, size))
            if worth_it and not self._statuses[target].is_borrowed and self._copy(target, content):
                # A later plan drops the surplus copy. Count it as gone already, so that this plan
                # doesn't move too much away from `source`.
                self._used[source] -= size

    @property
    def uneven(self) -> bool:
        """True if the peers are filled so unevenly that `balance` may move a copy."""
        fills = [self.fill(peer) for peer in self._used if not self._statuses[peer].is_borrowed]
        return len(fills) > COPIES and max(fills) > min(1, IMBALANCE * min(fills))

    def _copy(self, peer: PeerId, content: Content) -> bool:
        """Plan that `peer` fetches `content`, and return True.

        Return False instead if `peer` already has enough to fetch in this round, or if no holder is
        reachable.
        """
        if self._fetch_bytes[peer] >= ROUND_BYTES or len(self.fetch.get(peer, ())) >= BLOBS_MAX:
            return False
        if not (sources := tuple(holder for holder in content.holders if holder in self._statuses)):
            return False
        self.add(peer, Content(content.blob, content.size, sources))
        return True
