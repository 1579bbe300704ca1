"""What each peer has earned in one job, after BOINC's adaptive replication.

Trust is earned anew in each job, so none can be bought with a harmless one. No I/O.
"""

from __future__ import annotations

import msgspec

from dht.core.identity import PeerId
from grid.ipc.verification import TRUST_RESULTS, Mode
from grid.scheduler.verify.ruling import DOUBTS, FAILS, Basis, Ruling


class Trust(msgspec.Struct, array_like=True):
    """It is kept in the job's log."""

    streaks: dict[PeerId, int] = {}
    """Valid results in a row, up to the mode's probation."""
    watched: dict[int, list[PeerId]] = {}
    """By stage: peers whose results have differed honestly. All of theirs in that stage are
    checked.
    """
    quarantined: list[PeerId] = []

    def trusts(self, peer: PeerId, stage: int, mode: Mode) -> bool:
        """Return whether a sample of the peer's results is enough."""
        return self.streaks.get(peer, 0) >= mode.probation and peer not in self.watched.get(
            stage, ()
        )

    def learn(self, stage: int, ruling: Ruling, mode: Mode) -> list[PeerId]:
        """Take a ruling into account. Return who is quarantined for it."""
        for vote in ruling.witnesses if ruling.basis is Basis.AGREED else ():
            if not vote.failed:
                self.streaks[vote.peer] = min(self.streaks.get(vote.peer, 0) + 1, mode.probation)
        known = len(self.quarantined)
        for vote, cause in ruling.dissent:
            if cause in DOUBTS:
                self.streaks[vote.peer] = mode.probation - TRUST_RESULTS
                if ruling.proven and not cause and vote.peer not in self.quarantined:
                    self.quarantined.append(vote.peer)
            elif not (cause == FAILS and vote.failed) and vote.peer not in self.watched.setdefault(
                stage, []
            ):
                self.watched[stage].append(vote.peer)
        return self.quarantined[known:]
