"""Passes messages between a job's leader and a helper for the same job, within one peer.

A peer may become a job's leader while it is still running tasks for the previous leader. Those
tasks finish in their old workspace, which is called retired (see `helper.py`). That workspace
reports to the leader as any helper does, but a peer has no network connection to itself.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from grid.transport.outgoing import Item, OutgoingQueue

if TYPE_CHECKING:
    from dht.core.identity import PeerId
    from dht.supervision import Nursery
    from grid.protocol.messages import Message
    from grid.transport.mesh import Mesh


class Loopback(OutgoingQueue):
    """A queue that passes the messages for `me` to `receive`, and all others to `outgoing`."""

    def __init__(self, me: PeerId, outgoing: OutgoingQueue, mesh: Mesh, nursery: Nursery) -> None:
        super().__init__(mesh, nursery, lost=lambda peer: None)
        self.receive: Callable[[Message], None] = lambda message: None
        """The handler of messages to this peer itself. `JobMessages` assigns it, because that
        object is created after both the helper and the leader's side.
        """
        self._me = me
        self._outgoing = outgoing
        self.divert = self._receive

    def post(self, peer: PeerId, item: Item) -> None:
        if peer == self._me:
            super().post(peer, item)
        else:
            self._outgoing.post(peer, item)

    def length(self, peer: bytes) -> int:
        return super().length(peer) + self._outgoing.length(peer)

    def _receive(self, peer: PeerId, message: Message) -> tuple[()]:
        """Deliver a message here. As the queue's `divert` hook, return nothing to send."""
        self.receive(message)
        return ()
