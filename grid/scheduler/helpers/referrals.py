"""Whom a leader without queued tasks names to peers that ask for some.

It names a holder to as many peers as that one can serve, not to all that ask. So a peer is asked as
often as it has tasks to give, however many peers look for some. No I/O; time is an argument.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable
from typing import Final

from dht.core.identity import PeerId
from grid.protocol import limits

FAVOUR_MAX: Final = 64.0
"""How much a peer prefers one holder to another that has as much: among 100, mostly ten."""
MIX: Final = 0x9E3779B97F4A7C15
MASK: Final = (1 << 64) - 1
"""Fibonacci hashing (Knuth, The Art of Computer Programming 3, 6.4) mixes the bits of two ids."""


class Referrals:
    """The peers that hold more tasks than they run.

    Each peer prefers certain holders, always the same ones, and they prefer it: their tasks count
    up to FAVOUR_MAX times as much. So it needs connections to a few others only, but still finds
    whoever has much more than those. A holder's tasks are known from its last heartbeat. Each time
    that it is named, they count half as much, as if the asking peer had taken half. That ends with
    its next heartbeat or after REFERRAL_S.
    """

    def __init__(self, surplus: Callable[[PeerId], int]) -> None:
        """surplus: returns how many tasks a peer can give."""
        self._surplus = surplus
        self._holders: dict[PeerId, int] = {}
        self._named: dict[PeerId, tuple[float, int]] = {}

    def heard(self, peer: PeerId) -> None:
        """The peer has said what it holds, was given more, or is gone."""
        self._named.pop(peer, None)
        if self._surplus(peer) > 0:
            self._holders[peer] = int.from_bytes(peer[-8:], "big")
        else:
            self._holders.pop(peer, None)

    def choose(
        self, thief: PeerId, now_s: float, allowed: Callable[[PeerId], bool] = lambda peer: True
    ) -> tuple[PeerId, ...]:
        """Return whom to ask. The others are for the case that the first has nothing."""
        own = int.from_bytes(thief[-8:], "big")
        found: list[tuple[float, PeerId]] = []
        for peer, place in list(self._holders.items()):
            left = self._left(peer, now_s)
            if left > 0 and peer != thief and allowed(peer):
                found.append((left * _favour(own ^ place), peer))
        best = heapq.nlargest(limits.HINTS_MAX, found)
        if best:
            first = best[0][1]
            since_s, times = self._named.get(first, (now_s, 0))
            self._named[first] = since_s, times + 1
        return tuple(peer for _, peer in best)

    def _left(self, peer: PeerId, now_s: float) -> int:
        tasks = self._surplus(peer)
        if tasks <= 0:
            self._holders.pop(peer)
        since_s, times = self._named.get(peer, (now_s, 0))
        if now_s - since_s > limits.REFERRAL_S:
            del self._named[peer]
            return tasks
        return tasks >> times


def _favour(pair: int) -> float:
    """Return 1 to FAVOUR_MAX for two ids, whichever is first. A few pairs stand out."""
    mixed = (pair * MIX & MASK) >> 32
    return FAVOUR_MAX / (1 + (FAVOUR_MAX - 1) * mixed / (1 << 32))
