"""What a follower has shown of a job's output, so that it never goes on in another history of it.

A job may have two histories for a while: one of its majority, one of survivors who could not reach
it. Whoever answers a follower compares what the follower has shown with what it has itself. No I/O.
"""

from __future__ import annotations

import hashlib
from typing import Annotated, TypeAlias

import msgspec

DIGEST_BYTES = 16
SPANS_MAX = 4
"""Two streams, each with what was shown before this machine's peer was restarted and since."""

Span: TypeAlias = tuple[
    Annotated[int, msgspec.Meta(ge=1, le=2)],
    Annotated[int, msgspec.Meta(ge=0, le=1 << 62)],
    Annotated[int, msgspec.Meta(ge=0, le=1 << 62)],
    Annotated[str, msgspec.Meta(max_length=2 * DIGEST_BYTES)],
]
"""Stream (1: stdout, 2: stderr), first byte, end, BLAKE2b of the bytes between."""


class Transcript:
    """One stream as one follower shows it."""

    def __init__(self, fd: int, at: int = 0) -> None:
        """at: the byte at which it begins; -1: the stream isn't wanted."""
        self.fd = fd
        self.at = self._first = at
        self._hash = hashlib.blake2b(digest_size=DIGEST_BYTES)

    def add(self, data: bytes) -> None:
        """Take the next bytes."""
        self._hash.update(data)
        self.at += len(data)

    def spans(self) -> list[Span]:
        """Return what was shown, as at most one span."""
        return (
            [(self.fd, self._first, self.at, self._hash.hexdigest())]
            if self.at > self._first >= 0
            else []
        )


def digest(data: bytes) -> str:
    """Return what a span says of these bytes."""
    return hashlib.blake2b(data, digest_size=DIGEST_BYTES).hexdigest()
