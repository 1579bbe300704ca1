"""Adapts one Raft member's election timeout to the delays that the member has seen.

The problem: silence is the only sign that a machine was unplugged, but a busy machine or a full
network link is silent at times too. A short timeout restarts healthy jobs, and a long one leaves
every job without a leader for long after a real failure.

The approach: long delays rarely come without shorter ones before them. The timeout is therefore
`DELAY_FACTOR` times the longest recent delay. The part beyond `ELECTION_S` is called the grace
period, and is at least `GRACE_S_MIN`. These count as delays:

- A follower gets a heartbeat late, whether the leader, the network or the follower itself stalled.
- A replaced leader turns out to be alive. The takeover was needless, and the whole silence counts.
- A leader gets an answer late, and it needs that answer for its majority.
- A write to the disk is slow. An election takes two writes, which must fit into one timeout.

A leader asks its followers for its own grace period, and each follower promises at least that.

The invariant: a leader's lease depends only on the promises that it has received, never on its own
estimate (see `LeaderRole.quorum_until_s`). Members may thus disagree about the timeout.

For example, a heartbeat arrives 0.5 s late. The follower then waits 6 s for a silent leader, and
that time falls back to 2.3 s while heartbeats are punctual. This module does no I/O.
"""

from __future__ import annotations

from typing import Final

from grid.replication.raft.limits import ELECTION_S, GRACE_S_MAX, GRACE_S_MIN, HEARTBEAT_S
from grid.replication.raft.messages import NodeId

DELAY_FACTOR: Final = 8.0
"""The ratio of the timeout to the longest recent delay. Delays of up to a quarter of a second,
which calm machines have too, don't lengthen the timeout.
"""
DELAY_S_MAX: Final = 30.0
"""The longest timeout that delays can cause. A longer silence is ignored, because it was an outage,
such as a laptop's sleep, and no job should have waited for its end.
"""
HALF_LIFE_S: Final = 600.0
"""The time in which the grace period halves. Stalls that recur every few minutes are remembered."""


class Delays:
    """One member's memory of delays. All times are read from the member's clock."""

    def __init__(self) -> None:
        self._peak_s = 0.0
        """The grace period at the time `_peak_at_s`, from which it decays."""
        self._peak_at_s = 0.0
        self._leader_heard_s: dict[NodeId, float] = {}
        """The time of the last message from the leader, and from leaders that fell silent."""

    def grace_s(self, now_s: float) -> float:
        """Return the time to add to `ELECTION_S`."""
        grace_s: float = self._peak_s * 0.5 ** (max(0.0, now_s - self._peak_at_s) / HALF_LIFE_S)
        return max(grace_s, GRACE_S_MIN)

    def lengthen(self, grace_s: float, now_s: float) -> None:
        """Raise the grace period to `grace_s`, but not beyond `GRACE_S_MAX`."""
        if grace_s > self.grace_s(now_s):
            self._peak_s = min(grace_s, GRACE_S_MAX)
            self._peak_at_s = now_s

    def saw(self, delay_s: float, now_s: float) -> None:
        """Record that something took `delay_s` longer than it does on a calm grid."""
        if delay_s <= DELAY_S_MAX:
            self.lengthen(min(DELAY_FACTOR * delay_s, DELAY_S_MAX) - ELECTION_S, now_s)

    def heard(self, sender: NodeId, leads: bool, now_s: float) -> None:
        """Record a message. If its sender led when it was last heard, its silence was a delay."""
        if (since_s := self._leader_heard_s.pop(sender, None)) is not None:
            late_s = now_s - since_s - HEARTBEAT_S
            if DELAY_FACTOR * late_s > ELECTION_S:
                # On average, the stall began half an interval before the heartbeat was due.
                self.saw(late_s + HEARTBEAT_S / 2, now_s)
        if leads:
            self._leader_heard_s = {
                node: at_s
                for node, at_s in self._leader_heard_s.items()
                if now_s - at_s <= DELAY_S_MAX
            } | {sender: now_s}

    def excuse(self, leader: NodeId) -> None:
        """Record that `leader` has died or resigned, so that its silence is no delay."""
        self._leader_heard_s.pop(leader, None)
