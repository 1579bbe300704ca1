"""Downloads the large blobs of a job's output into a staging folder on the user's disk.

The command chooses the folder, and later moves the files to their names (see `cli.staging`). The
peer sees only hashes, so no name that a job has chosen is ever opened here. Each blob comes
straight from the machines that have it, and does not enter this peer's store.

A command makes two requests. "download_early" runs beside the job, and fetches the files that the
leader lists as finished. It is only a head start, so it ignores failures. "download" fetches what
is still missing when the job has ended, and reports failures.
"""

from __future__ import annotations

import errno
import logging
import math
import shutil
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Final

import trio

from dht.core.identity import PeerId, peer_from_hex
from dht.ticks import next_tick
from grid.ipc.answers.following import Copying
from grid.ipc.control_client import ControlError
from grid.peer.asking import for_each, try_request
from grid.protocol.job import JobId
from grid.protocol.messages import Chunks, Fetching
from grid.scheduler.summary import machines_in
from grid.storage.blobs.blob import BlobId, BlobUnavailable, StoreFull
from grid.storage.blobs.disk import is_full
from grid.storage.blobs.export import written_bytes

if TYPE_CHECKING:
    from dht.node import Node
    from grid.peer.control import Call
    from grid.peer.jobs.queries import JobQueries
    from grid.storage.blobs.fetch import Fetcher

BLOBS_AT_ONCE: Final = 6
"""The number of blobs that one request downloads at once, which hides the pauses between them."""
REPORT_S: Final = 0.5
"""The interval between reports of a download's progress."""
ASK_S: Final = 1.0
"""The pause before the leader is asked again for finished files, if it had no new ones."""
RETRY_S: Final = 10.0
"""The pause after the leader has failed to answer."""
SPARE_BYTES: Final = 2 << 30
"""An early download leaves this much of the disk free, or a tenth of a small disk. The running job
may need the same disk, and the file may turn out to be temporary.
"""
CONNECT_S: Final = 10.0
"""The time limit for connecting to further machines that may have a blob."""
SEARCH_PAUSE_S: Final = 60.0
"""The least time between two such searches, so that each lost blob doesn't cause a new wait."""

log = logging.getLogger(__name__)


@dataclass
class Holders:
    """Finds the machines that may have the blobs of a job's output.

    Any machine that may run the job can hold them, and copies move after the job has ended. All
    connected peers are therefore candidates. A peer that lacks a blob says so at once.
    """

    queries: JobQueries
    node: Node
    job: JobId
    _searching: trio.Lock = field(default_factory=trio.Lock, init=False)
    _searched_s: float = field(default=-math.inf, init=False)

    def connected(self) -> list[PeerId]:
        """Return the peers to ask first."""
        return list(self.queries.mesh.connected())

    async def search(self, blob: BlobId) -> list[PeerId]:
        """Connect to all known machines that may have the blob, and return the connected peers."""
        async with self._searching:
            if trio.current_time() > self._searched_s + SEARCH_PAUSE_S:
                candidates = [
                    *self.queries.replicas(self.job),
                    *(c.id for c in self.node.contacts()),
                ]
                with suppress(ControlError):
                    candidates += machines_in(await self.queries.show(self.job))
                mesh = self.queries.mesh
                connected_peers = self.connected()
                # The request serves only to open a connection to each candidate. Its answer is
                # ignored.
                await for_each(
                    lambda peer: try_request(mesh, peer, Fetching(blob), CONNECT_S, Chunks),
                    [
                        peer
                        for peer in dict.fromkeys(candidates)
                        if peer not in (mesh.id, *connected_peers)
                    ],
                )
                self._searched_s = trio.current_time()
        return self.connected()


