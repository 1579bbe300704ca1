"""The leader's side of Raft: appending, replicating and committing entries, and changing members.

`LeaderRole` is one of the classes that `raft.py` combines into a Raft member. It does no I/O.
Section numbers refer to Diego Ongaro's dissertation on Raft.

- A leader never overwrites or deletes entries in its log (3.5).
- It commits an entry once a majority has stored it. This rule applies only to entries from the
  leader's own term (3.6.2). The leader begins its term with a no-op entry, so that older entries
  are committed together with the no-op (6.4).
- It steps down if a majority has not answered within their election timeouts (6.2). The period for
  which it may keep leading without further answers is called its lease.
- It adds or removes one voter at a time. The previous change must be committed first, and so must
  an entry from the leader's own term (4.1, with the correction published on raft-dev in July 2015).
- It sends entries to the followers while its own disk is still writing them (10.2.1). Its own copy
  counts towards the majority only once that write has finished.

Methods such as `_send`, `_persist` and `_commit_to` only add an *effect* to a list. The caller
carries the list out in order, and finishes each write before it begins a later effect. The order of
these calls is therefore what keeps the last rule. Their `Point` argument is a label for crash
tests.

A member's election timeout is `ELECTION_S` plus a *grace period*, which grows when disks or links
are slow (see `grid.replication.delays`).
"""

from __future__ import annotations

import math

from dht.core import codec
from grid.replication.raft.base import RaftBase, Role
from grid.replication.raft.effects import BecameLeader, Point, Proposed, Refused, Why
from grid.replication.raft.limits import (
    APPEND_BYTES_MAX,
    APPEND_ENTRIES_MAX,
    CATCH_UP_ENTRIES_MAX,
    COMMIT_NOTICE_S,
    ELECTION_S,
    ENTRY_BYTES_MAX,
    HEARTBEAT_S,
    SNAPSHOT_CHUNK_BYTES,
)
from grid.replication.raft.messages import (
    Appended,
    AppendEntries,
    AppendReply,
    Config,
    Entry,
    InstallSnapshot,
    Kind,
    NodeId,
    SnapshotReply,
    TimeoutNow,
)
from grid.replication.raft.progress import Mode, Progress


