"""Downloads one blob from several other peers, without trusting any of them.

The peers that have a blob are called its holders, and any of them may be slow, fail or send wrong
data. `fetch.py` creates one `Transfer` for each download.

A blob of at most one chunk (1 MiB) is simple. We ask one holder after another until the received
bytes have the right hash.

For a larger blob, the final hash cannot show which holder sent a wrong chunk. We therefore first
ask one holder for a list of the hashes of all chunks. We then download chunks from all holders in
parallel (`swarm.py` schedules that) and check each chunk against the list. If a holder's chunk
contradicts the list, that holder is suspended. The chunk is requested from another holder.

The list itself may be false. That shows in one of two ways: either all chunks match the list but
the whole blob has the wrong hash, or no holder's chunks match the list. We then drop the holder
that sent the list, lift all suspensions, and start again with a list from another holder. Chunks on
disk that match the new list are kept. In every case, the blob enters the store only if its whole
content matches its name.

If a request fails, we ask the holder again after a pause. We drop it after `swarm.FAILURES_MAX`
failures in a row. A holder that says that it lacks the blob is dropped at once.

A slow request counts as failed, so that a faster holder gets its turn. If no better holder is left,
that would only discard the bytes that are on their way, and a download through a slow relay would
never end. We then wait for as long as the connection to the holder makes progress.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import InitVar, dataclass
from typing import TypeAlias

import trio

from dht.core.callbacks import PeerPredicate
from dht.core.identity import PeerId
from grid.storage.blobs.blob import (
    BLOB_ID_BYTES,
    CHECKED_SUFFIX,
    CHUNK_BYTES,
    HASH_LIST_CHUNKS_MAX,
    HASH_LIST_SUFFIX,
    BadBlob,
    BlobId,
    BlobMissing,
    BlobUnavailable,
    blob_id,
    chunk_count,
)
from grid.storage.blobs.store import BlobStore
from grid.storage.blobs.swarm import Look, Source, Swarm
from grid.storage.blobs.writer import Writer
from grid.transport import errors as transport

Read: TypeAlias = Callable[[PeerId, bytes, int, int], Awaitable[bytes]]
"""A function that takes a peer, a blob's name, an offset and a length, and returns those bytes from
that peer. It may raise any exception. BlobMissing means that the peer does not have the blob.
"""
MoreHolders: TypeAlias = Callable[[BlobId], Awaitable[Sequence[PeerId]]]
"""A function that searches for further peers that have a blob."""
Write: TypeAlias = Callable[[bytes, int], Awaitable[object]]
"""A function that receives a piece of a requested range and the piece's offset within that range.
Pieces arrive in any order. The function may raise OSError.
"""

READ_S = 5.0
"""The fixed part of the timeout for one read."""
READ_S_PER_BYTE = 25e-6
"""The time that is added to a read's timeout for each requested byte. A read thus fails if it is
slower than 40 kB/s, or about half a minute per megabyte.
"""
SCAN_S_PER_BYTE = 2e-8
"""The time that `Transfer.read_part` adds to a read's timeout for each byte of the whole blob.

