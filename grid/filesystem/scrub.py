"""Finds and repairs damage in the copies of `grid://` files that this peer holds.

`grid://` is the file system that the grid's machines share. A copy is a blob, so hashing it shows
whether it is damaged. Every peer runs a `Scrubber` in the background.

- Writing to a file changes its ctime, so a copy that was modified is found and hashed within
  seconds.
- Bit rot leaves no such trace. All copies are therefore hashed after the peer starts, once a week,
  and whenever one copy turns out to have rotted.
- A damaged copy is downloaded again from another peer. If all copies are damaged, the blob is
  assembled from their undamaged chunks.

Each peer repairs its own copies. Repairs therefore continue even while the peers that replicate the
file system's table of paths have no Raft leader.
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
from grid.storage.blobs.blob import BLOB_ERRORS, CHUNK_BYTES, BlobId, blob_id
from grid.storage.blobs.manifest import names_in

SWEEP_S: Final = 10.0
"""The interval between checks of the copies' ctimes. Checking 20,000 copies takes 50 ms."""
SCRUB_S: Final = 7 * 86_400.0
"""The interval at which every copy is hashed."""
SALVAGE_AGAIN_S: Final = 60.0
"""The time to wait before trying again to assemble a blob from undamaged chunks. An attempt fails
if no peer can supply an undamaged copy of some chunk.
"""
log = logging.getLogger(__name__)


class Scrubber:
    """Verifies and repairs one peer's copies."""

    def __init__(self, holdings: Holdings, peers: Peers, catalogue: CatalogueClient) -> None:
        self._holdings = holdings
        self._peers = peers
        self._catalogue = catalogue
        self._check_all_s = -SCRUB_S
        """The time of the last call of `check_all`."""
        self._swept_s = -SCRUB_S
        """The time at which the last finished pass over the copies began."""
        self._salvage_tried_s: dict[BlobId, float] = {}
        """The time of the last attempt to assemble each blob from chunks."""
        self._salvaging = trio.Lock()
        self._wake = trio.Event()

    @property
    def checking(self) -> bool:
        """True while the verification that `check_all` started is not finished."""
        return self._swept_s < self._check_all_s

    def check_all(self) -> None:
        """Start hashing every copy in the background."""
        self._check_all_s = boot_time_s()
        self._salvage_tried_s.clear()
        self._wake.set()

    async def run(self) -> None:
        """Check the copies every `SWEEP_S` and repair the damaged ones, until cancelled."""
        holdings = self._holdings
        while True:
            began_s = boot_time_s()
            self._wake = trio.Event()
            # A copy is hashed if its ctime (`stamp`) has changed, or if its last check was before
            # the latest `check_all` or more than `SCRUB_S` ago.
            since_s = max(self._check_all_s, began_s - SCRUB_S)
            copies = list(holdings.copies.items())
            stamps = await holdings.store.disk.run(
                list, (holdings.stamp(blob) for blob, _ in copies)
            )
            for (blob, copy), stamp in zip(copies, stamps, strict=True):
                if stamp != copy.stamp or copy.checked_s < since_s:
                    await self.check(blob, 0)
            if damaged := list(holdings.damaged):
                await each(damaged, self.repair, FETCHES_AT_ONCE)
                if repaired := sum(blob not in holdings.damaged for blob in damaged):
                    log.warning(
                        "repaired %d files of grid:// that were damaged on this machine's disk. "
                        "If this happens again, check the disk",
                        repaired,
                    )
            self._salvage_tried_s = {
                blob: at_s
                for blob, at_s in self._salvage_tried_s.items()
                if began_s - at_s < SALVAGE_AGAIN_S
            }
            self._swept_s = began_s
            with trio.move_on_after(SWEEP_S):
                await self._wake.wait()

    async def check(self, blob: BlobId, trust_s: float = TRUST_S) -> None:
        """Verify this peer's copy of a blob, unless the copy is unchanged and was verified within
        the last `trust_s` seconds.

        A damaged copy is removed from the blob store. Damage in a file that was never modified
        suggests a failing disk, so in that case all copies are verified.
        """
        holdings = self._holdings
        if (copy := holdings.copies.get(blob)) is not None and blob not in holdings.damaged:
            untouched = copy.stamp == holdings.stamp(blob)
            # `holdings.check` returns True if the copy is undamaged.
            if not await holdings.check(blob, trust_s) and untouched and not self.checking:
                self.check_all()

    async def repair(self, blob: BlobId) -> None:
        """Replace this peer's copy of a blob if it is damaged.

        If that fails, the copy stays marked as damaged.
        """
        holdings = self._holdings
        if blob not in holdings.damaged:
            return
        with suppress(*BLOB_ERRORS, OSError):
            content = await self._catalogue.ask(Locate(blob=blob), Content | None)
            # `content` is None if the catalogue doesn't list the blob. `hold` downloads a new copy,
            # and returns the blobs that it has stored.
            if content is None or await holdings.hold([content]):
                return
            async with self._salvaging:
                if blob in holdings.damaged and blob not in self._salvage_tried_s:
                    self._salvage_tried_s[blob] = boot_time_s()
                    # A copy that can't be read also counts as damaged. A read error may be
                    # temporary, so the copy is hashed again first.
                    if not await holdings.check(blob, 0) and content.size > CHUNK_BYTES:
                        await self._salvage(blob)
                        await holdings.hold([content])

    async def chunk(self, blob: BlobId, index: int) -> bytes:
        """Return one chunk of a copy without verifying it, or b"" if it cannot be read."""
        with suppress(OSError, ValueError, OverflowError):
            return await self._holdings.store.disk.run(
                _read_chunk, self._holdings.path(blob), index
            )
        return b""

    async def _salvage(self, blob: BlobId) -> None:
        """Assemble a blob from the undamaged chunks of all peers, and add it to the store. Give up
        if a chunk is damaged everywhere.
        """
        holdings = self._holdings
        me = self._peers.me
        disk = holdings.store.disk
        # The file "sums" has the hashes of the blob's chunks, which `names_in` splits apart.
        chunk_hashes = await disk.run(holdings.path(blob, "sums").read_bytes)
        temp = holdings.temp()
        sources = [me, *(peer for peer in await self._peers.survey() if peer != me)]
        try:
            with await disk.run(temp.open, "wb") as file:
                for index, expected_hash in enumerate(names_in(chunk_hashes)):
                    for peer in sources:
                        with suppress(NoAnswer):
                            data = await self._peers.ask(peer, Chunk(blob, index), bytes)
                            if blob_id(data) == expected_hash:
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
