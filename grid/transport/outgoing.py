"""Queues for the messages about jobs that this peer sends to other peers.

`Mesh.send` can block, but much of the code that sends messages is synchronous. `OutgoingQueue.post`
returns immediately instead. If the peer's connection can't take a message at once, it waits in a
bounded queue, and a background task sends those messages in order.

If a peer is unreachable or its queue overflows, the queue is discarded and the `lost` callback is
called. A sender whose message must arrive, such as a report of completed tasks, has to send it
again.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

import trio

from dht.core.callbacks import NameOf
from dht.core.identity import PeerId, short_id
from dht.supervision import Nursery
from grid.protocol.errors import PeerError
from grid.protocol.messages import Message, encode
from grid.transport.errors import TransportError

if TYPE_CHECKING:
    from grid.transport.mesh import Mesh

QUEUE_MAX: Final = 20_000
"""The limit on the messages in one peer's queue. A peer that lags further is treated as lost."""
SEND_TIMEOUT_S: Final = 15.0
"""The timeout for handing a message to the connection. It expires if the peer is not reading."""

Item = Message | Callable[[], Awaitable[Message]]
log = logging.getLogger(__name__)


class OutgoingQueue:
    """The queues for all peers. `lost` is called with a peer whose queue was discarded."""

    def __init__(
        self,
        mesh: Mesh,
        nursery: Nursery,
        lost: Callable[[PeerId], None],
        name: NameOf = short_id,
    ) -> None:
        self.name = name
        """A function that returns a machine's name for a message to the user."""
        self.divert: Callable[[PeerId, Message], Iterable[Message]] = lambda peer, each: (each,)
        """A hook that gets each message when its turn has come, and returns what to send for it.

        `peer/jobs/hubs.py` assigns it, because the hubs themselves send through this queue.
        """
        self._mesh = mesh
        self._nursery = nursery
        self._lost = lost
        self._queues: dict[PeerId, deque[Item]] = {}

    def post(self, peer: PeerId, item: Item) -> None:
        """Queue a message, or an async function that builds the message just before it is sent."""
        queue = self._queues.get(peer)
        if queue is None and isinstance(item, Message) and self._mesh.has_room_for(peer):
            with self._dropping_on_bug(peer):
                for message in self.divert(peer, item):
                    self._mesh.send_now(peer, encode(message))
            return
        if queue is None:
            self._queues[peer] = deque([item])
            self._nursery.start_soon(self._deliver, peer)
            return
        if len(queue) >= QUEUE_MAX:
            log.warning(
                "%s is not reading its messages, so its queue was dropped. "
                "If this repeats, check that machine's load and network",
                self.name(peer),
            )
            queue.clear()
            self._lost(peer)
            return
        queue.append(item)

    def length(self, peer: bytes) -> int:
        """Return the number of messages that are queued for a peer."""
        return len(self._queues.get(PeerId(peer), ()))

    async def _deliver(self, peer: PeerId) -> None:
        """Send until the queue is empty. The next `post` then starts a new task."""
        queue = self._queues[peer]
        try:
            while queue:
                item = queue.popleft()
                with self._dropping_on_bug(peer):
                    try:
                        message = item if isinstance(item, Message) else await item()
                        for outgoing_message in self.divert(peer, message):
                            with trio.fail_after(SEND_TIMEOUT_S):
                                await self._mesh.send(peer, encode(outgoing_message))
                    except (TransportError, PeerError, OSError, trio.TooSlowError) as error:
                        log.debug("peer %s can't be reached: %s", short_id(peer), error)
                        queue.clear()
                        self._lost(peer)
        finally:
            del self._queues[peer]

    @contextmanager
    def _dropping_on_bug(self, peer: PeerId) -> Iterator[None]:
        """Log an error such as an oversized message. The peer is not at fault, so it isn't lost."""
        try:
            yield
        except Exception:
            log.exception(
                "a message for %s was dropped. This is a bug in peergrid: please report it",
                self.name(peer),
            )
