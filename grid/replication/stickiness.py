"""Protects a working Raft leader from being deposed by a single misbehaving member.

In Raft, a member that hears from its leader ignores requests for votes (section 4.2.3 of Diego
Ongaro's dissertation). This is known as leader stickiness. But any other message with a higher term
still makes a leader step down, so one faulty member could depose every leader. We call such a
message a challenge. `raft_loop.py` passes each incoming message through this filter, which drops
challenges. The filter cannot break Raft's guarantees, because Raft already tolerates lost messages.

- A follower drops challenges for as long as it would refuse a vote. It stops earlier if its leader
  reports having stepped down.
- A leader drops challenges as long as the voters that have sent none still form a majority. The
  challengers then appear silent to the leader. `repair.py` eventually replaces a silent member with
  another peer, if one is available.
"""

from __future__ import annotations

from grid.replication.raft.base import Role
from grid.replication.raft.effects import Receive
from grid.replication.raft.election import adopts_term
from grid.replication.raft.messages import AppendEntries, InstallSnapshot, NodeId, RequestVote
from grid.replication.raft.raft import Raft


class Stickiness:
    """The message filter of one member. It does no I/O."""

    def __init__(self, raft: Raft) -> None:
        self._raft = raft
        self._released_term = 0
        """The latest term whose leader has told this member that it has stepped down."""
        self._challengers: dict[NodeId, int] = {}
        """Maps each voter that has challenged this member to a term. This member was the leader of
        that term when the challenge arrived.
        """
        self._candidacy: Receive | None = None
        """A request for votes from the successor that the leader has chosen. The request is held
        back because it arrived before the leader's notice of having stepped down.
        """

    def admits(self, mail: Receive, now_s: float) -> bool:
        """Return whether the message should be passed on to Raft."""
        raft = self._raft
        message = mail.message
        claims_this_term = message.term == raft.term and isinstance(
            message, AppendEntries | InstallSnapshot
        )
        # A message is a challenge only if a leader is known, and another member claims to lead its
        # term or would start a higher one.
        if raft.leader in (None, mail.sender) or not (
            claims_this_term or (message.term > raft.term and adopts_term(message))
        ):
            return True
        if raft.role is Role.LEADER:
            config = raft.log.config
            challenged_terms = self._challengers | {mail.sender: raft.term}
            self._challengers = {
                node: raft.term for node in config.voters if challenged_terms.get(node) == raft.term
            }
            protection_ended = (
                now_s >= raft.quorum_until_s()
                or len(config.voters) - len(self._challengers) < config.quorum
            )
        else:
            protection_ended = (
                raft.doubts_leader or self._released_term == raft.term or now_s >= raft.promised_s
            )
        if not protection_ended and isinstance(message, RequestVote) and message.force:
            self._candidacy = mail
        return protection_ended

    def release(self, sender: NodeId) -> Receive | None:
        """Handle the notice that `sender` has stepped down.

        If `sender` was this member's leader, return the request for votes that was held back, if
        any.
        """
        if sender != self._raft.leader:
            return None
        held_request, self._candidacy, self._released_term = self._candidacy, None, self._raft.term
        return held_request
