"""The state and the helper methods that all roles of a Raft member share.

`RaftBase` is the base class of the follower, candidate and leader roles, which `raft.py` combines
into one class. It does no I/O. Its methods collect effects, such as disk writes and outgoing
messages, and `Raft.handle` returns those to the caller.

Raft calls a member's term and vote its *hard state*. A member must not forget a hard state that it
has revealed to another member. `_send` therefore emits a write of the hard state before the
message.

Each field's invariant is stated next to the field and is checked where the field changes. A
violation raises InvariantError. Section numbers refer to Diego Ongaro's dissertation on Raft.
"""

from __future__ import annotations

import enum
import math
import random
from typing import Final

from grid.protocol.errors import IllegalTransitionError
from grid.replication.raft.effects import (
    ApplySnapshot,
    Commit,
    Effect,
    LeaderKnown,
    Persist,
    Point,
    Send,
    SnapshotWanted,
    SteppedDown,
    WakeAt,
    Why,
)
from grid.replication.raft.limits import ELECTION_S, ELECTION_SPREAD_S, LOG_BYTES_SNAPSHOT
from grid.replication.raft.log import Durable, InvariantError, RaftLog
from grid.replication.raft.messages import HardState, NodeId, RaftMessage, Record


class Role(enum.Enum):
    """The current role of a member.

    Learners (members without a vote) and removed members are followers that never start an
    election.
    """

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


MOVES: Final = frozenset(
    {
        (Role.FOLLOWER, Role.FOLLOWER),  # There is a new term or a new leader.
        (Role.FOLLOWER, Role.PRE_CANDIDATE),  # The election timeout has passed.
        (Role.FOLLOWER, Role.CANDIDATE),  # It was appointed, or a leader chose it as successor.
        (Role.PRE_CANDIDATE, Role.PRE_CANDIDATE),  # It got too few answers and tries again.
        (Role.PRE_CANDIDATE, Role.CANDIDATE),  # A majority would vote for it.
        (Role.PRE_CANDIDATE, Role.FOLLOWER),  # It was rejected, or another member leads.
        (Role.CANDIDATE, Role.PRE_CANDIDATE),  # The vote was split, so it starts again.
        (Role.CANDIDATE, Role.LEADER),  # It won the election.
        (Role.CANDIDATE, Role.FOLLOWER),  # It was rejected, or another member leads.
        (Role.LEADER, Role.FOLLOWER),  # It stepped down (see `Why` for the reasons).
    }
)
"""The allowed role changes, as (old, new). Any other change raises IllegalTransitionError.

A member is *appointed* if the initial records of a new group name it as the first leader. Those
records include every member's vote for it, so the group starts without an election.
"""


