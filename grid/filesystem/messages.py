"""The requests that peers send each other about `grid://`, and their answers.

`grid://` is the file system that the grid's machines share. Each request is sent inside a
`grid.protocol.messages.Files` message, and `node.py` handles it. The docstrings use these terms:

- The *catalogue* is the table that maps paths to contents. A group of peers replicates it with
  Raft. One of those peers is the *leader*.
- A *history* is one line of development of the catalogue. After a network split there can be
  several, which are merged later. A history that was started without a majority of the previous
  group is *provisional*.
- A file's content is a blob, of which several peers each hold a *copy*.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated, Final, TypeAlias

import msgspec

from dht.core.identity import PeerId
from grid.filesystem.events import Content, Event, Part
from grid.protocol.codec import Time
from grid.protocol.signed import Signed
from grid.replication.raft.messages import NodeId
from grid.storage.blobs.blob import BlobId, blob_id

BLOBS_MAX: Final = 2_000
"""The maximum number of blobs that one message or event may list. Such a list takes less than half
a megabyte, including the ids of the blobs' holders.
"""
VOTERS: Final = 5
"""The number of voting replicas of the catalogue. With five voters, the catalogue survives the loss
of any two machines, just as a file with three copies does.
"""
MEMBERS_MAX: Final = VOTERS + 1
"""The size of the largest replica group, which has all its voters and one learner (a replica that
does not vote yet).
"""
Members: TypeAlias = Annotated[tuple[PeerId, ...], msgspec.Meta(max_length=MEMBERS_MAX)]


class _Value(msgspec.Struct, array_like=True, frozen=True):
    """The base class of the encoded values. Fields are encoded by position, so a new field must
    come last and have a default.
    """


def peers_of(nodes: Iterable[NodeId]) -> tuple[PeerId, ...]:
    """Return the peers on which these Raft nodes run."""
    return tuple(PeerId(node.peer) for node in nodes)


def masked(node: NodeId) -> NodeId:
    """Return a replica's id as it is shown to peers outside its group.

    The id includes a number called the incarnation, and a replica accepts only Raft messages that
    contain this number. The result has a hash in place of the number, so that outsiders can't forge
    such messages.
    """
    return NodeId(node.peer, int.from_bytes(blob_id(node.peer + node.incarnation.to_bytes(8))[:7]))


class Standing(_Value, frozen=True):
    """One replica's view of its history and its Raft group.

    `leader` is None unless the replica is in contact with a leader. `end` is the term and index of
    the last entry in its log. The ids in `node` and `members` are masked (see `masked`).
    """

    history: bytes
    node: NodeId
    leader: PeerId | None
    members: tuple[NodeId, ...]
    end: tuple[int, int]
    provisional: bool

    @property
    def rank(self) -> tuple[bool, bool, bytes]:
        """The sort key that decides which of two histories continues when they meet.

        The lower key wins. A history with a leader is preferred, then one that is not provisional,
        and then the older one.
        """
        return self.leader is None, self.provisional, self.history


class Status(_Value, frozen=True):
    """A peer's report about itself, in answer to a `Survey`.

    `standing` is None if the peer has no replica of the catalogue. `version` changes whenever the
    peer's set of copies changes. `at_s` is the time of the report on the peer's own clock.
    """

    standing: Standing | None
    knows_files: bool
    """True if the file system's service has started on the peer. Other peers take this as a sign
    that the grid has, or once had, a catalogue. It is also true while the peer expects a third peer
    to found the catalogue (see `Survey`).
    """
    leaving: bool
    used_bytes: int
    quota_bytes: int
    damaged: int
    checking: bool
    """True while the peer is verifying its copies."""
    version: int
    at_s: float
    keepers: Members = ()
    """The members of the catalogue's replica group, as this peer last knew them. The peer does not
    record the members of a group whose history is provisional.
    """
    connections: int = 0
    """The number of peers to which this peer is connected."""
    is_borrowed: bool = False
    """True if the peer will leave at a set time, which makes it the last choice for a copy."""
    cache_bytes: int | None = None
    """The size of the files that the peer keeps only because it has read them. This field and the
    next are None if the peer's release doesn't limit these files.
    """
    cache_limit_bytes: int | None = None

    @property
    def stores(self) -> bool:
        """True if the peer accepts new copies."""
        return self.quota_bytes > 0 and not self.leaving


Statuses: TypeAlias = dict[PeerId, Status]
"""The result of a survey: the status of each peer that has answered."""


class Row(_Value, frozen=True, gc=False):
    """One entry of a listing, which is a folder if `content` is None.

    `signature` is set only for a file that holds the signed definition of an SQL view. It is left
    out when the file's folder is listed, so the request must name the file itself.

    `part` is set if the file is only a part of `content`. Such a row is sent only to peers that
    have the feature `packs`.
    """

    path: str
    content: Content | None = None
    modified_s: Time = 0.0
    signature: bytes = b""
    part: Part | None = None


class Page(_Value, frozen=True):
    """One page of a listing.

    If `cursor` is not empty, a `List` request with that cursor returns the next page. `stale` is
    true if the answer may be out of date, because it does not come from the leader or the history
    is provisional.
    """

    rows: list[Row] = []
    cursor: bytes = b""
    stale: bool = False


class Health(_Value, frozen=True):
    """A count of the files, by how many of their copies are available.

    `wanted` is the number of copies that each file should have. `only_here` counts the files that
    would be lost if the asking peer left. `examples` names some of the unavailable files.
    """

    files: int = 0
    bytes: int = 0
    wanted: int = 0
    under_replicated: int = 0
    unavailable: int = 0
    only_here: int = 0
    examples: tuple[str, ...] = ()
    stale: bool = False


class Survey(_Value, frozen=True, tag=1):
    """Asks a peer for its `Status`. The catalogue's leader includes its own `standing`.

    If `founding` is true, the sender is about to create the catalogue. The peer then tells all
    other peers for a while that the grid has files, which keeps them from creating a second one.
    """

    standing: Standing | None = None
    founding: bool = False


class Found(_Value, frozen=True, tag=2):
    """Asks a peer to found (create) the catalogue, unless the grid already has one.

    If `anyway` is true, a new catalogue is created even if the grid once had one, provided that no
    reachable peer has a replica of the old catalogue.
    """

    anyway: bool = False


class Enlist(_Value, frozen=True, tag=3):
    """Asks a peer to keep a replica of `history`. `term` is the leader's Raft term.

    The answer is the new replica's `NodeId`, or None if the peer declines.
    """

    history: bytes
    term: int = 0


class Commit(_Value, frozen=True, tag=4):
    """Asks the leader to apply an event to the catalogue. The answer is an `Outcome`.

    If a job makes the change, `job` is the job's id. `grants` is then a chain of signed task
    assignments, which proves that the sender runs tasks of that job.
    """

    event: Event
    job: bytes = b""
    grants: tuple[Signed, ...] = ()


class Query(_Value, frozen=True):
    """The base class of the requests that read the catalogue.

    Normally only the leader answers. If `stale` is true, any replica may answer.
    """

    stale: bool = False


class List(Query, frozen=True, tag=5):
    """Asks for a `Page` of a listing, which has no rows if the path does not exist.

    A `depth` of 0 lists the path itself, 1 lists its children, and -1 lists all files below it.
    """

    path: str = ""
    depth: int = 0
    cursor: bytes = b""


class Locate(Query, frozen=True, tag=6):
    """Asks which peers hold a blob. The answer is a `Content`, or None if the blob is unknown."""

    blob: bytes = b""


class Count(Query, frozen=True, tag=7):
    """Asks for the `Health` of the file system. The sender can't reach the peers in `cut_off`."""

    cut_off: tuple[PeerId, ...] = ()


