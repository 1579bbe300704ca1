"""Tells the connected peers whether this machine rests (runs no tasks), and tracks which do.

A peer's hello says whether it is a workstation or borrowed (joined with `--until`), which does not
change while it runs. The message `Resting` follows each change of its state.

From these facts, `reluctance` ranks the machines as places for a job's script. From best to worst,
they are: an ordinary machine, a workstation (joined with `--when-idle` or `--hours`), a borrowed
machine, one that rests, and one that is about to leave.
"""

from __future__ import annotations

import time
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from dht.core.identity import PeerId
from grid.protocol.job import JobSpec, first_leader
from grid.protocol.messages import Resting
from grid.replication import placement
from grid.replication.placement import Tenure

if TYPE_CHECKING:
    from grid.peer.members.profile import Profile
    from grid.transport.mesh import Mesh
    from grid.transport.outgoing import OutgoingQueue

WORKING: Final = Resting(rests=False)
RESTS, DEPARTS = max(Tenure) + 1, max(Tenure) + 2
"""The reluctance of a machine that rests, and of one that is about to leave. They continue the
scale of `Tenure`, whose values rank ordinary machines, workstations and borrowed ones.
"""


@dataclass
class Neighbours:
    """The state of this machine and of the connected ones."""

    profile: Profile
    mesh: Mesh
    outgoing: OutgoingQueue
    states: dict[PeerId, Resting] = field(default_factory=dict)
    """The state of each of these machines that does not work."""
    since_s: dict[PeerId, float] = field(default_factory=dict)
    """The Unix time at which this peer learned that each of them rests."""

    @property
    def departing(self) -> list[PeerId]:
        """The machines that are about to leave, possibly including this one."""
        return [peer for peer, state in self.states.items() if state.departs]

    def note(self, peer: PeerId, state: Resting = WORKING) -> None:
        """Record a machine's state. Call this without one to forget a peer."""
        if state.rests:
            self.states[peer] = state
            self.since_s.setdefault(peer, time.time())
        else:
            self.states.pop(peer, None)
            self.since_s.pop(peer, None)

    def announce(self, state: Resting) -> None:
        """Record this machine's state, and send it to the connected peers if it has changed."""
        if state != self.states.get(self.mesh.id, WORKING):
            self.note(self.mesh.id, state)
            for peer in self.mesh.connected():
                self._tell(peer, state)

    def up(self, peer: PeerId) -> None:
        """Tell a peer that has just connected if this machine rests."""
        self.note(peer)
        if state := self.states.get(self.mesh.id):
            self._tell(peer, state)

    def _tell(self, peer: PeerId, state: Resting) -> None:
        if self.mesh.hello(peer):
            self.outgoing.post(peer, state)

    def tenure(self, peer: PeerId) -> Tenure | None:
        """Return how steadily this machine or a connected one works, and None for any other."""
        if peer == self.mesh.id:
            return self.profile.tenure
        return placement.tenure(hello.info) if (hello := self.mesh.hello(peer)) else None

    def reluctance(self, peer: PeerId, spec: JobSpec) -> int:
        """Return a number that is lower for a machine that is better suited to run a job's script.

        The best value is 0. The job's submitter gets it even while it rests, and so do the other
        machines of the job's owner, unless they are borrowed. A machine that is leaving or is not
        connected always gets the worst value.
        """
        state = self.states.get(peer, WORKING)
        tenure = self.tenure(peer)
        if tenure is None or state.departs:
            return DEPARTS
        is_owners = self.mesh.owner_of(peer) == spec.owner
        if peer == first_leader(spec) or (is_owners and tenure != Tenure.BORROWED):
            return 0
        return RESTS if state.rests else tenure
