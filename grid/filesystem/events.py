"""The operations that are stored in the Raft log of the `grid://` file system's catalogue.

`grid://` is the file system that the grid's machines share. Its catalogue is the replicated table
that maps each path to a file's content. `catalogue.py` applies these operations to that table. A
file's content is stored as a blob. Paths are relative and use "/" as the separator, and "" is the
root.
"""

from __future__ import annotations

import enum
from typing import Annotated, Final, TypeAlias

import msgspec

from dht.core.identity import PeerId
from grid.protocol.codec import Time
from grid.storage.blobs.blob import BLOB_BYTES_MAX, BlobId

SIGNATURE_BYTES_MAX: Final = 8_192
"""The limit on the size of an SQL view's signature (see `views.py`). A signature includes the
signer's chain of membership certificates, and the limit allows for the longest chain.
"""
Signature: TypeAlias = Annotated[bytes, msgspec.Meta(max_length=SIGNATURE_BYTES_MAX)]
Offset: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=BLOB_BYTES_MAX)]
Part: TypeAlias = tuple[Offset, Offset]
"""The offset and the size of a file within a pack, which is a blob that contains many files."""


class _Value(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The base class of the encoded values. Fields are encoded by position, so a new field must
    come last and have a default.
    """


class Content(_Value, frozen=True):
    """A blob that is the content of a file, with the peers that hold a copy on disk."""

    blob: BlobId
    size: Offset
    holders: tuple[PeerId, ...] = ()


class Write(_Value, frozen=True, tag=1):
    """Creates or replaces files. Either all of `files` are written or none is.

    `files` pairs each path with its blob, and `contents` describes those blobs. If no path refers
    to a blob, the blob is garbage and its copies are deleted later. `signatures` pairs the path of
    each SQL view with its signature.
    """

    files: tuple[tuple[str, BlobId], ...]
    contents: tuple[Content, ...]
    modified_s: Time
    overwrite: bool = True
    signatures: tuple[tuple[str, Signature], ...] = ()


class WritePacked(Write, frozen=True, tag=8):
    """A `Write` in which the files that are named in `parts` are parts of their blobs."""

    parts: dict[str, Part] = {}


class Remove(_Value, frozen=True, tag=2):
    """Removes either all of `paths` or none. It removes folders only if `recursive` is true."""

    paths: tuple[str, ...]
    recursive: bool = False


class Rename(_Value, frozen=True, tag=3):
    """Renames a file or a folder, or copies it if `copy` is true.

    `overwrite` allows a file to replace an existing file. A folder may replace an existing folder
    only if `replace` is true as well.
    """

    source: str
    target: str
    overwrite: bool = True
    replace: bool = False
    copy: bool = False


class Placed(_Value, frozen=True, tag=4):
    """Records that `peer` has gained or lost copies of blobs."""

    peer: PeerId
    gained: tuple[BlobId, ...] = ()
    lost: tuple[BlobId, ...] = ()


class Collected(_Value, frozen=True, tag=5):
    """Removes the records of garbage blobs, which are blobs that no path refers to. If a path has
    started to refer to one of these blobs in the meantime, that blob is kept.
    """

    blobs: tuple[BlobId, ...]


class Source(enum.IntEnum):
    """The role of the peer that sends a `Merge`, which limits what the merge may do.

    The catalogue's leader sets this value. It does not trust the value from the sender.
    """

    SUBMITTER = 0
    """The peer may submit jobs, so the merge may make any change."""
    WORKER = 1
    """The peer is only a worker. Files that the merge removes or replaces go to `lost+found`."""


class Merge(_Value, frozen=True, tag=6):
    """One piece of another copy of the catalogue, which diverged during a network split.

    The other copy is encoded and sent in pieces. `digest` and `total` are the hash and the size of
    the whole encoding. When the last piece has arrived, the other copy is merged into this
    catalogue.
    """

    digest: bytes
    offset: int
    total: int
    data: bytes
    source: Source = Source.SUBMITTER


class Confirmed(_Value, frozen=True, tag=7):
    """Marks a provisional catalogue as confirmed.

    A catalogue is provisional if a minority of its replicas kept changing it while the other
    replicas were unreachable. This operation records that most of the peers that held the old
    replicas are reachable again, and that those peers hold no competing catalogue. The old replicas
    that are still unreachable are a minority, so they can't elect a leader among themselves.
    `last_replicas.py` has the exact rule.
    """


Operation: TypeAlias = (
    Write | WritePacked | Remove | Rename | Placed | Collected | Merge | Confirmed
)


class Event(_Value, frozen=True):
    """An entry of the log.

    `id` is random. It lets the catalogue apply an operation only once, even if the operation is
    sent again after a leader has failed.
    """

    id: bytes
    operation: Operation


class Errno(enum.IntEnum):
    """The errors of operations. Systems number them differently, so all peers use Linux's numbers
    in messages and snapshots.
    """

    ENOENT = 2
    E2BIG = 7
    EAGAIN = 11
    EACCES = 13
    EBUSY = 16
    EEXIST = 17
    ENOTDIR = 20
    EISDIR = 21
    EINVAL = 22
    ENFILE = 23
    ENAMETOOLONG = 36
    ENOTEMPTY = 39


class Outcome(_Value, frozen=True):
    """The result of an operation.

    On success, `errno` is 0 and `files` is the number of affected files. Otherwise no file was
    changed, `errno` is an `Errno`, and `path` is the path that caused the error.
    """

    errno: Annotated[int, msgspec.Meta(ge=0, le=4_095)] = 0
    path: str = ""
    files: int = 0
