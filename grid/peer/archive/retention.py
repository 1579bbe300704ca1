"""Removes ended jobs when they expire, or when together they exceed their share of the disk.

By default, a job with output files expires only after they were downloaded (see `archive.KEEP_S`).

A job's owner is the user who submitted it. When the share is exceeded, we evict jobs of the owner
who uses the most space. One owner therefore can't push out the results of another owner who uses
less space. Among the chosen owner's jobs, those whose results were already fetched (downloaded) are
evicted first, and then the oldest.
Before any job is evicted, that owner's jobs lose the results that they keep for `--reuse`.

A job's output files are blobs. They are pinned (protected from the store's own eviction) while the
job is kept, so only this module can free their space. The store may use half of the available disk
space, and ended jobs normally get only a quarter (`DISK_SHARE`). This leaves room in the store for
running jobs.

A job's large output files may be *spread*, which means that each of several machines stores a part.
They are bounded only by the disks, and may exceed any share. Such a job therefore doesn't count,
and is never evicted, until it has been fetched.
"""

from __future__ import annotations

import heapq
import time
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Container, Iterable
from itertools import islice
from typing import TYPE_CHECKING, Final

from grid.protocol.job import JobId
from grid.storage.blobs.blob import BlobId

if TYPE_CHECKING:
    from grid.peer.archive.archive import Archive
    from grid.peer.archive.index import Entry
    from grid.storage.blobs.store import BlobStore

DISK_SHARE: Final = 0.25
"""Ended jobs may take this fraction of the available space. That space is measured when the peer
starts, as the free space plus the space that ended jobs already take.
"""
SHARE_BYTES_MIN: Final = 512 << 20
DISK_SHARE_MIN: Final = 0.1
"""The share is never below the smaller of `SHARE_BYTES_MIN` and this fraction of the whole disk.

Without a minimum, even small results would be evicted from a disk that is full of other data,
although evicting them frees almost no space.
"""
KEPT_JOBS_MAX: Final = 100_000
"""Each job counts as at least `1 / KEPT_JOBS_MAX` of the share. This bounds the number of jobs, and
with it the memory that the archive's index takes.
"""
FRESH_S: Final = 60.0
"""A job is safe from eviction for this long after it ends, unless its results were already fetched.
A command may still be downloading them.
"""
REMOVALS_MAX: Final = 200
"""One sweep removes at most this many expired jobs, and evicts at most as many. The limit exists
because a sweep blocks the peer's event loop.
"""
# These reasons complete the message "job ID was removed from MACHINE at TIME: REASON".
EXPIRED: Final = "its retention period had ended (grid set --keep)"
NO_ROOM: Final = "disk space was running low"


