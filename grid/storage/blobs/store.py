"""The blob store, in which a peer keeps blobs on its own machine.

The store is a cache with a disk quota. To protect a blob from eviction, a caller pins it under an
owner name, which is a string such as a job's id.

The store keeps these rules:

- A file gets its final name only when it is complete. If the caller asked for durability, the file
  is on the disk before the call returns. Temporary files left by a crash are removed at the next
  start.
- A blob is hashed before its first use after a restart, and again whenever its file has changed. A
  blob whose content does not match its name is deleted and never returned.
- When the quota is reached, the least recently used unpinned blobs are evicted. If that frees too
  little space, the call raises StoreFull.
- Pins are not saved. After a restart, all blobs are therefore pinned by the owner `RESTART`. The
  peer drops those pins later, when its jobs have had time to pin their blobs again.
- Small blobs stay in memory if they need not survive a restart. When that memory is full, they are
  written together into larger files (see `small.py`).

`put`, `adopt`, `copy_in` and downloads all add a file in the same three steps:

1. `Room` reserves the space, and the content goes into a temporary file. To make space, it deletes
   interrupted downloads first, then evicts blobs, and finally compacts the files of small blobs.
2. `_publish` renames the file. If the blob has a verified file by then, that one stays instead.
3. `_pin_and_sync` pins the blob, and flushes it if it must be durable. A flush in step 1 counts
   (`synced`) only if step 2 has used the new file.

The store's state changes only on trio's thread, between awaits. Only one process may use a store's
folder at a time.
"""

from __future__ import annotations

import os
import stat
import time
from collections import OrderedDict
from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from dht.core.callbacks import Clock
from dht.core.identity import short_hash
from grid.ipc.frames import Buffer, size_of
from grid.storage.blobs import disk as files
from grid.storage.blobs.blob import (
    BLOB_BYTES_MAX,
    CHUNK_BYTES,
    SMALL_BYTES_MAX,
    BlobId,
    BlobMissing,
    StoreFull,
    blob_id,
)
from grid.storage.blobs.disk import Disk, RealDisk, allocated, unlink_quietly
from grid.storage.blobs.layout import StorePaths
from grid.storage.blobs.partials import Partials
from grid.storage.blobs.pins import Pins
from grid.storage.blobs.room import Room
from grid.storage.blobs.small import MEMORY_BYTES_MAX, SPILL_FILE_BYTES, SmallBlobs
from grid.storage.blobs.writer import KnownChunks, Writer

RESTART = "restart"
"""The owner name under which the store pins all blobs that it finds when it starts."""
UNWANTED_MAX = 1024
"""If `trim` fails to delete a blob, it tries again in its next call. It remembers at most this many
such blobs. A deletion can fail because a blob is pinned briefly while it is flushed to the disk.
"""
RESERVE_SHARE = 0.1
RESERVE_BYTES_MIN = 64 << 20
RESERVE_BYTES_MAX = 4 << 30
"""A job's files leave this share of the available space free, within these bounds. The reserve is
for logs, for the tasks that are still running, and for the machine's other programs.
"""
READ_BYTES_MAX = 16 << 20
"""The largest range that `read` returns. Other peers request at most 1 MiB at a time."""


@dataclass(slots=True)
class _Entry:
    """The store's record of one blob.

    `stamp` is the file's mtime when its content was last verified, or None if it has not been
    verified yet.
    """

    size: int
    small: bool
    """A small blob has no file of its own. It is in memory or in a spill file, which holds many
    small blobs.
    """
    stamp: int | None = None
    durable: bool = False
    """True once this process has flushed both the file and its folder."""


