"""Notices members that never answer this peer, although they still answer other members.

A peer reports only contacts from its routing table, and drops a contact soon after it stops
answering. If a member is still reported long after it has stopped answering us, it must therefore
be running, somewhere that we can't reach. This serves only to inform users, since a report is a
claim and not a proof.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from dht.core.bounded import BoundedTable
from dht.core.identity import PeerId

SILENT_MAX: Final = 512
"""The number of silent members that are remembered. The one that missed last is kept longest."""
DROPPED_S: Final = 15.0
DROPPED_S_PER_CONTACT: Final = 0.5
"""Other peers drop a dead contact within `DROPPED_S`, plus this time for each contact that they
ping in turn (see `dht.kademlia.tuning`).
"""


class Report(NamedTuple):
    """The member that last reported a silent member, and the time of that report."""

    by: PeerId
    at_s: float


class IndirectReports:
    """The reports about members that don't answer this peer."""

    def __init__(self) -> None:
        self.reports: dict[PeerId, Report] = {}
        """The last report of each member that was reported long after it had fallen silent."""
        self._silent_since_s = BoundedTable[PeerId, float](
            SILENT_MAX, lambda peer, _: self.forget(peer)
        )

    def missed(self, peer: PeerId, now_s: float) -> None:
        """Record that `peer` has not answered, and is not in the routing table."""
        self._silent_since_s.renew(peer, self._silent_since_s.get(peer, now_s))

    def forget(self, peer: PeerId) -> None:
        self._silent_since_s.pop(peer, None)
        self.reports.pop(peer, None)

    def reported(self, peer: PeerId, report: Report, contacts: int) -> None:
        """Record a report of `peer`. `contacts` is the size of this peer's routing table."""
        silent_s = report.at_s - self._silent_since_s.get(peer, report.at_s)
        if silent_s > DROPPED_S + DROPPED_S_PER_CONTACT * contacts:
            self.reports[peer] = report
