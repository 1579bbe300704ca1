"""Supplies `grid submit --verify` with facts about the grid's members.

With `--verify`, a task's result counts only when machines of several independent owners agree on
it. An *owner* is the user to whom a machine belongs, according to the machine's certificate.
`grid.scheduler.verify` compares the results, but knows nothing about the peer's connections or
certificates.

This module bridges that gap at two moments. At submission, it rejects a job if the grid has too few
owners. When this peer starts to lead a job, this module passes the members' certificates and the
quarantine to the scheduler. The quarantine lists the peers that have returned wrong results.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final

from dht.core.callbacks import NamesOf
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
    "a member and everyone whom it invited count as one owner, unless it is you or an admin; "
    "add a machine with: grid invite, or submit with --verify none"
)


@dataclass
class Verification:
    """The peer's view of the grid's members, for verifying results."""

    membership: Membership
    mesh: Mesh
    node: Node
    quarantine: Quarantine
    names: NamesOf
    """A function that formats the names of some machines for a message to the user."""
    origin: Callable[[Chain], Chain]
    """A function that maps a member's certificate chain to the chain with which it first joined.

    The result consists of the certificates of the member's original inviters and of the member
    itself. It stays the same when a renewal of the membership replaces the chain. See
    `Roster.origin`.
    """

    def check_owners(self, spec: JobSpec, access: Access) -> None:
        """Raise ControlError if the job's `--verify` mode is invalid, or there are too few owners.

        If the owner of a known machine is unknown, the grid may have more owners than this peer can
        count. In that case, the job is not rejected for having too few owners.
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
            text = (
                f"too few owners: --verify {verify} needs machines of {mode.quorum} owners, and "
                f"this grid has {count} for this job"
            )
            text += f"; in quarantine: {self.names(barred)}" if barred else ""
            refusals = [reason.text for reason in access.explain(spec)]
            raise ControlError(
                "too-few-owners", "; ".join([text, *refusals]), "" if refusals else MORE_OWNERS
            )

    def members(self, spec: JobSpec) -> Members:
        """Return the facts that this job's leader needs about the grid's members."""
        return Members(
            self.membership.identity,
            spec.owner,
            self._chain_of,
            partial(self.quarantine.bars, spec.owner),
            self.quarantine.accuse,
            self.names,
        )

    def _chain_of(self, peer: PeerId) -> Chain:
        """Return the certificate chain with which a peer first joined, or () if the chain is
        unknown or the peer is not connected.
        """
        if peer == self.membership.identity.id:
            return self.origin(self.membership.chain) or self.membership.chain
        return self.origin(hello.chain) if (hello := self.mesh.hello(peer)) else ()
