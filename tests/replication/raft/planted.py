"""Variants of Raft with one deliberate bug each, which show that the checkers can catch bugs."""

from __future__ import annotations

import random

from grid.replication.raft.base import Role
from grid.replication.raft.effects import Effect, Persist, Point
from grid.replication.raft.log import Durable
from grid.replication.raft.messages import AppendEntries, HardState, NodeId, RaftMessage, Record
from grid.replication.raft.raft import Raft


class VotesTwice(Raft):
    """Forgets its vote when it restarts."""

    @classmethod
    def restart(
        cls, node: NodeId, durable: Durable, rng: random.Random, now_s: float
    ) -> tuple[Raft, list[Effect]]:
        raft, effects = super().restart(node, durable, rng, now_s)
        raft.vote, raft._hard_saved = None, HardState(raft.term)
        return raft, effects


class VotesForAnybody(Raft):
    """Votes for a candidate whose log is behind its own."""

    def _up_to_date(self, request: object) -> bool:
        return True


class CommitsOldTerms(Raft):
    """Commits entries of earlier terms by counting their copies."""

    def _committable(self, index: int) -> bool:
        return True


class ChangesBeforeNoop(Raft):
    """Changes members before an entry of its own term is committed."""

    def _own_commit(self) -> bool:
        return True


class IgnoresTerms(Raft):
    """Accepts entries from a leader that was deposed."""

    def _answer_stale(self, sender: NodeId, message: RaftMessage) -> None:
        if isinstance(message, AppendEntries) and self.role is Role.FOLLOWER:
            self._append_entries(sender, message)
        else:
            super()._answer_stale(sender, message)


class DropsEntryFsync(Raft):
    """A follower answers before its disk has the entries."""

    def _persist(self, point: Point, records: tuple[Record, ...]) -> None:
        if point is not Point.PERSIST_FOLLOWER_ENTRIES or self._rng.random() < 0.9:
            super()._persist(point, records)


class DropsVoteFsync(Raft):
    """Votes, and does not write it down."""

    def _persist(self, point: Point, records: tuple[Record, ...]) -> None:
        if point is not Point.PERSIST_VOTE:
            super()._persist(point, records)
            return
        for record in records:
            if isinstance(record, HardState):
                self._hard_saved = record


class AnswersEarly(Raft):
    """Sends its answer before it has made the write that the answer confirms."""

    def _taken(self) -> list[object]:  # type: ignore[override]
        return sorted(super()._taken(), key=lambda effect: isinstance(effect, Persist))


class AcknowledgesUnmatched(Raft):
    """Assumes that its log matches the leader's up to the first entry that the leader sends."""

    def _refuse_entries(self, sender: NodeId, message: AppendEntries) -> None:
        from grid.replication.raft.messages import AppendReply

        last = min(message.prev_index, self.log.last_index)
        self._send(
            Point.SEND_APPEND_REPLY,
            sender,
            AppendReply(self.term, ok=True, index=last, sent_us=message.sent_us),
        )
