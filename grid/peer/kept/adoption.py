"""Copies an ended job to a further machine, so that its results survive the loss of another.

A *holder* is a machine that keeps some *parts* of an ended job. A part is either a blob with output
files or the job's *record*, which consists of its outcome and the script's printed output. When
`repair.py` finds too few copies of a part, the holder sends `Adopt` to another machine. This module
has both sides of that request. The receiver takes these steps:

1. It fetches the outcome, which says how the job ended and lists its files. It accepts one only
   from a known replica of the job's log, or from a peer with a *lineage*. That is a chain of
   signatures which proves that the peer was given the job.
2. It archives the job as a replica would, so restarts, retention and `grid forget` treat all
   holders alike. The retention period counts from the same moment as the sender's. A job would
   otherwise live on by moving from one machine to the next.
3. It downloads the requested parts, but only blobs that the outcome names. With the record it gets
   a lineage of its own.
4. It answers with the parts that it keeps.

For example, A and B keep a job, and B leaves the grid. A asks C to adopt the record and one blob of
output files. C fetches both from A, and can then answer `grid logs` and `grid result` for the job.

A request names each part by its blob's hash. The record has none, so the job's id is its name.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import trio

from dht.core.identity import PeerId, short_id
from grid.ipc.control_client import ControlError
from grid.peer.archive import folders
from grid.peer.archive.archive import pins_of
from grid.peer.archive.retention import delete_pinned
from grid.peer.asking import try_request
from grid.peer.jobs.queries import recently_live
from grid.peer.kept.holdings import KEPT
from grid.protocol import codec, lineage
from grid.protocol.job import JobId, JobSpec, SignedSpec
from grid.protocol.messages import Adopt, Have, Message, Nothing
from grid.storage.blobs.blob import BLOB_ERRORS, BlobId
from grid.storage.copy_plan import COPY_TIMEOUT_BYTES_PER_S, COPY_TIMEOUT_S, Order
from grid.storage.disk import write_file
from grid.storage.disk_health import has_room

if TYPE_CHECKING:
    from grid.peer.archive.folders import ArchivedJob
    from grid.peer.jobs.hosted_jobs import HostedJobs
    from grid.peer.kept.holdings import Holdings
    from grid.peer.policy.access import Access
    from grid.peer.wiring import Wiring

CLOSING_S: Final = 12.0
"""The longest wait for the archiving of jobs that have just ended. Their replicas may wait for ten
seconds before they dissolve.
"""
CHECK_S: Final = 0.1
"""The interval at which a wait for the archive checks its condition."""
log = logging.getLogger(__name__)


@dataclass
class Adoption:
    """Sends and handles the request `Adopt`.

    A job on this machine is first *hosted*, while its Raft replica is open. Some seconds after it
    ends, it is *archived*: only its record and its files remain. Adoption concerns archived jobs.
    """

    hosted: HostedJobs
    holdings: Holdings
    access: Access

    def __post_init__(self) -> None:
        self._jobs, self._store = self.hosted.jobs, self.hosted.store

    def declare(self, wiring: Wiring) -> None:
        """Keep parts of ended jobs for other peers."""
        wiring.request(Adopt, self._answer)

    async def settled(self) -> None:
        """Wait up to `CLOSING_S` until each job that has ended here is archived with its files."""
        hosted = self._jobs.hosted_jobs()
        with trio.move_on_after(CLOSING_S):
            # `sorting` counts the ended jobs whose blobs are not archived yet. A job in `hosted`
            # that has an outcome has ended, but is still open.
            while self.hosted.held_files.sorting or any(each.life.outcome for each in hosted):  # noqa: ASYNC110
                await trio.sleep(CHECK_S)

    # ---- asking ----

    def size_of(self, ended: ArchivedJob, name: bytes) -> int:
        """Return the size of a part that this machine has."""
        # The job's id, in place of a blob's, names the record.
        if name == ended.job:
            return ended.outcome.stdout_bytes + ended.outcome.stderr_bytes
        return self._store.size(BlobId(name)) or 0

    async def ask(self, ended: ArchivedJob, order: Order) -> Collection[bytes] | None:
        """Ask `order.peer` to keep the parts `order.blobs` of a job, given as (name, size).

        Return the names of those that it keeps, or None if it refuses or the request fails.
        """
        job = ended.job
        archive_entry = self.holdings.archive.entries.get(job)
        try:
            signed_spec, own_lineage = codec.decode(
                self._jobs.folders.credentials(job), tuple[SignedSpec, lineage.Lineage]
            )
        except codec.CodecError:
            return None
        if archive_entry is None:
            return None
        # Pass on the leader's signed announcement that the job has ended. A replica that was
        # offline at the time must learn of the end, and the new holder may be the only one left to
        # tell it.
        if (end_announcement := self.holdings.archive.end_of(job)) is not None:
            self.hosted.led.gossip.send(order.peer, end_announcement)
        identity = self.access.membership.identity
        # Extend our lineage to the receiver, so that it can prove in turn that it was given the
        # job. A holder that has only blobs, and not the record, passes on no lineage.
        receiver_lineage = (
            lineage.extend(own_lineage, job, order.peer, identity)
            if archive_entry.has_record
            else ()
        )
        # `since_s` is the start of the retention period. `fetched` is True once the job's owner has
        # downloaded the results. `order.sources` are further peers that have the blobs.
        age_s = max(0.0, time.time() - archive_entry.since_s)
        request = Adopt(
            job,
            signed_spec,
            receiver_lineage,
            age_s,
            archive_entry.fetched,
            order.blobs,
            order.sources,
        )
        size = sum(size for _, size in order.blobs)
        timeout_s = CLOSING_S + COPY_TIMEOUT_S + size / COPY_TIMEOUT_BYTES_PER_S
        answer = await try_request(self.holdings.mesh, order.peer, request, timeout_s, Have)
        return None if answer is None else answer.blobs

    # ---- answering ----

    async def _answer(self, peer: PeerId, request: Adopt) -> Message:
        """Keep the requested parts. Raises RefusedError, BadSignature or CodecError."""
        job, spec = self.hosted.queries.open_old_spec(request.spec)
        await self._closed(job)
        kept_parts = []
        try:
            # Only the job's outcome will tell whether it has files.
            if self._should_adopt(job, spec, request, has_files=True):
                await self._archive(job, spec, peer, request)
            for name, size in request.parts:
                # The job was not adopted, or has been removed during an earlier download.
                if (ended := self._jobs.archived_job(job)) is None:
                    break
                if name == job:
                    await self._take_record(ended, peer, request.lineage)
                elif await self.hosted.held_files.is_output(ended, name):
                    await self._take_blob(job, name, size, [*map(PeerId, request.sources), peer])
                if await self.holdings.state_of((job, name)) == KEPT:
                    kept_parts.append(name)
        except (ControlError, OSError, *BLOB_ERRORS) as error:
            log.debug("job %s is not kept for %s: %s", short_id(job), short_id(peer), error)
            return Nothing()
        if not self._jobs.is_archived(job) or self.holdings.is_leaving:
            return Nothing()
        return Have(job, tuple(kept_parts))

    async def _closed(self, job: JobId) -> None:
        """Wait for a while if this machine's replica of the job is about to be archived."""
        with trio.move_on_after(CLOSING_S):
            while self._jobs.hosts(job) and not self._jobs.is_archived(job):
                await self._jobs.closed.park()

    def _should_adopt(self, job: JobId, spec: JobSpec, request: Adopt, has_files: bool) -> bool:
        """Return True if this machine is willing to keep a job, and doesn't have it yet."""
        jobs = self._jobs
        if jobs.is_archived(job):
            return False
        # The `board` has the latest announcement of each job in the grid.
        is_running = jobs.hosts(job) or recently_live(jobs.announced(job))
        awaits_download = has_files and not request.is_fetched
        is_expired = self.holdings.archive.is_expired(request.age_s, awaits_download)
        can_store = has_room(self._store) and not self.holdings.is_leaving
        return (
            can_store
            # Only a machine that may run the job may keep its results.
            and self.access.runs(jobs.me, spec)
            and not (is_running or is_expired or jobs.was_removed(job))
        )

    async def _archive(self, job: JobId, spec: JobSpec, sender: PeerId, request: Adopt) -> None:
        """Archive a job without its output and files. Raises ControlError, CodecError, OSError."""
        description, outcome = await self.hosted.held_files.outcome(job, sender)
        # Check again, because the job may have been archived or removed during the download.
        if self._should_adopt(job, spec, request, has_files=bool(outcome.files)):
            since_s = time.time() - request.age_s
            self._jobs.adopt(job, request.spec, spec, outcome, description, since_s)
            if request.is_fetched:
                self.holdings.archive.mark_fetched(job)

    async def _take_record(
        self, ended: ArchivedJob, sender: PeerId, proof: lineage.Lineage
    ) -> None:
        """Store this machine's lineage, and fetch the script's printed output. Raises OSError."""
        job = ended.job
        output = ended.output
        # `prove` checks the signatures, and cuts the lineage off after the one for this machine.
        if proof := lineage.prove(proof, job, ended.spec, self._jobs.me):
            write_file(self._jobs.folders.of(job) / folders.LINEAGE, codec.encode(proof))
        # Filling is the background download of the printed output that this machine lacks. A job
        # that was recovered after a network split has several histories, and `branch` selects one.
        self.hosted.gaps.begin_filling(job, output, bytes.fromhex(ended.shown.branch or ""), sender)
        while output.filling is not None:  # noqa: ASYNC110  # The sender's timeout ends the wait.
            await trio.sleep(CHECK_S)
        await trio.to_thread.run_sync(output.sync)
        self._jobs.archived.refresh(job)

    async def _take_blob(self, job: JobId, name: bytes, size: int, sources: list[PeerId]) -> None:
        """Store one blob of output files, unless there is no room or no source for it."""
        # The blob is pinned under the job's label (`pins_of`), so that the store never evicts it.
        with suppress(OSError, *BLOB_ERRORS):
            await self.hosted.copy_holder.store_file(BlobId(name), size, sources, pins_of(job))
        if not self._jobs.is_archived(job):
            # The job was removed during the download.
            delete_pinned(self._store, pins_of(job))
