"""The follower's part of a consensus member: taking entries and snapshots from the leader.

Rules (sections of Ongaro's dissertation):
- new entries are refused unless the entry before them is here, with its term (3.5). What conflicts
  with the leader is cut; entries that merely come late cut nothing;
- entries are acknowledged only after the disk has them (3.8);
- a snapshot's chunks are taken in order. What it covers is committed (5.1).
"""

from __future__ import annotations

from dataclasses import dataclass, field

from grid.replication.raft.base import RaftBase
from grid.replication.raft.effects import ApplySnapshot, Point
from grid.replication.raft.messages import (
    Appended,
    AppendEntries,
    AppendReply,
    Entry,
    InstallSnapshot,
    NodeId,
    Snapshot,
    SnapshotReply,
)


@dataclass(slots=True)
class Incoming:
    """A snapshot that is arriving.

    `data` holds its first len(data) bytes, as this leader sent them.
    """

    key: tuple[int, int, int, int]  # the leader's term, index, last_term, total_bytes
    data: bytearray = field(default_factory=bytearray)


class FollowerRole(RaftBase):
    """A member with what a follower needs."""

    incoming: Incoming | None
    """At most one; dropped with the term."""

    def _append_entries(self, sender: NodeId, message: AppendEntries) -> None:
        """Take entries from the legitimate leader, which this member already follows."""
        previous, entries = message.prev_index, message.entries
        if previous < self.log.base_index:  # all up to base_index are committed, so they agree
            entries = tuple(entry for entry in entries if entry.index > self.log.base_index)
            matches, previous = True, min(self.log.base_index, previous + len(message.entries))
        else:
            matches = self.log.term_at(previous) == message.prev_term
        if not matches:
            self._refuse_entries(sender, message)
            return
        new = self._new_entries(entries)
        if new:
            self.log.append(new, self.commit)
            self._persist(Point.PERSIST_FOLLOWER_ENTRIES, (Appended(new),))
        last = entries[-1].index if entries else previous
        self._commit_to(min(message.commit, last))
        self._send(
            Point.SEND_APPEND_REPLY,
            sender,
            AppendReply(self.term, True, last, sent_us=message.sent_us),
        )

    def _new_entries(self, entries: tuple[Entry, ...]) -> tuple[Entry, ...]:
        """Return the entries from the first one on that is not here: "it ignores those entries"
        that are (3.7).
        """
        for position, entry in enumerate(entries):
            if self.log.term_at(entry.index) != entry.term:
                return entries[position:]
        return ()

    def _refuse_entries(self, sender: NodeId, message: AppendEntries) -> None:
        """Say where the logs may still agree: before prev_index, the leader's terms are not above
        prev_term.
        """
        hint = self.log.agree_at_most(message.prev_index, message.prev_term)
        reply = AppendReply(
            self.term,
            False,
            message.prev_index,
            hint,
            self.log.term_at(hint) or 0,
            sent_us=message.sent_us,
        )
        self._send(Point.SEND_APPEND_REPLY, sender, reply)

    def _install_snapshot(self, sender: NodeId, message: InstallSnapshot) -> None:
        """Take a chunk of the legitimate leader's snapshot."""
        if message.index <= self.commit or self.log.term_at(message.index) == message.last_term:
            # all of it is here: what it covers is final, and what follows it stays
            self.incoming = None
            self._commit_to(message.index)
            self._send(
                Point.SEND_APPEND_REPLY,
                sender,
                AppendReply(self.term, True, self.commit, sent_us=message.sent_us),
            )
            return
        key = (message.term, message.index, message.last_term, message.total_bytes)
        if self.incoming is None or self.incoming.key != key:
            self.incoming = Incoming(key)
        data = self.incoming.data
        if message.offset == len(data):
            data += message.data
        if len(data) < message.total_bytes:
            reply = SnapshotReply(self.term, message.index, len(data), sent_us=message.sent_us)
            self._send(Point.SEND_SNAPSHOT_REPLY, sender, reply)
            return
        self.incoming = None
        snapshot = Snapshot(message.index, message.last_term, message.config, bytes(data))
        self._persist(Point.PERSIST_INSTALLED_SNAPSHOT, (snapshot,))
        self.log.install(snapshot)
        self.commit = snapshot.index
        self._snapshot_asked = False
        self._emit(ApplySnapshot(snapshot))
        self._send(
            Point.SEND_APPEND_REPLY,
            sender,
            AppendReply(self.term, True, message.index, sent_us=message.sent_us),
        )
