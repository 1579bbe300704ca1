"""The log of one Raft member, held in memory.

`RaftLog` is the log that the Raft state machine (`raft.py`) works with. `Durable` is the state that
results from replaying the records in the member's journal, which is its file on disk. A member that
restarts builds its `RaftLog` from a `Durable`. Section numbers refer to Diego Ongaro's dissertation
on Raft.

- Entries are numbered from 1 without gaps.
- A snapshot replaces the entries that it covers. The last few of those entries stay in memory, so
  that a follower that is slightly behind can catch up without the snapshot. The entry just before
  the first one in memory is called the base.
- The configuration, which is the list of the group's members, is stored in log entries. The latest
  configuration applies even before its entry is committed. If that entry is truncated, the previous
  configuration applies again.
- Committed entries are never truncated. An attempt to do so raises InvariantError.
"""

from __future__ import annotations

from collections.abc import Iterable

from grid.replication.raft.limits import LOG_TRAIL_BYTES_MAX
from grid.replication.raft.messages import (
    Appended,
    Config,
    Entry,
    HardState,
    Kind,
    NodeId,
    Record,
    Snapshot,
)


class InvariantError(Exception):
    """A guarantee of Raft was violated, because of a bug, data loss on disk or a lying member."""


class Durable:
    """The stored state of a member: its term and vote, its snapshot, and the later entries."""

    def __init__(self, records: Iterable[Record] = ()) -> None:
        self.hard = HardState()
        """The current term, and the member's vote in that term."""
        self.snapshot = Snapshot()
        self.entries: list[Entry] = []
        for record in records:
            self.apply(record)

    @property
    def last_index(self) -> int:
        """The index of the last entry, or the snapshot's index if there are no entries."""
        return self.snapshot.index + len(self.entries)

    def apply(self, record: Record) -> None:
        """Apply the next record of the journal.

        Raises InvariantError if the record contradicts the earlier ones.
        """
        match record:
            case HardState():
                if record.term < self.hard.term:
                    raise InvariantError(
                        f"the journal goes back from term {self.hard.term} to {record.term}"
                    )
                if record.term == self.hard.term and self.hard.vote not in (None, record.vote):
                    raise InvariantError(f"the journal has a second vote in term {record.term}")
                self.hard = record
            case Appended():
                position = record.entries[0].index - self.snapshot.index - 1
                if not 0 <= position <= len(self.entries):
                    raise InvariantError(
                        f"the journal has a gap before entry {record.entries[0].index}"
                    )
                self.entries[position:] = record.entries
            case Snapshot():
                if record.index < self.snapshot.index:
                    raise InvariantError(
                        f"the journal goes back from a snapshot at entry {self.snapshot.index} "
                        f"to a snapshot at entry {record.index}"
                    )
                covered = record.index - self.snapshot.index
                terms = [self.snapshot.term, *(entry.term for entry in self.entries)]
                # The entries after the snapshot are kept only if this log has an entry with the
                # snapshot's index and term. Otherwise they conflict with the snapshot.
                agrees = covered < len(terms) and terms[covered] == record.term
                self.entries = self.entries[covered:] if agrees else []
                self.snapshot = record

    def records(self) -> tuple[Record, ...]:
        """Return the shortest sequence of records that reproduces this state."""
        entries: tuple[Record, ...] = (Appended(tuple(self.entries)),) if self.entries else ()
        snapshot: tuple[Record, ...] = (self.snapshot,) if self.snapshot.index else ()
        return (self.hard, *snapshot, *entries)


def founding(
    config: Config, leader: NodeId, data: bytes = b"", payloads: tuple[bytes, ...] = ()
) -> tuple[Record, ...]:
    """Return the first records in the journal of a founding member of a new group.

    The records set term 1 with a vote for the appointed `leader`. They store `config` and the
    initial state `data` as a snapshot at index 1. Each of `payloads` becomes an entry after that
    snapshot.
    """
    entries = tuple(
        Entry(index, 1, Kind.DATA, payload) for index, payload in enumerate(payloads, 2)
    )
    appended: tuple[Record, ...] = (Appended(entries),) if entries else ()
    return HardState(1, leader), Snapshot(1, 1, config, data), *appended


