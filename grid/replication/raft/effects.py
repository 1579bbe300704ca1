"""The inputs (events) and outputs (effects) of the Raft state machine in `raft.py`.

The state machine does no I/O. Its caller passes it one event at a time, and gets back a list of
effects, which it must carry out in order:

- The records of a `Persist` must be on disk before the next effect begins. To save fsyncs, the
  caller may combine the effects of several events. It then writes all `Persist` effects in order
  with one fsync, and carries out the other effects in order afterwards.
- The message of a `Send` may be lost, delayed or duplicated.
- The process may die between any two effects, or in the middle of a `Persist`.

Each `Persist` and `Send` is labelled with a `Point`, so that tests can crash a member at that step.
"""

from __future__ import annotations

import enum
from typing import TypeAlias

import msgspec

from grid.replication.raft.messages import Config, Entry, NodeId, RaftMessage, Record, Snapshot


class Point(enum.StrEnum):
    """A label for a step of the protocol at which something is written or sent.

    Tests refer to these labels by name, so the names must not change.
    """

    PERSIST_FOUNDING = "persist.founding"
    PERSIST_TERM = "persist.term"
    PERSIST_VOTE = "persist.vote"
    PERSIST_CANDIDACY = "persist.candidacy"
    PERSIST_LEADER_ENTRIES = "persist.leader-entries"
    PERSIST_FOLLOWER_ENTRIES = "persist.follower-entries"
    PERSIST_INSTALLED_SNAPSHOT = "persist.installed-snapshot"
    PERSIST_OWN_SNAPSHOT = "persist.own-snapshot"
    SEND_PRE_VOTE = "send.pre-vote"
    SEND_PRE_VOTE_REPLY = "send.pre-vote-reply"
    SEND_VOTE_REQUEST = "send.vote-request"
    SEND_VOTE = "send.vote"
    SEND_APPEND = "send.append"
    SEND_HEARTBEAT = "send.heartbeat"
    SEND_APPEND_REPLY = "send.append-reply"
    SEND_SNAPSHOT_CHUNK = "send.snapshot-chunk"
    SEND_SNAPSHOT_REPLY = "send.snapshot-reply"
    SEND_TIMEOUT_NOW = "send.timeout-now"


class Why(enum.StrEnum):
    """The reason why a request was refused or a leader stepped down."""

    NOT_LEADER = "not the leader"
    TOO_LARGE = "the proposal is empty, or one of its entries is too large"
    NO_OWN_COMMIT = "no entry of the leader's own term is committed yet"
    CHANGE_PENDING = "the last change of members is not committed yet"
    ONE_AT_A_TIME = "voters can be added or removed only one at a time"
    NOT_CAUGHT_UP = "only a learner that has caught up can become a voter"
    NO_CHANGE = "the requested configuration equals the current one"
    BAD_CONFIG = "the requested configuration is invalid"
    BAD_SNAPSHOT = "the snapshot is too large, uncommitted, or not newer than the previous one"
    HIGHER_TERM = "a higher term began"
    LOST_QUORUM = "a majority was not heard for an election timeout"
    REMOVED = "the leader was removed from the voters"
    RESIGNED = "the leader was asked to resign"


class _Value(msgspec.Struct, frozen=True, gc=False):
    """An immutable value."""


# ---- events ----


class Tick(_Value, frozen=True):
    """Time has passed. The caller must send a `Tick` at the time given by the latest `WakeAt`
    effect.

    A `Tick` at any other time is harmless.
    """


class Receive(_Value, frozen=True):
    """A message has arrived. It must have been validated by `messages.decode`."""

    sender: NodeId
    to: NodeId
    message: RaftMessage


class Propose(_Value, frozen=True):
    """A request to append all these payloads to the log. The reply is `Proposed` or `Refused`."""

    payloads: tuple[bytes, ...]


class Change(_Value, frozen=True):
    """A request to change the group's members. The reply is `Proposed` or `Refused`."""

    config: Config


class Resign(_Value, frozen=True):
    """A request to stop leading and to ask another voter, if any, to start an election at once."""

    among: tuple[bytes, ...] = ()
    """The peers from which the successor is chosen. If it is empty, any voter may be chosen."""


class Compacted(_Value, frozen=True):
    """A snapshot of the application's state at committed entry `index`.

    The snapshot replaces the log up to that entry.
    """

    index: int
    data: bytes


class Disconnected(_Value, frozen=True):
    """The connection to a member broke, which may mean that its process has died."""

    node: NodeId


Event: TypeAlias = Tick | Receive | Propose | Change | Resign | Compacted | Disconnected


# ---- effects ----


class Persist(_Value, frozen=True):
    """Write the records to disk in order, and fsync before carrying out any later effect."""

    point: Point
    records: tuple[Record, ...]


class Send(_Value, frozen=True):
    """Send a message to another member. Delivery need not be reliable."""

    point: Point
    to: NodeId
    message: RaftMessage


class Commit(_Value, frozen=True):
    """Apply these committed entries to the application's state, in order.

    Each entry is reported once per process. After a restart, the entries that follow the stored
    snapshot are reported again.
    """

    entries: tuple[Entry, ...]


class ApplySnapshot(_Value, frozen=True):
    """Replace the application's state with this snapshot. The next `Commit` continues from it."""

    snapshot: Snapshot


class SnapshotWanted(_Value, frozen=True):
    """The log has grown large, so the caller should soon pass in a `Compacted` event.

    This effect is not repeated until a new snapshot has been stored.
    """

    index: int


class Proposed(_Value, frozen=True):
    """The proposal was appended to the log as the entries [first, last] of `term`.

    The proposal has succeeded only when a `Commit` contains these entries with the same term.
    """

    term: int
    first: int
    last: int


class Refused(_Value, frozen=True):
    """The `Propose`, `Change` or `Compacted` event that was just handled had no effect."""

    why: Why


class BecameLeader(_Value, frozen=True):
    """This member has become the leader of `term`.

    A new leader begins its term by appending an empty entry (`NOOP`). Its application state is up
    to date only once that entry is committed.
    """

    term: int


class SteppedDown(_Value, frozen=True):
    """This member has stopped leading `term`. Its pending proposals may or may not be committed."""

    term: int
    why: Why


class LeaderKnown(_Value, frozen=True):
    """Another member leads `term`."""

    term: int
    leader: NodeId


class WakeAt(_Value, frozen=True):
    """Pass in a `Tick` at this time, measured by the clock that is given to `Raft.handle`.

    This replaces any earlier `WakeAt`. An infinite time means that no `Tick` is needed.
    """

    time_s: float


Effect: TypeAlias = (
    Persist
    | Send
    | Commit
    | ApplySnapshot
    | SnapshotWanted
    | Proposed
    | Refused
    | BecameLeader
    | SteppedDown
    | LeaderKnown
    | WakeAt
)
