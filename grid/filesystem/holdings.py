"""Keeps this peer's copies of the files in `grid://`, the file system that all machines share.

Each file's content is stored as a blob. Several peers replicate the table of all files with Raft,
and one of them is the file system's leader. Writers and the leader ask peers to hold copies of
blobs. The leader later tells the peers to release (delete) them. This peer records a copy in three
places:

- The blob is in the peer's blob store, where it is pinned to protect it from eviction.
- A second hard link to the blob's file is in `held/`. Pins are lost at a restart, so this link is
  the durable record that the peer holds the copy. If the store deletes a damaged file, the link
  keeps the file on the disk. A repair can then use the file's undamaged parts.
- For a blob of several chunks, `sums/` has the hash of each chunk. These hashes show which chunks
  are undamaged.

A copy is confirmed only after it is on the disk, and only if it fits into the quota. Each request
to hold a copy also starts a *lease* of `LEASE_S`, during which the copy is never released. A writer
stores a blob first, and only then gives it a path in `grid://`. Without the lease, the leader could
delete the blob as garbage between those two steps.
"""

from __future__ import annotations

import logging
import os
import random
import shutil
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

import trio

from dht.core.identity import PeerId, short_hash
from grid.filesystem.events import Content
from grid.filesystem.peers import NoAnswer, each
from grid.platform.files import uncache
from grid.replication.replica import boot_time_s
from grid.storage.blobs import disk as files
from grid.storage.blobs.blob import (
    BLOB_ERRORS,
    CHUNK_BYTES,
    BlobId,
    BlobUnavailable,
    blob_id_from_hex,
    chunk_count,
)
from grid.storage.blobs.disk import allocated
from grid.storage.blobs.fetch import Fetcher

OWNER: Final = "files"
"""The owner name under which the copies are pinned in the blob store."""
SHARE: Final = 0.4
"""The default quota, as a fraction of the disk space that is free or already used for copies. Jobs
have a separate quota for their blobs.
"""
LEASE_S: Final = 16.0
"""The time for which a requested copy cannot be released, so that its writer can give it a path. A
writer that needs more time than this requests the copy a second time.
"""
TRUST_S: Final = 600.0
"""The time for which the check of a copy's hash stays valid. Within it, a copy that has not changed
is given to readers without being hashed again.
"""
FETCHES_AT_ONCE: Final = 8
"""The number of blobs that one request downloads in parallel. Parallel downloads hide the round
trips for small files.
"""
SYNCS_MAX: Final = 64
"""The number of downloaded files that may wait to be flushed to the disk as one batch."""
BULK_BYTES: Final = 32 << 20
"""If a request's blobs total more than this, they are dropped from the page cache after the
download. They would otherwise displace the data that this machine is working on.
"""
INVENTORY_MAX: Final = 20_000
"""The maximum number of blob names in one page of the inventory. The inventory is the list of
copies that this peer reports to the leader. A full page takes 700 kB.
"""
log = logging.getLogger(__name__)


@dataclass(slots=True)
class Copy:
    """The state of one copy.

    `wanted_s` is the time of the last request to hold it, and `checked_s` is the time of its last
    verification. `stamp` is the file's ctime at that verification, or 0 if the copy has not been
    verified yet.
    """

    size: int
    wanted_s: float
    checked_s: float = 0.0
    stamp: int = 0


class _Fetched(NamedTuple):
    """A blob that is in the store but may not be flushed to the disk yet.

    If `cold` is true, the blob is dropped from the page cache once it has been flushed.
    """

    blob: BlobId
    path: Path
    size: int
    cold: bool


