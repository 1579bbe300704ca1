"""The data types of Raft: member ids, configurations, log entries, disk records and messages.

Raft is the consensus algorithm that replicates each job's log. Section numbers refer to Diego
Ongaro's dissertation on Raft. All types here are immutable and are encoded as arrays, so the order
of their fields is part of the wire format.

Messages come from other machines, so `decode` checks each field's bounds and the consistency
between fields. The state machine may then assume that a message is well formed, but not that it is
true.

A message does not say which group it belongs to or who sent it. The enclosing
`grid.protocol.messages.Mail` names the group, and the authenticated connection identifies the
sender.
"""

from __future__ import annotations

import enum
from typing import Annotated, Final, TypeAlias

import msgspec

from grid import msgpack
from grid.protocol import codec
from grid.replication.raft.limits import (
    APPEND_BYTES_MAX,
    APPEND_ENTRIES_MAX,
    ENTRY_BYTES_MAX,
    ENTRY_OVERHEAD_BYTES,
    GRACE_S_MAX,
    INDEX_MAX,
    MEMBERS_MAX,
    NODE_BYTES_MAX,
    SNAPSHOT_BYTES_MAX,
    SNAPSHOT_CHUNK_BYTES,
)

Index: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=INDEX_MAX)]
Term: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=INDEX_MAX)]
EntryIndex: TypeAlias = Annotated[int, msgspec.Meta(ge=1, le=INDEX_MAX)]
EntryTerm: TypeAlias = Annotated[int, msgspec.Meta(ge=1, le=INDEX_MAX)]
"""The index and the term of an entry that exists. Elsewhere, 0 stands for an empty log."""
SnapshotBytes: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=SNAPSHOT_BYTES_MAX)]
Microseconds: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=1 << 62)]
GraceMs: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=int(GRACE_S_MAX * 1000))]


class NodeId(codec.Struct, frozen=True, order=True):
    """The id of a member: a peer and the incarnation of its stored log.

    A member may lose part of its stored log, and so forget its votes and acknowledgements. It then
    "cannot safely rejoin the cluster with its prior identity" (section 3.8). It rejoins with a new
    incarnation, and the group treats it as a different member. The incarnation is a random 62-bit
    number, because a peer that has lost everything cannot know which numbers it used before.
    """

    peer: Annotated[bytes, msgspec.Meta(min_length=1, max_length=NODE_BYTES_MAX)]
    incarnation: Annotated[int, msgspec.Meta(ge=0, le=1 << 62)] = 0


Members: TypeAlias = Annotated[tuple[NodeId, ...], msgspec.Meta(max_length=MEMBERS_MAX)]


class Config(codec.Struct, frozen=True):
    """The members of a group. Learners receive the log, but only voters count towards a majority.

    In a valid configuration, both tuples are sorted and no peer appears twice.
    """

    voters: Members = ()
    learners: Members = ()

    @property
    def members(self) -> tuple[NodeId, ...]:
        """All members, with the voters first."""
        return self.voters + self.learners

    @property
    def quorum(self) -> int:
        """The number of voters that form a majority."""
        return len(self.voters) // 2 + 1

    def fault(self) -> str:
        """Return the reason why this configuration is invalid, or "" if it is valid."""
        peers = [node.peer for node in self.members]
        if len(peers) > MEMBERS_MAX:
            return f"at most {MEMBERS_MAX} members are allowed"
        if len(set(peers)) != len(peers):
            return "a peer is listed twice"
        if list(self.voters) != sorted(self.voters) or list(self.learners) != sorted(self.learners):
            return "the members are not sorted"
        return "" if self.voters else "there are no voters"


def config_of(voters: object, learners: object = ()) -> Config:
    """Return a sorted `Config`, given two iterables of `NodeId` objects.

    Raises ValueError if the configuration is invalid.
    """
    config = Config(tuple(sorted(voters)), tuple(sorted(learners)))  # type: ignore[call-overload]
    if config.fault():
        raise ValueError(f"invalid configuration: {config.fault()}")
    return config


class Kind(enum.IntEnum):
    """The type of a log entry."""

    NOOP = 0  # A leader begins its term with this entry.
    DATA = 1
    CONFIG = 2


