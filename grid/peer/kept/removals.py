"""Makes a job's removal reach the machines that were off or unreachable at the time.

For example, a laptop has a job's results, and is closed while the job's owner types `grid forget`.
It must delete them when it returns.

A machine that removes a job keeps a small record of it, the tombstone, with a signed *notice*.
Whenever two peers connect, each asks the other for notices about the jobs that it still has. The
receiver verifies the signature, so the peer that passes a notice on can't forge a removal. There
are two kinds of notice:

- An *order*, which `grid forget` signs with the key of one of the owner's machines. It removes
  everything of the job, even a replica that is running it.
- The leader's announcement of the job's end, if the job has expired or was evicted. That stops a
  replica which has missed the end. It removes no results, because each machine has its own limits.

The announcement is also sent for a job that is still kept. A machine that has copies of the job's
blobs but no replica has no other way to learn of an end that it has missed.

A machine can have three things of a job, and an order removes them all:

    hosted               a replica of the job's log, while the job runs
    archived             its results after it has ended. This archive also keeps the tombstones.
    hosted.copy_holder   copies of its blobs, which the machine may store without having a replica
"""

from __future__ import annotations

import logging
import time
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

import trio
from msgspec.structs import replace

from dht.core.identity import BadSignature, PeerId, short_id
from dht.core.membership import Membership, MembershipError, Role
from grid.ipc.control_client import ControlError
from grid.peer.archive.archive import REMOVED
from grid.peer.asking import try_request
from grid.peer.kept import inputs
from grid.peer.kept.holdings import ASK_S
from grid.protocol import codec
from grid.protocol.errors import RefusedError
from grid.protocol.job import JobId, SignedSpec
from grid.protocol.messages import NOTICES_MAX, PARTS_ASKED_MAX, Notice, Notices, NoticesWanted
from grid.protocol.signed import open_signed, sign
from grid.storage.blobs.blob import BLOB_ERRORS, BlobId

if TYPE_CHECKING:
    from grid.peer.jobs.hosted_jobs import HostedJobs
    from grid.peer.kept.holdings import Holdings
    from grid.peer.wiring import Wiring

ORDER_DOMAIN: Final = "grid/forget/1"
"""This text is signed with an order, so that the signature is valid for nothing else."""
CLOSING_S: Final = 8.0
"""The longest wait for a forgotten job's processes and replicas to end. It is shorter than the
timeout of the machine that has asked, so that this machine still gets a reply.
"""
INPUTS_KEPT_MAX: Final = 32
"""The number of input blobs that a stored notice names. A machine that was away finds the others in
the job's manifest, if it has that.
"""
# This reason completes the message "job ID was removed from MACHINE at TIME: REASON".
FORGOTTEN: Final = "its owner ran grid forget"
INVALID: Final = (RefusedError, BadSignature, MembershipError, codec.CodecError)
log = logging.getLogger(__name__)