class LeaderRole(RaftBase):
    """The part of a Raft member that leads. It tracks followers only while the member leads."""

    progress: dict[NodeId, Progress]
    """The replication state of every other member of the current configuration.

    `match` is the last index that the follower is known to have, and `next` is the next index to
    send. In the `mode` PROBE, the leader looks for the point where the logs agree, one message at a
    time. In REPLICATE it sends without waiting for each reply, and in SNAPSHOT it sends a snapshot.
    """
    # These two limits are attributes so that tests can lower them.
    append_entries_max = APPEND_ENTRIES_MAX
    snapshot_chunk_bytes = SNAPSHOT_CHUNK_BYTES

    def _stop_leading(self) -> None:
        self.progress = {}
        self._heartbeat_due_s = math.inf
        self._noop_index = 0

    def _due_s(self) -> float:
        if self.role is not Role.LEADER:
            return super()._due_s()
        return self._heartbeat_due_s if self.progress else math.inf

    def _lead(self) -> None:
        """Become the leader, and append the no-op entry that begins the term."""
        self._move(Role.LEADER)
        self.leader = self.node
        self._emit(BecameLeader(self.term))
        self.election_due_s = math.inf
        self._heartbeat_due_s = self._now_s + HEARTBEAT_S
        self._track_members()
        self._noop_index = self.log.last_index + 1
        self._append((Entry(self._noop_index, self.term, Kind.NOOP),))

    def _track_members(self) -> None:
        """Update `progress` so that it lists exactly the other members of the configuration."""
        self.progress = {
            node: self.progress.get(node) or Progress(self.log.last_index + 1, self._now_s)
            for node in self.log.config.members
            if node != self.node
        }

    # ---- quorum ----

    def quorum_until_s(self) -> float:
        """Return the time at which this leader's lease ends, or -inf if this member is not the
        leader.

        With each answer, a follower promises to ignore candidates for its election timeout, which
        the leader counts from the time at which it sent the message. The lease lasts while the
        promises of a majority do. It only ensures that a leader steps down promptly after losing
        its majority. Unlike in some Raft implementations, the lease is never used to serve reads
        without asking a majority.
        """
        if self.role is not Role.LEADER:
            return -math.inf
        config = self.log.config
        me = self.node
        progress = self.progress
        # The leader's own support never expires. With five voters, the third latest time is the
        # last at which three promises still hold.
        times = sorted(
            [math.inf if node == me else progress[node].promised_s for node in config.voters]
        )
        return times[-config.quorum]

    def _check_quorum(self) -> None:
        """Step down if the lease has ended.

        This runs before every event, and not only on the timer. After the machine has been
        suspended, a message may be handled before the overdue timer fires.
        """
        if self.role is Role.LEADER and self._now_s >= self.quorum_until_s():
            self._become_follower(self.term, None, Why.LOST_QUORUM)

    def _resign(self, among: tuple[bytes, ...] = ()) -> None:
        """Step down, and ask the most up-to-date voter to start an election at once (3.10).

        Each voter runs on a peer. If `among` is not empty, the chosen voter must run on one of the
        peers in `among`. If the chosen voter cannot win, an ordinary election follows after the
        timeout.
        """
        if self.role is not Role.LEADER:
            return
        voters = [
            node
            for node in self.log.config.voters
            if node in self.progress and (not among or node.peer in among)
        ]
        if voters:
            # Among equal logs, prefer the voter that has answered the most recent message.
            successor = max(
                voters, key=lambda node: (self.progress[node].match, self.progress[node].contact_s)
            )
            self._send(Point.SEND_TIMEOUT_NOW, successor, TimeoutNow(self.term))
        self._become_follower(self.term, None, Why.RESIGNED)

    def heard(self, sender: NodeId, reply: AppendReply | SnapshotReply, now_s: float) -> None:
        """Renew the lease with a reply in this term, unless the lease has already ended.

        This emits no effects, so the caller may use it as soon as a reply arrives, even during a
        slow write. `reply.sent_us` echoes the time at which this leader sent its message.
        """
        progress = self.progress.get(sender)
        if progress is not None and now_s < self.quorum_until_s():
            sent_s = min(reply.sent_us / 1e6, now_s)
            grace_s = reply.grace_ms / 1000 if isinstance(reply, AppendReply) else 0.0
            progress.contact_s = max(progress.contact_s, sent_s)
            progress.promised_s = max(progress.promised_s, sent_s + ELECTION_S + grace_s)

    def pulse(self, now_s: float) -> AppendEntries:
        """Return a *pulse*, a heartbeat that serves only to renew the lease.

        Its previous index, previous term and commit index are 0, so it matches every log and may
        overtake other messages.
        """
        self._now_s = max(self._now_s, now_s)
        return AppendEntries(self.term, 0, 0, 0, (), self._now_us(), self.grace_ms)

    # ---- appending ----

    def _propose(self, payloads: tuple[bytes, ...]) -> None:
        if self.role is not Role.LEADER:
            self._emit(Refused(Why.NOT_LEADER))
            return
        if not payloads or any(len(data) > ENTRY_BYTES_MAX for data in payloads):
            self._emit(Refused(Why.TOO_LARGE))
            return
        first = self.log.last_index + 1
        self._emit(Proposed(self.term, first, first + len(payloads) - 1))
        self._append(
            tuple(
                Entry(index, self.term, Kind.DATA, data)
                for index, data in enumerate(payloads, first)
            )
        )

    def _append(self, entries: tuple[Entry, ...]) -> None:
        """Append entries to the log, send them to the followers, and write them to disk."""
        self._require(
            entries[0].index == self.log.last_index + 1,
            f"the leader must append at index {self.log.last_index + 1}, not {entries[0].index}",
        )
        self.log.append(entries, self.commit)
        if any(entry.kind is Kind.CONFIG for entry in entries):
            self._track_members()
        self._persist_hard()  # Write the term and the vote, if they have changed.
        # The messages precede the write, so that all disks work in parallel. The write must precede
        # `_advance_commit`, which counts these entries as stored here.
        for node, progress in self.progress.items():
            self._replicate(node, progress)
        self._persist(Point.PERSIST_LEADER_ENTRIES, (Appended(entries),))
        self._advance_commit()

    def _replicate(self, node: NodeId, progress: Progress) -> None:
        """Send the entries that the follower lacks, up to the limit on unanswered messages."""
        while not progress.blocked() and progress.next <= self.log.last_index:
            # The entries up to `base_index` have been replaced by the snapshot.
            if progress.next <= self.log.base_index:
                self._begin_snapshot(node, progress)
                return
            entries = self.log.batch(progress.next, self.append_entries_max, APPEND_BYTES_MAX)
            self._send_entries(Point.SEND_APPEND, node, progress, entries)
            progress.sent(entries)

    def _send_entries(
        self, point: Point, node: NodeId, progress: Progress, entries: tuple[Entry, ...]
    ) -> None:
        previous = progress.next - 1
        previous_term = self.log.term_at(previous)
        assert previous_term is not None, (
            f"entry {previous} is before the log's base index {self.log.base_index}"
        )
        message = AppendEntries(
            self.term, previous, previous_term, self.commit, entries, self._now_us(), self.grace_ms
        )
        self._send(point, node, message)

    def _now_us(self) -> int:
        """Return the time in microseconds, for a follower to echo in its reply.

        The lease is counted from the echoed time. Rounding down ensures that the lease is never too
        long.
        """
        return max(0, math.floor(self._now_s * 1e6))

    def _lead_tick(self) -> None:
        """Send heartbeats if they are due.

        A chunk of a snapshot is repeated only after an election timeout. On a slow link, a copy
        with every heartbeat would fill the queue faster than the link can empty it.
        """
        if self._now_s < self._heartbeat_due_s:
            return
        self._heartbeat_due_s = self._now_s + HEARTBEAT_S
        for node, progress in self.progress.items():
            if progress.mode is not Mode.SNAPSHOT and progress.next <= self.log.base_index:
                self._begin_snapshot(node, progress)
            elif progress.mode is Mode.SNAPSHOT and self._now_s >= progress.chunk_due_s:
                self._send_chunk(node, progress)
            elif progress.mode is Mode.SNAPSHOT:
                self._send(Point.SEND_HEARTBEAT, node, self.pulse(self._now_s))
            else:
                self._send_entries(Point.SEND_HEARTBEAT, node, progress, ())

    # ---- answers ----

    def _append_reply(self, sender: NodeId, reply: AppendReply) -> None:
        progress = self.progress.get(sender)
        if self.role is not Role.LEADER or progress is None:
            return
        self.heard(sender, reply, self._now_s)
        if not reply.index:
            # This answers a pulse, so it doesn't show where the logs agree.
            return
        if not reply.ok:
            self._refused(sender, progress, reply)
            return
        if reply.index > self.log.last_index:
            # The reply is invalid, because this leader never sent such an entry.
            return
        if progress.snapshot is not None and reply.index < min(
            progress.snapshot.index, self.log.base_index
        ):
            # The follower is still too far behind, so the snapshot transfer continues.
            return
        progress.matched(reply.index)
        self._require(
            progress.match < progress.next <= self.log.last_index + 1,
            f"{sender} has inconsistent progress: {progress}",
        )
        self._advance_commit()
        # The leader has stepped down if it has just committed its own removal.
        if self.role is Role.LEADER:
            self._replicate(sender, progress)

    def _refused(self, sender: NodeId, progress: Progress, reply: AppendReply) -> None:
        """Handle a follower's rejection of entries.

        The leader probes for the last entry on which both logs agree, starting from the hint in the
        reply. `reply.index` is the `prev_index` of the rejected message.
        """
        if reply.index <= progress.match or progress.mode is Mode.SNAPSHOT:
            # The rejection is outdated: the logs are known to match at the rejected index, or a
            # snapshot is being sent.
            return
        if reply.index != progress.next - 1 and (
            progress.mode is Mode.PROBE or reply.index >= progress.next
        ):
            # The rejected message was sent before `next` was last moved back. In PROBE mode, the
            # current message has the `prev_index` `next - 1`. In REPLICATE mode, several are in
            # flight, so any index below `next` may be current.
            return
        # The follower's entry at `hint_index` has `hint_term`. Terms never decrease along a log, so
        # none of our entries with a higher term can match up to there.
        last_possible_match = self.log.agree_at_most(
            min(reply.hint_index, reply.index - 1), reply.hint_term
        )
        progress.probe(last_possible_match + 1)
        self._replicate(sender, progress)

    def _advance_commit(self) -> None:
        """Commit up to the last entry that a majority of the voters has stored, provided that the
        entry is from this term.
        """
        # The leader counts its whole log as stored, although the write may not have happened yet.
        # That is safe because `_append` has already emitted the write. The `Commit` effect, and any
        # message with the new commit index, come later in the list and so wait for the disk.
        last = self.log.last_index
        config = self.log.config
        stored_indexes = sorted(
            last if node == self.node else self.progress[node].match for node in config.voters
        )
        # For example, if five voters have stored up to [3, 5, 7, 9, 9], a majority has entry 7.
        index = stored_indexes[-config.quorum]
        if index > self.commit and self._committable(index):
            self._commit_to(index)
            # Followers learn of the commit from the next heartbeat, so send that one early.
            self._heartbeat_due_s = min(self._heartbeat_due_s, self._now_s + COMMIT_NOTICE_S)
            # A leader that removes itself steps down once the removal is committed (4.2.2).
            if self.node not in self.log.config.voters and self.log.config_index <= index:
                self._become_follower(self.term, None, Why.REMOVED)

    def _committable(self, index: int) -> bool:
        """Return whether the entry is from this term. Only such an entry may be committed by
        counting its copies (3.6.2).
        """
        return self.log.term_at(index) == self.term

    # ---- snapshots ----

    def _begin_snapshot(self, node: NodeId, progress: Progress) -> None:
        progress.give_snapshot(self.log.snapshot)
        self._send_chunk(node, progress)

    def _send_chunk(self, node: NodeId, progress: Progress) -> None:
        snapshot = progress.snapshot
        assert snapshot is not None, f"no snapshot is being sent to {node}: {progress}"
        data = snapshot.data[progress.offset : progress.offset + self.snapshot_chunk_bytes]
        total = len(snapshot.data)
        chunk = InstallSnapshot(
            self.term,
            snapshot.index,
            snapshot.term,
            snapshot.config,
            progress.offset,
            total,
            data,
            self._now_us(),
        )
        progress.chunk_due_s = self._now_s + ELECTION_S + self.grace_s
        self._send(Point.SEND_SNAPSHOT_CHUNK, node, chunk)

    def _snapshot_reply(self, sender: NodeId, reply: SnapshotReply) -> None:
        progress = self.progress.get(sender)
        if self.role is not Role.LEADER or progress is None:
            return
        self.heard(sender, reply, self._now_s)
        snapshot = progress.snapshot
        # Ignore a reply about another snapshot, or with an offset beyond the last byte.
        if (
            snapshot is None
            or snapshot.index != reply.index
            or reply.offset >= max(1, len(snapshot.data))
        ):
            return
        advanced = reply.offset > progress.offset
        # If the follower has lost chunks, they are sent again from the next heartbeat on. Sending
        # one at once would multiply duplicate messages.
        if reply.offset < progress.offset:
            progress.chunk_due_s = self._now_s
        progress.offset = reply.offset
        if advanced:
            self._send_chunk(sender, progress)

    # ---- members ----

    def _change(self, config: Config) -> None:
        why = self._change_refusal(config)
        if why:
            self._emit(Refused(why))
            return
        index = self.log.last_index + 1
        self._emit(Proposed(self.term, index, index))
        self._append((Entry(index, self.term, Kind.CONFIG, codec.encode(config)),))

    def _change_refusal(self, config: Config) -> Why | None:
        """Return why the configuration can't be appended now, or None if it can."""
        current_config = self.log.config
        added_voters = set(config.voters) - set(current_config.voters)
        if self.role is not Role.LEADER:
            return Why.NOT_LEADER
        if config.fault():
            return Why.BAD_CONFIG
        if config == current_config:
            return Why.NO_CHANGE
        # `config_index` is the index of the log's newest configuration.
        if self.log.config_index > self.commit:
            return Why.CHANGE_PENDING
        if not self._own_commit():
            return Why.NO_OWN_COMMIT
        if len(added_voters) + len(set(current_config.voters) - set(config.voters)) > 1:
            return Why.ONE_AT_A_TIME
        return None if all(map(self.caught_up, added_voters)) else Why.NOT_CAUGHT_UP

    def _own_commit(self) -> bool:
        """Return whether an entry of this term is committed.

        Until then, a change of members could overlap with an unfinished change by an earlier
        leader.
        """
        return self.commit >= self._noop_index

    def caught_up(self, node: NodeId) -> bool:
        """Return whether a learner (a member without a vote) can be promoted to a voter. It must be
        responsive, and its log must be nearly up to date.

        Promoting a learner that is far behind could delay commits until it has caught up (4.2.1).
        """
        progress = self.progress.get(node)
        if progress is None or self._now_s >= progress.promised_s:
            return False
        return (
            progress.mode is Mode.REPLICATE
            and progress.match + CATCH_UP_ENTRIES_MAX >= self.log.last_index
        )
