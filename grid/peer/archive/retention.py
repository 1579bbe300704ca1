"""Removes ended jobs when their time is over, or when together they exceed their share of the disk.

When room is short, the owner whose jobs take the most pays, so that nobody can push out the results
of somebody who uses less. Of that owner's jobs, those that were fetched go first, then the oldest.

The blob store never evicts the files of a kept job, because they are pinned. The share is half of
the store's quota at most, so that running jobs always have room beside them.
"""

from __future__ import annotations

import time
from collections import Counter, deque
from collections.abc import Callable, Iterable
from itertools import islice
from typing import TYPE_CHECKING, Final

from grid.protocol.job import JobId
from grid.storage.blobs.blob import BlobId

if TYPE_CHECKING:
    from grid.peer.archive.archive import Archive
    from grid.peer.archive.index import Entry
    from grid.storage.blobs.store import BlobStore

DISK_SHARE: Final = 0.25
"""Ended jobs may take this share of the room that is free, or taken by them, when the peer
starts.
"""
SHARE_BYTES_MIN: Final = 512 << 20
DISK_SHARE_MIN: Final = 0.1
"""They may always take this much, or this share of a small disk. If something else has filled the
disk, evicting a few small results would lose them and help nobody."""
KEPT_JOBS_MAX: Final = 100_000
"""Each job counts as at least this fraction of the share, which bounds the index in memory."""
FRESH_S: Final = 60.0
"""A job is not evicted this soon after its end unless it was fetched: a command may be fetching
it.
"""
REMOVALS_MAX: Final = 200
"""Jobs that one sweep removes for each reason. The peer does nothing else meanwhile."""
EXPIRED: Final = "its time was over (grid join --keep)"
NO_ROOM: Final = "room on the disk was short"


class Retention:
    """The limits on one peer's archive. The peer calls `sweep` every few seconds."""

    def __init__(
        self,
        archive: Archive,
        is_open: Callable[[JobId], bool],
        store: BlobStore,
        disk_bytes: int,
        free_bytes: int,
    ) -> None:
        """The archive must have been loaded. Jobs for which `is_open` is true are left alone."""
        self._archive, self._is_open, self._store = archive, is_open, store
        entries = self._archive.entries.values()
        self.blob_bytes = stored_bytes(
            store, {blob: None for entry in entries for blob in entry.blobs}
        )
        """The size of the files that were kept when the peer started."""
        room = free_bytes + self.blob_bytes + sum(entry.folder_bytes for entry in entries)
        self.share_bytes = int(
            max(DISK_SHARE * room, min(SHARE_BYTES_MIN, DISK_SHARE_MIN * disk_bytes))
        )

    def sweep(self) -> None:
        """Remove the jobs whose time is over, and then as many as it takes to fit the share."""
        now_s, archive = time.time(), self._archive
        expired = (
            job for job, entry in archive.entries.items() if entry.since_s + archive.keep_s <= now_s
        )
        if due := list(islice((job for job in expired if not self._is_open(job)), REMOVALS_MAX)):
            archive.remove(due, EXPIRED)
        if len(due) < REMOVALS_MAX and (victims := self._victims(now_s)):
            archive.remove(victims, NO_ROOM)

    def _victims(self, now_s: float) -> list[JobId]:
        """Return the jobs to evict, in order."""
        entries, least = self._archive.entries.values(), self.share_bytes // KEPT_JOBS_MAX
        if (
            sum(max(entry.folder_bytes, least) + entry.blob_bytes for entry in entries)
            <= self.share_bytes
        ):
            return []  # this is an upper bound, and much cheaper than the exact sum
        total, by_owner = _Usage(self._store, least), dict[bytes, _Usage]()
        queues: dict[bytes, deque[Entry]] = {}
        # The latest job stays until it is fetched. Else a result larger than the share could never
        # be had.
        latest = max(entries, key=lambda entry: entry.since_s)
        for entry in sorted(
            entries, key=lambda entry: (not entry.fetched, entry.since_s, entry.submitted_s)
        ):
            if entry.owner not in by_owner:
                by_owner[entry.owner], queues[entry.owner] = _Usage(self._store, least), deque()
            total.count(entry, 1)
            by_owner[entry.owner].count(entry, 1)
            if (entry.fetched or entry is not latest) and not self._is_open(JobId(entry.job)):
                queues[entry.owner].append(entry)
        victims: list[JobId] = []
        while total.size > self.share_bytes and len(victims) < REMOVALS_MAX:
            owner = max(by_owner, key=lambda owner: by_owner[owner].size)
            queue = queues[owner]
            if not queue or (not queue[0].fetched and 0 <= now_s - queue[0].since_s < FRESH_S):
                break  # wait for this owner's jobs, rather than make another owner pay
            entry = queue.popleft()
            total.count(entry, -1)
            by_owner[owner].count(entry, -1)
            victims.append(JobId(entry.job))
        return victims


class _Usage:
    """The disk that some jobs take. A file that several of them left is stored and counted once."""

    def __init__(self, store: BlobStore, least_bytes: int) -> None:
        self.size = 0
        self._store, self._least_bytes = store, least_bytes
        self._users: Counter[bytes] = Counter()

    def count(self, entry: Entry, step: int) -> None:
        """Add a job (`step` is 1) or take it away (-1)."""
        self.size += step * max(entry.folder_bytes, self._least_bytes)
        for blob in entry.blobs:
            before = self._users[blob]
            self._users[blob] += step
            if not before or not self._users[blob]:
                self.size += step * stored_bytes(self._store, [blob])


def stored_bytes(store: BlobStore, blobs: Iterable[bytes]) -> int:
    """Return the size of those of the blobs that are on this machine."""
    return sum(store.size(BlobId(blob)) or 0 for blob in blobs)


def delete_pinned(store: BlobStore, owner: str) -> None:
    """Drop an owner's pins, and delete each of its blobs as soon as nothing else pins it."""
    store.pins.doom(owner)
    store.unpin(owner)
