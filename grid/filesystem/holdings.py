"""The copies that this peer keeps for the file system.

A copy is a pinned blob with a second hard link in `held/`. That link is the durable record of the
promise, and it keeps a damaged file's good chunks when the store drops it. `sums/` has the hashes
of those chunks. Rules:
- a copy is promised only once it is on disk, and within the quota;
- a copy is not released if a writer has asked for it lately: the leader may not know its name yet.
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

from dht.core.identity import PeerId
from grid.filesystem.events import Content
from grid.filesystem.peers import each
from grid.platform.files import uncache
from grid.replication.replica import boot_time_s
from grid.storage.blobs import disk as files
from grid.storage.blobs.blob import BLOB_ERRORS, CHUNK_BYTES, BlobId, blob_id_from_hex, chunk_count
from grid.storage.blobs.disk import allocated
from grid.storage.blobs.fetch import Fetcher

OWNER: Final = "files"
SHARE: Final = 0.4
"""The default quota: this share of the disk that nothing else takes. Jobs' blobs may take half."""
LEASE_S: Final = 16.0
"""For a writer to name what it has had stored. One that takes longer asks again afterwards."""
TRUST_S: Final = 600.0
"""For so long a copy that was right, and that nobody has written to, is not hashed again for a
reader.
"""
FETCHES_AT_ONCE: Final = 8
"""Hides the round trips of small files."""
SYNCS_MAX: Final = 64
"""Fetched files that wait for the disk, which then takes them together."""
BULK_BYTES: Final = 32 << 20
"""Copies that come in larger lots leave the page cache: they would push out what this machine works
on.
"""
INVENTORY_MAX: Final = 20_000
"""Names in one answer: 700 kB."""
log = logging.getLogger(__name__)


@dataclass(slots=True)
class Copy:
    """stamp: the file's ctime when it was last right; 0: it is to be checked."""

    size: int
    wanted_s: float
    checked_s: float = 0.0
    stamp: int = 0


class _Fetched(NamedTuple):
    """A blob that is in the store, but perhaps not on disk. cold: nobody is about to read it."""

    blob: BlobId
    path: Path
    size: int
    cold: bool


