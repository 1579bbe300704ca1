"""Tells the connected peers whose jobs this peer runs, whenever the user has changed that."""

from __future__ import annotations

from dataclasses import dataclass

from dht.core.identity import PeerId
from grid.peer.policy.trust import TrustList
from grid.peer.wiring import Wiring
from grid.protocol.messages import PolicyChanged
from grid.transport.hello import Hello
from grid.transport.mesh import Mesh
from grid.transport.outgoing import OutgoingQueue


@dataclass
class PolicyAnnouncer:
    """Sends this peer's policy to other peers, whose `Access` records it."""

    trust: TrustList
    mesh: Mesh
    outgoing: OutgoingQueue

    def declare(self, wiring: Wiring) -> None:
        """Listen for new connections and for changes of the policy."""
        wiring.on_up.append(self._up)
        wiring.on_policy.append(self._changed)

    def _up(self, peer: PeerId, hello: Hello) -> None:
        # The connection's handshake included the policy, but the policy may have changed since the
        # handshake was prepared.
        if self.trust.was_changed:
            self.outgoing.post(peer, PolicyChanged(self.trust.policy))

    def _changed(self) -> None:
        for peer in self.mesh.connected():
            self.outgoing.post(peer, PolicyChanged(self.trust.policy))
