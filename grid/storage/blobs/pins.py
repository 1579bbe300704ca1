"""Who needs which blob: owners (jobs) pin names, whether the blobs are here yet or not."""

from __future__ import annotations

from grid.storage.blobs.blob import BlobId

OWNER_SHARE = 0.9
"""Of the room that others leave: a shuffle may be large, but the next job must still get in."""


class Pins:
    """Blobs by owner, in order (so that what follows is the same in each run), counted by blob."""

    def __init__(self) -> None:
        self._owners: dict[str, dict[BlobId, int]] = {}
        self._counts: dict[BlobId, int] = {}
        self._sizes: dict[BlobId, int] = {}
        self.bytes_of: dict[str, int] = {}
        """What each owner pins, of the blobs that were here when it last pinned them."""
        self.total_bytes = 0
        self.doomed: set[BlobId] = set()

    def __contains__(self, blob: BlobId) -> bool:
        return blob in self._counts

    def of(self, owner: str) -> list[BlobId]:
        """Return what `owner` pins."""
        return list(self._owners.get(owner, ()))

    def doom(self, owner: str) -> None:
        """Have all that `owner` pins deleted when its last pin goes, and not kept in case it is
        wanted again.
        """
        self.doomed.update(self._owners.get(owner, ()))

    def room_bytes(self, owner: str, quota_bytes: int) -> int:
        """Return how much more `owner` may pin in a store of this size."""
        own = self.bytes_of.get(owner, 0)
        return int(OWNER_SHARE * (quota_bytes - self.total_bytes + own)) - own

    def add(self, owner: str, blob: BlobId, size: int = 0) -> None:
        """Idempotent. size: 0 if it isn't here."""
        pins = self._owners.setdefault(owner, {})
        if blob not in pins:
            self._counts[blob] = self._counts.get(blob, 0) + 1
        self.bytes_of[owner] = self.bytes_of.get(owner, 0) + size - pins.get(blob, 0)
        self.total_bytes += size - self._sizes.get(blob, 0)
        pins[blob] = self._sizes[blob] = size

    def drop(self, owner: str, blob: BlobId | None = None) -> list[BlobId]:
        """Drop one pin of `owner`, or all; return the blobs nobody pins any more."""
        pins = self._owners.get(owner, {})
        dropped = list(pins) if blob is None else [blob] if blob in pins else []
        for each in dropped:
            self.bytes_of[owner] -= pins.pop(each)
        if not pins:
            self._owners.pop(owner, None)
            self.bytes_of.pop(owner, None)
        freed = []
        for each in dropped:
            self._counts[each] -= 1
            if not self._counts[each]:
                del self._counts[each]
                self.total_bytes -= self._sizes.pop(each)
                freed.append(each)
        return freed