class Holdings:
    """copies: all, those in `damaged` too. version: changes with them."""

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
        self.version = int(boot_time_s() * 1e9)  # differs from the last process's
        self.folder = folder
        self._fetcher = fetcher
        self._me = me
        self._rng = rng
        self._coming_bytes = 0
        self._tidied = 0
        self._unwanted: dict[BlobId, None] = {}
        shutil.rmtree(folder / "tmp", ignore_errors=True)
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
        """Return the file of a copy, or of its "sums"."""
        return self.folder.joinpath(kind, blob.hex())

    def temp(self) -> Path:
        """Return a new name for a file on its way."""
        return self.folder / "tmp" / self._rng.randbytes(8).hex()

    def inventory(self, after: bytes) -> list[BlobId]:
        """Return the first good copies whose names follow this one."""
        return sorted(blob for blob in self.copies if blob > after and blob not in self.damaged)[
            :INVENTORY_MAX
        ]

    async def hold(self, contents: Sequence[Content]) -> list[BlobId]:
        """Fetch and keep those that there is room for; return those that are on disk. Raises
        OSError.
        """
        held: list[BlobId] = []
        pins = f"hold:{self._rng.getrandbits(64)}"
        bulk = sum(content.size for content in contents) > BULK_BYTES
        reserved: dict[BlobId, int] = {}
        arrivals, arrived = trio.open_memory_channel[_Fetched](SYNCS_MAX)

        async def fetch(content: Content) -> None:
            blob = content.blob
            if (copy := self.copies.get(blob)) is not None:
                copy.wanted_s = boot_time_s()
            if await self.check(blob):
                held.append(blob)
                return
            room = 0 if blob in self.copies else allocated(content.size)
            if blob in reserved or (
                room and self.used_bytes + self._coming_bytes + room > self.quota_bytes
            ):
                return
            reserved[blob] = room
            self._coming_bytes += room
            cold, sources = (
                bulk and not self.store.has(blob),
                [peer for peer in content.holders if peer != self._me],
            )
            self._rng.shuffle(sources)
            try:
                path = await self._fetcher.fetch(blob, content.size, sources, owner=pins)
                await arrivals.send(_Fetched(blob, path, content.size, cold))
            except (*BLOB_ERRORS, OSError) as error:
                log.debug("no copy of %s was made: %s", blob.hex()[:12], error)
                self._coming_bytes -= reserved.pop(blob)

        async def secure() -> None:
            async for first in arrived:
                batch = [
                    first,
                    *(
                        arrived.receive_nowait()
                        for _ in range(arrived.statistics().current_buffer_used)
                    ),
                ]
                for blob, status in await self.store.disk.run(self._secure, batch, self.temp()):
                    self._coming_bytes -= reserved.pop(blob)
                    self._add(
                        blob, Copy(status.st_size, boot_time_s(), boot_time_s(), status.st_ctime_ns)
                    )
                    held.append(blob)

        try:
            async with trio.open_nursery() as nursery, arrivals:
                nursery.start_soon(secure)
                await each(contents, fetch, FETCHES_AT_ONCE)
        finally:
            self._coming_bytes -= sum(reserved.values())
            self.store.unpin(pins)
        await self.store.disk.run(files.sync_folder, self.store.disk, self.folder / "held")
        return held

    def _secure(self, batch: list[_Fetched], temp: Path) -> list[tuple[BlobId, os.stat_result]]:
        """Sync files and link them into `held/`; return those for which that worked. Runs in a
        thread.
        """
        disk, secured = self.store.disk, []
        for _, path, size, _ in batch:
            # all are on their way before the first is waited for; unwritten pages stay cached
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
                secured.append((blob, path.stat()))
            except OSError as error:
                log.debug("no copy of %s was made: %s", blob.hex()[:12], error)
        return secured

    def _link(self, blob: BlobId, path: Path, temp: Path) -> None:
        try:
            os.link(path, self.path(blob))
        except FileExistsError:  # a damaged copy
            os.link(path, temp)
            try:
                self.store.disk.replace(temp, self.path(blob))
            finally:
                temp.unlink(missing_ok=True)  # renaming one link of a file to another leaves both

    def _add(self, blob: BlobId, copy: Copy) -> None:
        self._account(blob, copy.size)
        self.copies[blob] = copy
        self._unwanted.pop(blob, None)
        self.store.pin(OWNER, blob)

    def _account(self, blob: BlobId, size: int) -> None:
        """A copy takes so many bytes from now on. They are not taken from the jobs' share of the
        store.
        """
        more = allocated(size) - (allocated(self.copies[blob].size) if blob in self.copies else 0)
        self.used_bytes += more
        self.store.extend_quota(more)
        self.damaged.pop(blob, None)
        self.version += 1

    async def release(self, blobs: Sequence[BlobId], decided_s: float) -> None:
        """Delete copies, and what readers have cached of them."""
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
            if not self.store.discard(blob):
                self._unwanted[blob] = None

    def lend(self, blob: BlobId) -> None:
        """Keep a blob's file until the second `tidy` from now, so that a reader can open it."""
        self.store.pin(f"read:{self._tidied}", blob)

    def tidy(self) -> None:
        """Delete what was in use when it was released."""
        self.store.unpin(f"read:{self._tidied - 1}")
        self._tidied += 1
        self._unwanted = {blob: None for blob in self._unwanted if not self.store.discard(blob)}

    def stamp(self, blob: BlobId) -> int:
        """Return what changes when anybody writes to a copy or unlinks it; -1 if it is gone."""
        try:
            return os.stat(f"{self.folder}/held/{blob.hex()}").st_ctime_ns
        except OSError:
            return -1

    async def check(self, blob: BlobId, trust_s: float = TRUST_S) -> bool:
        """Return whether a copy is here, right, and in the store. A damaged one leaves the
        store.
        """
        copy, store = self.copies.get(blob), self.store
        if copy is None or (blob in self.damaged and trust_s):
            return False
        stamp, path = self.stamp(blob), self.path(blob)
        if stamp == copy.stamp and boot_time_s() - copy.checked_s < trust_s and store.has(blob):
            return True
        with suppress(*BLOB_ERRORS, OSError):
            if await store.disk.run(files.hash_file, store.disk, path) == blob:
                # its other name was deleted, or lost with the power
                if not await store.intact(blob):
                    os.link(path, temp := self.temp())
                    await store.adopt(temp, durable=True, shared=True)
                copy.stamp, copy.checked_s = stamp, boot_time_s()
                if blob in self.damaged:
                    self._account(blob, copy.size)
                return True
        if self.copies.get(blob) is copy:
            self.damaged[blob] = None
            self.version += 1
            await store.intact(blob, again=True)
        return False
