"""One member of a Raft group, written as a state machine without I/O.

Raft lets a group of machines agree on one leader and one log. Section numbers refer to Diego
Ongaro's dissertation on Raft. Elsewhere in peergrid, a Raft term is also called an epoch.

`Raft.found` and `Raft.restart` create a member, and `Raft.handle` passes it one event, such as a
received message. All three return a list of effects, such as disk writes and outgoing messages,
which the caller must carry out in order (see `effects.py`). The caller also supplies the time and a
random generator, so a run can be repeated exactly. The time is in seconds. The caller's clock must
never go back, and must keep running while the machine is suspended.

A new group starts without an election, so that a job can begin at once. Its first records hold the
list of members, term 1, and each member's vote for a first leader. The caller of `Raft.found`
appoints that leader. The appointment does not survive a restart: a member that restarts from disk
must win an election before it leads.

`Raft` offers no read operation. Callers rely only on committed log entries, so a read never
depends on this member still being the leader, or on accurate clocks.
"""

from __future__ import annotations

import random

from grid.replication.raft.base import Role
from grid.replication.raft.effects import (
    Change,
    Compacted,
    Disconnected,
    Effect,
    Event,
    Point,
    Propose,
    Receive,
    Refused,
    Resign,
    Tick,
    Why,
)
from grid.replication.raft.election import CandidateRole, adopts_term
from grid.replication.raft.follower import FollowerRole
from grid.replication.raft.limits import SNAPSHOT_BYTES_MAX
from grid.replication.raft.log import Durable, founding
from grid.replication.raft.messages import (
    AppendEntries,
    AppendReply,
    Config,
    InstallSnapshot,
    NodeId,
    RaftMessage,
    RequestVote,
    Snapshot,
    SnapshotReply,
    TimeoutNow,
    VoteReply,
)


