"""The blobs that a job still needs after a checkpoint, short enough for one message. No I/O."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

PREFIX_BYTES: Final = 6
"""Of a blob's name. Should two begin alike, one stays that could have gone."""
PACKED_BYTES_MAX: Final = 768 << 10
"""Fits a message. While a job needs more than these 131,072 blobs, other peers keep all."""


class Needed:
    """A set of blobs: those given, and those of another one's `pack()`."""

    def __init__(self, blobs: Iterable[bytes], packed: bytes = b"") -> None:
        self._prefixes = {blob[:PREFIX_BYTES] for blob in blobs}
        self._prefixes.update(
            packed[at : at + PREFIX_BYTES] for at in range(0, len(packed), PREFIX_BYTES)
        )

    def __contains__(self, blob: object) -> bool:
        return isinstance(blob, bytes) and blob[:PREFIX_BYTES] in self._prefixes

    def pack(self) -> bytes:
        """Return it as it travels."""
        return b"".join(sorted(self._prefixes))
