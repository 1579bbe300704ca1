"""Remembers which peers asked a job's leader for tasks and got none.

The leader *parks* the most recent of the peers that got no tasks: it promises to send them a
wake-up (`Poke`) when new tasks arrive, so that they need not poll. It also counts how many peers
are looking for tasks, in order to share its queue among them and to slow their requests down when
there are many.
"""

from __future__ import annotations

from dht.core.bounded import BoundedTable
from dht.core.callbacks import PeerPredicate
from dht.core.identity import PeerId
from grid.protocol import limits


class IdlePeers:
    """The peers that want to run tasks of one job, but have been given none."""

    def __init__(self) -> None:
        self.parked = BoundedTable[PeerId, None](limits.WAITING_THIEVES_MAX)
        """The peers that wait for a wake-up, with the longest waiting first."""
        self._seeking = BoundedTable[PeerId, None](limits.SEEKING_MAX)
        """The peers that had nothing to do at their last contact, whether parked or not."""

    def add(self, peer: PeerId) -> None:
        """Park a peer that got no tasks. If too many are parked, unpark the longest waiting."""
        self.parked[peer] = self._seeking[peer] = None

    def remove(self, peer: PeerId) -> None:
        """Forget a peer that has been granted tasks or has disconnected."""
        self.parked.pop(peer, None)
        self._seeking.pop(peer, None)

    def mark_busy(self, peer: PeerId) -> None:
        """Stop counting a peer as looking for tasks, because it has found some elsewhere.

        The peer stays parked.
        """
        self._seeking.pop(peer, None)

    def competitors(self, peer: PeerId) -> int:
        """Return the number of peers among which the queue is shared, including `peer`."""
        return min(len(self._seeking) + (peer not in self._seeking), limits.WAITING_THIEVES_MAX)

    @property
    def pause_ms(self) -> int:
        """The pause that each idle peer should make between its requests.

        With this pause, all idle peers together send at most `limits.THIEVES_PER_S_MAX` requests
        per second.
        """
        return 1000 * len(self._seeking) // limits.THIEVES_PER_S_MAX

    def unpark_oldest(self, count: int) -> list[PeerId]:
        """Unpark and return up to `count` peers, starting with the one that has waited longest."""
        return [self.parked.popitem(last=False)[0] for _ in range(min(len(self.parked), count))]

    def recall(self, count: int) -> list[PeerId]:
        """Forget and return up to `count` of the peers that have looked for tasks longest."""
        count = min(count, len(self._seeking), limits.WAITING_THIEVES_MAX)
        return [self._seeking.popitem(last=False)[0] for _ in range(count)]

    def unpark_if(self, condition: PeerPredicate) -> list[PeerId]:
        """Unpark and return the peers that meet the condition."""
        peers = list(filter(condition, self.parked))
        for peer in peers:
            del self.parked[peer]
        return peers
