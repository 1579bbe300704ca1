"""Tracks how far each peer is trusted in a job with `--verify`.

The scheme follows BOINC's adaptive replication. All results of a peer are checked until it has
returned enough valid ones in a row. That number is `Mode.probation`, where the `Mode` holds the
rules that the user chose with `--verify`. After that, only a sample is checked. Every job starts
without any trust, so a peer can't earn trust in a harmless job and abuse it in an important one.

This module does no I/O.
"""

from __future__ import annotations

import msgspec

from dht.core.identity import PeerId
from grid.ipc.verification import TRUST_RESULTS, Mode
from grid.scheduler.verify.decision import DOUBTS, FAILS, Basis, Decision


class Trust(msgspec.Struct, array_like=True):
    """The standing of each peer. The job's log stores it, so that a new leader inherits it."""

    streaks: dict[PeerId, int] = {}
    """The number of consecutive valid results of each peer, capped at the mode's `probation`.

    When a peer's result differs from other peers' results, `decision.py` looks for an innocent
    cause, such as a task that reads the clock. If it finds none, or only an inconclusive one (see
    `DOUBTS`), the peer's count is set to `probation - TRUST_RESULTS`. The peer then needs
    `TRUST_RESULTS` more valid results to be trusted again.
    """
    watched: dict[int, list[PeerId]] = {}
    """Maps each stage to a list of peers. All further results of those peers in that stage are
    checked. A peer is listed once its result differs from other peers' results for a reason that
    does not suggest cheating.
    """
    quarantined: list[PeerId] = []
    """The peers that were caught lying. They get no more tasks, and their results don't count."""

    def trusts(self, peer: PeerId, stage: int, mode: Mode) -> bool:
        """Return True if it is enough to check a sample of the peer's results in this stage."""
        return self.streaks.get(peer, 0) >= mode.probation and peer not in self.watched.get(
            stage, ()
        )

    def learn(self, stage: int, decision: Decision, mode: Mode) -> list[PeerId]:
        """Update the peers' standing from `decision`, the outcome of comparing one task's results.

        Its `witnesses` are the runs with the accepted result. Its `dissent` are the others, each
        with a possible innocent cause. Return the newly quarantined peers.
        """
        for vote in decision.witnesses if decision.basis is Basis.AGREED else ():
            if not vote.failed:
                self.streaks[vote.peer] = min(self.streaks.get(vote.peer, 0) + 1, mode.probation)
        previous_count = len(self.quarantined)
        for vote, cause in decision.dissent:
            if cause in DOUBTS:
                self.streaks[vote.peer] = mode.probation - TRUST_RESULTS
                if decision.proven and not cause and vote.peer not in self.quarantined:
                    self.quarantined.append(vote.peer)
            # A peer whose own run failed need not be watched: every failure is checked anyway.
            elif not (cause == FAILS and vote.failed) and vote.peer not in self.watched.setdefault(
                stage, []
            ):
                self.watched[stage].append(vote.peer)
        return self.quarantined[previous_count:]
