"""Where copies belong. No I/O.

Rules:
- each content has three copies, or one on each peer that stores; the rarest are copied first;
- peers that have only just gone are waited for, unless a single copy is left;
- a new copy goes to the peer that has used the least share of its quota;
- a copy is moved by making one too many. Only what three others that answer have is dropped.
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
"""Any two machines may go at once."""
ROUND_BYTES: Final = 1 << 30
"""That a peer fetches before the plan is made anew: ten seconds of a gigabit."""
IMBALANCE: Final = 1.2
"""Copies move from a peer that is so many times as full as another. Less isn't worth the
traffic.
"""


class Plan:
    """What each peer is to fetch and to drop."""

    def __init__(self, statuses: Mapping[PeerId, Status]) -> None:
        self.fetch: defaultdict[PeerId, list[Content]] = defaultdict(list)
        self.drop: defaultdict[PeerId, list[BlobId]] = defaultdict(list)
        self._statuses = statuses
        self._used = {peer: status.used_bytes for peer, status in statuses.items() if status.stores}
        self._fetched: Counter[PeerId] = Counter()
        self._kept: dict[tuple[PeerId, ...], tuple[PeerId, ...]] = {}

    def fill(self, peer: PeerId, more: int = 0) -> float:
        """Return the share of its quota that a peer will have used."""
        return (self._used[peer] + more) / self._statuses[peer].quota_bytes

    def targets(self, content: Content, without: Container[PeerId] = ()) -> list[PeerId]:
        """Return the peers that have room for another copy, emptiest first."""
        size = allocated(content.size)
        free = (peer for peer in self._used if peer not in content.holders and peer not in without)
        return sorted((peer for peer in free if self.fill(peer, size) <= 1), key=self.fill)

    def add(self, peer: PeerId, content: Content) -> None:
        """Have a peer fetch a copy."""
        self.fetch[peer].append(content)
        self._used[peer] += allocated(content.size)
        self._fetched[peer] += content.size

    def kept(self, content: Content) -> tuple[PeerId, ...]:
        """Return the holders that answer and stay."""
        if (kept := self._kept.get(content.holders)) is None:  # many contents have the same
            kept = self._kept[content.holders] = tuple(
                peer for peer in content.holders if peer in self._used
            )
        return kept

    def repair(self, content: Content, expected: Container[PeerId]) -> None:
        """Bring a content to its number of copies. expected: peers that have only just gone."""
        kept = self.kept(content)
        if len(kept) == len(content.holders) == COPIES:
            return
        if len(kept) >= COPIES:
            for peer in sorted(kept, key=self.fill)[COPIES:] if len(kept) > COPIES else ():
                self.drop[peer].append(content.blob)
                self._used[peer] -= allocated(content.size)
            for peer in content.holders:
                if peer in self._statuses and not self._statuses[peer].quota_bytes:
                    self.drop[peer].append(content.blob)
        elif len(kept) < len(self._used):
            lacking = COPIES - len(kept) - sum(peer in expected for peer in content.holders)
            for peer in self.targets(content)[: max(lacking, int(len(kept) <= 1))]:
                self._copy(peer, content)

    def balance(self, content: Content) -> None:
        """Move a copy from its fullest holder, if that leaves the two more even."""
        kept, size = self.kept(content), allocated(content.size)
        if len(kept) == COPIES and size and (targets := self.targets(content)):
            source, target = max(kept, key=self.fill), targets[0]
            worth_it = self.fill(source) > min(1, IMBALANCE * self.fill(target, size))
            if worth_it and self._copy(target, content):
                self._used[source] -= size

    @property
    def uneven(self) -> bool:
        """Whether `balance` may find anything to move."""
        fills = [self.fill(peer) for peer in self._used]
        return len(fills) > COPIES and max(fills) > min(1, IMBALANCE * min(fills))

    def _copy(self, peer: PeerId, content: Content) -> bool:
        if self._fetched[peer] >= ROUND_BYTES or len(self.fetch.get(peer, ())) >= BLOBS_MAX:
            return False
        if not (sources := tuple(holder for holder in content.holders if holder in self._statuses)):
            return False
        self.add(peer, Content(content.blob, content.size, sources))
        return True
