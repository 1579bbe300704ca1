"""Decides which chunk of a large blob to request from which peer, in the manner of BitTorrent.

Often many peers need the same blob at once, for example a job's input file, and only one peer has
it. If they all downloaded the whole blob from that peer, that peer's link would be the bottleneck.
The downloaders therefore exchange chunks (pieces of 1 MiB) among themselves. `transfer.py` runs one
`Swarm` on the downloading peer.

There are two kinds of source. A *holder* has the whole blob. A *partial source* is another peer
that is downloading the blob and has only some chunks.

- Every `POLL_S`, the swarm asks the holders which other peers are downloading the blob, and asks
  those peers which chunks they have.
- Each peer starts at a different chunk. At first it asks holders only for rare chunks. A chunk is
  rare if no partial source has it or has requested it. A holder therefore sends each chunk only
  about once, however many peers download the blob.
- A source gets a new request whenever it has answered one, so faster sources deliver more chunks.
- When a request is overdue, an idle source is asked for the same chunk. A stalled peer therefore
  cannot hold up the end of the download.

For example, A holds a blob of 100 chunks. B starts at chunk 0 and C starts at chunk 50. Each gets
about half of the chunks from A and the other half from the other downloader.

Each source has up to `CHUNKS_PER_SOURCE` *lanes*, which are trio tasks that request one chunk at a
time. Only the first `Source.at_once` lanes are active. A chunk that we lack is in one of three
collections:

1. It starts in `_missing`.
2. A holder's lane moves it to `_not_rare` on finding that it is not rare.
3. A request moves it from either of those to `_requests_by_chunk`. If all its requests fail, it
   goes back to `_missing`.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Sequence

import trio

from dht.core.identity import PeerId
from grid.ipc.ranges import RangeSet
from grid.protocol.messages import Chunks
from grid.storage.blobs.blob import chunk_span
from grid.storage.blobs.writer import Writer, hash_at

SOURCES_AT_ONCE = 6
"""The number of holders that are used at the start. Using more holders rarely speeds up a download,
so the others are kept in reserve.
"""
OTHERS_MAX = 8
"""The largest number of partial sources that a download uses."""
CHUNKS_PER_SOURCE = 4
"""The largest number of outstanding requests to one source. This many keep a 1 Gbit/s link busy at
a round-trip time of 30 ms. A new source gets only one request until it has answered.
"""
SLOW_S = 0.25
"""A source that takes longer than this per chunk gets only two requests at once, which are enough
to keep such a slow link busy. More requests would commit us to chunks that a partial source might
soon be able to supply.
"""
OVERDUE_S = 1.0
"""The shortest time after which a request is overdue. An idle source may then be asked for the same
chunk.

