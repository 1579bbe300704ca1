"""Chooses the busy peers to which a job's leader refers an idle peer.

When the leader has no queued tasks left, it answers a request for tasks with the names of
*holders*, which are peers that hold more tasks than they can run at once. If the leader always
named the busiest holder, all idle peers would ask that holder at the same time. The leader
therefore refers only about as many idle peers to a holder as that holder can supply with tasks.

This module does no I/O, and takes the time as an argument.
"""

from __future__ import annotations

import heapq
from bisect import bisect
from collections.abc import Callable
from typing import Final

from dht.core.callbacks import PeerPredicate
from dht.core.identity import PeerId
from grid.protocol import limits

FAVOUR_MAX: Final = 64.0
"""To rank the holders for an idle peer, each holder's number of spare tasks is multiplied by a
factor (see `Referrals`). This is the largest such factor.

With this value, `_favour` gives about one holder in ten a factor above 8, and half of the holders a
factor below 2. Among 100 holders, a peer therefore mostly asks the same ten.
"""
CANDIDATES_MAX: Final = 100
"""An idle peer is referred to the best of this many holders whose ids follow its own, and of the
few with the most tasks. Ranking all holders would take a leader milliseconds for each request.
"""
MIX: Final = 0x9E3779B97F4A7C15
MASK: Final = (1 << 64) - 1
"""The constants of Fibonacci hashing (Knuth, The Art of Computer Programming 3, section 6.4), which
mixes the bits of two peer ids.
"""


class Referrals:
    """Ranks the holders of one job for each idle peer.

    Every pair of peers has a fixed factor between 1 and `FAVOUR_MAX`, which is derived from their
    ids. A holder's rank is its number of spare tasks times that factor. An idle peer therefore
    keeps asking the same few holders and needs few connections, but it still finds any holder that
    has far more tasks.

    The number of spare tasks comes from the holder's last heartbeat. That number is halved each
    time the holder is an idle peer's top recommendation, as if the idle peer had taken half of the
    tasks. The halving is undone by the next heartbeat, or after `REFERRAL_S`.
    """

    def __init__(self, surplus: Callable[[PeerId], int]) -> None:
        """`surplus` returns the number of tasks that a peer can spare."""
        self._surplus = surplus
        self._holders: dict[PeerId, int] = {}
        """The holders, each with its number of spare tasks when it was last heard."""
        self._named: dict[PeerId, tuple[float, int]] = {}
        """The holders that were recently a top recommendation. Each entry has the time of the first
        such recommendation, and the number of them.
        """

    def spare(self, is_suspect: PeerPredicate) -> int:
        """Return the number of tasks that the holders can spare, apart from suspect holders."""
        return sum(max(0, self._surplus(peer)) for peer in self._holders if not is_suspect(peer))

    def heard(self, peer: PeerId) -> None:
        """Update a peer's entry after its tasks have changed or it has disconnected."""
        self._named.pop(peer, None)
        if (surplus := self._surplus(peer)) > 0:
            self._holders[peer] = surplus
        else:
            self._holders.pop(peer, None)

    def choose(
        self, thief: PeerId, now_s: float, allowed: PeerPredicate = lambda peer: True
    ) -> tuple[PeerId, ...]:
        """Return the holders that the idle peer `thief` should ask, best first, then fallbacks."""
        thief_bits = int.from_bytes(thief[-8:], "big")
        scored_holders: list[tuple[float, PeerId]] = []
        # The candidates follow the thief in the ring of ids, or have the most spare tasks.
        ring = sorted(self._holders)
        start = bisect(ring, thief)
        richest = heapq.nlargest(limits.HINTS_MAX, ring, key=self._holders.__getitem__)
        for peer in dict.fromkeys((ring[start:] + ring[:start])[:CANDIDATES_MAX] + richest):
            holder_bits = int.from_bytes(peer[-8:], "big")
            spare_tasks = self._estimate_spare(peer, now_s)
            if spare_tasks > 0 and peer != thief and allowed(peer):
                scored_holders.append((spare_tasks * _favour(thief_bits ^ holder_bits), peer))
        best = heapq.nlargest(limits.HINTS_MAX, scored_holders)
        if best:
            _, first = best[0]
            since_s, times = self._named.get(first, (now_s, 0))
            self._named[first] = since_s, times + 1
        return tuple(peer for _, peer in best)

    def _estimate_spare(self, peer: PeerId, now_s: float) -> int:
        """Estimate how many spare tasks the holder has left after the recent referrals."""
        tasks = self._surplus(peer)
        if tasks <= 0:
            self._holders.pop(peer)
        since_s, times = self._named.get(peer, (now_s, 0))
        if now_s - since_s > limits.REFERRAL_S:
            del self._named[peer]
            return tasks
        return tasks >> times


def _favour(pair: int) -> float:
    """Return the factor, from 1 to `FAVOUR_MAX`, for the XOR of two peer ids. Only a few pairs of
    peers get a high factor.
    """
    mixed = (pair * MIX & MASK) >> 32
    return FAVOUR_MAX / (1 + (FAVOUR_MAX - 1) * mixed / (1 << 32))
