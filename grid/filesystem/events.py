"""What the catalogue's log holds. Paths are relative, with "/" between their parts; "" is the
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
"""Of a view, with the longest chain of certificates."""
Signature: TypeAlias = Annotated[bytes, msgspec.Meta(max_length=SIGNATURE_BYTES_MAX)]


class _Value(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """Fields are only added at the end, with a default."""


class Content(_Value, frozen=True):
    """A file's bytes, and the peers that have them on disk."""

    blob: BlobId
    size: Annotated[int, msgspec.Meta(ge=0, le=BLOB_BYTES_MAX)]
    holders: tuple[PeerId, ...] = ()


class Write(_Value, frozen=True, tag=1):
    """Give names to contents, all or none. Contents that get no name are garbage. signatures: of
    views, by path.
    """

    files: tuple[tuple[str, BlobId], ...]
    contents: tuple[Content, ...]
    modified_s: Time
    overwrite: bool = True
    signatures: tuple[tuple[str, Signature], ...] = ()


class Remove(_Value, frozen=True, tag=2):
    """Remove files or folders, all or none."""

    paths: tuple[str, ...]
    recursive: bool = False


class Rename(_Value, frozen=True, tag=3):
    """Rename a file or a folder. overwrite: a file may replace a file. replace: a folder, a
    folder.
    """

    source: str
    target: str
    overwrite: bool = True
    replace: bool = False
    copy: bool = False


class Placed(_Value, frozen=True, tag=4):
    """A peer has gained or lost copies."""

    peer: PeerId
    gained: tuple[BlobId, ...] = ()
    lost: tuple[BlobId, ...] = ()


class Collected(_Value, frozen=True, tag=5):
    """Forget these contents, unless they have a name again."""

    blobs: tuple[BlobId, ...]


class Source(enum.IntEnum):
    """Who brings another history. The leader decides that, and with it what the merge may do."""

    SUBMITTER = 0  # anything
    WORKER = 1  # what it removes or replaces goes to lost+found


class Merge(_Value, frozen=True, tag=6):
    """A piece of another history's encoded catalogue. It is merged when its last piece has come."""

    digest: bytes
    offset: int
    total: int
    data: bytes
    source: Source = Source.SUBMITTER


class Confirmed(_Value, frozen=True, tag=7):
    """No other history can have a majority any more."""


Operation: TypeAlias = Write | Remove | Rename | Placed | Collected | Merge | Confirmed


class Event(_Value, frozen=True):
    """id: random, so that an operation that is sent again after a leader's death counts once."""

    id: bytes
    operation: Operation


class Outcome(_Value, frozen=True):
    """errno: 0, or why nothing was changed; then `path` is at fault. files: how many were
    affected.
    """

    errno: Annotated[int, msgspec.Meta(ge=0, le=4_095)] = 0
    path: str = ""
    files: int = 0
