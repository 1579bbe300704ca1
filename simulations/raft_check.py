"""Checks Raft's safety properties across all members of one simulated group.

Figure 3.2 of Diego Ongaro's dissertation lists five properties: Election Safety, Leader
Append-Only, Log Matching, Leader Completeness and State Machine Safety. This module also checks the
rules on which they rest:

- A member votes at most once in a term.
- Terms, commit indexes and journals (the members' stored state) never go back.
- An entry is on a majority's disks when it is committed. A journal that was lost still counts with
  the entries that it held.

The simulation reports each effect to `Checker` after carrying it out, so an effect that was lost in
a crash does not count. `Checker` raises Violation at once. A log up to an entry is identified by
one chained hash, so the cost of a check depends only on the number of new entries.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from dataclasses import dataclass, field

from grid.replication.raft.base import RaftBase, Role
from grid.replication.raft.effects import (
    ApplySnapshot,
    BecameLeader,
    Commit,
    Effect,
    Event,
    Persist,
    Receive,
    Send,
)
from grid.replication.raft.election import adopts_term
from grid.replication.raft.log import Durable
from grid.replication.raft.messages import (
    Appended,
    Entry,
    HardState,
    Kind,
    NodeId,
    Record,
    Snapshot,
    VoteReply,
)


class Violation(Exception):
    """A property does not hold. The message names it."""


@dataclass(slots=True)
class HashedLog:
    """One log as hashes. `chain[i]` covers entry `base + i` and all entries before it."""

    base: int = 0
    chain: list[bytes] = field(default_factory=lambda: [b""])

    @property
    def last(self) -> int:
        """The last entry's index."""
        return self.base + len(self.chain) - 1

    def at(self, index: int) -> bytes | None:
        """Return the hash of the log up to `index`, or None if this log lacks that entry."""
        return self.chain[index - self.base] if self.base <= index <= self.last else None


def _link(before: bytes, entry: Entry) -> bytes:
    head = b"%d %d %d " % (entry.index, entry.term, entry.kind)
    return hashlib.blake2b(before + head + entry.data, digest_size=16).digest()


