"""One member of a consensus group: Raft after Ongaro's dissertation, without I/O. Terms are a job's
epochs.

`Raft.found` and `Raft.restart` make a member, and `handle(event, now_s)` moves it. All of them
return effects, to be carried out in order (`effects.py`). Time is an argument, in seconds of a
clock that counts suspend and never goes back; randomness is a seeded generator. Rules:
- a group is founded with its first configuration, term 1, and everybody's vote for the appointed
  leader, which leads without an election, once. A process that restarts from its journal leads only
  by election;
- a higher term fences a lower one. Terms are compared before anything else in a message;
- `election.py` has pre-votes and votes, `leader.py` the lease, changes of members and resigning.

There are no reads: whoever asks for the leader's state relies on what was committed, not on leases.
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
    """A member: the state of all roles, which the dissertation's figure 3.1 lists.

    `role`, `term`, `leader`, `commit`, `log`, `progress` and `quorum_until_s()` may be read at any
    time.
    """

    def __init__(self, node: NodeId, durable: Durable, rng: random.Random, now_s: float) -> None:
        """Use `found` or `restart`. Raises InvariantError if the journal contradicts itself."""
        super().__init__(node, durable, rng, now_s)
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
        """Make a first member of a new group, whose state is `data`.

        This incarnation must have no journal of the group. payloads: entries that follow the state,
        to be committed. The other first members get the same arguments, or begin with an empty
        journal (`restart`), and the leader brings them up. Found the leader last: it leads at once,
        and gives up if no majority answers within an election timeout. Raises ValueError for a bad
        configuration.
        """
        if config.fault() or node not in config.members or leader not in config.voters:
            raise ValueError(
                f"no group can be founded: {config.fault() or 'its leader or this member is not in it'}"
            )
        records = founding(config, leader, data, payloads)
        raft = cls(node, Durable(records), rng, now_s)
        raft._persist(Point.PERSIST_FOUNDING, records)
        raft._start()
        if leader == node:
            # the founding was the election: everybody's vote is on record
            raft._move(Role.CANDIDATE)
            raft._lead()
        return raft, raft._taken()

    @classmethod
    def restart(
        cls, node: NodeId, durable: Durable, rng: random.Random, now_s: float
    ) -> tuple[Raft, list[Effect]]:
        """Make a member from its journal.

        With an empty one it is a newcomer, which a leader brings up once it is in a configuration.
        """
        raft = cls(node, durable, rng, now_s)
        raft._start()
        return raft, raft._taken()

    def handle(self, event: Event, now_s: float) -> list[Effect]:
        """Handle one event and return the effects.

        Raises InvariantError if something happened that can't; then this member must not go on.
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
        """Compare terms first: they tell what is out of date, the message or this member."""
        if message.term > self.term and adopts_term(message):
            if isinstance(message, RequestVote) and not message.force and self._hears_leader():
                return  # "it does not update its term or grant its vote" (4.2.3)
            self._fenced(message)
        if message.term < self.term:
            self._answer_stale(sender, message)
            return
        match message:
            case RequestVote():
                self._vote_request(sender, message)
            case VoteReply():
                self._vote_reply(sender, message)
            case AppendEntries() | InstallSnapshot():
                self._require(self.role is not Role.LEADER, f"{sender} leads term {self.term} too")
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

    def _fenced(self, message: RaftMessage) -> None:
        """A higher term began: whatever this member was, it becomes a follower."""
        self.incoming = None
        self._become_follower(message.term, None)

    def _answer_stale(self, sender: NodeId, message: RaftMessage) -> None:
        """ "If a server receives a request with a stale term number, it rejects the request" (3.3).

        The answer's term tells why.
        """
        if isinstance(message, RequestVote):
            point = Point.SEND_PRE_VOTE_REPLY if message.pre else Point.SEND_VOTE
            self._send(point, sender, VoteReply(self.term, False, message.pre))
        elif isinstance(message, AppendEntries | InstallSnapshot):
            index = message.prev_index if isinstance(message, AppendEntries) else message.index
            self._send(
                Point.SEND_APPEND_REPLY,
                sender,
                AppendReply(self.term, False, index, sent_us=message.sent_us),
            )

    def _compacted(self, index: int, data: bytes) -> None:
        """Write the snapshot of the job's state, then forget the log before it."""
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
