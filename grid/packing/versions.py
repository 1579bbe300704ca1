"""Identifies the versions of the user's files, so that a download can tell who has changed one.

A version is normally a file's size and digest. Packing has those for every file that it sends. It
doesn't read the other files of the folder, which may be huge, and only *stamps* them: their inode
and times take the digest's place. As in Git's index, an equal stamp proves that a file is
unchanged, and a different one proves nothing.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Iterable
from contextlib import suppress
from typing import Final, NamedTuple, TypeAlias

from blake3 import blake3

from grid.storage.blobs.manifest import DIGEST_BYTES

READ_BYTES: Final = 1 << 20


class Version(NamedTuple):
    """One content of a file. The digest is the beginning of its hash as a blob, or a stamp."""

    size: int
    digest: bytes

    @classmethod
    def of(cls, chunks: Iterable[bytes]) -> Version:
        """Return the version of the content that consists of these chunks."""
        size, hasher = 0, blake3()
        for chunk in chunks:
            size += len(chunk)
            hasher.update(chunk)
        return cls(size, hasher.digest(DIGEST_BYTES))


Versions: TypeAlias = dict[str, Version]
"""The versions of files, by their absolute paths."""


def stamps(paths: Iterable[str]) -> Versions:
    """Return the stamp of each file that exists."""
    found = {}
    for path in paths:
        with suppress(OSError):
            found[path] = stamp_of(os.stat(path))
    return found


def stamp_of(status: os.stat_result) -> Version:
    """Return the stamp of the file with this status."""
    identity = struct.pack("<Qqq", status.st_ino, status.st_mtime_ns, status.st_ctime_ns)
    return Version(status.st_size, identity)


def chunks_of(path: str) -> Iterable[bytes]:
    """Yield a file's content. Raises OSError."""
    with open(path, "rb") as file:
        while chunk := file.read(READ_BYTES):
            yield chunk


def is_at(version: Version | None, path: str) -> bool:
    """Return whether the file at `path` certainly has this version."""
    if version is None or not os.path.isfile(path) or os.path.getsize(path) != version.size:
        return False
    if len(version.digest) != DIGEST_BYTES:
        return stamps([path]) == {path: version}
    return os.access(path, os.R_OK) and Version.of(chunks_of(path)) == version
