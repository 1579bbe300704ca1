"""The chunks of one blob on their way here, from all who have them.

- Holders have the whole blob. Others that fetch it, too, are learnt of from them after SCOUT_S, and
  give what they have by then.
- Each peer begins at another chunk, and holders are asked first for what nobody else has. So a blob
  that many fetch leaves its first holder about once, however many they are.
- Faster peers get more to do. Towards the end idle ones are asked again for chunks that others have
  been owing for long: a stalled peer delays nobody.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Sequence

import trio

from dht.core.identity import PeerId
from grid.protocol.messages import Chunks
from grid.protocol.ranges import RangeSet
from grid.storage.blobs.blob import BLOB_ID_BYTES, BlobId, chunk_span
from grid.storage.blobs.writer import Writer

SOURCES_AT_ONCE = 6
"""More holders rarely make it faster; the others are reserves."""
OTHERS_MAX = 8
"""Peers that fetch the blob, too, and are asked for what they have."""
CHUNKS_PER_SOURCE = 4
"""In flight from one source: covers a round trip of 30 ms at 1 Gbit/s. It begins with one."""
SLOW_S = 0.25
"""Where a chunk takes longer, two at a time keep the link busy. More would only be chosen before it
is known what others have by then."""
OVERDUE_S = 1.0
"""When an idle source may be asked for what another one owes, or a holder for what others have; on
slow links later: after OVERDUE_CHUNKS times what a chunk takes."""
OVERDUE_CHUNKS = 4
SCOUT_S = 0.5
"""Between two questions who else has what. A blob that is here by then needs no others."""
SCOUT_S_PER_CHUNK = 1e-5
"""More, for a very large blob: an answer takes a hundredth of that to read."""
CANDIDATES = 16
"""Chunks of a peer among which the rarest is taken."""
PASSED_OVER_MAX = 1024
"""Chunks that are not asked of a holder because others have them, for each that is: a
millisecond.
"""
FAILURES_MAX = 3
"""In a row; then a source is dropped for this transfer."""
PAUSE_S = 0.2
"""Before a source that failed is asked again, times its failures."""

Ask = Callable[["Source", bytes, int, int], Awaitable[bytes | None]]
Look = Callable[[PeerId], Awaitable[Chunks]]


class Source:
    """One peer in one transfer. doubt: why its chunks are not believed under the current list."""

    def __init__(self, peer: PeerId, chunks: RangeSet | None = None) -> None:
        """chunks: those that it has; None: all."""
        self.peer = peer
        self.chunks = chunks
        self.offers = RangeSet()
        """Those that may be asked of it yet."""
        self.at_once = 1
        """How many chunks to ask for at a time."""
        self._here = b""  # its last word, so that only what is new is looked at
        self._coming = b""
        self.failures = 0
        self.failed_s = -math.inf
        self.gone = ""  # why it is dropped for good
        self.doubt = ""

    @property
    def usable(self) -> bool:
        """Whether it may be asked."""
        return not self.gone and not self.doubt

    @property
    def pause_s(self) -> float:
        """How long to wait before it is asked again."""
        return PAUSE_S * self.failures if self.usable else 0.0

    def has(self, index: int) -> bool:
        """Whether it has this chunk, as far as is known."""
        return self.chunks is None or index in self.chunks

    def expects(self, index: int) -> bool:
        """Whether this chunk is on its way to it."""
        return index // 8 < len(self._coming) and bool(self._coming[index // 8] >> index % 8 & 1)

    def learn(self, found: Chunks) -> bool:
        """Take its word of what it has; return whether that is more than before."""
        assert self.chunks is not None
        before, self._here, self._coming = (
            self._here.ljust(len(found.here), b"\0"),
            found.here,
            found.coming,
        )
        for byte, (old, new) in enumerate(zip(before, found.here, strict=False)):
            if new != old:
                for index in range(8 * byte, 8 * byte + 8):
                    if new >> index % 8 & 1:
                        self.offers.update(self.chunks.add(index, index + 1))
        return before != found.here

    def fail(self, asked_s: float, why: str) -> None:
        """A connection that breaks fails everything asked for before; that counts once."""
        if asked_s > self.failed_s:
            self.failures += 1
            self.failed_s = trio.current_time()
        if self.failures >= FAILURES_MAX:
            self.gone = why


class _Ask:
    """A chunk on its way from one source."""

    def __init__(self, source: Source) -> None:
        self.source = source
        self.since_s = trio.current_time()
        self.scope = trio.CancelScope()


class Swarm:
    """Fetches the missing chunks until all are there or no holder is usable."""

    def __init__(
        self,
        blob: BlobId,
        ask: Ask,
        look: Look,
        places: trio.Semaphore,
        writer: Writer,
        hashes: bytes,
        holders: Sequence[Source],
        first: int,
    ) -> None:
        """ask: one read; None if it failed. look: what a peer has of the blob, by its own word.
        places: chunks that this peer may have in memory. holders: who has the whole blob, best
        first. first: decides at which chunk this peer begins.
        """
        self._blob = blob
        self._ask = ask
        self._look = look
        self._places = places
        self._writer = writer
        self._hashes = hashes
        self._holders = tuple(holders)
        self._sources = {holder.peer: holder for holder in holders}
        self._reserves = OrderedDict.fromkeys(holders)
        self._working = 0
        self._asks: dict[int, list[_Ask]] = {}
        self._chunk_s = 0.0
        """What a chunk takes from question to answer, lately."""
        self._changed = trio.Event()
        self._complete = trio.Event()
        self._broken: Exception | None = None
        start = first % writer.chunks
        missing = [
            index for lo, hi in writer.have.gaps(0, writer.chunks) for index in range(lo, hi)
        ]
        missing.sort(key=lambda index: (index < start, index))
        self._missing: OrderedDict[int, None] = OrderedDict.fromkeys(missing)
        """Chunks that are to be asked for."""
        self._shared: OrderedDict[int, None] = OrderedDict()
        """More of them, which others than the holders have, too."""
        self._rare_s = -math.inf
        """When a holder was last asked for what nobody else had."""
        self._news_s = -math.inf
        """When a chunk came last, here or to one of the others."""

    async def run(self) -> None:
        """Raises StoreFull (what was written is discarded), OSError."""
        async with trio.open_nursery() as scouting:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                for _ in range(SOURCES_AT_ONCE):
                    self._start_source()
                scouting.start_soon(self._scout)
            scouting.cancel_scope.cancel()
        if self._broken is not None:
            self._writer.discard()
            raise self._broken

    # ---- who gives ----

    def _start_source(self) -> None:
        if self._reserves:
            self._working += 1
            self._nursery.start_soon(self._work_source, self._reserves.popitem(last=False)[0])

    async def _work_source(self, source: Source) -> None:
        async with trio.open_nursery() as nursery:
            for place in range(min(CHUNKS_PER_SOURCE, self._writer.chunks)):
                nursery.start_soon(self._work, source, place)
        if not source.usable:
            self._start_source()
        self._working -= 1

    async def _scout(self) -> None:
        """Ask who else fetches the blob, and what they have by now."""
        while True:
            await trio.sleep(SCOUT_S + SCOUT_S_PER_CHUNK * self._writer.chunks)
            async with trio.open_nursery() as nursery:
                for source in list(self._sources.values()):
                    if source.usable:
                        nursery.start_soon(self._look_at, source)
            while self._working and self._reserves and self._working < SOURCES_AT_ONCE + OTHERS_MAX:
                self._start_source()
            self._wake()

    async def _look_at(self, source: Source) -> None:
        found = await self._look(source.peer)
        if source.chunks is not None:
            if (
                found.size == self._writer.size
                and len(found.here) == -(-self._writer.chunks // 8)
                and source.learn(found)
            ):
                self._news_s = trio.current_time()
            return
        for peer in map(PeerId, found.peers):
            if peer not in self._sources and len(self._sources) < len(self._holders) + OTHERS_MAX:
                self._sources[peer] = other = Source(peer, RangeSet())
                self._reserves[other] = None

    # ---- what is asked of whom ----

    async def _work(self, source: Source, place: int) -> None:
        while source.usable and not self._writer.complete:
            changed = self._changed
            index = self._next(source) if place < source.at_once else None
            if index is None:
                if (
                    not any(holder.usable for holder in self._holders)
                    and self._news_s <= self._overdue_s()
                ):
                    return  # what is missing has to be found elsewhere
                with trio.move_on_after(OVERDUE_S):
                    await changed.wait()
                continue
            ask = _Ask(source)
            self._asks.setdefault(index, []).append(ask)
            self._writer.coming.add(index)
            try:
                with ask.scope:
                    await self._chunk(source, index)
            except Exception as error:
                self._broken = error
                self._nursery.cancel_scope.cancel()
            finally:
                self._settle(index, ask)
            if source.pause_s:
                with trio.move_on_after(source.pause_s):
                    await self._complete.wait()

    def _next(self, source: Source) -> int | None:
        """Choose the chunk to ask of it."""
        now_s = trio.current_time()
        overdue_s = self._overdue_s()
        index = self._rare(now_s, overdue_s) if source.chunks is None else self._offered(source)
        if index is not None:
            return index
        for index, asks in self._asks.items():
            if (
                asks[-1].since_s <= overdue_s
                and source.has(index)
                and all(ask.source is not source for ask in asks)
            ):
                return index
        return None

    def _overdue_s(self) -> float:
        """What was due at this time should be here by now."""
        return trio.current_time() - max(OVERDUE_S, OVERDUE_CHUNKS * self._chunk_s)

    def _rare(self, now_s: float, overdue_s: float) -> int | None:
        """One that only holders have, and nobody else expects; or any when there was none for
        long.
        """
        for _ in range(PASSED_OVER_MAX):
            if not self._missing:
                break
            index = self._missing.popitem(last=False)[0]
            if not self._owners(index) and not any(
                source.expects(index) for source in self._sources.values()
            ):
                self._rare_s = now_s
                return index
            self._shared[index] = None
        return (
            self._shared.popitem(last=False)[0]
            if self._shared and self._rare_s <= overdue_s
            else None
        )

    def _offered(self, source: Source) -> int | None:
        """One of those that this peer has, the rarest of some."""
        while source.offers:
            lo, hi = source.offers.take_first(CANDIDATES)
            wanted = [
                index for index in range(lo, hi) if index in self._missing or index in self._shared
            ]
            if wanted:
                best = min(wanted, key=self._owners)
                source.offers.update((index, index + 1) for index in wanted if index != best)
                (self._missing if best in self._missing else self._shared).pop(best)
                return best
        return None

    def _owners(self, index: int) -> int:
        """Return how many of the others that fetch the blob have this chunk."""
        return sum(
            source.chunks is not None and index in source.chunks
            for source in self._sources.values()
            if source.usable
        )

    async def _chunk(self, source: Source, index: int) -> None:
        offset, length = chunk_span(self._writer.size, index)
        at = index * BLOB_ID_BYTES
        async with self._places:
            asked_s = trio.current_time()
            data = await self._ask(source, self._blob, offset, length)
            if data is None:
                return
            took_s = trio.current_time() - asked_s
            source.at_once = CHUNKS_PER_SOURCE if took_s < SLOW_S else 2
            self._chunk_s += (took_s - self._chunk_s) / CHUNKS_PER_SOURCE
            if not await self._writer.write(index, data, self._hashes[at : at + BLOB_ID_BYTES]):
                source.doubt = f"sent other bytes than those of chunk {index}"

    def _settle(self, index: int, ask: _Ask) -> None:
        """A chunk came, or didn't: whoever waits may look again."""
        asks = self._asks[index]
        asks.remove(ask)
        if index in self._writer.have:
            self._news_s = trio.current_time()
            for other in asks:
                other.scope.cancel()
        elif not asks:
            self._missing[index] = None
            self._missing.move_to_end(index, last=False)
            for source in self._sources.values():
                if source.chunks is not None and index in source.chunks:
                    source.offers.add(index, index + 1)
        if not asks:
            del self._asks[index]
            self._writer.coming.discard(index)
        self._wake()
        if self._writer.complete:
            self._complete.set()

    def _wake(self) -> None:
        self._changed.set()
        self._changed = trio.Event()