class RaftLog:
    """The log of one member. It maintains `base_index ≤ snapshot.index ≤ last_index`."""

    def __init__(self, durable: Durable) -> None:
        self.snapshot = durable.snapshot
        self.trail_bytes_max = LOG_TRAIL_BYTES_MAX
        """The limit on the *trail*: entries that stay in memory after a snapshot covers them."""
        self.base_index = durable.snapshot.index
        """The index just before the first entry that is in memory."""
        self._base_term = durable.snapshot.term
        self._entries: list[Entry] = list(durable.entries)
        self._configs = [
            (entry.index, entry.config) for entry in self._entries if entry.kind is Kind.CONFIG
        ]
        """The index and the content of each `CONFIG` entry after the snapshot, in log order."""
        self.bytes_after_snapshot = sum(entry.size_bytes for entry in self._entries)

    @property
    def last_index(self) -> int:
        """The index of the last entry, or the snapshot's index if there are no entries."""
        return self.base_index + len(self._entries)

    @property
    def last_term(self) -> int:
        """The term of the last entry, or the snapshot's term if there are no entries."""
        return self._entries[-1].term if self._entries else self._base_term

    @property
    def config(self) -> Config:
        """The current configuration, which is the latest one in the log (section 4.1)."""
        return self._configs[-1][1] if self._configs else self.snapshot.config

    @property
    def config_index(self) -> int:
        """The index of the entry or snapshot that holds the current configuration."""
        return self._configs[-1][0] if self._configs else self.snapshot.index

    def config_at(self, index: int) -> Config:
        """Return the configuration that applied at `index`, which must not precede the snapshot."""
        for position, config in reversed(self._configs):
            if position <= index:
                return config
        return self.snapshot.config

    def configs_from(self, index: int) -> list[Config]:
        """Return the configuration that applied at `index`, followed by all later ones."""
        return [
            self.config_at(index),
            *(config for position, config in self._configs if position > index),
        ]

    def term_at(self, index: int) -> int | None:
        """Return the term of entry `index`, or None if the term is unknown.

        The term is known for the entries in memory, and for the entry at `base_index`.
        """
        position = index - self.base_index
        if not 0 <= position <= len(self._entries):
            return None
        return self._entries[position - 1].term if position else self._base_term

    def slice(self, first: int, last: int) -> tuple[Entry, ...]:
        """Return the entries [first, last]. Raises InvariantError unless all are in memory."""
        if not self.base_index < first or last > self.last_index:
            raise InvariantError(
                f"entries {first} to {last} were requested, but only entries "
                f"{self.base_index + 1} to {self.last_index} are in memory"
            )
        return tuple(self._entries[first - self.base_index - 1 : last - self.base_index])

    def batch(self, first: int, entries_max: int, bytes_max: int) -> tuple[Entry, ...]:
        """Return as many entries as fit within both limits, starting at index `first`.

        The first entry is returned even if it is larger than `bytes_max`.
        """
        start = first - self.base_index - 1
        batch = self._entries[start : start + entries_max]
        size = 0
        for number, entry in enumerate(batch):
            size += entry.size_bytes
            if size > bytes_max and number:
                return tuple(batch[:number])
        return tuple(batch)

    def up_to_date(self, last_term: int, last_index: int) -> bool:
        """Return whether a log with the given last entry is at least as up to date as this log.

        Section 3.6.1 defines the comparison.
        """
        return (last_term, last_index) >= (self.last_term, self.last_index)

    def agree_at_most(self, index: int, term: int) -> int:
        """Return the last index, up to `index`, whose entry has a term of at most `term`.

        Terms never decrease along a log. If another log has `term` at `index`, the result is
        therefore the last position up to `index` at which the two logs can agree. If even the base
        has a higher term, the result is `base_index - 1`, but at least 0.
        """
        index = min(index, self.last_index)
        while index > self.base_index:
            entry_term = self.term_at(index)
            if entry_term is not None and entry_term <= term:
                return index
            index -= 1
        if index == self.base_index and self._base_term > term:
            return max(0, index - 1)
        return index

    def append(self, entries: tuple[Entry, ...], commit: int) -> None:
        """Append `entries`, after removing any existing entries at or after their first index.

        Raises InvariantError if that would leave a gap or replace an entry at or before `commit`.
        """
        first = entries[0].index
        if first <= commit or not self.base_index < first <= self.last_index + 1:
            raise InvariantError(
                f"appending at {first} would replace committed entries or leave a gap ({commit=})"
            )
        position = first - self.base_index - 1
        self.bytes_after_snapshot -= sum(entry.size_bytes for entry in self._entries[position:])
        self._entries[position:] = entries
        while self._configs and self._configs[-1][0] >= first:
            self._configs.pop()
        for entry in entries:
            self.bytes_after_snapshot += entry.size_bytes
            if entry.kind is Kind.CONFIG:
                self._configs.append((entry.index, entry.config))

    def compact(self, snapshot: Snapshot) -> None:
        """Discard the entries that this member's own `snapshot` covers, except for the last few."""
        if self.term_at(snapshot.index) != snapshot.term:
            raise InvariantError(f"the snapshot at entry {snapshot.index} does not match this log")
        self.bytes_after_snapshot = 0
        kept_count = trail_bytes = 0
        for entry in reversed(self._entries):
            if entry.index > snapshot.index:
                self.bytes_after_snapshot += entry.size_bytes
            else:
                trail_bytes += entry.size_bytes
                if trail_bytes > self.trail_bytes_max:
                    break
            kept_count += 1
        dropped_count = len(self._entries) - kept_count
        if dropped_count:
            self.base_index, self._base_term = (
                self._entries[dropped_count - 1].index,
                self._entries[dropped_count - 1].term,
            )
            del self._entries[:dropped_count]
        self._configs = [
            (index, config) for index, config in self._configs if index > snapshot.index
        ]
        self.snapshot = snapshot

    def install(self, snapshot: Snapshot) -> None:
        """Replace the whole log with a snapshot received from the leader (section 5.1)."""
        self.base_index, self._base_term = snapshot.index, snapshot.term
        self._entries = []
        self._configs = []
        self.bytes_after_snapshot = 0
        self.snapshot = snapshot
