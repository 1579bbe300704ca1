"""Downloads blobs from other peers into this peer's blob store.

Each peer has one `Fetcher`, which serves both jobs and the grid's shared file system. The fetcher
coordinates the callers, and `transfer.py` performs each download.

- A blob enters the store only after its hash has been verified.
- Callers that want the same blob share one download. The first caller runs it while the others
  wait. If the first caller is cancelled, the next one resumes with the chunks that have arrived.
- All downloads share one limit on the number of chunks in memory.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, closing, suppress
from functools import partial
from pathlib import Path
from typing import TypeAlias

import trio

from dht.core.bounded import BoundedTable
from dht.core.callbacks import NameOf, PeerPredicate
from dht.core.identity import PeerId, short_id
from grid.protocol.messages import Chunks, Fetching, decode, encode
from grid.storage.blobs.blob import BLOB_BYTES_MAX, BlobId, BlobUnavailable
from grid.storage.blobs.disk import CREATE_FLAGS, opened, unlink_quietly, write_all
from grid.storage.blobs.export import Export
from grid.storage.blobs.store import BlobStore
from grid.storage.blobs.transfer import MoreHolders, Read, Transfer
from grid.transport.meter import Meter

CHUNKS_IN_FLIGHT_MAX = 32
"""A peer may request this many chunks (pieces of a blob) at once, across all of its downloads. That
many chunks take 32 MiB of memory.
"""
EXPORTS_MAX = 1 << 14
"""The number of exported blobs whose paths are remembered. They take about 5 MB of memory."""
METERS_MAX = 4096
"""The number of peers whose speed is remembered."""

LOOK_S = 2.0
"""The timeout for asking a peer which chunks it has. A download can go on without the answer."""

Request: TypeAlias = Callable[[PeerId, bytes, float], Awaitable[bytes]]
"""A function that takes a peer, an encoded message and a timeout in seconds, and returns the peer's
answer. It may raise any exception.
"""


class _Shared:
    """The state that is shared by all callers that currently want the same blob."""

    def __init__(self) -> None:
        self.lock = trio.Lock()
        self.users = 0
        self.failure: BlobUnavailable | None = None
        self.asked_for_more = False
        """True if the download that ended in `failure` could search for further holders."""


class Fetcher:
    """Downloads blobs into `store`.

    The function `read(peer, name, offset, length)` must return a range of another peer's blob. On
    that peer, `BlobServer.read` answers the request.
    """

    def __init__(
        self,
        store: BlobStore,
        read: Read,
        chunks_in_flight_max: int = CHUNKS_IN_FLIGHT_MAX,
        request: Request | None = None,
        me: bytes = b"",
        is_connected: PeerPredicate = lambda peer: False,
        name: NameOf = short_id,
    ) -> None:
        """Create a fetcher.

        `request` sends short queries. It is separate from `read` so that the queries do not queue
        behind chunks. `me` is this peer's id, which determines the chunk at which large downloads
        start. Different peers thus start at different chunks, and can then download chunks from
        each other. If `is_connected` returns True for a peer, `read` must fail by itself when that
        peer stalls.
        """
        self.store = store
        self.meter = Meter()
        self.meters = BoundedTable[PeerId, Meter](METERS_MAX)
        """The throughput from each peer. `meter` has that of all peers together."""
        self.name = name
        """A function that returns a machine's name for a message to the user."""
        self._read_unmeasured = read
        self._chunk_slots = trio.Semaphore(chunks_in_flight_max)
        self._shared: dict[BlobId, _Shared] = {}
        self._export_paths = BoundedTable[BlobId, str](EXPORTS_MAX)
        """The files outside the store into which `export` has downloaded blobs."""
        self._request = request
        self._is_connected = is_connected
        self._start_chunk = int.from_bytes(me[:4])

    async def look(self, peer: PeerId, blob: BlobId) -> Chunks:
        """Ask a peer which chunks of a blob it has, and which other peers are downloading the blob.

        The result is empty if the peer does not answer in time.
        """
        if self._request is not None:
            with trio.move_on_after(LOOK_S):
                try:
                    answer = decode(await self._request(peer, encode(Fetching(blob)), LOOK_S))
                # Any network error counts as an empty answer.
                except Exception:
                    return Chunks()
                if isinstance(answer, Chunks):
                    return answer
        return Chunks()

    async def _read(self, peer: PeerId, name: bytes, offset: int, length: int) -> bytes:
        read = partial(self._read_unmeasured, peer, name, offset, length)
        meter = self.meters.setdefault(peer, Meter())
        return await self.meter.measure(partial(meter.measure, read, length), length)

    async def fetch(
        self,
        blob: BlobId,
        size: int,
        holders: Sequence[PeerId],
        *,
        more_holders: MoreHolders | None = None,
        owner: str = "",
    ) -> Path:
        """Return the path of a read-only file with the blob, and download the blob first if
        necessary.

        `holders` lists the peers to ask, best first. If all of them fail, `more_holders` is called
        to find others. If `owner` is given, the blob is pinned under that name, which protects it
        from eviction.

        Raises BlobUnavailable, StoreFull or OSError, and ValueError if `size` is out of range.
        """
        await self.ensure(blob, size, holders, more_holders=more_holders, owner=owner)
        path = await self.store.path(blob)
        # The blob was evicted or damaged just after the download. That is rare, so the caller
        # decides whether to try again.
        if path is None:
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
        """Download a blob into the store unless it is already there.

        The arguments and errors are those of `fetch`. Small blobs may share a file in the store.
        Unlike `fetch`, this method does not copy such a blob to a separate file, so read the blob
        with `store.read`.
        """
        async with self._lock_blob(blob, size) as shared:
            # Copying an exported file into the store saves a download. If the user has changed or
            # removed the file, the copy fails and the blob is downloaded after all. `copy_in` pins
            # the blob under the owner name "exported", which is needed only during the copy.
            if path := self._export_paths.pop(blob, None):
                try:
                    with suppress(OSError, ValueError):
                        await self.store.copy_in(Path(path), blob, "exported")
                finally:
                    self.store.unpin("exported", blob)
            if not await self.store.intact(blob):
                await self._transfer(shared, blob, size, holders, more_holders, owner)
            if owner:
                self.store.pin(owner, blob)

    async def export(
        self,
        blob: BlobId,
        size: int,
        holders: Sequence[PeerId],
        path: Path,
        more_holders: MoreHolders | None = None,
    ) -> None:
        """Make `path` a file with the blob, unless the file exists or the blob is empty.

        The blob is copied from the store if it is there. Otherwise it is downloaded, without being
        added to the store, and an earlier attempt with the same `path` is resumed. The errors are
        those of `fetch`.
        """
        disk = self.store.disk
        async with self._lock_blob(blob, size):
            if not size or await disk.run(path.exists):
                return
            with closing(await disk.run(Export, disk, path, blob, size)) as export:
                if source := await self.store.path(blob):
                    await export.copy(source)
                else:
                    await self._new_transfer(blob, size, holders, more_holders, "").fill(export)
                    self._export_paths[blob] = str(path)

    @asynccontextmanager
    async def _lock_blob(self, blob: BlobId, size: int) -> AsyncIterator[_Shared]:
        """Wait until no other caller is downloading the blob, and make later callers wait."""
        if not 0 <= size <= BLOB_BYTES_MAX:
            raise ValueError(
                f"a blob's size must be between 0 and {BLOB_BYTES_MAX} bytes, not {size}"
            )
        shared = self._shared.setdefault(blob, _Shared())
        shared.users += 1
        try:
            async with shared.lock:
                yield shared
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
        """Download `length` bytes at `offset` of a blob into the new file `into`.

        Nothing is added to the store. If the download fails or is cancelled, the file is removed.
        Raises BlobUnavailable or OSError, and ValueError if the range is invalid.
        """
        if not 0 <= offset <= offset + length <= size <= BLOB_BYTES_MAX:
            raise ValueError(
                f"[{offset}, {offset + length}) is not a valid range in a blob of {size} bytes"
            )
        transfer = self._new_transfer(blob, size, holders, more_holders, owner="")
        disk = self.store.disk
        with opened(disk, into, CREATE_FLAGS) as fd:
            try:
                await transfer.read_part(
                    offset, length, lambda data, at: disk.run(write_all, disk, fd, data, at)
                )
            except BaseException:
                unlink_quietly(disk, into)
                raise

    def _new_transfer(
        self,
        blob: BlobId,
        size: int,
        holders: Sequence[PeerId],
        more_holders: MoreHolders | None,
        owner: str,
    ) -> Transfer:
        look = partial(self.look, blob=blob)
        return Transfer(
            self.store,
            self._read,
            self._chunk_slots,
            blob,
            size,
            holders,
            more_holders,
            owner,
            look,
            self._start_chunk,
            self._is_connected,
        )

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
            # The caller that held the lock before us has just tried the same peers and failed.
            raise BlobUnavailable(blob, failure.tried)
        transfer = self._new_transfer(blob, size, holders, more_holders, owner)
        try:
            await transfer.run()
        except BlobUnavailable as error:
            shared.failure, shared.asked_for_more = error, more_holders is not None
            raise