class Entry(codec.Struct, frozen=True):
    """One entry of the log.

    `term` is the term in which a leader created the entry. In a `CONFIG` entry, `data` is an
    encoded `Config`.
    """

    index: EntryIndex
    term: EntryTerm
    kind: Kind = Kind.DATA
    data: Annotated[bytes, msgspec.Meta(max_length=ENTRY_BYTES_MAX)] = b""

    @property
    def size_bytes(self) -> int:
        """The size of this entry, as counted by all size limits."""
        return len(self.data) + ENTRY_OVERHEAD_BYTES

    @property
    def config(self) -> Config:
        """The configuration of a `CONFIG` entry. Raises CodecError."""
        return codec.decode(self.data, Config)


# ---- records on disk ----


class HardState(codec.Struct, frozen=True, tag=1):
    """The member's current term, and the candidate that it voted for in that term."""

    term: Term = 0
    vote: NodeId | None = None


class Appended(codec.Struct, frozen=True, tag=2):
    """Consecutive entries. They replace all stored entries at or after `entries[0].index`."""

    entries: tuple[Entry, ...]


class Snapshot(codec.Struct, frozen=True, tag=3):
    """The application's state and the configuration after entry `index`.

    A snapshot replaces the log up to and including that entry.
    """

    index: Index = 0
    term: Term = 0
    config: Config = Config()
    data: Annotated[bytes, msgspec.Meta(max_length=SNAPSHOT_BYTES_MAX)] = b""


Record: TypeAlias = HardState | Appended | Snapshot
"""A unit that a member writes to disk. `log.Durable` rebuilds the member's state from these."""


# ---- messages ----


class RequestVote(codec.Struct, frozen=True, tag=1):
    """A candidate's request for a vote in `term`.

    If `pre` is set, the candidate only asks whether it would get the vote (section 9.6). If `force`
    is set, the leader has resigned in the candidate's favour. The receiver should then vote even if
    it has heard from that leader recently (section 4.2.3).
    """

    term: Term
    last_index: Index
    last_term: Term
    pre: bool = False
    force: bool = False


class VoteReply(codec.Struct, frozen=True, tag=2):
    """The reply to a `RequestVote`.

    `term` is the voter's current term, except that a granted pre-vote repeats the requested term.
    """

    term: Term
    granted: bool
    pre: bool = False


class AppendEntries(codec.Struct, frozen=True, tag=3):
    """The leader's entries that follow entry `prev_index`. Without entries, it is a heartbeat.

    `sent_us` is the leader's time of sending. The reply echoes this time, so the leader can tell
    how recently a majority of the voters still accepted it as leader. `grace_ms` is the time that
    the leader asks the follower to add to its election timeout.

    A heartbeat with a `prev_index` of 0 is a *pulse*. It matches every log and commits nothing, so
    it may overtake other messages, and it needs no write to the disk on either side.
    """

    term: Term
    prev_index: Index
    prev_term: Term
    commit: Index
    entries: Annotated[tuple[Entry, ...], msgspec.Meta(max_length=APPEND_ENTRIES_MAX)] = ()
    sent_us: Microseconds = 0
    grace_ms: GraceMs = 0


class AppendReply(codec.Struct, frozen=True, tag=4):
    """The reply to an `AppendEntries`, or to the last chunk of a snapshot.

    If `ok` is set, the follower has the leader's log up to `index` on disk. If `ok` is not set:

    - `index` is the `prev_index` that did not match.
    - `hint_index` is the last index at which the two logs might still agree.
    - `hint_term` is the term of the follower's entry at `hint_index`.

    The follower promises to ignore candidates for `ELECTION_S` plus `grace_ms`, unless it loses its
    connection to the leader. A reply with an `index` of 0 says nothing about the log.
    """

    term: Term
    ok: bool
    index: Index
    hint_index: Index = 0
    hint_term: Term = 0
    sent_us: Microseconds = 0
    grace_ms: GraceMs = 0


class InstallSnapshot(codec.Struct, frozen=True, tag=5):
    """One chunk of the leader's snapshot.

    Chunks are sent in order, and the last one ends at `total_bytes`.
    """

    term: Term
    index: EntryIndex
    last_term: EntryTerm
    config: Config
    offset: SnapshotBytes
    total_bytes: SnapshotBytes
    data: Annotated[bytes, msgspec.Meta(max_length=SNAPSHOT_CHUNK_BYTES)]
    sent_us: Microseconds = 0


