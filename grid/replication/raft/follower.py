"""The follower's side of Raft: receiving log entries and snapshots from the leader.

`FollowerRole` is one of the classes that `raft.py` combines into a Raft member. It does no I/O.
Section numbers refer to Diego Ongaro's dissertation on Raft.

- A follower accepts new entries only if its log has the preceding entry with the same term (3.5).
- It truncates its log only where one of its entries conflicts with the leader's log. A delayed
  message that repeats old entries therefore removes nothing.
- It acknowledges entries only after they are on disk (3.8).
- It accepts the chunks of a snapshot in order. All entries that a snapshot covers are committed
  (5.1).

Replies carry two fields that plain Raft lacks, for the leader's lease. `sent_us` echoes the time at
which the leader sent its message. `grace_ms` is the time by which this member promises to extend
its election timeout. A `Point` is only a label for a step that writes or sends, which tests use.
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
    """A snapshot that is being received. `data` holds the chunks that have arrived so far."""

    key: tuple[int, int, int, int]
    """The identity of the transfer: the message's `term`, `index`, `last_term` and
    `total_bytes`.
    """
    data: bytearray = field(default_factory=bytearray)


class FollowerRole(RaftBase):
    """The part of a Raft member that receives the log from the leader."""

    incoming: Incoming | None
    """The snapshot that is being received, if any. It is discarded when a higher term is seen."""

    def _append_entries(self, sender: NodeId, message: AppendEntries) -> None:
        """Append the entries in a message from the current leader, and reply."""
        previous = message.prev_index
        entries = message.entries
        # This member has replaced its entries up to `base_index` with a snapshot, so it can't
        # compare them with the leader's. The replaced entries were committed, so they are certain
        # to match.
        if previous < self.log.base_index:
            entries = tuple(entry for entry in entries if entry.index > self.log.base_index)
            matches = True
            previous = min(self.log.base_index, previous + len(message.entries))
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
        self._acknowledge(sender, last, message.sent_us)

    def _acknowledge(self, leader: NodeId, index: int, sent_us: int) -> None:
        reply = AppendReply(
            self.term, ok=True, index=index, sent_us=sent_us, grace_ms=self.grace_ms
        )
        self._send(Point.SEND_APPEND_REPLY, leader, reply)

    def _new_entries(self, entries: tuple[Entry, ...]) -> tuple[Entry, ...]:
        """Return `entries` without the leading ones that are already in the log (3.7)."""
        for position, entry in enumerate(entries):
            if self.log.term_at(entry.index) != entry.term:
                return entries[position:]
        return ()

    def _refuse_entries(self, sender: NodeId, message: AppendEntries) -> None:
        """Reject the entries, and report the last index at which the two logs may still agree.

        The leader's entries before `prev_index` have terms of at most `prev_term`. Entries with a
        higher term in this member's log therefore cannot match.
        """
        hint = self.log.agree_at_most(message.prev_index, message.prev_term)
        reply = AppendReply(
            self.term,
            ok=False,
            index=message.prev_index,
            hint_index=hint,
            hint_term=self.log.term_at(hint) or 0,
            sent_us=message.sent_us,
            grace_ms=self.grace_ms,
        )
        self._send(Point.SEND_APPEND_REPLY, sender, reply)

    def _install_snapshot(self, sender: NodeId, message: InstallSnapshot) -> None:
        """Receive one chunk of the leader's snapshot, and install the snapshot if it is whole."""
        if message.index <= self.commit or self.log.term_at(message.index) == message.last_term:
            # This member already has everything that the snapshot covers. It commits those entries
            # and keeps the later ones.
            self.incoming = None
            self._commit_to(message.index)
            self._acknowledge(sender, self.commit, message.sent_us)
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
        self._acknowledge(sender, message.index, message.sent_us)