class RaftBase:
    """The state that all roles share. Only fields marked "(stored)" survive a restart."""

    def __init__(self, node: NodeId, durable: Durable, rng: random.Random, now_s: float) -> None:
        self.node: Final = node
        self.role = Role.FOLLOWER
        self.leader: NodeId | None = None
        """The leader of `term`, if known. It is cleared when the term changes or this member starts
        an election (section 6.2).
        """
        self.term = durable.hard.term
        """The current term (stored). It only grows, and is at least the term of the last entry."""
        self.vote = durable.hard.vote
        """The candidate that this member voted for (stored). It is set at most once per term."""
        self.log = RaftLog(durable)
        """The log (stored, except for entries that the snapshot already covers)."""
        self.commit = self.log.snapshot.index
        """The index of the last committed entry. It only grows, and `snapshot.index ≤ commit ≤
        last_index`. All entries up to it have been passed to the caller in a `Commit` or
        `ApplySnapshot` effect.
        """
        self.election_due_s = math.inf
        self.leader_heard_s = -math.inf
        """The time at which this member last received a message from a leader."""
        self.grace_s = 0.0
        """The *grace period*, which this member adds to the election timeout `ELECTION_S`. The
        caller sets it from the delays that it has seen. It must shrink by less than a second per
        second, or a new call of `promise` would move `promised_s` back.
        """
        self.promised_s = -math.inf
        """The time until which this member has promised its leader to ignore candidates."""
        self.doubts_leader = False
        """True if the connection to the leader broke and no message from it has arrived since."""
        self._rng = rng
        self._now_s = now_s
        self._wake_s = math.nan
        """The time in the last `WakeAt`. NaN equals nothing, so the first one is always emitted."""
        self._snapshot_asked = False
        """True from a `SnapshotWanted` until a new snapshot is stored."""
        self._hard_saved = durable.hard
        self._hard_point = Point.PERSIST_TERM
        """The label of the next write of the hard state, at which tests can crash the member.
        Voting and becoming a candidate set their own label, which lasts for one write.
        """
        self._effects: list[Effect] = []
        self._require(
            self.log.last_term <= self.term,
            f"the log ends in a later term than the hard state: {self.log.last_term} > {self.term}",
        )

    def __repr__(self) -> str:
        return (
            f"<{self.node.peer!r}.{self.node.incarnation} {self.role.value} t{self.term} "
            f"{self.log.last_index}/{self.commit}>"
        )

    # ---- effects ----

    def _emit(self, effect: Effect) -> None:
        self._effects.append(effect)

    def _persist(self, point: Point, records: tuple[Record, ...]) -> None:
        """Emit a write of `records`. If they include a hard state, remember it as saved."""
        for record in records:
            if isinstance(record, HardState):
                self._hard_saved = record
        self._emit(Persist(point, records))

    def _persist_hard(self) -> None:
        """Emit a write of the term and the vote, if either has changed since the last write."""
        if (self.term, self.vote) != (self._hard_saved.term, self._hard_saved.vote):
            self._persist(self._hard_point, (HardState(self.term, self.vote),))
        self._hard_point = Point.PERSIST_TERM

    def _send(self, point: Point, to: NodeId, message: RaftMessage) -> None:
        """Emit a message. The hard state is written first, because the message reveals the term."""
        self._persist_hard()
        self._emit(Send(point, to, message))

    def _taken(self) -> list[Effect]:
        """Return and clear the collected effects. Add a `WakeAt` if the next deadline changed."""
        self._persist_hard()
        due_s = self._due_s()
        if due_s != self._wake_s:
            self._wake_s = due_s
            self._emit(WakeAt(due_s))
        effects = self._effects
        self._effects = []
        return effects

    def _due_s(self) -> float:
        return self.election_due_s if self.may_stand() else math.inf

    # ---- state ----

    def _require(self, holds: bool, what: str) -> None:
        if not holds:
            raise InvariantError(f"{self!r}: {what}")

    def _move(self, role: Role) -> None:
        """Change the role. Raises IllegalTransitionError unless `MOVES` allows the change."""
        if (self.role, role) not in MOVES:
            raise IllegalTransitionError(f"a {self.role.value} can't become {role.value}")
        self.role = role

    def _new_term(self, term: int) -> None:
        """Enter a higher term, with no vote and no leader yet."""
        self._require(term > self.term, f"the new term {term} is not higher than {self.term}")
        self.term = term
        self.vote = None
        self.leader = None

    def _become_follower(
        self, term: int, leader: NodeId | None, why: Why = Why.HIGHER_TERM
    ) -> None:
        """Become a follower in `term`, which is the current term or a higher one.

        `leader` is the leader of that term, if known. If this member was leading, it reports `why`
        as the reason for stepping down.
        """
        stepped_down = SteppedDown(self.term, why) if self.role is Role.LEADER else None
        if self.role is not Role.FOLLOWER:
            self._move(Role.FOLLOWER)
            self._stop_leading()
            self.leader = None
            self._restart_election_timer()
        if stepped_down:
            self._emit(stepped_down)
        if term > self.term:
            self._new_term(term)
        if leader is not None:
            self._follow(leader)

    def _follow(self, leader: NodeId) -> None:
        """Record that a message from the leader of the current term has just arrived."""
        self.promise(self._now_s, self.grace_s)
        if self.leader != leader:
            self._require(
                self.leader is None, f"two leaders in term {self.term}: {self.leader} and {leader}"
            )
            self.leader = leader
            self._emit(LeaderKnown(self.term, leader))

    def promise(self, now_s: float, grace_s: float) -> None:
        """Ignore candidates, and start no election, for `ELECTION_S` plus `grace_s` from now.

        This emits no effects, so the caller may use it even during a slow write.
        """
        self.leader_heard_s = self._now_s = max(self._now_s, now_s)
        self.promised_s = self._now_s + ELECTION_S + grace_s
        self.doubts_leader = False
        self.election_due_s = self.promised_s + ELECTION_SPREAD_S * self._rng.random()

    @property
    def grace_ms(self) -> int:
        """`grace_s` for a message. It is rounded down, so that a lease is never too long."""
        return math.floor(self.grace_s * 1000)

    def _stop_leading(self) -> None:
        """Clear the state that only a leader has. `LeaderRole` overrides this."""

    def may_stand(self) -> bool:
        """Return whether this member is allowed to start an election.

        Any voter is allowed to. A former voter is also allowed to, until its removal is committed.
        The group might need that member as leader to commit the removal (section 4.2.2).
        """
        log = self.log
        if self.node in log.config.voters:
            return True
        return log.config_index > self.commit and self.node in log.config_at(self.commit).voters

    def _restart_election_timer(self) -> None:
        """Schedule the next election after a random timeout (section 3.4).

        A split vote should be repeated soon, but on slow disks no election may fit into
        `ELECTION_S`. The timeout therefore grows with each failed term, up to the grace period.
        """
        # Every leader appends an entry, so the terms after that of the last entry have had no
        # leader that reached this member. The current term may still get one, and isn't counted.
        failed_terms = max(0, self.term - self.log.last_term - 1)
        scale = 1 + min(2 * failed_terms, self.grace_s / ELECTION_S)
        timeout_s = ELECTION_S + ELECTION_SPREAD_S * self._rng.random()
        self.election_due_s = self._now_s + scale * timeout_s

    def _commit_to(self, index: int) -> None:
        """Mark the entries up to `index` as committed, and pass the new ones to the caller."""
        if index <= self.commit:
            return
        self._require(
            index <= self.log.last_index, f"entry {index} can't be committed: it is not in the log"
        )
        entries = self.log.slice(self.commit + 1, index)
        self.commit = index
        self._emit(Commit(entries))
        if self.log.bytes_after_snapshot > LOG_BYTES_SNAPSHOT and not self._snapshot_asked:
            self._snapshot_asked = True
            self._emit(SnapshotWanted(index))

    def _start(self) -> None:
        """Emit the stored snapshot, if there is one, and start the election timer."""
        if self.log.snapshot.index:
            self._emit(ApplySnapshot(self.log.snapshot))
        self._restart_election_timer()
        if self.log.config.voters == (self.node,):
            # If this member is the only voter, no other leader can exist, so it starts an election
            # at once.
            self.election_due_s = self._now_s