class SnapshotReply(codec.Struct, frozen=True, tag=6):
    """The follower has the first `offset` bytes of the snapshot at `index`, and waits for more.

    When the snapshot is complete, the follower sends an `AppendReply` instead.
    """

    term: Term
    index: Index
    offset: SnapshotBytes
    sent_us: Microseconds = 0


class TimeoutNow(codec.Struct, frozen=True, tag=7):
    """A resigning leader's request that the receiver start an election at once (section 3.10)."""

    term: Term


RaftMessage: TypeAlias = (
    RequestVote
    | VoteReply
    | AppendEntries
    | AppendReply
    | InstallSnapshot
    | SnapshotReply
    | TimeoutNow
)

_message_decoder: Final[msgpack.Decoder[RaftMessage]] = msgpack.Decoder(RaftMessage)


def is_pulse(message: RaftMessage) -> bool:
    """Return whether the message is a pulse (see `AppendEntries`)."""
    return isinstance(message, AppendEntries) and not message.prev_index and not message.entries


def encode(value: RaftMessage | Record | Config) -> bytes:
    """Return the canonical bytes of a message, a record or a configuration."""
    return codec.encode(value)


def decode(data: bytes | memoryview) -> RaftMessage:
    """Decode and validate a message. Raises CodecError if it is malformed or inconsistent."""
    try:
        message = _message_decoder.decode(data)
    except ValueError as error:
        raise codec.CodecError(f"not a consensus message: {error}") from None
    if why := _message_fault(message):
        raise codec.CodecError(f"not a consensus message: {why}")
    return message


def entries_fault(prev_index: int, prev_term: int, term: int, entries: tuple[Entry, ...]) -> str:
    """Return the reason why `entries` cannot follow entry `prev_index`, or "" if they can.

    `prev_term` is the term of that entry, and `term` is the term of the leader that sent them.
    """
    for number, entry in enumerate(entries, prev_index + 1):
        if entry.index != number:
            return "the entries are not numbered in sequence"
        if not prev_term <= entry.term <= term:
            return "the terms of the entries decrease or exceed the message's term"
        prev_term = entry.term
        if entry.kind is Kind.CONFIG:
            try:
                why = entry.config.fault()
            except codec.CodecError as error:
                why = str(error)
            if why:
                return f"an entry holds an invalid configuration: {why}"
        elif entry.kind is Kind.NOOP and entry.data:
            return "a no-op entry carries data"
    return ""


def _message_fault(message: RaftMessage) -> str:
    """Return the reason why the message's fields contradict each other, or "" if they do not."""
    if message.term == 0 and not isinstance(message, VoteReply | AppendReply):
        return "the term is 0, in which there can be no leader or candidate"
    if isinstance(message, AppendEntries):
        if message.prev_term > message.term or (message.prev_index == 0) != (
            message.prev_term == 0
        ):
            return "prev_index and prev_term describe an entry that can't exist"
        size = sum(entry.size_bytes for entry in message.entries)
        if len(message.entries) > 1 and size > APPEND_BYTES_MAX:
            return f"the entries have {size} bytes, but at most {APPEND_BYTES_MAX} are allowed"
        return entries_fault(message.prev_index, message.prev_term, message.term, message.entries)
    if isinstance(message, InstallSnapshot):
        if message.last_term > message.term:
            return "the snapshot has a later term than the message"
        if message.offset + len(message.data) > message.total_bytes:
            return "the chunk extends beyond the end of the snapshot"
        if not message.data and message.total_bytes:
            return "the chunk is empty"
        return message.config.fault()
    if isinstance(message, RequestVote):
        if message.last_term >= message.term or (message.last_index == 0) != (
            message.last_term == 0
        ):
            return "last_index and last_term describe a log that can't exist"
        return "a pre-vote can't be forced" if message.pre and message.force else ""
    if isinstance(message, AppendReply) and not message.ok and message.hint_index > message.index:
        return "hint_index is greater than the rejected index"
    return ""
