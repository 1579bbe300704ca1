"""Leader stickiness: while a leader is heard, no other member's word replaces it.

Raft has that for requests for votes (section 4.2.3 of Ongaro's dissertation), but takes any other
message of a higher term at its word. Those are dropped here, before the core. A network may drop
them, too, so nothing that Raft proves changes. Rules:

- a follower sticks to its leader for as long as it would refuse a vote, or until that one steps
  down;
- a leader goes on until the voters that have named a higher term leave it no majority. To it they
  are silent, and so they are replaced.
"""

from __future__ import annotations

from grid.replication.raft.base import Role
from grid.replication.raft.effects import Receive
from grid.replication.raft.election import adopts_term
from grid.replication.raft.limits import ELECTION_S
from grid.replication.raft.messages import AppendEntries, InstallSnapshot, NodeId, RequestVote
from grid.replication.raft.raft import Raft


class Stickiness:
    """One member's. No I/O."""

    def __init__(self, raft: Raft) -> None:
        self._raft = raft
        self._released_term = 0
        self._ahead: dict[NodeId, int] = {}
        """The voters that have challenged a leader, and that leader's term."""
        self._candidacy: Receive | None = None
        """A successor's request for votes may overtake the word of the leader that chose it."""

    def admits(self, mail: Receive, now_s: float) -> bool:
        """Return whether the core is to get a message."""
        raft, message = self._raft, mail.message
        leads = message.term == raft.term and isinstance(message, AppendEntries | InstallSnapshot)
        if raft.leader in (None, mail.sender) or not (
            leads or (message.term > raft.term and adopts_term(message))
        ):
            return True
        if raft.role is Role.LEADER:
            config = raft.log.config
            named = self._ahead | {mail.sender: raft.term}
            self._ahead = {
                node: raft.term for node in config.voters if named.get(node) == raft.term
            }
            over = (
                now_s >= raft.quorum_until_s()
                or len(config.voters) - len(self._ahead) < config.quorum
            )
        else:
            over = (
                raft.doubts_leader
                or self._released_term == raft.term
                or now_s >= raft.leader_heard_s + ELECTION_S
            )
        if not over and isinstance(message, RequestVote) and message.force:
            self._candidacy = mail
        return over

    def release(self, sender: NodeId) -> Receive | None:
        """A member says that it has stepped down. Return the message that has waited for that, if
        any.
        """
        if sender != self._raft.leader:
            return None
        waited, self._candidacy, self._released_term = self._candidacy, None, self._raft.term
        return waited
