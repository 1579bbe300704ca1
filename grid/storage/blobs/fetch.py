"""Getting blobs from other peers: one transfer a blob however many ask for it, verified before
anyone sees it.

Rules this file keeps:

- nothing enters the store that does not hash to its name;
- callers who want the same blob share one transfer: the first one's task runs it, the others wait;
  if it is cancelled the next one carries on with the chunks that are there;
- chunks in memory are bounded for all fetches together.

transfer.py has the protocol between several holders; here is who may ask.
"""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path
from typing import TypeAlias

import trio

from dht.core.identity import PeerId
from grid.protocol.messages import Chunks, Fetching, decode, encode
from grid.storage.blobs.blob import BLOB_BYTES_MAX, BlobId, BlobUnavailable
from grid.storage.blobs.disk import unlink_quietly, write_all
from grid.storage.blobs.store import BlobStore
from grid.storage.blobs.transfer import Read, Transfer
from grid.transport.meter import Meter

CHUNKS_IN_FLIGHT_MAX = 32
"""Chunks asked for at a time by all fetches of this peer: 32 MiB of memory."""

LOOK_S = 2.0
"""For a short answer that can be done without."""

Request: TypeAlias = Callable[[PeerId, bytes, float], Awaitable[bytes]]
"""(peer, message, timeout in seconds) → its answer. May raise anything."""
MoreHolders: TypeAlias = Callable[[BlobId], Awaitable[Sequence[PeerId]]]


class _Shared:
    """Those who want one blob just now."""

    def __init__(self) -> None:
        self.lock = trio.Lock()
        self.users = 0
        self.failure: BlobUnavailable | None = None
        self.asked_for_more = False


class Fetcher:
    """`read(peer, name, offset, length)` returns bytes of a peer's blob; see `BlobServer.read`."""

    def __init__(
        self,
        store: BlobStore,
        read: Read,
        chunks_in_flight_max: int = CHUNKS_IN_FLIGHT_MAX,
        request: Request | None = None,
        me: bytes = b"",
    ) -> None:
        """request: for short questions, which must not wait behind chunks. me: this peer, so that
        each begins a large blob at another chunk.
        """
        self.store = store
        self.meter = Meter()
        self._read_unmeasured = read
        self._places = trio.Semaphore(chunks_in_flight_max)
        self._shared: dict[BlobId, _Shared] = {}
        self._request = request
        self._first = int.from_bytes(me[:4])

    async def look(self, peer: PeerId, blob: BlobId) -> Chunks:
        """Return what a peer has of a blob, and who else fetches it; nothing if it gives no
        answer.
        """
        if self._request is not None:
            with trio.move_on_after(LOOK_S):
                try:
                    found = decode(await self._request(peer, encode(Fetching(blob)), LOOK_S))
                except Exception:  # whatever the network may raise: it has told nothing
                    return Chunks()
                if isinstance(found, Chunks):
                    return found
        return Chunks()

    async def _read(self, peer: PeerId, name: bytes, offset: int, length: int) -> bytes:
        return await self.meter.measure(
            partial(self._read_unmeasured, peer, name, offset, length), length
        )

    async def fetch(
        self,
        blob: BlobId,
        size: int,
        holders: Sequence[PeerId],
        *,
        more_holders: MoreHolders | None = None,
        owner: str = "",
    ) -> Path:
        """A read-only file with the blob, fetched if it isn't here; pinned for `owner` if one is
        given.

        holders: whom to ask, best first; more_holders is awaited when none of them is left. Raises
        BlobUnavailable, StoreFull, OSError.
        """
        await self.ensure(blob, size, holders, more_holders=more_holders, owner=owner)
        path = await self.store.path(blob)
        if path is None:  # evicted or damaged since: unlikely enough to let the caller decide
            raise BlobUnavailable(blob, {})
        return path

    async def ensure(
        self,
        blob: BlobId,
        size: int,
        holders: Sequence[PeerId],
        *,
        more_holders: MoreHolders | None = None,
        owner: str = "",
    ) -> None:
        """Like `fetch`, but a small blob stays in memory: read it by `store.read`."""
        if not 0 <= size <= BLOB_BYTES_MAX:
            raise ValueError(f"no blob has {size} bytes")
        shared = self._shared.setdefault(blob, _Shared())
        shared.users += 1
        try:
            async with shared.lock:
                if not await self.store.intact(blob):
                    await self._transfer(shared, blob, size, holders, more_holders, owner)
                if owner:
                    self.store.pin(owner, blob)
        finally:
            shared.users -= 1
            if not shared.users:
                del self._shared[blob]

    async def fetch_part(
        self,
        blob: BlobId,
        size: int,
        holders: Sequence[PeerId],
        offset: int,
        length: int,
        into: Path,
        more_holders: MoreHolders | None = None,
    ) -> None:
        """Write a range of a blob to the new file `into`. Raises BlobUnavailable, OSError,
        ValueError.
        """
        if not 0 <= offset <= offset + length <= size <= BLOB_BYTES_MAX:
            raise ValueError(f"[{offset}, {offset + length}) is no range of a blob of {size} bytes")
        look = partial(self.look, blob=blob)
        transfer = Transfer(
            self.store, self._read, self._places, blob, size, holders, more_holders, "", look
        )
        disk = self.store.disk
        fd = disk.open(into, os.O_WRONLY | os.O_CREAT | os.O_EXCL)
        try:
            await transfer.read_part(
                offset, length, lambda data, at: disk.run(write_all, disk, fd, data, at)
            )
        except BaseException:
            unlink_quietly(disk, into)
            raise
        finally:
            disk.close(fd)

    async def _transfer(
        self,
        shared: _Shared,
        blob: BlobId,
        size: int,
        holders: Sequence[PeerId],
        more_holders: MoreHolders | None,
        owner: str,
    ) -> None:
        failure = shared.failure
        if (
            failure
            and failure.tried.keys() >= set(holders)
            and (shared.asked_for_more or more_holders is None)
        ):
            # whoever had the lock before asked the same peers just now
            raise BlobUnavailable(blob, failure.tried)
        look = partial(self.look, blob=blob)
        transfer = Transfer(
            self.store,
            self._read,
            self._places,
            blob,
            size,
            holders,
            more_holders,
            owner,
            look,
            self._first,
        )
        try:
            await transfer.run()
        except BlobUnavailable as error:
            shared.failure, shared.asked_for_more = error, more_holders is not None
            raise