class Checker:
    """Checks the history of one Raft group. Members are identified by their node ids."""

    def __init__(self) -> None:
        self.leaders: dict[int, NodeId] = {}
        self.entries: dict[int, Entry] = {}  # committed ones, for comparing with a serial run
        self.committed_last = 0
        self._committed: dict[int, bytes] = {}  # index → the log's identity up to it
        self._committed_in: dict[int, int] = {}  # term → how far its leader committed
        self._known: dict[tuple[int, int], bytes] = {}  # (index, term) → identity: Log Matching
        self._votes: dict[tuple[NodeId, int], NodeId] = {}
        self._disks: dict[NodeId, HashedLog] = {}
        self._hard: dict[NodeId, HardState] = {}
        self._applied: dict[NodeId, int] = {}
        self._seen: dict[NodeId, tuple[int, int]] = {}  # (term, commit) of the running process

    # ---- what happens ----

    def started(self, node: NodeId, durable: Durable) -> None:
        """Record that a member's process has started with the stored state `durable`."""
        disk = self._disks.setdefault(node, HashedLog())
        if disk.last != durable.last_index or self._hard.get(node, HardState()) != durable.hard:
            raise Violation(
                f"journal: {node} restarts without what it wrote: {durable.hard}, {durable.last_index} entries"
            )
        self._applied.pop(node, None)
        self._seen.pop(node, None)

    def torn(self, node: NodeId, records: Iterable[Record]) -> None:
        """Record that a member died during a write, and that only `records` reached its disk."""
        for record in records:
            self._on_disk(node, record)

    def did(self, raft: RaftBase, effect: Effect) -> None:
        """Check an effect that was carried out. For a Persist, this means that it is on disk."""
        self._state(raft)
        match effect:
            case Persist():
                for record in effect.records:
                    if isinstance(record, Appended):
                        self._appending(raft, record)
                    self._on_disk(raft.node, record)
            case Send(message=VoteReply(granted=True, pre=False) as reply):
                self._vote(raft.node, reply.term, effect.to)
            case BecameLeader():
                self._elected(raft, effect.term)
            case Commit():
                self._commit(raft, effect.entries)
            case ApplySnapshot():
                self._snapshot(raft.node, effect.snapshot)
            case _:
                pass

    def decided(self, raft: RaftBase, event: Event, effects: Iterable[Effect]) -> None:
        """Check what `handle` returned before it is carried out."""
        stale = (
            isinstance(event, Receive)
            and event.message.term < raft.term
            and adopts_term(event.message)
        )
        for effect in effects:
            if (
                isinstance(effect, Commit)
                and raft.role is Role.LEADER
                and effect.entries[-1].term != raft.term
            ):
                raise Violation(
                    f"commitment: {raft!r} counts copies of entry {effect.entries[-1].index}, of another term"
                )
            if isinstance(effect, Commit) or (
                isinstance(effect, Persist) and isinstance(effect.records[0], Appended)
            ):
                if stale:
                    raise Violation(f"terms: {raft!r} takes what a leader of an earlier term says")
                if isinstance(effect, Persist):
                    self._changing(raft, effect.records)

    def _changing(self, raft: RaftBase, records: tuple[Record, ...]) -> None:
        is_change = any(
            isinstance(r, Appended) and r.entries[0].kind is Kind.CONFIG for r in records
        )
        if raft.role is Role.LEADER and is_change and raft.log.term_at(raft.commit) != raft.term:
            raise Violation(
                f"members change before an entry of term {raft.term} is committed: {raft!r}"
            )

    # ---- the properties ----

    def _state(self, raft: RaftBase) -> None:
        term, commit = self._seen.get(raft.node, (0, 0))
        if raft.term < term or raft.commit < commit or raft.commit > raft.log.last_index:
            raise Violation(
                f"{raft!r} went back from term {term}, commit {commit}, or committed what it has not"
            )
        self._seen[raft.node] = raft.term, raft.commit

    def _appending(self, raft: RaftBase, record: Appended) -> None:
        first = record.entries[0]
        own = raft.role is Role.LEADER and first.term == raft.term
        if own and first.index <= self._disks[raft.node].last:
            raise Violation(f"Leader Append-Only: {raft!r} replaces entry {first.index}")
        if first.index <= self._applied.get(raft.node, 0):
            raise Violation(
                f"State Machine Safety: {raft!r} replaces entry {first.index}, which it applied"
            )

    def _vote(self, voter: NodeId, term: int, candidate: NodeId) -> None:
        first = self._votes.setdefault((voter, term), candidate)
        if first != candidate:
            raise Violation(
                f"one vote a term: {voter} votes for {candidate} in term {term}, after {first}"
            )

    def _elected(self, raft: RaftBase, term: int) -> None:
        first = self.leaders.setdefault(term, raft.node)
        if first != raft.node:
            raise Violation(f"Election Safety: term {term} is led by {raft.node} and by {first}")
        self._vote(raft.node, term, raft.node)
        last = max(
            (index for earlier, index in self._committed_in.items() if earlier < term), default=0
        )
        if last and self._disks[raft.node].at(last) != self._committed[last]:
            raise Violation(
                f"Leader Completeness: {raft!r} lacks entries committed in an earlier term (up to {last})"
            )

    def _commit(self, raft: RaftBase, entries: tuple[Entry, ...]) -> None:
        hashed, applied = self._disks[raft.node], self._applied.get(raft.node)
        if applied is not None and entries[0].index != applied + 1:
            raise Violation(
                f"State Machine Safety: {raft!r} applies entry {entries[0].index} after {applied}"
            )
        last = self._applied[raft.node] = entries[-1].index
        for entry in entries:
            identity = hashed.at(entry.index)
            if identity is None:
                raise Violation(
                    f"durability: {raft!r} applies entry {entry.index}, which its disk lacks"
                )
            if self._committed.setdefault(entry.index, identity) != identity:
                raise Violation(
                    f"State Machine Safety: {raft!r} applies another entry {entry.index} than others did"
                )
            self.entries.setdefault(entry.index, entry)
        self.committed_last = max(self.committed_last, last)
        if raft.role is Role.LEADER:
            self._committed_in[raft.term] = last
            configs = raft.log.configs_from(last)
            if not any(
                sum(self._holds(node, last) for node in config.voters) >= config.quorum
                for config in configs
            ):
                raise Violation(
                    f"durability: entry {last} is committed but not on a majority's disks"
                )

    def _holds(self, node: NodeId, index: int) -> bool:
        """Return whether the committed log up to index is on the node's disk."""
        hashed = self._disks.get(node)
        if hashed is None or index > hashed.last:
            return False
        return index < hashed.base or hashed.at(index) == self._committed[index]

    def _snapshot(self, node: NodeId, snapshot: Snapshot) -> None:
        if snapshot.index > max(self.committed_last, 1):
            raise Violation(
                f"State Machine Safety: {node} applies a snapshot of uncommitted entry {snapshot.index}"
            )
        self._applied[node] = snapshot.index

    # ---- logs ----

    def _on_disk(self, node: NodeId, record: Record) -> None:
        if isinstance(record, HardState):
            before = self._hard.get(node, HardState())
            if record.term < before.term or (
                record.term == before.term and before.vote not in (None, record.vote)
            ):
                raise Violation(f"one vote a term: {node} goes from {before} to {record}")
            self._hard[node] = record
        else:
            self._extend(self._disks.setdefault(node, HashedLog()), record)

    def _extend(self, hashed: HashedLog, record: Appended | Snapshot) -> None:
        """Add one record to `hashed`, and check Log Matching for the new entries."""
        if isinstance(record, Snapshot):
            identity = self._known.setdefault(
                (record.index, record.term), b"snapshot %d" % record.index
            )
            if hashed.at(record.index) != identity:
                hashed.base, hashed.chain = record.index, [identity]
            return
        first = record.entries[0].index
        before = hashed.at(first - 1)
        if before is None:
            raise Violation(f"Log Matching: a gap before entry {first}")
        del hashed.chain[first - hashed.base :]
        for entry in record.entries:
            before = _link(before, entry)
            if self._known.setdefault((entry.index, entry.term), before) != before:
                raise Violation(
                    f"Log Matching: two logs differ up to entry {entry.index} of term {entry.term}"
                )
            hashed.chain.append(before)


def matching(logs: Iterable[RaftBase]) -> None:
    """Check Log Matching directly on each pair of logs. This is slow, so use it on small groups."""
    members = list(logs)
    for position, one in enumerate(members):
        for other in members[position + 1 :]:
            _match_pair(one, other)


def _match_pair(one: RaftBase, other: RaftBase) -> None:
    agreed = False
    for index in range(
        min(one.log.last_index, other.log.last_index),
        max(one.log.base_index, other.log.base_index),
        -1,
    ):
        same_term = one.log.term_at(index) == other.log.term_at(index)
        if agreed and not same_term:
            raise Violation(
                f"Log Matching: {one!r} and {other!r} agree after entry {index} and not there"
            )
        if same_term and one.log.slice(index, index) != other.log.slice(index, index):
            raise Violation(
                f"Log Matching: {one!r} and {other!r} hold different entries {index} of one term"
            )
        agreed = agreed or same_term