The holder verifies the whole blob before it answers the first read from `read_part`. We assume that
it does so at 50 MB/s or more.
"""
PART_READS_MAX = 4
"""The number of chunks that `Transfer.read_part` requests at once. Four fill a gigabit link."""
MORE_HOLDERS_ROUNDS_MAX = 3
"""The number of times that one download may search for further holders."""

NOT_HELD = (BlobMissing, transport.BlobMissing)


@dataclass(eq=False)
class Transfer:
    """The download of one blob, or of one range of it. An instance can be used only once.

    The blob is read from `holders`. If all of them fail, `more_holders` is called to find others.

    `chunk_slots` limits the number of chunks in memory, across all of this peer's downloads. The
    stored blob is pinned (protected from eviction) in the name of `owner`. `look` asks a peer which
    chunks it has. The download starts at chunk `first`, modulo the number of chunks. If
    `is_connected` returns True for a peer, `read` fails by itself when that peer stalls.
    """

    store: BlobStore
    read: Read
    chunk_slots: trio.Semaphore
    blob: BlobId
    size: int
    holders: InitVar[Sequence[PeerId]]
    more_holders: MoreHolders | None
    owner: str
    look: Look
    first: int
    is_connected: PeerPredicate

    def __post_init__(self, holders: Sequence[PeerId]) -> None:
        # A `Source` is the state of one holder. `gone` says why it was dropped, and `doubt` why it
        # is suspended. It is `usable` while both are "". `failures` counts its failures in a row.
        self._holders = {peer: Source(peer) for peer in holders}
        self._search_count = 0

    async def run(self) -> None:
        """Download the whole blob into the store. Raises BlobUnavailable, StoreFull or OSError.

        If the download is cancelled or runs out of holders, the chunks received so far stay on disk
        for the next attempt.
        """
        if self.size <= CHUNK_BYTES:
            await self._run_single()
            return
        await self.fill(self.store.open_writer(self.blob, self.size))

    async def fill(self, writer: Writer) -> None:
        """Download the whole blob into `writer`, and close it. Raises as `run` does."""
        try:
            while not await self._attempt(writer):
                pass
        finally:
            writer.close()

    # ---- holders ----

    async def _usable_holders(self) -> list[Source]:
        """Return the usable holders, best first, searching if need be. Raises BlobUnavailable."""
        while True:
            usable = [holder for holder in self._holders.values() if holder.usable]
            if usable:
                return sorted(usable, key=lambda holder: holder.failures)
            if self.more_holders is None or self._search_count >= MORE_HOLDERS_ROUNDS_MAX:
                raise BlobUnavailable(
                    self.blob, {h.peer: h.gone or h.doubt for h in self._holders.values()}
                )
            self._search_count += 1
            for peer in await self.more_holders(self.blob):
                self._holders.setdefault(peer, Source(peer))

    async def _best_holder(self) -> Source:
        """Return the best holder, after a pause if it has just failed. Raises BlobUnavailable."""
        best = (await self._usable_holders())[0]
        await trio.sleep(best.pause_s)
        return best

    async def ask(
        self, holder: Source, name: bytes, offset: int, length: int, extra_s: float = 0.0
    ) -> bytes | None:
        """Read a range from one holder, with `extra_s` added to the usual timeout.

        `name` is the blob's id. With `HASH_LIST_SUFFIX` it asks for the list of chunk hashes
        instead, and with `CHECKED_SUFFIX` it asks the holder to verify the bytes first.

        If the read fails, record the failure in `holder` and return None.
        """
        asked_s = trio.current_time()
        error = ""
        timeout_s = READ_S + extra_s + length * READ_S_PER_BYTE
        # A timeout helps only if another holder without failures could take over. A read from a
        # connected peer fails by itself if that peer stalls.
        if self.is_connected(holder.peer) and not any(
            other is not holder and other.usable and not other.failures
            for other in self._holders.values()
        ):
            timeout_s = math.inf
        try:
            with trio.move_on_after(timeout_s) as timeout_scope:
                data = await self.read(holder.peer, name, offset, length)
                if len(data) == length:
                    holder.failures = 0
                    return data
                # Each reason describes the holder. `BlobUnavailable` lists them by peer.
                error = f"sent {len(data)} bytes instead of {length}"
            if timeout_scope.cancelled_caught:
                error = f"took over {trio.current_time() - asked_s:.0f} s"
        except NOT_HELD:
            holder.gone = "does not hold it"
            return None
        except transport.PeerUnreachable as failure:
            error = f"can't be reached: {failure.why}"
        # Any network error counts against this holder only, and must not end the download.
        except Exception as failure:
            error = f"{type(failure).__name__}: {failure}".splitlines()[0]
        holder.fail(asked_s, error)
        return None

    # ---- downloading a range ----

    async def read_part(self, offset: int, length: int, write: Write) -> None:
        """Download only a range of the blob and pass it to `write`. Nothing is added to the store.

        This peer cannot check a range against the hash of the whole blob, so it relies on the
        holder to verify its own copy (see `checked.py`). Raises BlobUnavailable or OSError.
        """
        starts = iter(range(0, length, CHUNK_BYTES))
        errors: list[Exception] = []
        # The lock keeps the concurrent calls of `read_chunks` from searching for more holders at
        # the same time.
        holder_lock = trio.Lock()

        async def read_chunks() -> None:
            try:
                for start in starts:
                    await write(
                        await self._read_checked(
                            holder_lock, offset + start, min(CHUNK_BYTES, length - start)
                        ),
                        start,
                    )
            except (BlobUnavailable, OSError) as error:
                errors.append(error)
                nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            for _ in range(min(PART_READS_MAX, chunk_count(length))):
                nursery.start_soon(read_chunks)
        if errors:
            raise errors[0]

    async def _read_checked(self, holder_lock: trio.Lock, offset: int, length: int) -> bytes:
        while True:
            async with holder_lock:
                holder = await self._best_holder()
            async with self.chunk_slots:
                data = await self.ask(
                    holder, self.blob + CHECKED_SUFFIX, offset, length, self.size * SCAN_S_PER_BYTE
                )
            if data is not None:
                return data

    # ---- downloading a blob of one chunk ----

    async def _run_single(self) -> None:
        while True:
            holder = await self._best_holder()
            async with self.chunk_slots:
                data = await self.ask(holder, self.blob, 0, self.size) if self.size else b""
                if data is not None:
                    if blob_id(data) == self.blob:
                        await self.store.put(data, owner=self.owner, blob=self.blob)
                        return
                    holder.gone = "sent bytes that don't match the blob's hash"

    # ---- downloading a blob of several chunks ----

    async def _attempt(self, writer: Writer) -> bool:
        """Get a list of chunk hashes and download the chunks. Return True if the blob is stored,
        and False if the list was false.
        """
        list_source, hashes = await self._fetch_hash_list()
        # Keep the chunks on disk that match this list, so that only the others are downloaded.
        await writer.recheck(hashes)
        while not writer.complete:
            try:
                holders = await self._usable_holders()
            except BlobUnavailable:
                # If a holder is only suspended, the list may be at fault rather than its chunk.
                if not any(holder.doubt for holder in self._holders.values()):
                    raise
                self._reject_hash_list(
                    list_source, "gave a list of chunk hashes that no holder's chunks match"
                )
                return False
            # If this returns with chunks still missing, the loop looks for usable holders again.
            await Swarm(
                self.ask, self.look, self.chunk_slots, writer, hashes, holders, self.first
            ).run()
        try:
            await writer.publish(owner=self.owner)
        except BadBlob:
            self._reject_hash_list(list_source, "gave a false list of chunk hashes")
            return False
        return True

    async def _fetch_hash_list(self) -> tuple[Source, bytes]:
        """Download the list of chunk hashes. Return the holder that sent it, and the list."""
        total = chunk_count(self.size) * BLOB_ID_BYTES
        page = HASH_LIST_CHUNKS_MAX * BLOB_ID_BYTES
        while True:
            list_source = await self._best_holder()
            hashes = bytearray()
            while len(hashes) < total:
                part = await self.ask(
                    list_source,
                    self.blob + HASH_LIST_SUFFIX,
                    len(hashes),
                    min(page, total - len(hashes)),
                )
                if part is None:
                    break
                hashes += part
            else:
                return list_source, bytes(hashes)

    def _reject_hash_list(self, list_source: Source, why: str) -> None:
        """Drop a holder that sent a false list, and lift the suspensions based on that list."""
        list_source.gone = why
        for holder in self._holders.values():
            holder.doubt = ""
