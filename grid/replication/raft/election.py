"""Raft's leader election: how a member asks for votes, grants its own vote and counts the replies.

`CandidateRole` is one of the classes that `raft.py` combines into a Raft member. It does no I/O.
Section numbers refer to Diego Ongaro's dissertation on Raft.

- A member votes at most once per term, and writes the vote to disk before sending it (3.4, 3.8). It
  votes only for a candidate whose log is at least as up to date as its own (3.6.1).
- A disconnected member must not keep raising its term. The higher term would depose the leader when
  the member reconnects. A member therefore first holds a pre-vote, which asks whether a majority
  would elect it (9.6). A member skips the pre-vote only if the leader named it as successor (3.10).
- A member that has heard from its leader within its election timeout ignores candidates
  (4.2.3). This rule only prevents needless elections and is not required for safety. A broken
  connection to the leader suggests that the leader has died, so the member then stops applying the
  rule.
- Every member answers vote requests, even if it does not consider itself a voter. The candidate's
  list of voters decides which votes count (4.1). Only voters become candidates.
"""

from __future__ import annotations

from grid.replication.raft.base import Role
from grid.replication.raft.effects import Point
from grid.replication.raft.leader import LeaderRole
from grid.replication.raft.limits import DOUBT_S
from grid.replication.raft.messages import NodeId, RequestVote, VoteReply


class CandidateRole(LeaderRole):
    """The part of a Raft member that takes part in elections, as a candidate or as a voter."""

    votes: dict[NodeId, bool]
    """The replies in the current election or pre-vote, including this member's own vote."""

    def _election_tick(self) -> None:
        if self._now_s >= self.election_due_s and self.may_stand():
            self._start_pre_vote()

    def _start_pre_vote(self) -> None:
        """Ask whether a majority would vote for this member, without changing any member's term."""
        self._move(Role.PRE_CANDIDATE)
        self.leader = None
        self._restart_election_timer()
        self._poll(self.term + 1, pre=True)

    def _stand(self, force: bool = False) -> None:
        """Start an election in a new term. Store this member's vote before sending any request."""
        self._move(Role.CANDIDATE)
        self._new_term(self.term + 1)
        self.vote = self.node
        self._restart_election_timer()
        self._hard_point = Point.PERSIST_CANDIDACY
        self._persist_hard()
        self._poll(self.term, pre=False, force=force)

    def _poll(self, term: int, pre: bool, force: bool = False) -> None:
        """Request the votes of the other voters. A sole voter wins at once with its own vote."""
        self.votes = {self.node: True}
        request = RequestVote(term, self.log.last_index, self.log.last_term, pre, force)
        point = Point.SEND_PRE_VOTE if pre else Point.SEND_VOTE_REQUEST
        for node in self.log.config.voters:
            if node != self.node:
                self._send(point, node, request)
        self._count()

    def _count(self) -> None:
        """Count the votes.

        A majority in a pre-vote starts the real election. A majority in the real election makes
        this member the leader. If a majority has become impossible, this member becomes a follower.
        """
        config = self.log.config
        granted = sum(self.votes.get(node) is True for node in config.voters)
        denied = sum(self.votes.get(node) is False for node in config.voters)
        if granted >= config.quorum:
            if self.role is Role.PRE_CANDIDATE:
                self._stand()
            else:
                self._lead()
        elif denied > len(config.voters) - config.quorum:
            self._become_follower(self.term, None)

    def _hears_leader(self) -> bool:
        """Return whether a known leader was heard within the election timeout."""
        if self.role is Role.LEADER:
            # This member is the leader itself. It must still have its majority, because it would
            # otherwise have stepped down.
            return True
        if self.leader is None or self.doubts_leader:
            return False
        return self._now_s < self.promised_s

    def _disconnected(self, node: NodeId) -> None:
        """Bring the next election forward if the connection to the leader broke.

        The connections of a process break as soon as it dies, so there is no need to wait for the
        full election timeout.
        """
        if self.role is Role.FOLLOWER and self.leader == node:
            self.doubts_leader = True
            self.election_due_s = min(
                self.election_due_s, self._now_s + self._rng.random() * DOUBT_S
            )

    def _vote_request(self, sender: NodeId, request: RequestVote) -> None:
        """Answer a vote request for the current term, or a pre-vote request."""
        if request.pre:
            granted = (
                request.term > self.term and not self._hears_leader() and self._up_to_date(request)
            )
            reply = VoteReply(request.term if granted else self.term, granted, pre=True)
            self._send(Point.SEND_PRE_VOTE_REPLY, sender, reply)
            return
        granted = (
            request.term == self.term and self._free_to_vote(sender) and self._up_to_date(request)
        )
        if granted:
            if self.role is Role.PRE_CANDIDATE:
                self._become_follower(self.term, None)
            self._require(self.role is Role.FOLLOWER, "only a follower may vote for another member")
            self.vote = sender
            self._hard_point = Point.PERSIST_VOTE
            self._restart_election_timer()
        self._send(Point.SEND_VOTE, sender, VoteReply(self.term, granted))

    def _free_to_vote(self, candidate: NodeId) -> bool:
        """Return whether this term's vote is unused or was already given to `candidate` (3.4)."""
        return self.vote in (None, candidate)

    def _up_to_date(self, request: RequestVote) -> bool:
        return self.log.up_to_date(request.last_term, request.last_index)

    def _vote_reply(self, sender: NodeId, reply: VoteReply) -> None:
        """Count a reply if it belongs to the election or pre-vote that is in progress."""
        role = Role.PRE_CANDIDATE if reply.pre else Role.CANDIDATE
        # Only a granted pre-vote carries the next term. Other replies carry the current one.
        term = self.term + 1 if reply.pre and reply.granted else self.term
        if (self.role, reply.term) == (role, term):
            self.votes[sender] = reply.granted
            self._count()

    def _timeout_now(self, sender: NodeId) -> None:
        """Start an election without a pre-vote, because the leader has resigned (3.10)."""
        if (
            self.role is Role.FOLLOWER
            and self.leader == sender
            and self.node in self.log.config.voters
        ):
            self._stand(force=True)


def adopts_term(message: object) -> bool:
    """Return whether a message with a higher term makes its receiver enter that term.

    A pre-vote request and a granted pre-vote do not, because their term is only a proposal.
    """
    if isinstance(message, RequestVote):
        return not message.pre
    return not (isinstance(message, VoteReply) and message.pre and message.granted)
