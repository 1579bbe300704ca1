"""What peers ask each other about files, and the answers. They travel inside
`protocol.messages.Files`.
"""

from __future__ import annotations

from typing import Annotated, Final, TypeAlias

import msgspec

from dht.core.identity import PeerId
from grid.filesystem.events import Content, Event
from grid.protocol.codec import Time
from grid.protocol.signed import Signed
from grid.replication.raft.messages import NodeId
from grid.storage.blobs.blob import BlobId, blob_id

BLOBS_MAX: Final = 2_000
"""In one message or event: with their holders they take under half a megabyte."""
VOTERS: Final = 5
"""Of the catalogue. Any two may go, as any two of a file's three holders may."""
MEMBERS_MAX: Final = VOTERS + 1
"""With the one learner."""
Members: TypeAlias = Annotated[tuple[PeerId, ...], msgspec.Meta(max_length=MEMBERS_MAX)]


class _Value(msgspec.Struct, array_like=True, frozen=True):
    """Fields are only added at the end, with a default."""


def masked(node: NodeId) -> NodeId:
    """Return a replica's name for outsiders. Mail needs the true incarnation, which only its group
    knows.
    """
    return NodeId(node.peer, int.from_bytes(blob_id(node.peer + node.incarnation.to_bytes(8))[:7]))


class Standing(_Value, frozen=True):
    """A replica's view of its history. leader: only while it is heard. end: term and index of its
    log.

    Its nodes are `masked`.
    """

    history: bytes
    node: NodeId
    leader: PeerId | None
    members: tuple[NodeId, ...]
    end: tuple[int, int]
    provisional: bool

    @property
    def rank(self) -> tuple[bool, bool, bytes]:
        """Where two histories meet, the lower goes on: one that is led, then a confirmed one, then
        the older.
        """
        return self.leader is None, self.provisional, self.history


class Status(_Value, frozen=True):
    """What a peer says of itself. version: changes with what it holds. at_s: by its own clock."""

    standing: Standing | None
    knows_files: bool
    leaving: bool
    used_bytes: int
    quota_bytes: int
    damaged: int
    checking: bool
    version: int
    at_s: float
    keepers: Members = ()
    """See `keepers.py`."""

    @property
    def stores(self) -> bool:
        """Whether it is a place for copies."""
        return self.quota_bytes > 0 and not self.leaving


class Row(_Value, frozen=True, gc=False):
    """A file, or without content a folder. signature: of a view that was asked for by its path."""

    path: str
    content: Content | None = None
    modified_s: Time = 0.0
    signature: bytes = b""


class Page(_Value, frozen=True):
    """Part of a listing. cursor: asks for the rest. stale: a majority did not vouch for it."""

    rows: list[Row] = []
    cursor: bytes = b""
    stale: bool = False


class Health(_Value, frozen=True):
    """Counts of files. wanted: copies of each. only_here: those that no other than the asking peer
    has.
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
    """→ Status. A leader sends its standing along."""

    standing: Standing | None = None


class Found(_Value, frozen=True, tag=2):
    """Begin a catalogue, unless there is one. anyway: also if there was one that nobody keeps
    now.
    """

    anyway: bool = False


class Enlist(_Value, frozen=True, tag=3):
    """Keep a replica of this history. → NodeId, or None. term: the leader's."""

    history: bytes
    term: int = 0


class Commit(_Value, frozen=True, tag=4):
    """→ Outcome. job: the one that writes, if any. grants: a chain that shows that the asker works
    for it.
    """

    event: Event
    job: bytes = b""
    grants: tuple[Signed, ...] = ()


class Query(_Value, frozen=True):
    """A question for the leader. stale: any replica may answer."""

    stale: bool = False


class List(Query, frozen=True, tag=5):
    """→ Page, without rows if there is no such path. depth: 0 itself, 1 its children, -1 all files
    below.
    """

    path: str = ""
    depth: int = 0
    cursor: bytes = b""


class Locate(Query, frozen=True, tag=6):
    """→ Content, or None."""

    blob: bytes = b""


class Count(Query, frozen=True, tag=7):
    """→ Health."""


class Seen(Query, frozen=True, tag=8):
    """→ whether the catalogue has seen all these dots."""

    dots: tuple[tuple[bytes, int], ...] = ()


class Hold(_Value, frozen=True, tag=9):
    """Fetch these from their holders, and keep them. → the blobs that are on disk now."""

    contents: tuple[Content, ...]


class Release(_Value, frozen=True, tag=10):
    """Delete copies. at_s: of the last Status before that was decided."""

    blobs: tuple[BlobId, ...]
    at_s: float


class Inventory(_Value, frozen=True, tag=11):
    """→ the first good copies whose names follow this one, sorted."""

    after: bytes = b""


class Check(_Value, frozen=True, tag=12):
    """Read a copy now and mend it; without a blob, begin to do that for all."""

    blob: BlobId | None = None


class Chunk(_Value, frozen=True, tag=13):
    """→ a chunk of a copy as it is on disk, damaged or not; nothing if there is none."""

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
