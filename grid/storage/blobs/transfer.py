"""One blob's way here from several holders at once, none of whom is believed.

- A blob of up to one chunk is its own proof: ask one holder after the other.
- A larger one needs a list of chunk hashes; one holder (the *giver*) is asked for it. Chunks come
  from all holders, faster ones get more to do. A holder whose chunk contradicts the list is
  dropped, its chunk fetched elsewhere. `swarm.py` has who is asked for what.
- When all chunks are there and the whole still has the wrong hash, or when nobody's chunks fit the
  list, the list was a lie: the giver is dropped, verdicts based on its list are void, and it begins
  anew with what matches the next list.
- A holder that fails is asked again after a pause, FAILURES_MAX times; one that says it has no such
  blob is not.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import TypeAlias

import trio

from dht.core.identity import PeerId
from grid.storage.blobs.blob import (
    BLOB_ID_BYTES,
    CHECKED_SUFFIX,
    CHUNK_BYTES,
    HASH_LIST_CHUNKS_MAX,
    BadBlob,
    BlobId,
    BlobMissing,
    BlobUnavailable,
    blob_id,
    chunk_count,
    hash_list_name,
)
from grid.storage.blobs.store import BlobStore
from grid.storage.blobs.swarm import Look, Source, Swarm
from grid.storage.blobs.writer import Writer
from grid.transport import errors as transport

Read: TypeAlias = Callable[[PeerId, bytes, int, int], Awaitable[bytes]]
"""(peer, name, offset, length) → the bytes. May raise anything; BlobMissing means: not held."""
Write: TypeAlias = Callable[[bytes, int], Awaitable[object]]
"""Takes bytes of a part and their offset in it, in any order. May raise OSError."""

READ_S = 5.0
"""Patience with one read, whatever its length; and for each byte of it:"""
READ_S_PER_BYTE = 25e-6
"""A megabyte that takes over half a minute (40 kB/s) counts as a failure."""
SCAN_S_PER_BYTE = 2e-8
"""Before its first checked read, a holder reads the whole blob: at 50 MB/s or more."""
PART_READS_MAX = 4
"""Chunks of one part that are asked for at a time: they keep a gigabit busy."""
MORE_HOLDERS_ROUNDS_MAX = 3
"""How often further holders are asked for."""

NOT_HELD = (BlobMissing, transport.BlobMissing)


class Transfer:
    """Brings one blob into the store. Not reusable."""

    def __init__(
        self,
        store: BlobStore,
        read: Read,
        places: trio.Semaphore,
        blob: BlobId,
        size: int,
        holders: Sequence[PeerId],
        more_holders: Callable[[BlobId], Awaitable[Sequence[PeerId]]] | None,
        owner: str,
        look: Look,
        first: int = 0,
    ) -> None:
        """look: see `Swarm`. first: decides at which chunk this peer begins, if it isn't the only
        one.
        """
        self._store = store
        self._read = read
        self._places = places
        self.blob = blob
        self.size = size
        self._holders = {peer: Source(peer) for peer in holders}
        self._more_holders = more_holders
        self._more_rounds = 0
        self._owner = owner
        self._look = look
        self._first = first

    async def run(self) -> None:
        """Raises BlobUnavailable, StoreFull, OSError. What came stays for the next attempt."""
        if self.size <= CHUNK_BYTES:
            await self._run_single()
            return
        writer = self._store.open_writer(self.blob, self.size)
        try:
            while not await self._attempt(writer):
                pass
        finally:
            writer.close()

    # ---- holders ----

    async def _usable(self) -> list[Source]:
        """Return holders to ask, best first; look for more if need be."""
        while True:
            usable = [holder for holder in self._holders.values() if holder.usable]
            if usable:
                return sorted(usable, key=lambda holder: holder.failures)
            if self._more_holders is None or self._more_rounds >= MORE_HOLDERS_ROUNDS_MAX:
                raise BlobUnavailable(
                    self.blob, {h.peer: h.gone or h.doubt for h in self._holders.values()}
                )
            self._more_rounds += 1
            for peer in await self._more_holders(self.blob):
                self._holders.setdefault(peer, Source(peer))

    async def _best(self) -> Source:
        """The next one to ask, after a pause if all have failed lately. Raises BlobUnavailable."""
        best = (await self._usable())[0]
        await trio.sleep(best.pause_s)
        return best

    async def ask(
        self, holder: Source, name: bytes, offset: int, length: int, extra_s: float = 0.0
    ) -> bytes | None:
        """One read; None if it failed, which the holder's account shows then."""
        asked_s = trio.current_time()
        error = ""
        try:
            with trio.move_on_after(READ_S + extra_s + length * READ_S_PER_BYTE) as patience:
                data = await self._read(holder.peer, name, offset, length)
                if len(data) == length:
                    holder.failures = 0
                    return data
                error = f"sent {len(data)} bytes instead of {length}"
            if patience.cancelled_caught:
                error = f"took over {trio.current_time() - asked_s:.0f} s"
        except NOT_HELD:
            holder.gone = "does not hold it"
            return None
        # whatever the network may raise: this holder's, and nobody else's, failure
        except Exception as failure:
            error = f"{type(failure).__name__}: {failure}".splitlines()[0]
        holder.fail(asked_s, error)
        return None

    # ---- a part ----

    async def read_part(self, offset: int, length: int, write: Write) -> None:
        """Read a range instead of the whole; nothing enters the store. Raises BlobUnavailable,
        OSError.
        """
        starts = iter(range(0, length, CHUNK_BYTES))
        errors: list[Exception] = []
        choosing = trio.Lock()  # so that one at a time looks for more holders

        async def read_chunks() -> None:
            try:
                for at in starts:
                    await write(
                        await self._read_checked(
                            choosing, offset + at, min(CHUNK_BYTES, length - at)
                        ),
                        at,
                    )
            except (BlobUnavailable, OSError) as error:
                errors.append(error)
                nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            for _ in range(min(PART_READS_MAX, chunk_count(length))):
                nursery.start_soon(read_chunks)
        if errors:
            raise errors[0]

    async def _read_checked(self, choosing: trio.Lock, offset: int, length: int) -> bytes:
        while True:
            async with choosing:
                holder = await self._best()
            async with self._places:
                data = await self.ask(
                    holder, self.blob + CHECKED_SUFFIX, offset, length, self.size * SCAN_S_PER_BYTE
                )
            if data is not None:
                return data

    # ---- one chunk ----

    async def _run_single(self) -> None:
        while True:
            holder = await self._best()
            async with self._places:
                data = await self.ask(holder, self.blob, 0, self.size) if self.size else b""
                if data is not None:
                    if blob_id(data) == self.blob:
                        await self._store.put(data, owner=self._owner, blob=self.blob)
                        return
                    holder.gone = "sent other bytes than those of the blob"

    # ---- many chunks ----

    async def _attempt(self, writer: Writer) -> bool:
        """Fetch what one hash list covers; return whether the blob is published."""
        giver, hashes = await self._list()
        await writer.recheck(hashes)
        while not writer.complete:
            try:
                holders = await self._usable()
            except BlobUnavailable:
                if not any(holder.doubt for holder in self._holders.values()):
                    raise
                self._retract(giver, "gave a list of chunk hashes nobody's chunks match")
                return False
            await Swarm(
                self.blob, self.ask, self._look, self._places, writer, hashes, holders, self._first
            ).run()
        try:
            await writer.publish(owner=self._owner)
        except BadBlob:
            self._retract(giver, "gave a false list of chunk hashes")
            return False
        return True

    async def _list(self) -> tuple[Source, bytes]:
        """The list of chunk hashes, and whom it is from."""
        total = chunk_count(self.size) * BLOB_ID_BYTES
        page = HASH_LIST_CHUNKS_MAX * BLOB_ID_BYTES
        while True:
            giver = await self._best()
            hashes = bytearray()
            while len(hashes) < total:
                part = await self.ask(
                    giver, hash_list_name(self.blob), len(hashes), min(page, total - len(hashes))
                )
                if part is None:
                    break
                hashes += part
            else:
                return giver, bytes(hashes)

    def _retract(self, giver: Source, why: str) -> None:
        giver.gone = why
        for holder in self._holders.values():
            holder.doubt = ""