class Holdings:
    """All the copies that this peer holds for the file system.

    `copies` includes the copies that are listed in `damaged`. `version` changes whenever a copy is
    added, removed, damaged or repaired, so that the leader knows when to ask for a new inventory.
    """

    def __init__(
        self,
        folder: Path,
        fetcher: Fetcher,
        me: PeerId,
        quota_bytes: int | None,
        rng: random.Random,
    ) -> None:
        self.store = fetcher.store
        self.copies: dict[BlobId, Copy] = {}
        self.damaged: dict[BlobId, None] = {}
        self.used_bytes = 0
        # The version starts from the clock, so that a restarted peer never repeats a version that
        # the leader has already seen.
        self.version = int(boot_time_s() * 1e9)
        self.folder = folder
        self._fetcher = fetcher
        self._me = me
        self._rng = rng
        self._reserved_bytes = 0
        """The part of the quota that is set aside for downloads in progress."""
        self._tidy_count = 0
        """The number of calls of `tidy` so far. It is part of the name of readers' pins."""
        self._unwanted: dict[BlobId, None] = {}
        """The released blobs that are still in the store, because they were in use."""
        shutil.rmtree(folder / "tmp", ignore_errors=True)
        # Recover the copies of the previous run. Leases are not saved, so each copy gets a new one.
        # A `checked_s` of `-TRUST_S` has already expired, so each copy is hashed before use. All
        # times come from `boot_time_s`, a monotonic clock that also runs while the machine sleeps.
        for path in sorted(folder.glob("held/*")):
            with suppress(ValueError, OSError):
                status = path.stat()
                self._add(
                    blob_id_from_hex(path.name), Copy(status.st_size, boot_time_s(), -TRUST_S)
                )
        free = self.store.disk.available_bytes(self.store.root)
        self.quota_bytes = (
            int(SHARE * (free + self.used_bytes)) if quota_bytes is None else quota_bytes
        )

    def path(self, blob: BlobId, kind: str = "held") -> Path:
        """Return the path of a copy's hard link, or of its chunk hashes if `kind` is "sums"."""
        return self.folder.joinpath(kind, blob.hex())

    def temp(self) -> Path:
        """Return an unused path for a temporary file."""
        return self.folder / "tmp" / self._rng.randbytes(8).hex()

    def inventory(self, after: bytes) -> list[BlobId]:
        """Return one sorted page of the names of undamaged copies. The page holds only names that
        are greater than `after`.
        """
        return sorted(blob for blob in self.copies if blob > after and blob not in self.damaged)[
            :INVENTORY_MAX
        ]

    async def hold(self, contents: Sequence[Content], *, strict: bool = False) -> list[BlobId]:
        """Download and keep copies of `contents`, as far as the quota allows.

        Return the blobs that are safely on the disk. All others are left out. With `strict`, a
        failed download raises NoAnswer instead, after the other blobs have been stored, so that the
        caller doesn't blame this peer's disk for it. Raises OSError.

        The work is a pipeline, so that downloads continue while the disk flushes:

        1. Several `fetch` calls reserve quota, and download blobs into the store.
        2. `flush_downloads` flushes the downloaded files, and links them into `held/`.
        3. Finally `held/` itself is flushed, which makes all the new links durable.
        """
        failures: list[Exception] = []
        stored_blobs: list[BlobId] = []
        # A temporary pin protects each download from eviction until `_add` pins it as a copy.
        pin_owner = f"hold:{self._rng.getrandbits(64)}"
        is_bulk = sum(content.size for content in contents) > BULK_BYTES
        # This call's part of `_reserved_bytes`, for each blob that is between steps 1 and 2.
        reservations: dict[BlobId, int] = {}
        send_channel, receive_channel = trio.open_memory_channel[_Fetched](SYNCS_MAX)

        async def fetch(content: Content) -> None:
            """Download one blob and queue it for `flush_downloads`, unless a good copy is here."""
            blob = content.blob
            if (copy := self.copies.get(blob)) is not None:
                # Renew the lease before the first await, during which `release` could run.
                copy.wanted_s = boot_time_s()
            if await self.check(blob):
                stored_blobs.append(blob)
                return
            # Replacing a damaged copy needs no further room. `allocated` rounds up to disk blocks.
            needed_bytes = 0 if blob in self.copies else allocated(content.size)
            # Skip a blob that the request lists twice, or that would exceed the quota.
            if blob in reservations or (
                needed_bytes
                and self.used_bytes + self._reserved_bytes + needed_bytes > self.quota_bytes
            ):
                return
            reservations[blob] = needed_bytes
            self._reserved_bytes += needed_bytes
            # A `cold` blob is dropped from the page cache. One that was here before may be in use,
            # so it stays.
            cold = is_bulk and not self.store.has(blob)
            sources = [peer for peer in content.holders if peer != self._me]
            self._rng.shuffle(sources)
            try:
                path = await self._fetcher.fetch(blob, content.size, sources, owner=pin_owner)
                await send_channel.send(_Fetched(blob, path, content.size, cold))
            except (*BLOB_ERRORS, OSError) as error:
                log.debug(
                    "this machine could not store a copy of blob %s: %s", short_hash(blob), error
                )
                self._reserved_bytes -= reservations.pop(blob)
                failures.append(error)

        async def flush_downloads() -> None:
            """Flush the downloaded files to the disk in batches, and record them as copies."""
            async for first in receive_channel:
                waiting_count = receive_channel.statistics().current_buffer_used
                batch = [first, *(receive_channel.receive_nowait() for _ in range(waiting_count))]
                linked = await self.store.disk.run(self._flush_and_link, batch, self.temp())
                for blob, status in linked:
                    self._reserved_bytes -= reservations.pop(blob)
                    now_s = boot_time_s()
                    self._add(blob, Copy(status.st_size, now_s, now_s, status.st_ctime_ns))
                    stored_blobs.append(blob)

        try:
            async with trio.open_nursery() as nursery, send_channel:
                nursery.start_soon(flush_downloads)
                await each(contents, fetch, FETCHES_AT_ONCE)
        finally:
            # The remaining reservations are for blobs whose flush failed or was cancelled.
            self._reserved_bytes -= sum(reservations.values())
            self.store.unpin(pin_owner)
        await self.store.disk.run(files.sync_folder, self.store.disk, self.folder / "held")
        if strict and any(isinstance(error, BlobUnavailable) for error in failures):
            raise NoAnswer("the peer could not download a file from its holders")
        return stored_blobs

    def _flush_and_link(
        self, batch: list[_Fetched], temp: Path
    ) -> list[tuple[BlobId, os.stat_result]]:
        """Flush a batch of files and link them into `held/`. Return the blob and file status for
        each success. This runs in a thread.
        """
        disk = self.store.disk
        linked = []
        for _, path, size, _ in batch:
            # `uncache` starts writing a file without waiting, so the small files are written in
            # parallel before the first flush blocks. `uncache` also drops pages from the page
            # cache, but only those that are already on the disk. A newly downloaded file therefore
            # normally stays cached.
            if size <= CHUNK_BYTES:
                uncache(path)
        for blob, path, size, cold in batch:
            try:
                if size > CHUNK_BYTES:
                    self.path(blob, "sums").write_bytes(
                        files.hash_chunks(disk, path, size, 0, chunk_count(size))
                    )
                files.sync_file(disk, path)
                if cold:
                    uncache(path)
                self._link(blob, path, temp)
                linked.append((blob, path.stat()))
            except OSError as error:
                log.debug(
                    "this machine could not store a copy of blob %s: %s", short_hash(blob), error
                )
        return linked

    def _link(self, blob: BlobId, path: Path, temp: Path) -> None:
        try:
            os.link(path, self.path(blob))
        # A damaged copy already has this name, so replace it atomically.
        except FileExistsError:
            os.link(path, temp)
            try:
                self.store.disk.replace(temp, self.path(blob))
            finally:
                # If both names are links to the same file, the rename does nothing and leaves
                # `temp`.
                temp.unlink(missing_ok=True)

    def _add(self, blob: BlobId, copy: Copy) -> None:
        """Record a new or replaced copy. `_account` comes first, as it reads the old size."""
        self._account(blob, copy.size)
        self.copies[blob] = copy
        self._unwanted.pop(blob, None)
        self.store.pin(OWNER, blob)

    def _account(self, blob: BlobId, size: int) -> None:
        """Record that the copy of `blob` takes `size` bytes and is not damaged.

        The blob store's quota changes by the same amount as `used_bytes`. Copies therefore don't
        use up the space for jobs.
        """
        added_bytes = allocated(size) - (
            allocated(self.copies[blob].size) if blob in self.copies else 0
        )
        self.used_bytes += added_bytes
        self.store.extend_quota(added_bytes)
        self.damaged.pop(blob, None)
        self.version += 1

    async def release(self, blobs: Sequence[BlobId], decided_s: float) -> None:
        """Delete the copies of `blobs`. Also delete the blobs from the store, unless they are in
        use.

        `decided_s` is a time on this peer's clock from just before the leader decided to release
        the copies. If a copy's lease was still running at that time, the copy is kept.
        """
        for blob in blobs:
            await trio.lowlevel.checkpoint()
            if (copy := self.copies.get(blob)) is not None:
                if copy.wanted_s + LEASE_S > min(decided_s, boot_time_s()):
                    continue
                for kind in ("held", "sums"):
                    self.path(blob, kind).unlink(missing_ok=True)
                self._account(blob, 0)
                del self.copies[blob]
                self.store.unpin(OWNER, blob)
            # Even without a copy, the store may have the blob because this peer has read it.
            # `discard` returns False if a pin has prevented the deletion.
            if not self.store.discard(blob):
                self._unwanted[blob] = None

    def pin_for_reader(self, blob: BlobId) -> None:
        """Keep a blob's file until `tidy` has run twice, so that a reader has time to open it."""
        self.store.pin(f"read:{self._tidy_count}", blob)

    def tidy(self) -> None:
        """Do the periodic cleanup.

        This unpins the blobs that were pinned for readers before the previous call. It also tries
        again to delete the blobs that `release` could not delete because they were in use.
        """
        self.store.unpin(f"read:{self._tidy_count - 1}")
        self._tidy_count += 1
        self._unwanted = {blob: None for blob in self._unwanted if not self.store.discard(blob)}

    def stamp(self, blob: BlobId) -> int:
        """Return the ctime of a copy's file, or -1 if the file is missing. The ctime changes at
        every write and whenever a link is added or removed.
        """
        try:
            return os.stat(f"{self.folder}/held/{blob.hex()}").st_ctime_ns
        except OSError:
            return -1

    async def check(self, blob: BlobId, trust_s: float = TRUST_S) -> bool:
        """Return whether this peer has an undamaged copy of the blob.

        The copy is hashed unless it is unchanged and was verified within the last `trust_s`
        seconds. A good copy is put back into the blob store if it is missing there. A bad copy is
        marked as damaged and removed from the store. Later calls hash a damaged copy again only if
        their `trust_s` is 0.
        """
        copy = self.copies.get(blob)
        store = self.store
        if copy is None or (blob in self.damaged and trust_s):
            return False
        stamp = self.stamp(blob)
        path = self.path(blob)
        if stamp == copy.stamp and boot_time_s() - copy.checked_s < trust_s and store.has(blob):
            return True
        with suppress(*BLOB_ERRORS, OSError):
            if await store.disk.run(files.hash_file, store.disk, path) == blob:
                # The store's link to the file may have been deleted, or lost in a power cut. If so,
                # give it a new link. `shared` lets it adopt a file with other links without copying
                # it.
                if not await store.intact(blob):
                    os.link(path, temp := self.temp())
                    await store.adopt(temp, durable=True, shared=True)
                copy.stamp, copy.checked_s = stamp, boot_time_s()
                if blob in self.damaged:
                    self._account(blob, copy.size)
                return True
        # The hash was wrong, or the check failed. That counts as damage unless the copy was
        # released or replaced while we waited for the disk.
        if self.copies.get(blob) is copy:
            self.damaged[blob] = None
            self.version += 1
            # This makes the store hash its own file, and delete it if it is damaged.
            await store.intact(blob, again=True)
        return False
