"""The basic definitions for blobs: names, size limits, chunks and errors.

A blob's name, or id, is the BLAKE3 hash of its bytes, so any peer can verify a blob that it
receives. Peers transfer a large blob in chunks of 1 MiB.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import NewType

from blake3 import blake3

from dht.core.callbacks import NameOf
from dht.core.identity import PeerId, short_hash, short_id
from grid.ipc.frames import Buffer, size_of

BlobId = NewType("BlobId", bytes)
"""The name of a blob: the 32-byte BLAKE3 hash of its content."""

BLOB_ID_BYTES = 32
CHUNK_BYTES = 1 << 20
"""The size of a chunk. Each chunk is requested and verified on its own, so bad data can be traced
to the peer that sent it.
"""
BLOB_BYTES_MAX = 1 << 40
"""The size of the largest blob that is accepted from another peer. The list of chunk hashes for a
blob of this size (a terabyte) takes 32 MB.
"""
SMALL_BYTES_MAX = 64 << 10
"""The size up to which a blob may be kept in memory, or stored in one file together with other
blobs. A job's script sends task arguments in pieces of about this size.
"""
HASH_LIST_SUFFIX = b"#"
"""A suffix for the blob id in a read request. It asks for the list of the blob's chunk hashes, 32
bytes each, instead of the content.
"""
CHECKED_SUFFIX = b"!"
"""A suffix for the blob id in a read request. It asks the serving peer to verify the bytes before
it sends them (see `checked.py`).
"""
HASH_LIST_CHUNKS_MAX = 8192
"""The largest number of chunk hashes that one read request returns. They take 256 KiB."""
PARALLEL_HASH_BYTES_MIN = 1 << 20
"""Data of at least this size is hashed by several threads. For less data, waking the threads takes
longer than the hashing.
"""


class BlobMissing(Exception):
    """The blob is not in the store."""


class BadBlob(Exception):
    """The hash of the received bytes differs from the name of the blob that was requested."""


class StoreFull(Exception):
    """A blob cannot be stored, because the quota is used up or the disk is full."""

    def __init__(self, folder: Path, wanted_bytes: int, reason: str) -> None:
        super().__init__(f"no room in {folder} for {wanted_bytes} bytes: {reason}")


class BlobUnavailable(Exception):
    """No peer that was asked could provide the blob.

    The attribute `tried` maps each peer that was asked to a one-line reason.
    """

    def __init__(self, blob: BlobId, tried: Mapping[bytes, str]) -> None:
        self.blob = blob
        self.tried = dict(tried)
        super().__init__(self.describe(lambda peer: short_id(peer, 12)))

    def describe(self, name: NameOf) -> str:
        """Return the error's text, in which each peer is called `name(peer)`."""
        reasons = "; ".join(f"{name(PeerId(peer))}: {why}" for peer, why in self.tried.items())
        return (
            f"blob {short_hash(self.blob)} is not available from any peer "
            f"({reasons or 'no holder is known'}): start any machine that is off, and try again"
        )


BLOB_ERRORS = (BlobUnavailable, BlobMissing, BadBlob, StoreFull, ValueError)
"""The errors, besides OSError, with which fetching or storing a blob can fail."""


def blob_id(*buffers: Buffer) -> BlobId:
    """Return the name of the blob whose content is the concatenation of `buffers`."""
    hasher = blake3(max_threads=blake3.AUTO if size_of(buffers) >= PARALLEL_HASH_BYTES_MIN else 1)
    for buffer in buffers:
        hasher.update(buffer)
    return BlobId(hasher.digest())


def blob_id_from_hex(text: str) -> BlobId:
    """Parse a blob name from 64 lower-case hex digits. Raises ValueError for any other text."""
    if len(text) != 2 * BLOB_ID_BYTES or text.strip("0123456789abcdef"):
        raise ValueError(f"{text[:80]!r} is not a valid blob name")
    return BlobId(bytes.fromhex(text))


def chunk_count(size: int) -> int:
    """Return the number of chunks in a blob of `size` bytes. An empty blob has no chunks."""
    return -(-size // CHUNK_BYTES)


def chunk_span(size: int, index: int) -> tuple[int, int]:
    """Return the offset and the length of chunk number `index` in a blob of `size` bytes."""
    offset = index * CHUNK_BYTES
    return offset, min(CHUNK_BYTES, size - offset)
