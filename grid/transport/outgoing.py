"""Outgoing messages about jobs: one ordered, bounded queue a peer, emptied by one task each.

Rules: `post` never waits; messages to one peer leave in the order they were posted; when a peer
can't be reached its queue is dropped and the event is told (`lost`): whoever needs certainty
repeats (claims, completions) or gives up (relays).
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Final

import trio

from dht.core.identity import PeerId
from dht.supervision import Nursery
from grid.protocol.errors import PeerError
from grid.protocol.messages import Message, encode
from grid.transport.errors import TransportError

if TYPE_CHECKING:
    from grid.transport.mesh import Mesh

QUEUE_MAX: Final = 20_000
"""Messages waiting for one peer; a peer that lets so many pile up is treated as lost."""
SEND_TIMEOUT_S: Final = 15.0
"""For a message to enter the connection's own queue: longer means that the peer does not read."""

Item = Message | Callable[[], Awaitable[Message]]
log = logging.getLogger(__name__)


class OutgoingQueue:
    """All peers' queues."""

    def __init__(self, mesh: Mesh, nursery: Nursery, lost: Callable[[PeerId], None]) -> None:
        self._mesh = mesh
        self._nursery = nursery
        self._lost = lost
        self._queues: dict[PeerId, deque[Item]] = {}

    def post(self, peer: PeerId, item: Item) -> None:
        """Queue a message, or a function that makes it when its turn comes."""
        queue = self._queues.get(peer)
        if queue is None:
            self._queues[peer] = deque([item])
            self._nursery.start_soon(self._deliver, peer)
            return
        if len(queue) >= QUEUE_MAX:
            log.warning("peer %s does not take its messages: dropped", peer.hex()[:8])
            queue.clear()
            self._lost(peer)
            return
        queue.append(item)

    async def _deliver(self, peer: PeerId) -> None:
        """Send until the queue is empty; then the task ends, and the next post starts another."""
        queue = self._queues[peer]
        try:
            while queue:
                item = queue.popleft()
                try:
                    message = item if isinstance(item, Message) else await item()
                    with trio.fail_after(SEND_TIMEOUT_S):
                        await self._mesh.send(peer, encode(message))
                except (TransportError, PeerError, OSError, trio.TooSlowError) as error:
                    log.debug("peer %s can't be reached: %s", peer.hex()[:8], error)
                    queue.clear()
                    self._lost(peer)
                # over the transport's bound, say: a bug of who posted it, not the peer's fault
                except Exception:
                    log.exception("a message for peer %s was dropped", peer.hex()[:8])
        finally:
            del self._queues[peer]