class BlobStore:
    """The blobs on this machine.

    `clock` returns the wall-clock time in seconds. It is used only to find the age of interrupted
    downloads.
    """

    def __init__(
        self,
        root: Path,
        quota_bytes: int,
        clock: Clock = time.time,
        disk: Disk | None = None,
        memory_bytes_max: int = MEMORY_BYTES_MAX,
    ) -> None:
        self.root = root
        self.disk: Disk = disk or RealDisk()
        self._entries: dict[BlobId, _Entry] = {}
        # These blobs can be evicted, because they are on disk and unpinned. The least recently used
        # one is first.
        self._evictable: OrderedDict[BlobId, None] = OrderedDict()
        self.pins = Pins()
        self.writing: dict[BlobId, Writer] = {}
        """The writers of the blobs that are being downloaded."""
        self._exempt_bytes: dict[BlobId, int] = {}
        """The amount by which `exempt` has raised the quota for each blob."""
        self._chunks = KnownChunks(self.read)
        """An index of recently downloaded chunks, so that a download can copy them from here."""
        self._sync_count = 0
        """This numbers the temporary pins, so that concurrent flushes don't drop each other's."""
        self._to_delete: list[BlobId] = []
        """The blobs that `trim` could not delete yet, because they were pinned."""
        self._layout = StorePaths(root)
        # `_partials` tracks the files of interrupted downloads, and `_room` counts the used space
        # against the quota. To make space, it calls the three functions in the given order.
        self._partials = Partials(self._layout, self.disk, clock())
        self._room = Room(
            root, quota_bytes, (self._partials.free, self._evict, self._free_spill_files)
        )
        self.refusals = self._room.refusals
        """The messages of this machine's recent errors about a lack of room (see `blame_disk`)."""
        self._room.used_bytes = self._partials.used_bytes
        self._small = SmallBlobs(self._layout.spill_files, self.disk, memory_bytes_max)
        for blob, status in self._layout.blobs():
            self._entries[blob] = _Entry(status.st_size, small=False)
            # The quota counts whole disk blocks, to which `allocated` rounds a size up.
            self._room.used_bytes += allocated(status.st_size)
            self.pins.add(RESTART, blob)

    # ---- adding blobs ----

    async def put(
        self, *buffers: Buffer, durable: bool = False, owner: str = "", blob: BlobId | None = None
    ) -> BlobId:
        """Store the concatenation of `buffers` as a blob, and return the blob's name.

        If `owner` is given, the blob is pinned for it. If `durable` is true, the blob survives a
        power cut once this method returns. A caller that already knows the hash can pass it as
        `blob`. Raises StoreFull or OSError.
        """
        size = size_of(buffers)
        if size <= SMALL_BYTES_MAX and not durable:
            return self.put_now(buffers, owner)
        if blob is None and size > CHUNK_BYTES:
            blob = BlobId(await self.disk.run(blob_id, *buffers))
        elif blob is None:
            blob = blob_id(*buffers)
        synced = False
        if not await self.intact(blob):
            synced = await self._write(blob, buffers, sync=durable) and durable
        return await self._pin_and_sync(blob, durable=durable, synced=synced, owner=owner)

    def put_now(self, buffers: Sequence[Buffer], owner: str = "") -> BlobId:
        """Store a small blob synchronously, and return its name.

        When the memory for small blobs is full, this call blocks while it writes 8 MiB of them to
        disk. Raises StoreFull or OSError, and ValueError if the blob is larger than
        `SMALL_BYTES_MAX`.
        """
        data = b"".join(buffers)
        if len(data) > SMALL_BYTES_MAX:
            raise ValueError(
                f"{len(data)} bytes is too large for a small blob (the limit is {SMALL_BYTES_MAX})"
            )
        blob = blob_id(data)
        entry = self._entries.get(blob)
        # An unverified file may be damaged. The check then deletes it, and `data` takes its place.
        if entry is not None and not entry.small and not self._unchanged(blob, entry):
            self._record_check(blob, entry, self._hash_now(blob))
        if blob not in self._entries:
            # `over` is true while the small blobs in memory exceed their limit.
            while self._small.over:
                self._spill()
            self._small.put(blob, data)
            self._entries[blob] = _Entry(len(data), small=True)
        if owner:
            self.pin(owner, blob)
        self._touch(blob)
        return blob

    async def adopt(
        self,
        path: Path,
        durable: bool = False,
        owner: str = "",
        guard: bool = False,
        shared: bool = False,
        blob: BlobId | None = None,
    ) -> BlobId:
        """Move the file at `path` into the store, and return the blob's name.

        The file is renamed if that is safe. It is instead copied and then deleted in three cases:
        it is on another file system, it has other hard links, or `guard` is true. Pass `guard` when
        an untrusted process may still have the file open. Pass `shared` to promise that the other
        hard links will only be read. Those links then don't force a copy. `durable`, `owner` and
        `blob` are as in `put`.

        Raises StoreFull, in which case the file stays at `path`. Raises ValueError if the file is
        not a regular file or changes during the call, and OSError if the disk fails.
        """
        status = os.lstat(path)
        size = status.st_size
        if not stat.S_ISREG(status.st_mode):
            raise ValueError(f"{path} is not a regular file")
        if size <= SMALL_BYTES_MAX and not durable and blob is None:
            blob = self.put_now((files.read_range(self.disk, path, 0, size),), owner)
            self.disk.unlink(path)
            return blob
        temp = self._layout.temp()
        move = (
            not guard and (shared or status.st_nlink == 1) and status.st_dev == self._layout.device
        )
        take = partial(files.take_file, self.disk, path, temp, size, blob, move=move, sync=durable)
        # `_room.write` reserves the space, runs `take` in a thread, and returns its result, which
        # is the file's hash.
        blob = await self._room.write(self.disk, size, take)
        synced = self._publish(temp, blob, size) and durable
        return await self._pin_and_sync(blob, durable=durable, synced=synced, owner=owner)

    async def copy_in(self, path: Path, blob: BlobId, owner: str) -> None:
        """Store the file at `path`, whose hash is `blob`, durably and pinned for `owner`.

        The file stays at `path`. It is not even read if the store already has the blob. Raises
        ValueError if it has another hash. Also raises StoreFull or OSError.
        """
        # The pin comes first, so that a blob that is found intact can't be evicted afterwards.
        self.pin(owner, blob)
        synced = False
        if not await self.intact(blob):
            size = os.stat(path).st_size
            temp = self._layout.temp()
            actual_hash = await self._room.write(
                self.disk, size, lambda: files.copy_file(self.disk, path, temp, size)
            )
            # `copy_file` always flushes its copy.
            synced = self._publish(temp, actual_hash, size)
            if actual_hash != blob:
                raise ValueError(
                    f"its hash is {short_hash(actual_hash)} instead of {short_hash(blob)}"
                )
        await self._pin_and_sync(blob, durable=True, synced=synced, owner=owner)

    def open_writer(self, blob: BlobId, size: int) -> Writer:
        """Return a writer for downloading a blob chunk by chunk. It resumes an interrupted download
        if there is one.

        Raises StoreFull or OSError, and ValueError if `size` is out of range.
        """
        if not 0 <= size <= BLOB_BYTES_MAX:
            raise ValueError(f"a blob's size must be from 0 to {BLOB_BYTES_MAX} bytes, not {size}")
        if blob in self.writing:
            raise RuntimeError(f"blob {short_hash(blob)} has a writer already")
        room = self._room
        reserved_bytes = allocated(size)
        # The file of an interrupted download is counted already. The reservation replaces that.
        room.release(self._partials.take(blob))
        room.reserve(reserved_bytes)

        async def publish(path: Path, owner: str) -> None:
            self._publish(path, blob, size)
            await self._pin_and_sync(blob, durable=False, synced=False, owner=owner)

        def ended(published: bool, kept: bool) -> None:
            # The reserved space passes to the published blob, or to the file that is kept for
            # resuming. It is released only if the file was deleted.
            self.writing.pop(blob, None)
            if kept:
                self._partials.leave(blob, reserved_bytes)
            elif not published:
                room.release(reserved_bytes)

        try:
            path = self._layout.partial(blob)
            writer = Writer(self.disk, room, path, blob, size, publish, ended, self._chunks)
        except BaseException:
            room.release(reserved_bytes)
            raise
        self.writing[blob] = writer
        return writer

    # ---- reading blobs ----

    def has(self, blob: BlobId) -> bool:
        """Return whether the blob is in the store, without checking it for damage."""
        return blob in self._entries

    def size(self, blob: BlobId) -> int | None:
        """Return the blob's size in bytes, or None if the blob is not in the store."""
        entry = self._entries.get(blob)
        return entry.size if entry else None

    def links(self, blob: BlobId) -> int:
        """Return the number of hard links to the blob's file, or 0 if it has no file."""
        try:
            # `_layout.name` is `_layout.path` as a string, which is quicker to build.
            return os.stat(self._layout.name(blob)).st_nlink
        except OSError:
            return 0

    def restamp(self, blob: BlobId, mode: int, mtime_ns: int) -> bool:
        """Set the mode and mtime of a blob's file, so that a new hard link to it has them.

        All hard links share these values, so a file that already has other links is not changed.
        Return True if the file is verified and has the values now. Raises OSError.
        """
        name = self._layout.name(blob)
        entry = self._entries.get(blob)
        if entry is None or not self._unchanged(blob, entry):
            return False
        status = os.stat(name)
        if status.st_nlink > 1:
            return (stat.S_IMODE(status.st_mode), status.st_mtime_ns) == (mode, mtime_ns)
        os.chmod(name, mode)
        os.utime(name, ns=(mtime_ns, mtime_ns))
        entry.stamp = os.stat(name).st_mtime_ns
        return True

    async def intact(self, blob: BlobId, again: bool = False) -> bool:
        """Return whether the blob is in the store and undamaged. A damaged blob is deleted.

        The file is hashed only if it has not been verified since it last changed, or if `again` is
        true.
        """
        entry = self._entries.get(blob)
        if entry is None or entry.small or (not again and self._unchanged(blob, entry)):
            return entry is not None
        self._record_check(blob, entry, await self.disk.run(self._hash_now, blob))
        return blob in self._entries

    async def seems_intact(self, blob: BlobId) -> bool:
        """Do what `intact` does, but trust an existing file that is unverified since the start."""
        entry = self._entries.get(blob)
        is_unverified = entry is not None and not entry.small and entry.stamp is None
        return (is_unverified and self.links(blob) > 0) or await self.intact(blob)

    async def path(self, blob: BlobId) -> Path | None:
        """Return the path of a read-only file with the blob's content, or None if the blob is
        absent or damaged.

        Pin the blob first, because eviction deletes the file. A small blob is written to a file of
        its own, which may raise StoreFull or OSError.
        """
        if not await self.intact(blob) or not await self._ensure_own_file(blob):
            return None
        self._touch(blob)
        return self._layout.path(blob)

    async def read(self, blob: BlobId, offset: int, length: int) -> bytes:
        """Return up to 16 MiB of a blob. Raises BlobMissing, or ValueError for an invalid range."""
        if not await self.intact(blob):
            raise BlobMissing(blob.hex())
        size = self._entries[blob].size
        if offset < 0 or not 0 <= length <= READ_BYTES_MAX or offset + length > size:
            raise ValueError(
                f"the range [{offset}, {offset + length}) is too long or lies outside "
                f"the blob, which has {size} bytes"
            )
        self._touch(blob)
        data = self.read_now(blob)
        if data is not None:
            return data[offset : offset + length]
        return await self.from_file(blob, files.read_range, offset, length)

    def read_now(self, blob: BlobId) -> bytes | None:
        """Return the content of a blob in memory or in a spill file, and None for any other."""
        entry = self._entries.get(blob)
        if entry is None or not entry.small:
            return None
        data = self._small.get(blob)
        if data is None:
            # The spill file that contained the blob is damaged.
            self._forget(blob)
        return data

    # ---- pins and the quota ----

    def pin(self, owner: str, blob: BlobId) -> None:
        """Protect a blob from eviction until `owner` unpins it. The blob need not be in the store
        yet, and pinning it twice is harmless.
        """
        self.pins.add(owner, blob, self.size(blob) or 0)
        self._evictable.pop(blob, None)

    async def secure(self, blob: BlobId, owner: str) -> None:
        """Pin a stored blob for `owner` and flush it to the disk, so that it survives a power cut.

        Raises BlobMissing if the blob is absent or damaged. Also raises StoreFull or OSError.
        """
        if not await self.intact(blob):
            raise BlobMissing(blob.hex())
        await self._pin_and_sync(blob, durable=True, synced=False, owner=owner)

    def unpin(self, owner: str, blob: BlobId | None = None) -> None:
        """Drop the owner's pin on `blob`, or else all its pins. Unpinned blobs may be evicted."""
        for unpinned in self.pins.drop(owner, blob):
            self.extend_quota(-self._exempt_bytes.pop(unpinned, 0))
            # A doomed blob is one that was marked for deletion while it was pinned.
            if unpinned in self.pins.doomed:
                self.pins.doomed.remove(unpinned)
                self._forget(unpinned)
            self._touch(unpinned)

    def pinned_by(self, owner: str) -> list[BlobId]:
        """Return the blobs that `owner` has pinned."""
        return self.pins.of(owner)

    def trim(self, owner: str, needed: Container[bytes]) -> None:
        """Drop the owner's pins on all blobs that are not in `needed`, and delete those blobs
        unless another owner has pinned them.
        """
        for blob in self.pins.of(owner):
            if blob not in needed:
                self.unpin(owner, blob)
                self._to_delete.append(blob)
        self._to_delete = [blob for blob in self._to_delete if not self.discard(blob)][
            -UNWANTED_MAX:
        ]

    def pinned(self, blob: BlobId) -> bool:
        """Return whether any owner has pinned the blob."""
        return blob in self.pins

    def discard(self, blob: BlobId) -> bool:
        """Delete a blob unless it is pinned. Return whether the blob is absent afterwards."""
        if blob not in self.pins:
            self._forget(blob)
            if writer := self.writing.get(blob):
                # If the download is interrupted, its chunks are not kept for a later attempt.
                writer.resumable = False
        return blob not in self._entries

    def leave_free(self, wanted: int) -> int:
        """Evict unpinned blobs until the disk has `wanted` free bytes, if possible. Return the
        number of free bytes.

        The quota alone does not guarantee free space. The quota is a share of the space that was
        free when the peer started, and other programs may have filled the disk since.
        """
        free = self.disk.available_bytes(self.root)
        while free < wanted and self._room.free(wanted - free):
            free = self.disk.available_bytes(self.root)
        return free

    def can_spare(self, size: int, reserves: float = 1.0) -> bool:
        """Return True if the disk has `size` bytes for a job's files, besides this multiple of its
        reserve. Unpinned blobs are evicted to make that room.
        """
        share = RESERVE_SHARE * (self.disk.available_bytes(self.root) + self.used_bytes)
        needed_bytes = size + int(reserves * min(max(share, RESERVE_BYTES_MIN), RESERVE_BYTES_MAX))
        return self.leave_free(needed_bytes) >= needed_bytes

    def exempt(self, blob: BlobId, size: int) -> None:
        """Raise the quota by the size of a pinned blob, until the blob loses its last pin.

        The blob then doesn't count against the quota. This is for a job's files, which only the
        disk's free space limits. Ask `can_spare` before adding one.
        """
        if blob in self.pins and blob not in self._exempt_bytes:
            self._exempt_bytes[blob] = allocated(size)
            self.extend_quota(allocated(size))

    async def adopt_file(self, path: Path, durable: bool, owner: str, guard: bool) -> BlobId:
        """Do what `adopt` does, for a job's file, which is `exempt` from the quota."""
        size = allocated(os.lstat(path).st_size)
        # `exempt` needs the blob's hash, which is not known yet. Raise the quota until it is.
        self.extend_quota(size)
        try:
            blob = await self.adopt(path, durable, owner, guard)
        finally:
            self.extend_quota(-size)
        self.exempt(blob, size)
        return blob

    def extend_quota(self, more_bytes: int) -> None:
        """Raise the quota by `more_bytes`, or lower it if the number is negative.

        The grid's shared file system (`grid://`) keeps its blobs in this store, but has a quota of
        its own. It raises the store's quota by the size of its blobs, so that they take no space
        away from other blobs.
        """
        self._room.quota_bytes += more_bytes

    @property
    def quota_bytes(self) -> int:
        """The disk space that the store may use."""
        return self._room.quota_bytes

    @property
    def used_bytes(self) -> int:
        """The disk space that is used or reserved, rounded up to whole blocks for each file."""
        return self._room.used_bytes

    def __len__(self) -> int:
        return len(self._entries)

    # ---- files ----

    async def _write(self, blob: BlobId, buffers: tuple[Buffer, ...], *, sync: bool) -> bool:
        """Write the blob's file. Return False if it already had a verified file, which stays."""
        size = size_of(buffers)
        temp = self._layout.temp()
        await self._room.write(
            self.disk, size, lambda: files.write_file(self.disk, temp, buffers, sync=sync)
        )
        return self._publish(temp, blob, size)

    def _publish(self, temp: Path, blob: BlobId, size: int) -> bool:
        """Rename the complete file `temp` to the blob's path. Return True if it was renamed.

        The caller must have reserved the file's space. If the blob already has a verified file,
        that file stays and `temp` is deleted. This method never awaits, so no eviction can
        interrupt it.
        """
        entry = self._entries.get(blob)
        if entry is not None and not entry.small and self._unchanged(blob, entry):
            unlink_quietly(self.disk, temp)
            self._room.release(allocated(size))
            return False
        try:
            stamp = os.stat(temp).st_mtime_ns
            self._layout.move_in(self.disk, temp, blob)
        except OSError:
            unlink_quietly(self.disk, temp)
            self._room.release(allocated(size))
            raise
        if entry is not None:
            # The new file replaces the blob's small or unverified copy, whose space is free now.
            self._room.release(self._small.drop(blob) if entry.small else allocated(entry.size))
        self._entries[blob] = _Entry(size, small=False, stamp=stamp)
        self._touch(blob)
        return True

    async def _pin_and_sync(
        self, blob: BlobId, *, durable: bool, synced: bool, owner: str
    ) -> BlobId:
        """Pin a stored blob for `owner`, and make it survive a power cut if `durable` is true.

        `synced` says that the file's content has already been flushed, so that only its folder
        remains to be flushed.
        """
        if owner:
            self.pin(owner, blob)
        self._touch(blob)
        if durable:
            self._sync_count += 1
            # This temporary pin prevents eviction while the blob is being flushed.
            sync_owner = f"sync {self._sync_count}"
            self.pin(sync_owner, blob)
            try:
                await self._sync(blob, synced)
            finally:
                self.unpin(sync_owner)
        return blob

    async def _sync(self, blob: BlobId, synced: bool) -> None:
        """Flush the blob's content, its name in its folder, and that folder's name in the root."""
        if not await self._ensure_own_file(blob):
            raise BlobMissing(blob.hex())
        entry = self._entries[blob]
        path = self._layout.path(blob)
        if not entry.durable:
            if not synced:
                await self.disk.run(files.sync_file, self.disk, path)
            await self.disk.run(files.sync_folder, self.disk, path.parent)
            if path.parent not in self._layout.synced:
                await self.disk.run(files.sync_folder, self.disk, self._layout.root)
                self._layout.synced.add(path.parent)
            entry.durable = True

    async def _ensure_own_file(self, blob: BlobId) -> bool:
        """Give a blob a file of its own. Return False if the blob is absent or damaged."""
        entry = self._entries.get(blob)
        if entry is None or not entry.small:
            return entry is not None
        data = self.read_now(blob)
        if data is None:
            return False
        await self._write(blob, (data,), sync=False)
        return True

    async def from_file(self, blob: BlobId, read: Callable[..., bytes], *args: int) -> bytes:
        """Run `read(disk, path, *args)` on the blob's file in a thread, and return the result.

        If `read` raises OSError, the blob is deleted and BlobMissing is raised.
        """
        try:
            return await self.disk.run(lambda: read(self.disk, self._layout.path(blob), *args))
        except OSError:
            self._forget(blob)
            raise BlobMissing(blob.hex()) from None

    def _unchanged(self, blob: BlobId, entry: _Entry) -> bool:
        """Return True if the blob's file has the size and mtime with which it was verified."""
        try:
            status = os.stat(self._layout.name(blob), follow_symlinks=False)
        except OSError:
            return False
        return entry.stamp == status.st_mtime_ns and entry.size == status.st_size

    def _hash_now(self, blob: BlobId) -> int | None:
        """Hash a blob's file. Return its mtime if the content matches the name, and None otherwise.
        This may run in a thread.
        """
        path = self._layout.path(blob)
        try:
            stamp = os.stat(path, follow_symlinks=False).st_mtime_ns
            return stamp if files.hash_file(self.disk, path) == blob else None
        except OSError:
            return None

    def _record_check(self, blob: BlobId, entry: _Entry, stamp: int | None) -> None:
        """Apply a result of `_hash_now`: record a good file's mtime, or delete a damaged blob."""
        if stamp is not None:
            entry.stamp = stamp
        # The blob may have been stored anew during the hashing. That new file must stay.
        elif self._entries.get(blob) is entry:
            self._forget(blob)

    # ---- eviction ----

    def _touch(self, blob: BlobId) -> None:
        """Mark a blob as the most recently used one, if it can be evicted."""
        if blob in self._entries and blob not in self.pins and blob not in self._small.in_memory:
            self._evictable[blob] = None
            self._evictable.move_to_end(blob)

    def _forget(self, blob: BlobId) -> None:
        """Delete a blob, and subtract its size from the used space."""
        self._room.release(self._delete(blob))

    def _delete(self, blob: BlobId) -> int:
        """Delete a blob, and return the number of disk bytes freed. The caller must subtract them
        from the used space, as `_forget` and `Room.free` do.
        """
        entry = self._entries.pop(blob, None)
        self._evictable.pop(blob, None)
        if entry is None:
            return 0
        if entry.small:
            return self._small.drop(blob)
        unlink_quietly(self.disk, self._layout.path(blob))
        return allocated(entry.size)

    def _spill(self) -> None:
        """Move the least recently used small blobs from memory to disk. If there is no disk space,
        delete the unpinned blobs in memory instead.
        """
        # The file's size is not known yet, so reserve an upper bound: the last blob may overshoot
        # `SPILL_FILE_BYTES`. The true size replaces the reservation at the end.
        reserved_bytes = allocated(
            min(self._small.memory_bytes, SPILL_FILE_BYTES + SMALL_BYTES_MAX)
        )
        try:
            self._room.reserve(reserved_bytes)
            try:
                spilled, written_bytes = self._small.spill()
            except OSError as error:
                raise (
                    self._room.disk_full(reserved_bytes) if files.is_full(error) else error
                ) from None
            finally:
                self._room.release(reserved_bytes)
        except StoreFull:
            unpinned = [blob for blob in self._small.in_memory if blob not in self.pins]
            if not unpinned:
                raise
            for blob in unpinned:
                self._forget(blob)
            return
        self._room.used_bytes += written_bytes
        for blob in spilled:
            self._touch(blob)

    def _evict(self, wanted_bytes: int) -> int:
        freed = 0
        while freed < wanted_bytes and self._evictable:
            freed += self._delete(next(iter(self._evictable)))
        return freed

    def _free_spill_files(self, wanted_bytes: int) -> int:
        try:
            return self._small.compact()
        except OSError:
            # Compacting writes a new spill file first, which can fail on a full disk.
            return 0
