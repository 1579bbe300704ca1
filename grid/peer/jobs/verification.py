"""Sets up `--verify` for the jobs that this peer takes in or leads."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final

from dht.core.identity import PeerId
from dht.core.membership import Chain, Membership
from grid.ipc.control_client import ControlError
from grid.ipc.verification import parse_mode
from grid.protocol.job import JobSpec
from grid.scheduler.verify.gate import Members, count_independent_owners

if TYPE_CHECKING:
    from dht.node import Node
    from grid.peer.policy.access import Access
    from grid.peer.policy.quarantine import Quarantine
    from grid.transport.mesh import Mesh

MORE_OWNERS: Final = (
    "all who joined by one invite, and those they invited, count as one; "
    "add a machine with: grid invite, or submit with --verify none"
)


@dataclass
class Verification:
    """names: returns what people call machines. origin: see `Roster.origin`."""

    membership: Membership
    mesh: Mesh
    node: Node
    quarantine: Quarantine
    names: Callable[[Iterable[PeerId]], str]
    origin: Callable[[Chain], Chain]

    def check_owners(self, spec: JobSpec, access: Access) -> None:
        """Raise ControlError if the job's mode doesn't exist, or surely too few owners will run
        it.
        """
        verify = spec.options.verify
        try:
            mode = parse_mode(verify)
        except ValueError as error:
            raise ControlError("usage", f"--verify {error}") from None
        if mode is None:
            return
        peers = [
            self.membership.identity.id,
            *self.mesh.connected(),
            *(contact.id for contact in self.node.contacts()),
        ]
        chains = {peer: self._chain_of(peer) for peer in peers}
        barred = [peer for peer in chains if self.quarantine.bars(spec.owner, peer)]
        runners = [
            peer for peer in access.runners(chains, spec) if chains[peer] and peer not in barred
        ]
        count = count_independent_owners((chains[peer] for peer in runners), self.membership.owner)
        if all(chains.values()) and count < mode.quorum:
            text = f"too few owners: --verify {verify} needs machines of {mode.quorum}, and this grid has {count} for this job"
            text += f"; in quarantine: {self.names(barred)}" if barred else ""
            refusals = [reason["text"] for reason in access.explain(spec)]
            raise ControlError(
                "too-few-owners", "; ".join([text, *refusals]), "" if refusals else MORE_OWNERS
            )

    def members(self, spec: JobSpec) -> Members:
        """Return the facts about the grid's members that the leader of this job needs."""
        return Members(
            self.membership.identity,
            spec.owner,
            self._chain_of,
            partial(self.quarantine.bars, spec.owner),
            self.quarantine.accuse,
            self.names,
        )

    def _chain_of(self, peer: PeerId) -> Chain:
        if peer == self.membership.identity.id:
            return self.origin(self.membership.chain) or self.membership.chain
        return self.origin(hello.chain) if (hello := self.mesh.hello(peer)) else ()
