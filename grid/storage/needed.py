"""A compact set of the blobs that a job still needs after a checkpoint.

A checkpoint saves the state of a job's script, which makes most earlier results unnecessary. The
leader then sends this set to other peers, and they delete the job's other blobs. A blob is named by
a 32-byte hash. To fit into one message, the set holds only the first bytes of each name.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from grid.storage.blobs.manifest import names_in

PREFIX_BYTES: Final = 6
"""The number of bytes that are kept of each blob's name. If two names share a prefix, the only harm
is that an unneeded blob is not deleted.
"""
PACKED_BYTES_MAX: Final = 768 << 10
"""The maximum size of an encoded set, which is enough for 131,072 blobs. If a job needs more blobs,
the set is not sent, and the other peers keep all of the job's blobs.
"""


class Needed:
    """A set of blob names, compared by prefix.

    It contains `blobs` and the names in `packed`. To get `packed`, call `pack` on another instance.
    """

    def __init__(self, blobs: Iterable[bytes], packed: bytes = b"") -> None:
        self._prefixes = {blob[:PREFIX_BYTES] for blob in blobs}
        self._prefixes.update(names_in(packed, PREFIX_BYTES))

    def __contains__(self, blob: object) -> bool:
        return isinstance(blob, bytes) and blob[:PREFIX_BYTES] in self._prefixes

    def pack(self) -> bytes:
        """Return the set encoded for a message."""
        return b"".join(sorted(self._prefixes))