@dataclass
class Removals:
    """Issues, passes on and obeys the notices of removed jobs."""

    hosted: HostedJobs
    holdings: Holdings
    membership: Membership
    _is_loaded: trio.Event = field(default_factory=trio.Event, init=False)

    def __post_init__(self) -> None:
        self._jobs, self._store = self.hosted.jobs, self.hosted.store

    def declare(self, wiring: Wiring) -> None:
        """Exchange notices with each peer that connects."""
        wiring.request(NoticesWanted, self._notices)
        wiring.on_up.append(lambda peer, hello: self.hosted.nursery.start_soon(self._ask, peer))
        wiring.task(self._begin, restart=False)

    async def _begin(self) -> None:
        """Unblock `_ask`. This runs as a background task, and so after all replicas are loaded."""
        self._is_loaded.set()

    # ---- passing notices on ----

    def _notices(self, peer: PeerId, wanted: NoticesWanted) -> Notices:
        """Return the notices about the jobs that a peer still has.

        For a job that the peer believes to be running, any notice counts. For one that it has
        archived, only an order does. These jobs are `wanted.running` and `wanted.kept`.
        """
        archive = self.holdings.archive
        # Of the "running" jobs, those that were removed here have a notice in their tombstone. For
        # those that have ended and are still kept here, we send the announcement of the end.
        ended = filter(archive.__contains__, map(JobId, wanted.running))
        notices = [
            *archive.notices(wanted.running),
            *filter(None, map(archive.notice_of_end, ended)),
        ]
        notices += (notice for notice in archive.notices(wanted.kept) if notice.order is not None)
        return Notices(tuple(notices[:NOTICES_MAX]))

    async def _ask(self, peer: PeerId) -> None:
        """Ask a peer which of this machine's jobs have been removed, and act on its notices."""
        await self._is_loaded.wait()
        jobs_with_copies = self.hosted.copy_holder.jobs()
        hosted_jobs = [hosted.job for hosted in self._jobs.hosted_jobs()]
        jobs = list(dict.fromkeys([*hosted_jobs, *jobs_with_copies, *self.holdings.archive]))
        while jobs and self.holdings.mesh.hello(peer):
            batch = jobs[:PARTS_ASKED_MAX]
            jobs = jobs[PARTS_ASKED_MAX:]
            running = tuple(job for job in batch if not self._jobs.is_archived(job))
            wanted = NoticesWanted(
                running, tuple(filter(self.holdings.archive.__contains__, batch))
            )
            answer = await try_request(self.holdings.mesh, peer, wanted, ASK_S, Notices)
            notices = answer.notices if answer is not None else ()
            for notice in notices:
                await self._take(notice, peer)
            # A full answer may have left notices out, so ask again about the remaining jobs. That
            # is done only if they are fewer than before, so that the loop ends.
            without_notice = {*batch}.difference(notice.job for notice in notices)
            if len(notices) == NOTICES_MAX and len(without_notice) < len(batch):
                jobs += [job for job in batch if job in without_notice]

    async def _take(self, notice: Notice, peer: PeerId) -> None:
        """Obey an order, or process the announcement of an end. Failures are only logged."""
        try:
            if notice.order is not None:
                await self.obey(notice)
            elif notice.end is not None and (spec := self._signed_spec(JobId(notice.job))):
                # A notice leaves the spec out of the announcement, so put our own copy back in.
                # The announcement is then handled like any that a peer has forwarded.
                self.hosted.led.gossip.hear(replace(notice.end, spec=spec), peer)
        except (ControlError, *INVALID) as error:
            log.debug("job %s: a notice of its removal fails: %s", short_id(notice.job), error)

    def _signed_spec(self, job: JobId) -> SignedSpec | None:
        # Without a replica, the spec may be on the `board`, the table of the announced jobs.
        if (replica := self.hosted.replicas.get(job)) is not None:
            return replica.info.signed
        entry = self._jobs.announced(job)
        return None if entry is None else entry.announcement.spec

    # ---- forgetting ----

    async def order(self, job: JobId) -> Notice:
        """Return this machine's signed order to forget a job."""
        job_entry = self._jobs.get(job) or self._jobs.announced(job)
        if job_entry is not None and (manifest := job_entry.spec.inputs) is not None:
            # Fetch the manifest, which lists the job's input blobs, so that the order can name
            # them. A machine that has some inputs but no manifest could not find them otherwise.
            with trio.move_on_after(ASK_S), suppress(OSError, *BLOB_ERRORS):
                holders = list(self.holdings.mesh.connected())
                await self.holdings.fetcher.ensure(BlobId(manifest.id), manifest.size, holders)
        unshared_inputs = await inputs.unshared(job, (), self._jobs, self._store)
        signed = sign(job, ORDER_DOMAIN, self.membership.identity)
        return Notice(
            job, signed, self.membership.chain, inputs=tuple(unshared_inputs[:PARTS_ASKED_MAX])
        )

    async def obey(self, notice: Notice) -> None:
        """Remove all that this machine has of the job in an order, and free the job's inputs.

        Raises ControlError if there was no job to remove, or if it is still here. Raises one of
        `INVALID` if the order is not that of the job's owner.
        """
        job = JobId(notice.job)
        archive = self.holdings.archive
        self._check(notice)
        # 1. Find the input blobs that no other job uses. This needs the job's record, so it comes
        # before the removal.
        unshared_inputs = await inputs.unshared(job, notice.inputs, self._jobs, self._store)
        # 2. Remove the job, and store the order in its tombstone for other peers. If the job was
        # removed earlier, `bury` adds the order to the existing tombstone.
        notice = replace(notice, inputs=notice.inputs[:INPUTS_KEPT_MAX])
        was_here = self._jobs.get(job) is not None
        if was_here:
            await self.remove(job, notice)
        elif archive.was_removed(job):
            archive.bury(job, replace(archive.tombstone(job), notice=codec.encode(notice).hex()))
        # 3. Even a machine without a record of the job may run its tasks, or have its blobs. Mark
        # the job as ended, stop the tasks, and free the copies and inputs.
        self._jobs.board.close(job)
        self.hosted.helper.over(job)
        self.hosted.copy_holder.release(job)
        inputs.free(unshared_inputs, self._store)
        if not was_here:
            raise ControlError(REMOVED, f"no job {short_id(job, 12)} is kept here")

    def _check(self, notice: Notice) -> None:
        """Raise one of `INVALID` unless the job's owner has signed the order for this job."""
        if notice.order is None:
            raise RefusedError("the request to forget a job has no signed order")
        job = JobId(notice.job)
        certificate = self.membership.check(notice.chain, time.time())
        _, signed_job = open_signed(notice.order, ORDER_DOMAIN, bytes)
        is_signed = signed_job == job and notice.order.key == certificate.key
        # A machine that doesn't know the job has nothing of it but cached inputs.
        is_owner = self._jobs.owner_of(job) in (None, certificate.owner)
        if not (is_signed and is_owner and certificate.roles & Role.SUBMIT):
            raise RefusedError(f"only the owner of job {short_id(job)} can forget it")

    async def remove(self, job: JobId, notice: Notice | None) -> None:
        """Stop and delete a job that this peer has, for its owner. Raises ControlError."""
        jobs = self._jobs
        # A dormant replica exists only on disk. Open it, so that `drop` below can delete it.
        await self.hosted.replicas.wake(job, to_lead=False)
        if (hosted := jobs.hosted_job(job)) is not None and not jobs.is_archived(job):
            # The tombstone comes first, so that no leader can make this peer a replica again.
            self.holdings.archive.bury_running(hosted.spec, hosted.describe(), FORGOTTEN, notice)
        with trio.move_on_after(CLOSING_S):
            # The job is open while it is led or hosted here. `closed` wakes us when any job closes.
            while jobs.is_open(job):
                self.hosted.replicas.drop(job)
                await jobs.closed.park()
        if jobs.is_open(job):
            text = (
                "the job has only just ended, and its log is still open on that machine: "
                "try again in a moment"
            )
            raise ControlError("busy", text)
        self.holdings.archive.remove([job], FORGOTTEN, notice)
        if jobs.is_archived(job):
            text = "the job's folder can't be removed on that machine: see that peer's log"
            raise ControlError("disk", text)
