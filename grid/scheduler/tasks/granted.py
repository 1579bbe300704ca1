"""Tracks the tasks granted to each helper, so that the leader can ignore reports on other tasks.

A *helper* is a peer that runs tasks for the leader, and a *grant* is a signed handover of tasks. In
its heartbeats, a helper *claims* (lists) the tasks that it holds. It may claim a task or report the
task's result only if it was granted that task.

The leader knows the grants that it made itself. A helper may also have got tasks from another
helper or from an earlier leader. The helper then proves this with a chain of grants
(`grid.protocol.grant_chain`). The job's log says which peers have been leaders.

An earlier leader's grant is valid only for stages that were in the log when the current leader
began to lead. This stops a former leader from granting itself tasks of later stages.

This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from dht.core.identity import PeerId
from grid.ipc.ranges import RangeSet
from grid.protocol import limits
from grid.protocol.errors import RefusedError
from grid.protocol.grant_chain import GrantTable, Leadership, Link, open_chain
from grid.protocol.messages import Ranges
from grid.protocol.signed import Signed

UNPROVEN_HEARTBEATS_MAX: Final = 3
"""A helper's heartbeat might claim tasks that have no known grant. After this many such heartbeats
in a row, the helper must drop those tasks. The helper gets this much time because its chains of
grants may arrive late after a reconnection.
"""

Held = Sequence[tuple[int, Ranges]]
"""The ranges of tasks that a heartbeat claims, as pairs of a stage and its ranges."""


class Granted(GrantTable):
    """The grants of one job, as its leader `me` knows them."""

    def __init__(self, job: bytes, me: PeerId, recorded_stages: int) -> None:
        super().__init__()
        self.leaders: list[Leadership] = []
        """The job's earlier leaders, each with the epoch (the numbered term) in which it led."""
        self.recorded_stages = recorded_stages
        """The number of stages that earlier leaders have opened."""
        self._job = job
        self._me = me
        self._unproven: dict[PeerId, int] = {}

    def __contains__(self, peer: bytes) -> bool:
        return peer == self._me or super().__contains__(peer)

    def show(self, peer: PeerId, chain: Sequence[Signed]) -> None:
        """Check a helper's chain of grants, and add the tasks that it proves.

        Raises RefusedError, BadSignature or CodecError if the chain is invalid.
        """
        self.prove(peer, open_chain(chain, self._job), self._is_root)

    def _is_root(self, link: Link, stage: int) -> bool:
        """Return True if an earlier leader signed the link, and may grant tasks of this stage."""
        return 0 <= stage < self.recorded_stages and (link.signer, link.grant.epoch) in self.leaders

    def allows(self, peer: PeerId, stage: int, lo: int, hi: int) -> bool:
        """Return True if the peer may report on tasks [lo, hi) of the stage.

        The leader itself may always report. This includes tasks that it got as a helper before it
        became the leader, because it checked their grants when they arrived.
        """
        return peer == self._me or self.covers(peer, stage, lo, hi)

    def doubts(self, peer: PeerId) -> bool:
        """Return True if the peer's last heartbeat claimed tasks without a known grant."""
        return peer in self._unproven

    def sift(self, peer: PeerId, held: Held) -> tuple[Held, Held]:
        """Split a heartbeat's claims into two groups: granted tasks, and tasks to drop.

        A claim without a grant is in neither group until the helper has made such claims in
        `UNPROVEN_HEARTBEATS_MAX` consecutive heartbeats. Raises RefusedError if a range is
        malformed.
        """
        proven_claims: list[tuple[int, Ranges]] = []
        unproven_claims: list[tuple[int, Ranges]] = []
        for stage, ranges in dict(held).items():
            if not all(0 <= lo < hi <= limits.TASKS_MAX for lo, hi in ranges):
                raise RefusedError(f"a claim on stage {stage} has a malformed range of tasks")
            rest = RangeSet(sorted(ranges))
            if parts := tuple(part for tasks in rest for part in self.parts(peer, stage, *tasks)):
                proven_claims.append((stage, parts))
            for part in parts:
                rest.remove(*part)
            if rest:
                unproven_claims.append((stage, tuple(rest)))
        heartbeat_count = self._unproven.pop(peer, 0) + 1
        if unproven_claims:
            self._unproven[peer] = heartbeat_count
        return proven_claims, unproven_claims if heartbeat_count >= UNPROVEN_HEARTBEATS_MAX else []
