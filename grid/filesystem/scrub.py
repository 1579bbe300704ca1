"""Finding damaged copies here, and mending them.

Rules:
- a copy that was written to is hashed within seconds. Rot leaves no such trace, so all are hashed
  after a start, once a week, and when one of them turns out to have rotted;
- a damaged copy is fetched anew. If all others are damaged too, it is pieced together from good
  chunks;
- mending needs no leader.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from pathlib import Path
from typing import Final

import trio

from grid.filesystem.client import CatalogueClient
from grid.filesystem.events import Content
from grid.filesystem.holdings import FETCHES_AT_ONCE, TRUST_S, Holdings
from grid.filesystem.messages import Chunk, Locate
from grid.filesystem.peers import NoAnswer, Peers, each
from grid.replication.replica import boot_time_s
from grid.storage.blobs.blob import BLOB_ERRORS, BLOB_ID_BYTES, CHUNK_BYTES, BlobId, blob_id

SWEEP_S: Final = 10.0
"""Between looks at the copies' times: 50 ms for 20,000."""
SCRUB_S: Final = 7 * 86_400.0
SALVAGE_AGAIN_S: Final = 60.0
"""Between tries to piece together a file of which a chunk is bad everywhere."""
log = logging.getLogger(__name__)


class Scrubber:
    """Looks after one peer's holdings."""

    def __init__(self, holdings: Holdings, peers: Peers, catalogue: CatalogueClient) -> None:
        self._holdings = holdings
        self._peers = peers
        self._catalogue = catalogue
        self._asked_s = -SCRUB_S
        self._swept_s = -SCRUB_S
        self._tried_s: dict[BlobId, float] = {}
        self._salvaging = trio.Lock()
        self._wake = trio.Event()

    @property
    def checking(self) -> bool:
        """Whether what `check_all` began is still going on."""
        return self._swept_s < self._asked_s

    def check_all(self) -> None:
        """Begin to hash every copy."""
        self._asked_s = boot_time_s()
        self._tried_s.clear()
        self._wake.set()

    async def run(self) -> None:
        """Sweep until cancelled."""
        holdings = self._holdings
        while True:
            began_s, self._wake = boot_time_s(), trio.Event()
            since_s, copies = max(self._asked_s, began_s - SCRUB_S), list(holdings.copies.items())
            stamps = await holdings.store.disk.run(
                list, (holdings.stamp(blob) for blob, _ in copies)
            )
            for (blob, copy), stamp in zip(copies, stamps, strict=True):
                if stamp != copy.stamp or copy.checked_s < since_s:
                    await self.check(blob, 0)
            if damaged := list(holdings.damaged):
                await each(damaged, self.mend, FETCHES_AT_ONCE)
                if mended := sum(blob not in holdings.damaged for blob in damaged):
                    log.warning(
                        "files of grid:// were damaged on this machine's disk, and are mended: %d",
                        mended,
                    )
            holdings.tidy()
            self._tried_s = {
                blob: at_s
                for blob, at_s in self._tried_s.items()
                if began_s - at_s < SALVAGE_AGAIN_S
            }
            self._swept_s = began_s
            with trio.move_on_after(SWEEP_S):
                await self._wake.wait()

    async def check(self, blob: BlobId, trust_s: float = TRUST_S) -> None:
        """See to it that the store has no damaged copy of this blob."""
        holdings = self._holdings
        if (copy := holdings.copies.get(blob)) is not None and blob not in holdings.damaged:
            untouched = copy.stamp == holdings.stamp(blob)
            if not await holdings.check(blob, trust_s) and untouched and not self.checking:
                self.check_all()

    async def mend(self, blob: BlobId) -> None:
        """Replace a copy if it is damaged, and if that can be done now."""
        holdings = self._holdings
        if blob not in holdings.damaged:
            return
        with suppress(*BLOB_ERRORS, OSError):
            content = await self._catalogue.ask(Locate(blob=blob), Content | None)
            if content is None or await holdings.hold([content]):
                return
            async with self._salvaging:
                if blob in holdings.damaged and blob not in self._tried_s:
                    self._tried_s[blob] = boot_time_s()
                    # a read may have failed only once
                    if not await holdings.check(blob, 0) and content.size > CHUNK_BYTES:
                        await self._salvage(blob)
                        await holdings.hold([content])

    async def chunk(self, blob: BlobId, index: int) -> bytes:
        """Return a chunk as it is on disk; nothing if it can't be read."""
        with suppress(OSError, ValueError, OverflowError):
            return await self._holdings.store.disk.run(
                _read_chunk, self._holdings.path(blob), index
            )
        return b""

    async def _salvage(self, blob: BlobId) -> None:
        """Put the blob into the store if each of its chunks is good somewhere."""
        holdings, me, disk = self._holdings, self._peers.me, self._holdings.store.disk
        sums, temp = await disk.run(holdings.path(blob, "sums").read_bytes), holdings.temp()
        sources = [me, *(peer for peer in await self._peers.survey() if peer != me)]
        try:
            with await disk.run(temp.open, "wb") as file:
                for index, at in enumerate(range(0, len(sums), BLOB_ID_BYTES)):
                    for peer in sources:
                        with suppress(NoAnswer):
                            data = await self._peers.ask(peer, Chunk(blob, index), bytes)
                            if blob_id(data) == sums[at : at + BLOB_ID_BYTES]:
                                await disk.run(file.write, data)
                                break
                    else:
                        return
            await holdings.store.adopt(temp)
        finally:
            temp.unlink(missing_ok=True)


def _read_chunk(path: Path, index: int) -> bytes:
    with path.open("rb") as file:
        file.seek(index * CHUNK_BYTES)
        return file.read(CHUNK_BYTES)