This time also limits how long holders are reserved for rare chunks, which are the chunks that no
partial source has or has requested. If no rare chunk has been requested for this long, holders are
asked for other chunks too.
"""
OVERDUE_CHUNKS = 4
"""On slow links, a request is overdue after this multiple of the typical time per chunk, if that is
longer than `OVERDUE_S`.
"""
POLL_S = 0.5
"""The interval at which sources are asked which chunks they have and which peers are downloading. A
download that finishes sooner uses only holders.
"""
POLL_S_PER_CHUNK = 1e-5
"""The time that is added to `POLL_S` for each chunk of the blob. Very large blobs are polled less
often because the answers are long. Processing an answer takes about 1% of the added time.
"""
CANDIDATES = 16
"""To pick the rarest chunk from a partial source, we compare this many of its chunks."""
PASSED_OVER_MAX = 1024
"""The maximum number of chunks that are skipped while searching for a chunk that no partial source
has. This limits one search to about a millisecond.
"""
FAILURES_MAX = 3
"""The number of consecutive failures after which a source is dropped from the download."""
PAUSE_S = 0.2
"""The pause before a failed source is asked again. It is multiplied by the number of the source's
consecutive failures.
"""

Ask = Callable[["Source", bytes, int, int], Awaitable[bytes | None]]
"""Reads (source, blob, offset, length), and returns None if that fails."""
Look = Callable[[PeerId], Awaitable[Chunks]]
"""Asks a peer which chunks it has, and which other peers are downloading the blob."""


class Source:
    """The state of one peer from which a blob is being downloaded."""

    def __init__(self, peer: PeerId, chunks: RangeSet | None = None) -> None:
        """Create a source that has the given `chunks`. None means that the peer has the whole
        blob.
        """
        self.peer = peer
        self.chunks = chunks
        """The chunks that a partial source has reported. None marks a holder."""
        self.offers = RangeSet()
        """The chunks that this partial source has and that we may still request from it."""
        self.at_once = 1
        """The number of requests that may be outstanding at this source."""
        # These bitmaps come from the source's last report. They list the chunks that it has
        # (`Chunks.here`) and the chunks that it has requested (`Chunks.coming`).
        self._stored_bitmap = b""
        self._requested_bitmap = b""
        self.failures = 0
        self.failed_s = -math.inf
        """The time of the last failure that was counted in `failures`."""
        self.gone = ""
        """The reason why the source was dropped from this download, or "" if it was not."""
        self.doubt = ""
        """The reason why the source is suspended, or "" if it is not. One holder supplies the list
        of chunk hashes. A source is suspended when one of its chunks contradicts that list. The
        source is not dropped, because the chunk may be right and the list wrong.
        """

    @property
    def usable(self) -> bool:
        """True if the source is neither dropped nor suspended."""
        return not self.gone and not self.doubt

    @property
    def pause_s(self) -> float:
        """The time to wait before the next request to this source."""
        return PAUSE_S * self.failures if self.usable else 0.0

    def has(self, index: int) -> bool:
        """Return whether the source is known to have chunk `index`."""
        return self.chunks is None or index in self.chunks

    def expects(self, index: int) -> bool:
        """Return whether the source has reported that it is downloading chunk `index`."""
        return index // 8 < len(self._requested_bitmap) and bool(
            self._requested_bitmap[index // 8] >> index % 8 & 1
        )

    def learn(self, report: Chunks) -> bool:
        """Record a partial source's report of its chunks, and return whether they have changed."""
        assert self.chunks is not None
        old_bitmap = self._stored_bitmap.ljust(len(report.here), b"\0")
        self._stored_bitmap = report.here
        self._requested_bitmap = report.coming
        # Bit i stands for chunk i. `chunks.add` returns the part that is new, which is on offer.
        for byte, (old, new) in enumerate(zip(old_bitmap, report.here, strict=False)):
            if new != old:
                for index in range(8 * byte, 8 * byte + 8):
                    if new >> index % 8 & 1:
                        self.offers.update(self.chunks.add(index, index + 1))
        return old_bitmap != report.here

    def fail(self, asked_s: float, why: str) -> None:
        """Count the failure of a request that was sent at the time `asked_s`.

        A broken connection fails all outstanding requests together. To count that only once, a
        request that was sent before the last counted failure is ignored.
        """
        if asked_s > self.failed_s:
            self.failures += 1
            self.failed_s = trio.current_time()
        if self.failures >= FAILURES_MAX:
            self.gone = why


class _Request:
    """An outstanding request to one source for one chunk."""

    def __init__(self, source: Source) -> None:
        self.source = source
        self.since_s = trio.current_time()
        self.scope = trio.CancelScope()


