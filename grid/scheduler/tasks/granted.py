"""What a leader lets a helper speak of: the tasks that it was granted, in any epoch.

The leader knows its own grants. Those of other helpers and of earlier leaders are shown to it as
chains (`grid.protocol.grant_chain`). Who has led is in the job's log. An earlier leader's word
counts only for stages that the log had when this one took over: it can't grant itself later ones.
No I/O.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from dht.core.identity import PeerId
from grid.protocol import limits
from grid.protocol.errors import RefusedError
from grid.protocol.grant_chain import GrantTable, Leadership, Link, open_chain
from grid.protocol.messages import Ranges
from grid.protocol.ranges import RangeSet
from grid.protocol.signed import Signed

UNPROVEN_HEARTBEATS_MAX: Final = 3
"""Then a helper is told to drop what it has no grant for. Its chains may come late after a
reconnection.
"""

Held = Sequence[tuple[int, Ranges]]


class Granted(GrantTable):
    """One job's, on its leader. recorded_stages: how many stages earlier leaders have opened."""

    def __init__(self, job: bytes, me: PeerId, recorded_stages: int) -> None:
        super().__init__()
        self.leaders: list[Leadership] = []
        self.recorded_stages = recorded_stages
        self._job = job
        self._me = me
        self._unproven: dict[PeerId, int] = {}

    def show(self, peer: PeerId, chain: Sequence[Signed]) -> None:
        """Take a helper's chain. Raises RefusedError, BadSignature, CodecError."""
        self.prove(peer, open_chain(chain, self._job), self._is_root)

    def _is_root(self, link: Link, stage: int) -> bool:
        return 0 <= stage < self.recorded_stages and (link.signer, link.grant.epoch) in self.leaders

    def allows(self, peer: PeerId, stage: int, lo: int, hi: int) -> bool:
        """Return whether the peer may speak of tasks [lo, hi). This one checked its grants as a
        helper.
        """
        return peer == self._me or self.covers(peer, stage, lo, hi)

    def sift(self, peer: PeerId, held: Held) -> tuple[Held, Held]:
        """Return the claims of a heartbeat that count, and those to be dropped. Raises
        RefusedError.
        """
        good: list[tuple[int, Ranges]] = []
        bad: list[tuple[int, Ranges]] = []
        for stage, ranges in dict(held).items():
            if not all(0 <= lo < hi <= limits.TASKS_MAX for lo, hi in ranges):
                raise RefusedError("a claim that is no range of tasks")
            rest = RangeSet(sorted(ranges))
            if parts := tuple(part for each in rest for part in self.parts(peer, stage, *each)):
                good.append((stage, parts))
            for part in parts:
                rest.remove(*part)
            if rest:
                bad.append((stage, tuple(rest)))
        times = self._unproven.pop(peer, 0) + 1
        if bad:
            self._unproven[peer] = times
        return good, bad if times >= UNPROVEN_HEARTBEATS_MAX else []