class Download:
    """Serves one request to download blobs into `folder`."""

    def __init__(self, fetcher: Fetcher, holders: Holders, folder: Path) -> None:
        self.listing = trio.CancelScope()
        """Cancelling this scope lets `early` finish the blobs that it has begun, and no others."""
        self._fetcher = fetcher
        self._holders = holders
        self._folder = folder
        self._slots = trio.Semaphore(BLOBS_AT_ONCE)
        self._active: dict[str, int] = {}
        """The size of each blob that is being downloaded."""
        self._done_bytes = 0
        """The total size of the blobs whose downloads are over, whether or not they succeeded."""
        self._lost: list[str] = []
        self._is_full = False
        """True once a download has failed for lack of disk space."""

    async def early(self) -> None:
        """Download the files that the job finishes, until `listing` is cancelled.

        The leader keeps a growing list of finished files. The inner loop reads that list from
        `index` to its end, and the outer one comes back for more every `ASK_S`.
        """
        queries = self._holders.queries
        job = self._holders.job
        list_author = ""
        index = 0
        async with trio.open_nursery() as nursery:
            with self.listing:
                while True:
                    await next_tick(ASK_S)
                    try:
                        while True:
                            answer, _ = await queries.ask(job, "finished_files", {"index": index})
                            # Each leader has its own list, so start again if another leader (`by`)
                            # has answered. Files that are already here cost little.
                            if answer.by != list_author:
                                list_author = answer.by
                                index = 0
                                continue
                            if not answer.files:
                                break
                            index += len(answer.files)
                            for blob, size, peers in answer.files:
                                holders = [peer_from_hex(peer) for peer in peers]
                                await self._slots.acquire()
                                nursery.start_soon(
                                    self._download_blob, blob, size, holders, SPARE_BYTES
                                )
                    except ControlError:
                        await trio.sleep(RETRY_S)

    async def rest(self, call: Call, blobs: Sequence[tuple[str, int]]) -> list[str]:
        """Download the `blobs` that are still missing at the job's end, given as (hash, size).

        Return those that no machine could provide. Progress is reported to the command's `call`.

        Raises ControlError if the disk is full. After any other error of the disk, the blob is just
        absent from the folder. The command then asks for its content through the control socket.
        """
        total_bytes = sum(size for _, size in blobs)

        async def download_all() -> None:
            async with trio.open_nursery() as nursery:
                for blob, size in blobs:
                    await self._slots.acquire()
                    if self._is_full:
                        break
                    nursery.start_soon(self._download_blob, blob, size, (), 0)
            done.set()

        done = trio.Event()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(download_all)
            # The reports end by themselves, because cancelling a send would close the connection.
            while not done.is_set():
                with trio.move_on_after(REPORT_S):
                    await done.wait()
                partial_bytes = sum(written_bytes(self._folder / blob) for blob in self._active)
                await call.event("copying", Copying(total_bytes - self._done_bytes - partial_bytes))
        if self._is_full:
            raise ControlError("disk", f"the disk of {self._folder.parent} is full")
        return self._lost

    async def _download_blob(
        self, blob: str, size: int, known: Sequence[PeerId], spare_bytes: int
    ) -> None:
        """Download one blob, record a failure, and release the slot that the caller has taken.

        `known` lists the peers to ask first. If it is empty, all connected peers are asked.
        `spare_bytes` is the disk space to leave free, and is 0 except in an early download.
        """
        self._active[blob] = size
        holders = [peer for peer in self._holders.connected() if not known or peer in known]
        try:
            await self._fetcher.store.disk.run(
                self._prepare, sum(self._active.values()), spare_bytes
            )
            await self._fetcher.export(
                BlobId(bytes.fromhex(blob)),
                size,
                holders,
                self._folder / blob,
                self._holders.search,
            )
        except BlobUnavailable:
            # Only `rest`, which passes no `spare_bytes`, reports lost blobs. An early download has
            # no bound on its number of blobs, so it must not collect them.
            if not spare_bytes:
                self._lost.append(blob)
        except (StoreFull, OSError, ValueError) as error:
            log.debug("blob %s was not downloaded into %s: %s", blob[:12], self._folder, error)
            self._is_full |= isinstance(error, StoreFull) or (
                isinstance(error, OSError) and is_full(error)
            )
        finally:
            self._active.pop(blob, None)
            self._done_bytes += size
            self._slots.release()

    def _prepare(self, size: int, spare_bytes: int) -> None:
        """Create the folder. Raises OSError if `size` more bytes would use up the spare room."""
        disk = shutil.disk_usage(self._folder.parent)
        if spare_bytes and disk.free - size < min(spare_bytes, disk.total // 10):
            raise OSError(errno.ENOSPC, "too little room is left for an early download")
        self._folder.mkdir(0o700, exist_ok=True)
