"""Elections: asking first (pre-vote), standing, voting, counting.

Rules (sections of Ongaro's dissertation):
- there is one vote per term, on the disk before it is sent (3.4, 3.8), and only for a log at least
  as up-to-date as the own (3.6.1);
- nobody raises its term before a majority has said that it would vote for it (9.6), except when
  told to by the leader (3.10);
- a member that heard a leader within the shortest election timeout neither votes nor takes over a
  candidate's term (4.2.3). This prevents disruption and is not needed for safety, so a member that
  lost its connection to the leader need not wait;
- learners and strangers vote when asked, since the candidate's configuration decides whose vote
  counts (4.1), but never stand.
"""

from __future__ import annotations

from grid.replication.raft.base import Role
from grid.replication.raft.effects import Point
from grid.replication.raft.leader import LeaderRole
from grid.replication.raft.limits import DOUBT_S, ELECTION_S
from grid.replication.raft.messages import NodeId, RequestVote, VoteReply


class CandidateRole(LeaderRole):
    """A member with what an election needs."""

    votes: dict[NodeId, bool]
    """Answers to the present candidacy, the own vote included."""

    def _election_tick(self) -> None:
        if self._now_s >= self.election_due_s and self.may_stand():
            self._ask_first()

    def _ask_first(self) -> None:
        """The election timeout passed: ask whether a majority would vote for this member.

        Terms stay as they are.
        """
        self._move(Role.PRE_CANDIDATE)
        self.leader = None
        self._restart_election_timer()
        self._poll(self.term + 1, pre=True)

    def _stand(self, force: bool = False) -> None:
        """Stand in a new term. The own vote is on the disk before anybody is asked."""
        self._move(Role.CANDIDATE)
        self._new_term(self.term + 1)
        self.vote = self.node
        self._restart_election_timer()
        self._hard_point = Point.PERSIST_CANDIDACY
        self._persist_hard()
        self._poll(self.term, pre=False, force=force)

    def _poll(self, term: int, pre: bool, force: bool = False) -> None:
        """Ask the other voters. The own vote counts, and may be enough."""
        self.votes = {self.node: True}
        request = RequestVote(term, self.log.last_index, self.log.last_term, pre, force)
        point = Point.SEND_PRE_VOTE if pre else Point.SEND_VOTE_REQUEST
        for node in self.log.config.voters:
            if node != self.node:
                self._send(point, node, request)
        self._count()

    def _count(self) -> None:
        """ "A candidate wins an election if it receives votes from a majority of the servers in the
        full cluster" (3.4).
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
        """Return whether a leader is known and was heard within the shortest election timeout."""
        if self.role is Role.LEADER:
            return True  # otherwise it would have stepped down
        if self.leader is None or self.doubts_leader:
            return False
        return self._now_s < self.leader_heard_s + ELECTION_S

    def _disconnected(self, node: NodeId) -> None:
        """When a process dies its connections break at once: neither its lease nor the election
        timeout need be waited for.
        """
        if self.role is Role.FOLLOWER and self.leader == node:
            self.doubts_leader = True
            self.election_due_s = min(
                self.election_due_s, self._now_s + self._rng.random() * DOUBT_S
            )

    def _vote_request(self, sender: NodeId, request: RequestVote) -> None:
        """Answer a candidate of this term, or a pre-vote for a later one."""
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
            self._require(self.role is Role.FOLLOWER, "only a follower votes for another")
            self.vote = sender
            self._hard_point = Point.PERSIST_VOTE
            self._restart_election_timer()
        self._send(Point.SEND_VOTE, sender, VoteReply(self.term, granted))

    def _free_to_vote(self, candidate: NodeId) -> bool:
        """ "Each server will vote for at most one candidate in a given term" (3.4)."""
        return self.vote in (None, candidate)

    def _up_to_date(self, request: RequestVote) -> bool:
        return self.log.up_to_date(request.last_term, request.last_index)

    def _vote_reply(self, sender: NodeId, reply: VoteReply) -> None:
        """Count an answer of this term, or a granted pre-vote for the next one."""
        asked = (
            (Role.PRE_CANDIDATE, self.term + 1)
            if reply.pre and reply.granted
            else (Role.CANDIDATE, self.term)
        )
        if reply.pre and not reply.granted:
            asked = (Role.PRE_CANDIDATE, self.term)
        if (self.role, reply.term) == asked:
            self.votes[sender] = reply.granted
            self._count()

    def _timeout_now(self, sender: NodeId) -> None:
        """ "This request has the same effect as the target server's election timer firing" (3.10),
        without a pre-vote.
        """
        if (
            self.role is Role.FOLLOWER
            and self.leader == sender
            and self.node in self.log.config.voters
        ):
            self._stand(force=True)


def adopts_term(message: object) -> bool:
    """Return whether a message of a higher term makes its receiver enter that term.

    Pre-votes, and promises to grant one, do not.
    """
    if isinstance(message, RequestVote):
        return not message.pre
    return not (isinstance(message, VoteReply) and message.pre and message.granted)
