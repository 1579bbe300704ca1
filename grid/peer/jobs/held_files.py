"""Keeps this machine's share of a job's output files after the job has ended.

Large output files are not collected on the leader. Each is a blob on two machines, its *holders*,
which need not be among the *replicas* that store the job's Raft log. While the job runs, a holder
pins (protects from eviction) each blob that the leader asks it to keep. These blobs are the job's
*copies*. Their pins end with the job, but the user may download the files days later.

When a job ends, each machine with copies therefore takes these steps:

1. It pins all the copies under a temporary name.
2. It reads the job's *outcome*, the record of how the job ended, which lists the output files. A
   long list is stored in separate blobs, called *pages* (see `grid.protocol.listing`).
3. It records the listed blobs that it has in the job's folder, and pins them for as long as the job
   is archived. If it has such blobs but no replica, it first archives the job, without the script's
   printed output. Restarts, retention and `grid forget` thus treat all holders alike.
4. It drops the temporary pins, which releases the other copies.

For example, a job writes model.bin twice, and this machine has a copy of each version. The outcome
lists only the second, so the first is released. From then on, `grid.peer.kept` replaces any copy
that is lost.

A machine learns of the end in one of two ways. If it has a replica, it reads the outcome in its own
log (`ended`). Otherwise it hears the leader's gossip, and asks a replica for the outcome
(`heard_end`).

Some entries of `Outcome.files` are *placeholders*, which name a blob and not a file. The field
`start` tells their two kinds apart:

- If it is nonzero, the blob is a page, and `start` is the number of files on it.
- If it is 0, the blob holds files' contents, and is named only so that it stays pinned.

A job's `needs` are the protocol features that it uses. `Trait.OUTPUTS` among them means that its
files are *spread* over holders. A variable called `owner` names a set of pins, and not a user.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

import trio

from dht.core.backoff import Backoff
from dht.core.identity import short_id
from grid.ipc.control_client import ControlError
from grid.peer.archive import folders
from grid.peer.archive.archive import REMOVED, pins_of
from grid.peer.jobs.queries import HOLDERS_ASKED
from grid.protocol import codec, listing
from grid.protocol.codec import BlobSizes
from grid.protocol.job import JobId, Outcome
from grid.protocol.traits import Trait
from grid.storage.blobs.blob import BLOB_ERRORS, BlobId
from grid.storage.copies import owner_of
from grid.storage.disk import write_file

if TYPE_CHECKING:
    from dht.core.identity import PeerId
    from dht.supervision import Nursery
    from grid.ipc.answers.following import File
    from grid.ipc.answers.jobs import Description
    from grid.peer.archive.folders import ArchivedJob
    from grid.peer.job_registry import JobRegistry
    from grid.peer.jobs.queries import JobQueries
    from grid.protocol.gossip.job_board import Entry
    from grid.storage.copies import CopyHolder

ATTEMPTS_MAX: Final = 100
PAUSE_S: Final = 0.5
PAUSE_S_MAX: Final = 900.0
"""Reading the outcome is tried `ATTEMPTS_MAX` times, with pauses that double from `PAUSE_S` to this
limit. That takes almost a day, during which the copies stay pinned.
"""
log = logging.getLogger(__name__)


@dataclass
class HeldFiles:
    """Turns the copies of a job that has ended into archived files."""

    jobs: JobRegistry
    queries: JobQueries
    copy_holder: CopyHolder
    nursery: Nursery
    sorting: int = field(default=0, init=False)
    """The number of ended jobs whose copies have yet to be archived or released."""

    def ended(self, job: JobId, outcome: Outcome, needs: tuple[str, ...]) -> None:
        """Handle the end of a job of which this peer has a replica. `needs` are its features."""
        # The archive pins the blobs that the outcome names directly. If those are all pages, the
        # pages must be read to find the blobs with the files' contents.
        has_only_pages = all(
            file.name == listing.PLACEHOLDER and file.start for file in outcome.files
        )
        if outcome.files and (Trait.OUTPUTS in needs or has_only_pages):
            self._begin(job, outcome)

    def heard_end(self, job: JobId, entry: Entry) -> None:
        """Handle the announcement that a job without a replica here has ended."""
        if job in self.copy_holder.jobs() and not self.jobs.is_archived(job):
            self._begin(job, entry)

    def _begin(self, job: JobId, end: Outcome | Entry) -> None:
        """Pin the job's copies under a temporary name, and start `_keep_output_copies`."""
        store = self.copy_holder.store
        owner = f"ending:{job.hex()}:{id(end)}"
        # Copies that a leader asked for are pinned under `owner_of(job)`. Blobs that the job's
        # workspace here has stored or fetched are pinned under the job's id.
        for blob in (*store.pinned_by(owner_of(job)), *store.pinned_by(job.hex())):
            store.pin(owner, blob)
        self.sorting += 1
        self.nursery.start_soon(self._keep_output_copies, job, end, owner)

    async def _keep_output_copies(self, job: JobId, end: Outcome | Entry, owner: str) -> None:
        """Keep the copies that are output files, and then drop the temporary pins named `owner`.

        `end` is the outcome if this peer has a replica. Otherwise it holds the announcement of the
        job's end, and the outcome is fetched from other peers. Failures are retried.
        """
        backoff = Backoff(PAUSE_S, PAUSE_S_MAX)
        try:
            for _ in range(ATTEMPTS_MAX):
                try:
                    if isinstance(end, Outcome):
                        self._record(job, await self._local_output_blobs(job, end, owner))
                    else:
                        await self._archive(job, end, owner)
                    return
                except (ControlError, OSError, *BLOB_ERRORS) as error:
                    log.debug(
                        "job %s: can't tell which of its output files to keep: %s",
                        short_id(job),
                        error,
                    )
                    if self.jobs.was_removed(job) or getattr(error, "code", "") == REMOVED:
                        return
                await trio.sleep(backoff.take())
        finally:
            self.sorting -= 1
            self.copy_holder.store.unpin(owner)

    async def _archive(self, job: JobId, entry: Entry, owner: str) -> None:
        """Archive a job without a replica here, if this machine has some of its spread files."""
        description, outcome = await self.outcome(job)
        blob_sizes = (
            await self._local_output_blobs(job, outcome, owner)
            if Trait.OUTPUTS in description.needs
            else {}
        )
        # While we waited, the user may have run `grid forget`. The job may even be live again, if
        # it had failed on one side of a network split and has gone on running on the other.
        if blob_sizes and not (self.jobs.was_removed(job) or entry.live):
            if not self.jobs.hosts(job) and not self.jobs.is_archived(job):
                # This machine has no record of the job yet, so create one in the archive.
                self.jobs.adopt(job, entry.announcement.spec, entry.spec, outcome, description)
            self._record(job, blob_sizes)

    async def outcome(self, job: JobId, *first: PeerId) -> tuple[Description, Outcome]:
        """Ask `first`, and then the job's replicas, for its description and outcome.

        Raises ControlError or CodecError.
        """
        # `queries.holders` lists all peers that may have the job's data, with its replicas first.
        # The last peer is asked outside of `suppress`, so that its error reaches the caller.
        *others, last = [*first, *self.queries.holders(job)[:HOLDERS_ASKED]] or [self.jobs.me]
        for peer in others:
            with suppress(ControlError):
                description, data = await self.queries.request(peer, job, "outcome", {})
                break
        else:
            description, data = await self.queries.request(last, job, "outcome", {})
        return description, codec.decode(data, Outcome)

    async def listed(self, job: JobId, outcome: Outcome, owner: str) -> list[File]:
        """Return the file entries of an outcome and of its pages.

        The pages are fetched, and pinned under the name `owner`. Raises ValueError, OSError or one
        of `BLOB_ERRORS`.
        """
        store = self.copy_holder.store
        files = list(map(listing.entry_of, outcome.files))
        for file in outcome.files:
            if file.name == listing.PLACEHOLDER and file.start:
                if file.blob.size > listing.PAGE_BYTES_MAX:
                    raise ValueError(f"a page of the list of files has {file.blob.size} bytes")
                path = await self.copy_holder.fetcher.fetch(
                    BlobId(file.blob.id), file.blob.size, self.queries.holders(job), owner=owner
                )
                page = await trio.Path(path).read_bytes()
                files += await store.disk.run(listing.unpack_page, page)
        return files

    async def _local_output_blobs(self, job: JobId, outcome: Outcome, owner: str) -> BlobSizes:
        """Return the size of each blob here that holds output files. Missing pages are fetched."""
        store = self.copy_holder.store
        files = await self.listed(job, outcome, owner)
        blobs = (BlobId(bytes.fromhex(file.blob)) for file in files)
        return {blob: size for blob in blobs if (size := store.size(blob)) is not None}

    async def is_output(self, ended: ArchivedJob, blob: bytes) -> bool:
        """Return True if a blob holds output files of a job, and have the job keep it in that case.

        The archived job's pins (`pins_of`) serve as a cache of its list of files. We read the list,
        and pin all its blobs, in two cases: this blob is not pinned, or the job's files are spread
        and `_record` has not run for it yet (`is_spread` is false). Even blobs that are not here
        are recorded then, because rewriting the record as each arrives would take quadratic time.

        Raises what `listed` raises.
        """
        job = ended.job
        pins = self.copy_holder.store.pins
        entry = self.jobs.archived.entries[job]
        is_pinned = pins.has(pins_of(job), BlobId(blob))
        # `ended.shown` is the job's final description.
        if not is_pinned or (Trait.OUTPUTS in ended.shown.needs and not entry.is_spread):
            files = await self.listed(job, ended.outcome, pins_of(job))
            # Several files may share a blob. `whole` is the size of that blob.
            self._record(job, {bytes.fromhex(file.blob): file.whole for file in files})
        return pins.has(pins_of(job), BlobId(blob))

    def _record(self, job: JobId, held: BlobSizes) -> None:
        """Also keep these blobs for as long as the job is archived. Raises OSError."""
        store = self.copy_holder.store
        path = self.jobs.folders.of(job) / folders.HELD
        # This file lists the blobs on disk, so that they are still kept after a restart.
        held = (folders.sizes_in(str(path)) or {}) | held
        write_file(path, codec.encode(list(held.items())))
        for blob in map(BlobId, held):
            store.pin(pins_of(job), blob)
            if (size := store.size(blob)) is not None:
                # Output files don't count against the store's quota.
                store.exempt(blob, size)
        self.jobs.archived.refresh(job)
