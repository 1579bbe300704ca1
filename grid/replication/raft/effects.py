"""What goes into the consensus core and what comes out.

Events go in one at a time, with the time. Effects come out as a list and are carried out in its
order:
- a `Persist` is on the disk before the next effect begins. Effects of several calls may be carried
  out together: first all their Persists, in order and with one fsync, then all others in order;
- a `Send` may be lost, delayed or repeated. A process may die between any two effects, and within a
  Persist.

Each Persist and Send names its point in the protocol, so that tests can kill there.
"""

from __future__ import annotations

import enum
from typing import TypeAlias

import msgspec

from grid.replication.raft.messages import Config, Entry, NodeId, RaftMessage, Record, Snapshot


class Point(enum.StrEnum):
    """Where in the protocol something is written or sent.

    The names are stable, because simulations list them.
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
    """Why a request to the core was refused, or a leader stepped down."""

    NOT_LEADER = "not the leader"
    TOO_LARGE = "an entry is too large, or there is none"
    NO_OWN_COMMIT = "no entry of the leader's own term is committed yet"
    CHANGE_PENDING = "the last change of members is not committed yet"
    ONE_AT_A_TIME = "voters can be added or removed only one at a time"
    NOT_CAUGHT_UP = "only a learner that has caught up can become a voter"
    NO_CHANGE = "it changes nothing"
    BAD_CONFIG = "it is no valid configuration"
    BAD_SNAPSHOT = "the snapshot is too large, or not of a committed entry after the last one"
    HIGHER_TERM = "a higher term began"
    LOST_QUORUM = "a majority was not heard for an election timeout"
    REMOVED = "it is no voter any more"
    RESIGNED = "it was asked to"


class _Value(msgspec.Struct, frozen=True, gc=False):
    """An immutable value."""


# ---- events
# ----------------------------------------------------------------------------------------------------------


class Tick(_Value, frozen=True):
    """Time has passed. Needed only when a WakeAt is due; more of them do no harm."""


class Receive(_Value, frozen=True):
    """A message that `messages.decode` returned, with the two ends that its envelope names."""

    sender: NodeId
    to: NodeId
    message: RaftMessage


class Propose(_Value, frozen=True):
    """Append these payloads, all or none. Answered by Proposed or Refused."""

    payloads: tuple[bytes, ...]


class Change(_Value, frozen=True):
    """Make this the group's configuration. Answered by Proposed or Refused."""

    config: Config


class Resign(_Value, frozen=True):
    """Stop leading at once. Another voter is told to stand now, if there is one."""

    among: tuple[bytes, ...] = ()
    """The peers to choose it from; (): any."""


class Compacted(_Value, frozen=True):
    """The serialised state after committed entry `index`. The log up to there may go."""

    index: int
    data: bytes


class Disconnected(_Value, frozen=True):
    """The connection to this member broke. If it leads, it may be dead."""

    node: NodeId


Event: TypeAlias = Tick | Receive | Propose | Change | Resign | Compacted | Disconnected


# ---- effects
# ---------------------------------------------------------------------------------------------------------


class Persist(_Value, frozen=True):
    """Write the records to the journal, in order, and fsync before anything that follows."""

    point: Point
    records: tuple[Record, ...]


class Send(_Value, frozen=True):
    """Send to another member. The message may get lost."""

    point: Point
    to: NodeId
    message: RaftMessage


class Commit(_Value, frozen=True):
    """These entries are final.

    Apply them in order, each once in this process's life (after ApplySnapshot).
    """

    entries: tuple[Entry, ...]


class ApplySnapshot(_Value, frozen=True):
    """The job's state becomes this one. Commits go on after it."""

    snapshot: Snapshot


class SnapshotWanted(_Value, frozen=True):
    """The log has grown: soon hand in Compacted with the state after some committed entry.

    Asked once for each snapshot.
    """

    index: int


class Proposed(_Value, frozen=True):
    """The proposal became the entries [first, last] of `term`.

    They are final when a Commit has them with this term.
    """

    term: int
    first: int
    last: int


class Refused(_Value, frozen=True):
    """The Propose, Change or Compacted just handed in had no effect."""

    why: Why


class BecameLeader(_Value, frozen=True):
    """This member leads `term`.

    It knows all earlier events once the NOOP of this term is committed.
    """

    term: int


class SteppedDown(_Value, frozen=True):
    """This member does not lead `term` any more. What it proposed may be committed or not."""

    term: int
    why: Why


class LeaderKnown(_Value, frozen=True):
    """Another member leads `term`."""

    term: int
    leader: NodeId


class WakeAt(_Value, frozen=True):
    """Hand in a Tick at this time, by the clock of `handle`.

    Replaces the time asked for before; inf: no need.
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
