"""Hashes the part of a job's output that a user has already seen.

After a network partition, a job may run in two places for a while, and the two runs may print
different output. A command such as `grid logs -f` must not show the start of one run's output
followed by the rest of the other run's output. The peer on the command's machine therefore keeps a
`Transcript` of each stream, and sends its hash with requests for more output. The answering peer
compares the hash with its own output, and returns an error if they differ.
"""

from __future__ import annotations

import hashlib
from typing import Annotated, TypeAlias

import msgspec

from grid.ipc.answers.values import Count

DIGEST_BYTES = 16
SPANS_MAX = 4
"""The maximum number of spans in one request. Each of stdout and stderr may have two: one for the
output shown before this machine's peer was restarted, and one for the output shown since.
"""

Span: TypeAlias = tuple[
    Annotated[int, msgspec.Meta(ge=1, le=2)],
    Count,
    Count,
    Annotated[str, msgspec.Meta(max_length=2 * DIGEST_BYTES)],
]
"""A piece of output that was shown: the stream (1 for stdout, 2 for stderr), the start and end
offsets, and the BLAKE2b hash of the bytes between them.
"""


class Transcript:
    """The running hash of the bytes of one output stream that one command has shown."""

    def __init__(self, fd: int, at: int = 0) -> None:
        """Start at byte `at` of the stream `fd`. If `at` is -1, the stream isn't shown."""
        self.fd = fd
        self.at = self._first = at
        self._hash = hashlib.blake2b(digest_size=DIGEST_BYTES)

    def add(self, data: bytes) -> None:
        """Record that `data` was shown next."""
        self._hash.update(data)
        self.at += len(data)

    def spans(self) -> list[Span]:
        """Return one span for all output shown so far, or an empty list if there is none."""
        if self.at > self._first >= 0:
            return [(self.fd, self._first, self.at, self._hash.hexdigest())]
        return []


def digest(data: bytes) -> str:
    """Return the hash that a span covering exactly `data` would have."""
    return hashlib.blake2b(data, digest_size=DIGEST_BYTES).hexdigest()