class Retention:
    """Enforces an archive's time and space limits. The peer calls `sweep` every few seconds."""

    def __init__(
        self,
        archive: Archive,
        is_open: Callable[[JobId], bool],
        store: BlobStore,
        disk_bytes: int,
        free_bytes: int,
        awaited: Callable[[], Container[bytes]] = lambda: (),
    ) -> None:
        """Compute the share from the disk's total size, `disk_bytes`, and its `free_bytes`.

        `archive` must already be loaded. A job for which `is_open` returns True is still in use,
        and is never removed. Nor are the jobs that `awaited` returns, whose files others wait for.
        """
        self._archive = archive
        self._is_open = is_open
        self._store = store
        self._awaited = awaited
        entries = archive.entries.values()
        # Files that are spread over the grid are exempt from the store's quota. The store keeps
        # exemptions only in memory, so they are renewed at each start.
        spread = {blob: None for entry in entries if entry.is_spread for blob in entry.blobs}
        for blob in map(BlobId, spread):
            store.exempt(blob, store.size(blob) or 0)
        self.blob_bytes = stored_bytes(
            store, {blob: None for entry in entries for blob in entry.blobs if blob not in spread}
        )
        """The total size at startup of the archived files that count against the store's quota."""
        # `room` is the space that would be free without any ended jobs. Counting only the free
        # space would shrink the share as the archive grows.
        room = free_bytes + self.blob_bytes + sum(entry.folder_bytes for entry in entries)
        room += stored_bytes(store, spread)
        self.share_bytes = int(
            max(DISK_SHARE * room, min(SHARE_BYTES_MIN, DISK_SHARE_MIN * disk_bytes))
        )

    def sweep(self) -> None:
        """Remove the expired jobs, and then evict jobs until the rest fit into the share."""
        now_s = time.time()
        archive = self._archive
        share = self.share_bytes
        awaited = self._awaited()

        def may_go(job: JobId) -> bool:
            return not self._is_open(job) and job not in awaited

        # 1. Remove a batch of expired jobs. `since_s` is the time at which a job was archived.
        expired = (
            job
            for job, entry in archive.entries.items()
            if archive.is_expired(now_s - entry.since_s, entry.awaits_download)
        )
        if expired_batch := list(islice(filter(may_go, expired), REMOVALS_MAX)):
            archive.remove(expired_batch, EXPIRED)
        # 2. A job that exceeds the whole share by itself loses its results for `--reuse`, even if
        # it is safe from eviction. `blob_bytes` is only a cheap upper bound, because it includes
        # blobs that this machine doesn't store.
        for entry in [each for each in self._counted_entries() if each.blob_bytes > share]:
            if entry.is_reusable and stored_bytes(self._store, entry.blobs) > share:
                archive.drop_reusable(JobId(entry.job), self._store.trim)
        # 3. Make room, unless the batch was full and more expired jobs may remain. While the
        # victims' owners have results for `--reuse`, only those go. The next sweep measures again.
        if len(expired_batch) < REMOVALS_MAX and (victims := self._victims(now_s, may_go)):
            if reusable_jobs := self._oldest_reusable(victims):
                for job in reusable_jobs:
                    archive.drop_reusable(job, self._store.trim)
            else:
                archive.remove(victims, NO_ROOM)

    def _counted_entries(self) -> list[Entry]:
        """Return the jobs that count against the share."""
        return [
            each for each in self._archive.entries.values() if each.fetched or not each.is_spread
        ]

    def _oldest_reusable(self, victims: list[JobId]) -> list[JobId]:
        """Return the oldest jobs of the victims' owners that keep results for `--reuse`.

        Those results can be computed again, so they go before any job's output does.
        """
        entries = self._archive.entries
        owners = {entries[job].owner for job in victims}
        candidates = (
            each for each in entries.values() if each.is_reusable and each.owner in owners
        )
        oldest = heapq.nsmallest(len(victims), candidates, key=lambda entry: entry.since_s)
        return [JobId(entry.job) for entry in oldest]

    def _victims(self, now_s: float, is_removable: Callable[[JobId], bool]) -> list[JobId]:
        """Return the jobs to evict, in order."""
        entries = self._counted_entries()
        # A job takes `folder_bytes` for its folder in the archive, plus the size of its blobs.
        job_bytes_min = self.share_bytes // KEPT_JOBS_MAX
        if (
            sum(max(entry.folder_bytes, job_bytes_min) + entry.blob_bytes for entry in entries)
            <= self.share_bytes
        ):
            # Even this cheap overestimate fits, so the exact sum is not needed.
            return []
        # Simulate the evictions. `total` and `by_owner` measure the jobs that would remain.
        # `queues` has each owner's evictable jobs: the fetched ones first, and then by age.
        total = _Usage(self._store, job_bytes_min)
        by_owner: dict[bytes, _Usage] = defaultdict(lambda: _Usage(self._store, job_bytes_min))
        queues: dict[bytes, deque[Entry]] = defaultdict(deque)
        # The newest job is kept until it has been fetched. Otherwise a result that is larger than
        # the whole share could never be downloaded.
        latest = max(entries, key=lambda entry: entry.since_s)
        # If the jobs are merely too many, the removal of any one helps as much. The only copies of
        # files then go last.
        has_room = sum(each.folder_bytes + each.blob_bytes for each in entries) <= self.share_bytes

        def rank(entry: Entry) -> tuple[bool, bool, float, float]:
            goes_last = has_room and entry.awaits_download
            return goes_last, not entry.fetched, entry.since_s, entry.submitted_s

        for entry in sorted(entries, key=rank):
            total.count(entry, 1)
            by_owner[entry.owner].count(entry, 1)
            if (entry.fetched or entry is not latest) and is_removable(JobId(entry.job)):
                queues[entry.owner].append(entry)
        victims: list[JobId] = []
        while total.size > self.share_bytes and len(victims) < REMOVALS_MAX:
            owner = max(by_owner, key=lambda owner: by_owner[owner].size)
            queue = queues[owner]
            if not queue or (not queue[0].fetched and 0 <= now_s - queue[0].since_s < FRESH_S):
                # The owner who uses the most space has no job that may be evicted yet. Wait for a
                # later sweep, rather than evict another owner's jobs.
                break
            entry = queue.popleft()
            total.count(entry, -1)
            by_owner[owner].count(entry, -1)
            victims.append(JobId(entry.job))
        return victims


class _Usage:
    """The disk usage of a set of jobs. A blob that several jobs share is counted once."""

    def __init__(self, store: BlobStore, least_bytes: int) -> None:
        self.size = 0
        self._store = store
        self._least_bytes = least_bytes
        self._reference_counts: Counter[bytes] = Counter()

    def count(self, entry: Entry, step: int) -> None:
        """Add a job to the set if `step` is 1, or remove it if `step` is -1."""
        self.size += step * max(entry.folder_bytes, self._least_bytes)
        for blob in entry.blobs:
            old_count = self._reference_counts[blob]
            self._reference_counts[blob] += step
            # A blob's size is added with its first reference, and subtracted with its last.
            if not old_count or not self._reference_counts[blob]:
                self.size += step * stored_bytes(self._store, [blob])


def stored_bytes(store: BlobStore, blobs: Iterable[bytes]) -> int:
    """Return the total size of `blobs`, counting only those that are stored on this machine."""
    return sum(store.size(BlobId(blob)) or 0 for blob in blobs)


def delete_pinned(store: BlobStore, owner: str) -> None:
    """Unpin the blobs that are pinned under the name `owner`.

    Each of these blobs is deleted as soon as no other pin protects it.
    """
    # Without `doom`, the unpinned blobs would stay in the store as cache entries.
    store.pins.doom(owner)
    store.unpin(owner)