class Seen(Query, frozen=True, tag=8):
    """Asks whether the catalogue includes certain log entries. The answer is a bool.

    Each item of `dots` is a pair that identifies one entry. The first value is a byte string that
    combines the entry's history and Raft term. The second value is the entry's index in the log.
    """

    dots: tuple[tuple[bytes, int], ...] = ()


class Hold(_Value, frozen=True, tag=9):
    """Asks a peer to download these blobs from their holders and keep copies. The answer lists the
    blobs that are on its disk.
    """

    contents: tuple[Content, ...]


class Release(_Value, frozen=True, tag=10):
    """Asks a peer to delete its copies of these blobs.

    `at_s` is the time in the last `Status` that the leader had from this peer when it chose the
    blobs. A blob may have been used again since, without the leader's knowledge. The peer therefore
    keeps any copy that was requested after `at_s`, or shortly before it.
    """

    blobs: tuple[BlobId, ...]
    at_s: float


class Inventory(_Value, frozen=True, tag=11):
    """Asks for one page of the sorted names of a peer's undamaged copies that follow `after`."""

    after: bytes = b""


class Check(_Value, frozen=True, tag=12):
    """Asks a peer to verify its copy of `blob` and repair it if it is damaged.

    If `blob` is None, the peer starts verifying all its copies in the background.
    """

    blob: BlobId | None = None


class Chunk(_Value, frozen=True, tag=13):
    """Asks for one chunk (1 MiB) of a copy as it is on disk, even if it is damaged. The answer is
    empty if the chunk cannot be read.
    """

    blob: BlobId
    index: int


Request: TypeAlias = (
    Survey
    | Found
    | Enlist
    | Commit
    | List
    | Locate
    | Count
    | Seen
    | Hold
    | Release
    | Inventory
    | Check
    | Chunk
)