class Raft(CandidateRole, FollowerRole):
    """A member of a Raft group, in any of its roles.

    Callers may read `role`, `term`, `leader`, `commit`, `log`, `progress` and `quorum_until_s()` at
    any time.
    """

    def __init__(self, node: NodeId, durable: Durable, rng: random.Random, now_s: float) -> None:
        """Build the member from its stored state. Callers use `found` or `restart` instead.

        Raises InvariantError if the stored state is inconsistent.
        """
        super().__init__(node, durable, rng, now_s)
        # Start with the empty state of each role: a candidate's replies, the snapshot that a
        # follower is receiving, and all that a leader keeps.
        self.votes = {}
        self.incoming = None
        self._stop_leading()

    @classmethod
    def found(
        cls,
        node: NodeId,
        config: Config,
        leader: NodeId,
        rng: random.Random,
        now_s: float,
        data: bytes = b"",
        payloads: tuple[bytes, ...] = (),
    ) -> tuple[Raft, list[Effect]]:
        """Create a founding member of a new group, and return it with its first effects.

        `data` is the initial state of the application, and `payloads` become the first log entries
        after that state. `node` must not have a log of this group yet.

        Each of the other founding members either calls `found` with the same arguments, or calls
        `restart` with an empty log and receives everything from the leader. Create the leader last,
        because it starts leading at once. It steps down unless a majority answers within an
        election timeout.

        Raises ValueError if `config` is invalid, or does not contain `node` and `leader`.
        """
        if config.fault() or node not in config.members or leader not in config.voters:
            raise ValueError(
                "the group can't be founded: "
                + (
                    config.fault()
                    or f"the leader {leader} is not a voter, or {node} is not a member"
                )
            )
        records = founding(config, leader, data, payloads)
        raft = cls(node, Durable(records), rng, now_s)
        # A `Point` labels a write or a message, so that tests can crash the member there.
        raft._persist(Point.PERSIST_FOUNDING, records)
        raft._start()
        if leader == node:
            # The founding records hold every member's vote for this leader, so it has already won.
            raft._move(Role.CANDIDATE)
            raft._lead()
        return raft, raft._taken()

    @classmethod
    def restart(
        cls, node: NodeId, durable: Durable, rng: random.Random, now_s: float
    ) -> tuple[Raft, list[Effect]]:
        """Create a member from its stored state, and return it with its first effects.

        If the state is empty, the member is new. It waits until a leader adds it to the group and
        sends it the log.
        """
        raft = cls(node, durable, rng, now_s)
        raft._start()
        return raft, raft._taken()

    def handle(self, event: Event, now_s: float) -> list[Effect]:
        """Handle one event and return the effects that the caller must carry out.

        Raises InvariantError if a guarantee of Raft was violated. The member must not be used
        afterwards.
        """
        self._now_s = max(self._now_s, now_s)
        self._check_quorum()
        match event:
            case Receive():
                if event.to == self.node != event.sender:
                    self._receive(event.sender, event.message)
            case Tick():
                if self.role is Role.LEADER:
                    self._lead_tick()
                else:
                    self._election_tick()
            case Propose():
                self._propose(event.payloads)
            case Change():
                self._change(event.config)
            case Resign(among):
                self._resign(among)
            case Compacted():
                self._compacted(event.index, event.data)
            case Disconnected():
                self._disconnected(event.node)
        return self._taken()

    def _receive(self, sender: NodeId, message: RaftMessage) -> None:
        """Handle a message. Terms are compared first, because either side's may be outdated."""
        # `adopts_term` is false for a pre-vote request or grant, whose term is only a proposal.
        if message.term > self.term and adopts_term(message):
            if isinstance(message, RequestVote) and not message.force and self._hears_leader():
                # A member that has recently heard from its leader ignores candidates, so that they
                # can't disrupt a working group (section 4.2.3). `force` marks a candidate in whose
                # favour the leader has resigned.
                return
            self.incoming = None
            self._become_follower(message.term, None)
        if message.term < self.term:
            self._answer_stale(sender, message)
            return
        match message:
            case RequestVote():
                self._vote_request(sender, message)
            case VoteReply():
                self._vote_reply(sender, message)
            case AppendEntries() | InstallSnapshot():
                self._require(
                    self.role is not Role.LEADER, f"{sender} also claims to lead term {self.term}"
                )
                self._become_follower(message.term, sender)
                self._persist_hard()
                if isinstance(message, AppendEntries):
                    self._append_entries(sender, message)
                else:
                    self._install_snapshot(sender, message)
            case AppendReply():
                self._append_reply(sender, message)
            case SnapshotReply():
                self._snapshot_reply(sender, message)
            case TimeoutNow():
                self._timeout_now(sender)

    def _answer_stale(self, sender: NodeId, message: RaftMessage) -> None:
        """Reject a request from an old term, and tell its sender the current term (section 3.3)."""
        if isinstance(message, RequestVote):
            point = Point.SEND_PRE_VOTE_REPLY if message.pre else Point.SEND_VOTE
            self._send(point, sender, VoteReply(self.term, granted=False, pre=message.pre))
        elif isinstance(message, AppendEntries | InstallSnapshot):
            index = message.prev_index if isinstance(message, AppendEntries) else message.index
            self._send(
                Point.SEND_APPEND_REPLY,
                sender,
                AppendReply(self.term, ok=False, index=index, sent_us=message.sent_us),
            )

    def _compacted(self, index: int, data: bytes) -> None:
        """Store `data` as the snapshot at `index`, then discard the log entries that it covers."""
        term = self.log.term_at(index)
        if (
            not self.log.snapshot.index < index <= self.commit
            or term is None
            or len(data) > SNAPSHOT_BYTES_MAX
        ):
            self._emit(Refused(Why.BAD_SNAPSHOT))
            return
        snapshot = Snapshot(index, term, self.log.config_at(index), data)
        self._persist(Point.PERSIST_OWN_SNAPSHOT, (snapshot,))
        self.log.compact(snapshot)
        self._snapshot_asked = False
