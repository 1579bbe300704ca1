"""Records which blobs the blob store must not evict.

A pin says that an owner needs a blob. An owner is any string, usually derived from a job's id. The
store evicts only blobs that have no pin. A blob can be pinned before it is in the store, so that it
is protected from the moment it arrives.
"""

from __future__ import annotations

from collections import defaultdict

from grid.storage.blobs.blob import BlobId

OWNER_SHARE = 0.9
"""An owner may pin this fraction of the space that other owners have left unpinned. A job may need
a lot of space, for example for a shuffle, but some must remain for the next job.
"""


class Pins:
    """The pins of one blob store.

    Each owner's blobs are kept in insertion order, so that tests behave the same in every run.
    """

    def __init__(self) -> None:
        self._owners: dict[str, dict[BlobId, int]] = {}
        """Each owner's pinned blobs, with the size that each counts for in `bytes_of`."""
        self._counts = defaultdict[BlobId, int](int)
        """The number of owners that have pinned each blob."""
        self._sizes: dict[BlobId, int] = {}
        """The size of each pinned blob. Their sum is `total_bytes`."""
        self.bytes_of = defaultdict[str, int](int)
        """The number of bytes that each owner has pinned. A blob counts only if it was in the store
        when the owner last pinned it.
        """
        self.total_bytes = 0
        self.doomed: set[BlobId] = set()
        """The blobs that the store deletes as soon as their last pin is dropped."""

    def __contains__(self, blob: BlobId) -> bool:
        return blob in self._counts

    def has(self, owner: str, blob: BlobId) -> bool:
        """Return whether `owner` has pinned the blob."""
        return blob in self._owners.get(owner, ())

    def of(self, owner: str) -> list[BlobId]:
        """Return the blobs that `owner` has pinned."""
        return list(self._owners.get(owner, ()))

    def doom(self, owner: str) -> None:
        """Mark all blobs that `owner` has pinned, so that each is deleted when its last pin is
        dropped. An unmarked blob would stay in the store as a cache entry.
        """
        self.doomed.update(self._owners.get(owner, ()))

    def room_bytes(self, owner: str, quota_bytes: int) -> int:
        """Return how many more bytes `owner` may pin in a store whose quota is `quota_bytes`."""
        owner_bytes = self.bytes_of.get(owner, 0)
        return int(OWNER_SHARE * (quota_bytes - self.total_bytes + owner_bytes)) - owner_bytes

    def add(self, owner: str, blob: BlobId, size: int = 0) -> None:
        """Pin a blob for `owner`. `size` is 0 if the blob is not in the store. Pinning a blob again
        only updates its size.
        """
        pins = self._owners.setdefault(owner, {})
        if blob not in pins:
            self._counts[blob] += 1
        self.bytes_of[owner] += size - pins.get(blob, 0)
        self.total_bytes += size - self._sizes.get(blob, 0)
        pins[blob] = self._sizes[blob] = size

    def drop(self, owner: str, blob: BlobId | None = None) -> list[BlobId]:
        """Drop the owner's pin on `blob`, or all its pins if `blob` is None. Return the blobs that
        have lost their last pin.
        """
        pins = self._owners.get(owner, {})
        if blob is None:
            dropped = list(pins)
        elif blob in pins:
            dropped = [blob]
        else:
            dropped = []
        freed = []
        for dropped_blob in dropped:
            self.bytes_of[owner] -= pins.pop(dropped_blob)
            self._counts[dropped_blob] -= 1
            if not self._counts[dropped_blob]:
                del self._counts[dropped_blob]
                self.total_bytes -= self._sizes.pop(dropped_blob)
                freed.append(dropped_blob)
        if not pins:
            self._owners.pop(owner, None)
            self.bytes_of.pop(owner, None)
        return freed