class Swarm:
    """Downloads a blob's missing chunks until the blob is complete or no holder is usable."""

    def __init__(
        self,
        ask: Ask,
        look: Look,
        chunk_slots: trio.Semaphore,
        writer: Writer,
        hashes: bytes,
        holders: Sequence[Source],
        first: int,
    ) -> None:
        """Prepare a download into `writer`, with each chunk verified against the list `hashes`.

        `ask` performs one read and returns None if it fails. `look` asks a peer which chunks it
        has. `chunk_slots` limits the number of chunks in memory, across all of this peer's
        downloads. `holders` are the peers that have the whole blob, best first. The download starts
        at chunk `first`, modulo the number of chunks.
        """
        self._ask = ask
        self._look = look
        self._chunk_slots = chunk_slots
        self._writer = writer
        self._hashes = hashes
        self._holders = tuple(holders)
        self._sources = {holder.peer: holder for holder in holders}
        self._reserves = OrderedDict.fromkeys(holders)
        """The sources that are not in use yet, in the order in which they will be started."""
        self._active_source_count = 0
        self._requests_by_chunk: dict[int, list[_Request]] = {}
        self._chunk_s = 0.0
        """A moving average of the time from requesting a chunk to receiving it."""
        self._changed = trio.Event()
        self._complete = trio.Event()
        self._error: Exception | None = None
        """The error that has aborted the download, which `run` raises."""
        # `writer.chunks` is the number of chunks. `writer.have` is the set of those on disk.
        start = first % writer.chunks
        missing = [
            index for lo, hi in writer.have.gaps(0, writer.chunks) for index in range(lo, hi)
        ]
        # Go from `start` to the last chunk, and then wrap around.
        missing.sort(key=lambda index: (index < start, index))
        self._missing: OrderedDict[int, None] = OrderedDict.fromkeys(missing)
        """The chunks that still have to be requested, except those in `_not_rare`."""
        self._not_rare: OrderedDict[int, None] = OrderedDict()
        """The chunks that still have to be requested, but are not rare. A partial source has each
        of them or is downloading it.
        """
        self._last_rare_request_s = -math.inf
        """The time at which a holder was last asked for a chunk that no partial source had."""
        self._progress_s = -math.inf
        """The time at which a chunk last arrived here, or a partial source last reported new
        chunks.
        """

    async def run(self) -> None:
        """Run the download. If a write raises StoreFull or OSError, the chunks written so far are
        discarded and the error is raised.
        """
        # The download ends when all lanes have returned. Polling never ends by itself, so it has an
        # outer nursery, which is cancelled then.
        async with trio.open_nursery() as polling:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                for _ in range(SOURCES_AT_ONCE):
                    self._start_source()
                polling.start_soon(self._poll_sources)
            polling.cancel_scope.cancel()
        if self._error is not None:
            self._writer.discard()
            raise self._error

    # ---- finding sources ----

    def _start_source(self) -> None:
        if self._reserves:
            self._active_source_count += 1
            self._nursery.start_soon(self._run_source, self._reserves.popitem(last=False)[0])

    async def _run_source(self, source: Source) -> None:
        """Run a source's lanes. If the source becomes unusable, start a reserve in its place."""
        async with trio.open_nursery() as nursery:
            for lane in range(min(CHUNKS_PER_SOURCE, self._writer.chunks)):
                nursery.start_soon(self._run_lane, source, lane)
        if not source.usable:
            self._start_source()
        self._active_source_count -= 1

    async def _poll_sources(self) -> None:
        """Periodically ask the holders for other downloaders, and ask those for their chunks."""
        while True:
            await trio.sleep(POLL_S + POLL_S_PER_CHUNK * self._writer.chunks)
            async with trio.open_nursery() as nursery:
                for source in list(self._sources.values()):
                    if source.usable:
                        nursery.start_soon(self._poll_source, source)
            # Start the reserves, including newly found partial sources. If no source is active, the
            # download is ending, and `_nursery` may be closed already.
            while (
                self._active_source_count
                and self._reserves
                and self._active_source_count < SOURCES_AT_ONCE + OTHERS_MAX
            ):
                self._start_source()
            self._wake()

    async def _poll_source(self, source: Source) -> None:
        """Learn a partial source's chunks, or learn of further partial sources from a holder."""
        report = await self._look(source.peer)
        if source.chunks is not None:
            # A partial source's report counts only if its size and its bitmap fit this blob.
            if (
                report.size == self._writer.size
                and len(report.here) == -(-self._writer.chunks // 8)
                and source.learn(report)
            ):
                self._progress_s = trio.current_time()
            return
        for peer in map(PeerId, report.peers):
            if peer not in self._sources and len(self._sources) < len(self._holders) + OTHERS_MAX:
                self._sources[peer] = other = Source(peer, RangeSet())
                self._reserves[other] = None

    # ---- requesting chunks ----

    async def _run_lane(self, source: Source, lane: int) -> None:
        """Request one chunk after another from a source. Several trio tasks run this method for
        each source, and `lane` numbers them.
        """
        while source.usable and not self._writer.complete:
            changed = self._changed
            index = self._next_chunk(source) if lane < source.at_once else None
            if index is None:
                if (
                    not any(holder.usable for holder in self._holders)
                    and self._progress_s <= self._overdue_cutoff_s()
                ):
                    # No holder is left and no chunks are arriving, so the caller must find new
                    # holders.
                    return
                with trio.move_on_after(OVERDUE_S):
                    await changed.wait()
                continue
            request = _Request(source)
            self._requests_by_chunk.setdefault(index, []).append(request)
            # Other downloaders see `coming` in our reports, and no longer take the chunk for rare.
            self._writer.coming.add(index)
            try:
                with request.scope:
                    await self._download_chunk(source, index)
            except Exception as error:
                self._error = error
                self._nursery.cancel_scope.cancel()
            finally:
                self._finish_request(index, request)
            if source.pause_s:
                with trio.move_on_after(source.pause_s):
                    await self._complete.wait()

    def _next_chunk(self, source: Source) -> int | None:
        """Return the next chunk to request from `source`, or None if there is none at present."""
        now_s = trio.current_time()
        cutoff_s = self._overdue_cutoff_s()
        index = (
            self._choose_for_holder(now_s, cutoff_s)
            if source.chunks is None
            else self._choose_for_partial_source(source)
        )
        if index is not None:
            return index
        # With no new chunk to request, duplicate one whose latest request is overdue, provided that
        # this source isn't being asked for it already.
        for index, requests in self._requests_by_chunk.items():
            if (
                requests[-1].since_s <= cutoff_s
                and source.has(index)
                and all(request.source is not source for request in requests)
            ):
                return index
        return None

    def _overdue_cutoff_s(self) -> float:
        """Return the cutoff time: a request that was sent before it is overdue."""
        return trio.current_time() - max(OVERDUE_S, OVERDUE_CHUNKS * self._chunk_s)

    def _choose_for_holder(self, now_s: float, cutoff_s: float) -> int | None:
        """Choose a chunk to request from a holder, or return None.

        Chunks that no partial source has or is downloading come first. The other chunks are chosen
        only if no such rare chunk has been found since the time `cutoff_s`.
        """
        for _ in range(PASSED_OVER_MAX):
            if not self._missing:
                break
            index = self._missing.popitem(last=False)[0]
            if not self._count_partial_sources(index) and not any(
                source.expects(index) for source in self._sources.values()
            ):
                self._last_rare_request_s = now_s
                return index
            self._not_rare[index] = None
        return (
            self._not_rare.popitem(last=False)[0]
            if self._not_rare and self._last_rare_request_s <= cutoff_s
            else None
        )

    def _choose_for_partial_source(self, source: Source) -> int | None:
        """Choose a chunk to request from a partial source: the rarest among the next few that it
        has.
        """
        # `offers` may list chunks that were requested elsewhere meanwhile. Those are dropped here,
        # while the wanted ones that are not chosen are put back.
        while source.offers:
            lo, hi = source.offers.take_first(CANDIDATES)
            wanted = [
                index
                for index in range(lo, hi)
                if index in self._missing or index in self._not_rare
            ]
            if wanted:
                best = min(wanted, key=self._count_partial_sources)
                source.offers.update((index, index + 1) for index in wanted if index != best)
                (self._missing if best in self._missing else self._not_rare).pop(best)
                return best
        return None

    def _count_partial_sources(self, index: int) -> int:
        """Return the number of usable partial sources that have chunk `index`."""
        return sum(
            source.chunks is not None and index in source.chunks
            for source in self._sources.values()
            if source.usable
        )

    async def _download_chunk(self, source: Source, index: int) -> None:
        offset, length = chunk_span(self._writer.size, index)
        async with self._chunk_slots:
            asked_s = trio.current_time()
            data = await self._ask(source, self._writer.blob, offset, length)
            if data is None:
                return
            took_s = trio.current_time() - asked_s
            source.at_once = CHUNKS_PER_SOURCE if took_s < SLOW_S else 2
            self._chunk_s += (took_s - self._chunk_s) / CHUNKS_PER_SOURCE
            if not await self._writer.write(index, data, hash_at(self._hashes, index)):
                source.doubt = f"sent data that does not match the hash of chunk {index}"

    def _finish_request(self, index: int, request: _Request) -> None:
        """Clean up after a request has ended, and wake the idle `_run_lane` loops.

        If the chunk has arrived, duplicate requests for it are cancelled. If its last request has
        failed, the chunk returns to the front of the queue.
        """
        requests = self._requests_by_chunk[index]
        requests.remove(request)
        if index in self._writer.have:
            self._progress_s = trio.current_time()
            for other in requests:
                other.scope.cancel()
        elif not requests:
            self._missing[index] = None
            self._missing.move_to_end(index, last=False)
            for source in self._sources.values():
                if source.chunks is not None and index in source.chunks:
                    source.offers.add(index, index + 1)
        if not requests:
            del self._requests_by_chunk[index]
            self._writer.coming.discard(index)
        self._wake()
        if self._writer.complete:
            self._complete.set()

    def _wake(self) -> None:
        self._changed.set()
        self._changed = trio.Event()
