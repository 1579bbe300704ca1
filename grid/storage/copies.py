"""Keeps copies of a job's blobs on several peers, so that the job survives the loss of a machine.

Such a blob may hold the job's code, an input or a batch of results. There are two sides:

- `CopyManager` runs on the job's leader. It sends a `Keep` message to each peer that should hold a
  copy, as `copy_plan.py` decides. It also finds a blob again when the leader needs one that it
  lacks.
- `CopyHolder` runs on every peer. It downloads the requested blobs and answers with a `Have`
  message.

A *holder* is any peer that has a blob, whereas the job's *replicas* are the peers that store its
Raft log. There are three kinds of blob. A *result* can be computed again, and gets one or two
copies. A *vital* blob, such as the code or a checkpoint, can't, and is copied first. A *spread*
blob holds input or output files, which together may not fit on one disk, so each such blob goes to
its own choice of two peers besides the submitter.

For example, the leader stores a checkpoint and calls `CopyManager.add`. `run` asks the plan what to
do, and sends `Keep` to a replica. There, `CopyHolder.answer_keep` downloads the blob and answers
`Have`, which the leader passes to `CopyManager.have`. The copy now counts. If that peer
disconnects, `down` makes the plan choose another.

A holder confirms a copy only after the blob is verified and flushed to its disk. It limits the
bytes that it keeps for others. The caller must check that a `Keep` comes from the job's leader.

A pin protects a blob from eviction from a peer's blob store. A job's blobs are pinned under three
owner names:

- `<job>` pins the blobs that the job's processes on this peer use (`grid.storage.job_blobs`), until
  the job stops running here.
- `kept:<job>` pins the copies that this module manages, and the results that this peer recorded as
  leader. They stay until the job ends (`CopyHolder.release`), even if the leader changes.
- `outcome:<job>` pins the output files of a finished job, until the job is removed from the
  archive.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from itertools import islice
from typing import TYPE_CHECKING, Final

import trio

from dht.core.bounded import BoundedTable
from dht.core.callbacks import PeerPredicate
from dht.core.identity import PeerId, short_hash, short_id
from grid.protocol.codec import BlobSizes, SizedBlob
from grid.protocol.job import JobId, Stored
from grid.protocol.messages import Have, Keep, Message, Release
from grid.protocol.reports.lane_recorder import LaneRecorder
from grid.protocol.reports.trace import RESULTS
from grid.storage import copy_plan as core
from grid.storage.blobs.blob import (
    BLOB_BYTES_MAX,
    BLOB_ERRORS,
    CHUNK_BYTES,
    BadBlob,
    BlobId,
    BlobMissing,
    BlobUnavailable,
    StoreFull,
)
from grid.storage.needed import PACKED_BYTES_MAX, Needed
from grid.storage.payload import Payload, SpoolFile
from grid.transport.compression import SLOW_BYTES_PER_S

if TYPE_CHECKING:
    from grid.storage.blobs.fetch import Fetcher
    from grid.storage.blobs.store import BlobStore
    from grid.storage.blobs.transfer import Read

KEPT_SHARE: Final = 0.5
"""The share of the blob store's quota that a peer may use for copies that it was asked to keep."""
FETCHES_MAX: Final = 4
"""The number of copies that a peer downloads at once. It is low so that downloads for running tasks
do not have to wait.
"""
WAITING_MAX: Final = 1024
"""The number of requested copies that a peer may have pending. It refuses further requests."""
KEEP_BLOBS_MAX: Final = 256
"""The number of blobs that are accepted from one `Keep` message. The rest is ignored."""
ENDED_JOBS_MAX: Final = 1024
"""The number of finished jobs that a peer remembers. A late `Keep` for such a job is refused,
because nothing would ever release the new pins.
"""
GATHER_S: Final = 0.01
"""The delay between a change and the next copy requests, so that blobs can share one message."""
ASK_S: Final = 2.0
"""The timeout for asking a peer whether it has a blob, including the time to connect."""
MORE_ANSWERS_S: Final = 0.05
"""The time that we wait for further answers after the first peer has said that it has a blob."""
SILENT_S: Final = 10.0
"""If a peer fails to answer within `ASK_S`, searches for blobs ask it last for this long."""
FINISH_INPUTS_S_MAX: Final = 60.0
"""The longest time for which the copies of a job's inputs may delay the job's end."""
RECHECK_S: Final = 5.0
"""The interval at which a wait for copies looks for changes that cause no event."""
READ_BYTES_MAX: Final = 1 << 20
"""The size up to which `CopyManager.fetch` returns data in memory. Larger data is returned as a
slice of the blob's file.
"""

Post = Callable[[PeerId, Message], None]
log = logging.getLogger(__name__)


def owner_of(job: JobId) -> str:
    """Return the owner name under which the blob store pins the copies that are kept for a job."""
    return f"kept:{job.hex()}"


class CopyHolder:
    """Keeps copies of blobs on this peer at the request of each job's leader.

    Once the copies take `bytes_max` bytes, a further blob is accepted only if it is already pinned
    here. Such a blob needs no additional space. Blobs of input or output files are not counted.
    They are accepted while the disk has more than its reserve.
    """

    def __init__(
        self, me: PeerId, store: BlobStore, fetcher: Fetcher, post: Post, bytes_max: int
    ) -> None:
        self.store = store
        self.fetcher = fetcher
        self.bytes_max = bytes_max
        self.kept_bytes = 0
        """The bytes that count against `bytes_max`, including those of copies under way."""
        self._me = me
        self._post = post
        self._kept: dict[JobId, dict[bytes, int]] = {}
        """The copies of each job, with the bytes that each adds to `kept_bytes`."""
        self._scopes: dict[JobId, dict[trio.CancelScope, bytes]] = {}
        """The running calls of `keep` for each job, as a cancel scope and its blob."""
        self._ended_jobs = BoundedTable[JobId, None](ENDED_JOBS_MAX)
        self._fetch_slots = trio.Semaphore(FETCHES_MAX)
        self._pending_count = 0
        """The number of requested blobs whose `Keep` message is still being handled."""
        self._downloading_file_bytes = 0
        """The size of the spread blobs being downloaded, for which the disk must keep room."""

    def jobs(self) -> list[JobId]:
        """Return the jobs for which this peer keeps or is downloading a copy."""
        return list(dict.fromkeys([*self._kept, *self._scopes]))

    # ---- keeping ----

    async def answer_keep(self, peer: PeerId, message: Keep) -> None:
        """Store the copies that `peer`, the job's leader, requests. Tell `peer` which blobs were
        kept and which were refused.
        """
        job = JobId(message.job)
        blobs = message.blobs[:KEEP_BLOBS_MAX]
        accept_count = max(0, WAITING_MAX - self._pending_count)
        holders = [
            PeerId(holder) for holder in message.holders[: core.SOURCES_MAX] if holder != self._me
        ]
        sources = list(dict.fromkeys([*holders, peer]))
        if blobs[accept_count:]:
            self._post(peer, Have(job, (), tuple(blob for blob, _ in blobs[accept_count:])))
        # Blobs that are already here share one answer. Each of the others is answered when its
        # download ends.
        local_blobs = [
            (blob, size) for blob, size in blobs[:accept_count] if self.store.has(BlobId(blob))
        ]
        self._pending_count += len(blobs[:accept_count])
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._answer, peer, message, local_blobs, sources)
                for sized_blob in blobs[:accept_count]:
                    if sized_blob not in local_blobs:
                        nursery.start_soon(self._answer, peer, message, [sized_blob], sources)
        finally:
            self._pending_count -= len(blobs[:accept_count])

    async def _answer(
        self,
        peer: PeerId,
        message: Keep,
        blobs: Sequence[SizedBlob],
        sources: Sequence[PeerId],
    ) -> None:
        """Try to keep `blobs`, which are part of `message`, and send one `Have` for them all."""
        job = JobId(message.job)
        kept: list[bytes] = []
        refused: list[bytes] = []
        for blob, size in blobs:
            # `message.files` says which of the blobs are spread blobs.
            is_kept = await self.keep(job, blob, size, sources, blob in message.files)
            (kept if is_kept else refused).append(blob)
        if blobs:
            self._post(peer, Have(job, tuple(kept), tuple(refused)))

    async def keep(
        self,
        job: JobId,
        blob: bytes,
        size: int,
        sources: Sequence[PeerId] = (),
        is_file: bool = False,
    ) -> bool:
        """Keep a blob until the job ends, and download it from `sources` if necessary.

        Return True once the blob is pinned and flushed to the disk. Return False if the job has
        ended, there is no room, or the blob cannot be downloaded. `is_file` marks a spread blob,
        which is limited by the disk's free space instead of `bytes_max`.
        """
        blob_id = BlobId(blob)
        if job in self._ended_jobs:
            return False
        was_kept = blob in self._kept.get(job, {})
        counted_bytes = 0 if is_file else size
        # A blob that is already kept or pinned needs no further space, so it always fits.
        if (
            counted_bytes
            and not was_kept
            and not self.store.pinned(blob_id)
            and (self.kept_bytes + size > self.bytes_max)
        ):
            log.debug(
                "blob %s of job %s is not kept: the disk space allowed for copies is used up",
                short_hash(blob),
                short_id(job),
            )
            return False
        scopes = self._scopes.setdefault(job, {})
        # Reserve the space, so that concurrent calls see it as taken. The `finally` always returns
        # this reservation. On success, `_count_kept` makes the lasting entry, once per blob.
        self.kept_bytes += counted_bytes
        with trio.CancelScope() as scope:
            scopes[scope] = blob
            try:
                store_blob = self.store_file if is_file else self._store_durably
                await store_blob(blob_id, size, sources, owner_of(job))
                # If `discard` or `release` has cancelled us meanwhile, the copy must not count.
                await trio.lowlevel.checkpoint_if_cancelled()
            except (*BLOB_ERRORS, OSError) as error:
                log.debug(
                    "blob %s of job %s is not kept: %s", short_hash(blob), short_id(job), error
                )
            else:
                self._count_kept(job, blob, counted_bytes)
                return True
            finally:
                self.kept_bytes -= counted_bytes
                del scopes[scope]
                if not scopes and self._scopes.get(job) is scopes:
                    del self._scopes[job]
        # We get here after a failure or a cancellation. `discard` or `release` may have cancelled
        # us during the flush, when the blob was pinned and so could not be deleted. We therefore
        # delete it now. `store.discard` leaves a blob alone that is still pinned.
        if scope.cancel_called:
            self.store.discard(blob_id)
        # An earlier copy has vanished from the store and wasn't replaced, so it stops counting.
        if was_kept and not self.store.has(blob_id):
            self.kept_bytes -= self._kept.get(job, {}).pop(blob, 0)
        return False

    async def _store_durably(
        self, blob: BlobId, size: int, sources: Sequence[PeerId], owner: str
    ) -> None:
        """Download a blob unless it is here undamaged, pin it for `owner`, and flush it to disk."""
        if not await self.store.intact(blob):
            async with self._fetch_slots:
                await self.fetcher.ensure(blob, size, sources, owner=owner)
        if self.store.size(blob) != size:
            raise ValueError(f"the blob has {self.store.size(blob)} bytes, not {size}")
        await self.store.secure(blob, owner)

    async def store_file(
        self, blob: BlobId, size: int, sources: Sequence[PeerId], owner: str
    ) -> None:
        """Store a blob of files outside the store's quota. Raises StoreFull if it doesn't fit."""
        store = self.store
        download_bytes = 0 if store.has(blob) else size
        if download_bytes and not store.can_spare(self._downloading_file_bytes + download_bytes):
            raise StoreFull(store.root, size, "the copy would use the disk's reserve")
        # `exempt` raises the quota to make room for the download, but only for a pinned blob.
        store.pin(owner, blob)
        store.exempt(blob, size)
        self._downloading_file_bytes += download_bytes
        try:
            await self._store_durably(blob, size, sources, owner)
        except BaseException:
            if not store.has(blob):
                store.unpin(owner, blob)
            raise
        finally:
            self._downloading_file_bytes -= download_bytes

    def _count_kept(self, job: JobId, blob: bytes, size: int) -> None:
        kept = self._kept.setdefault(job, {})
        if blob not in kept:
            kept[blob] = size
            self.kept_bytes += size

    def trim(self, job: JobId, needed: Needed) -> None:
        """Release the job's copies that are not in `needed`.

        This is called after a checkpoint, in which the script saves its state and so makes earlier
        results obsolete.
        """
        kept = self._kept.get(job, {})
        self.kept_bytes -= sum(kept.pop(blob) for blob in list(kept) if blob not in needed)
        self.store.trim(owner_of(job), needed)

    def discard(self, job: JobId, blobs: Sequence[bytes]) -> None:
        """Release these copies and cancel their downloads. Each blob is deleted unless another
        owner has pinned it.
        """
        for scope, blob in self._scopes.get(job, {}).items():
            if blob in blobs:
                scope.cancel()
        for blob in map(BlobId, blobs):
            self.kept_bytes -= self._kept.get(job, {}).pop(blob, 0)
            self.store.unpin(owner_of(job), blob)
            self.store.discard(blob)

    def release(self, job: JobId, outcome: Iterable[bytes] = (), *, final: bool = True) -> None:
        """Release all of a job's copies, and cancel their downloads.

        The blobs in `outcome` are the output files of an archived job, and are pinned under the
        owner `outcome:<job>` instead. If `final` is true, the job has ended and later requests for
        it are refused. Pass False for a job that has only been silent for a long time and may
        return.
        """
        for blob in outcome:
            self.store.pin(f"outcome:{job.hex()}", BlobId(blob))
        if final:
            self._ended_jobs[job] = None
        for scope in self._scopes.pop(job, {}):
            scope.cancel()
        self.kept_bytes -= sum(self._kept.pop(job, {}).values())
        self.store.unpin(owner_of(job))

    def reopen(self, job: JobId) -> None:
        """Accept requests for a job again, because it has not ended after all."""
        self._ended_jobs.pop(job, None)


class CopyManager:
    """Arranges copies of one job's blobs on other peers, and fetches a blob back when needed.

    The manager runs on the job's leader. A peer that becomes leader creates a new instance.

    `_plan` holds the state: the tracked blobs, who has them, and who is connected. Most methods
    update it and wake `run`, which sends the requests that follow. Callers that must wait for
    copies choose among these guarantees:

        settled               spread blobs have their two copies, or no further peer will take one
        durable               a majority of the given peers keeps all the given blobs
        copied                each blob has a confirmed copy apart from a given peer
        caught_up             no blob at all is waiting for a copy
        finish_inputs         the inputs are settled, but only if that is quick
        entrust_to_replicas   every connected replica keeps the blobs (polled, not awaited)
    """

    def __init__(
        self,
        job: JobId,
        me: PeerId,
        copy_holder: CopyHolder,
        post: Post,
        peers: Iterable[PeerId],
        replicas: Iterable[PeerId],
        read: Read,
        copies: int,
        result_copies: int = core.RESULT_COPIES,
        submitter: PeerId | None = None,
        may_run: PeerPredicate = lambda peer: True,
    ) -> None:
        """Create a manager. No copies are requested until `run` is running.

        `peers` are the peers that are connected at present. `replicas` are the peers that store the
        job's event log. `read` reads a range of another peer's blob. `copies` is the number of
        copies of a vital blob, which is one that cannot be computed again. `result_copies` is the
        number of copies of a result that takes longer to compute than to copy. The job's
        files are spread over the peers that `may_run` it, other than its `submitter`.
        """
        self.job = job
        self.lane = LaneRecorder(time.time)
        """This machine's part of the job's trace, in which `fetch` records its downloads."""
        self.inputs: BlobSizes = {}
        """The sizes of the spread blobs that hold the job's input files."""
        self.has_all_inputs = trio.Event()
        """The caller sets this once `inputs` is complete."""
        self._me = me
        self._copy_holder = copy_holder
        self.store = copy_holder.store
        self._post = post
        self._read = read
        self._copies = copies
        self._result_copies = min(result_copies, core.RESULT_COPIES)
        self._plan = core.CopyPlan(me, submitter, may_run)
        self._began_s = trio.current_time()
        self._silent_until_s: dict[PeerId, float] = {}
        """Maps each peer that failed to answer to the time until which searches ask it last."""
        self._plan_changed = trio.lowlevel.ParkingLot()
        """`run` waits here until there may be new copies to request."""
        self._holders_changed = trio.lowlevel.ParkingLot()
        """The methods that wait for copies park here until a peer answers, comes or goes."""
        for peer in peers:
            self._plan.up(peer)
        self.set_replicas(replicas)

    # ---- choosing the blobs to keep ----

    def add(
        self,
        blob: bytes,
        size: int,
        *,
        copies: int = 0,
        vital: bool = False,
        holders: Iterable[PeerId] | None = None,
    ) -> bool:
        """Start tracking a blob, so that it gets `copies` copies.

        A `vital` blob cannot be computed again, like the job's code or a checkpoint, and
        is copied before other blobs. If `copies` is 0, a vital blob gets the job's configured
        number and any other blob gets one. `holders` are the peers that already have the blob. By
        default, that is this peer if the blob is in its store.

        Return False if the blob is not tracked because too many blobs are tracked already.
        """
        copies = copies or (self._copies if vital else 1)
        if holders is None:
            holders = self._local_holder(blob)
        # A peer that merely has the bytes is "unconfirmed". Others can download from it, but its
        # copy counts only once it has been asked to keep the blob and has answered `Have`.
        added = self._plan.add(blob, size, copies, vital=vital, unconfirmed=holders)
        self._plan_changed.unpark_all()
        return added

    def _local_holder(self, blob: bytes) -> list[PeerId]:
        """Return this peer if its store has the blob, and otherwise nobody."""
        return [self._me] if self.store.has(BlobId(blob)) else []

    def spread(self, blob: bytes, size: int, holders: Iterable[PeerId] = ()) -> None:
        """Track a blob of input or output files, so that two peers besides the submitter keep it.

        `holders` are the other peers that already have the blob. They are asked first.
        """
        self._plan.add(
            blob,
            size,
            core.FILE_COPIES,
            vital=True,
            spread=True,
            unconfirmed=[*self._local_holder(blob), *holders],
        )
        self._plan_changed.unpark_all()

    def spread_input(self, blob: bytes, size: int) -> None:
        """Spread a blob of input files. The submitter has it, unless that machine is gone."""
        self.inputs[blob] = size
        self.spread(blob, size, filter(None, [self._plan.submitter]))

    def hurry(self, blobs: Iterable[bytes]) -> None:
        """Note that tasks will read these spread blobs, which are then copied in this order."""
        for blob in blobs:
            self._plan.hurry(blob)

    def made(self, blob: bytes, size: int, made_s: float, holders: Iterable[PeerId] = ()) -> None:
        """Track a blob of results that this peer has just stored. The results took `made_s` seconds
        to compute.

        The blob is copied to another peer only if copying is faster than computing the results
        again.
        """
        copies = self._result_copies if made_s > size / self._plan.bytes_per_s else 1
        self.add(blob, size, copies=copies, holders=[self._me, *holders])

    def recorded(self, blobs: Iterable[Stored]) -> None:
        """Track the blobs that an earlier leader recorded in the job's log. A blob with too few
        holders gets more copies.
        """
        # An entry of size 0 stands for data that was discarded, so it needs no copies.
        for stored in (each for each in blobs if each.size):
            self.add(
                stored.blob,
                stored.blob_size,
                copies=self._result_copies,
                holders=[*self._local_holder(stored.blob), *map(PeerId, stored.peers)],
            )

    def watched(self) -> BlobSizes:
        """Return the size of each tracked blob, by name."""
        return self._plan.sizes()

    def release(self, needed: Needed, next_stage: int, helpers: Iterable[PeerId]) -> None:
        """Delete the blobs that are not in `needed`, on this peer and on other peers.

        This follows a checkpoint, in which the script saves its state and so makes earlier results
        obsolete. A `Release` message goes to the connected replicas, to the blobs' holders, and to
        `helpers`, which are the peers that run the job's tasks. The message also says that the
        job's stages below `next_stage` are over. If `needed` is too large for a message, the other
        peers keep their blobs.
        """
        holders = [
            peer
            for blob in self.watched()
            if blob not in needed
            for peer in self._plan.remove(blob)
        ]
        self._copy_holder.trim(self.job, needed)
        message = Release(self.job, next_stage, needed.pack())
        for peer in dict.fromkeys([*self._plan.replicas, *helpers, *holders]):
            if (
                peer != self._me
                and self._plan.is_up(peer)
                and len(message.needed) <= PACKED_BYTES_MAX
            ):
                self._post(peer, message)

    def discard(self, blobs: Iterable[bytes]) -> dict[bytes, list[PeerId]]:
        """Stop keeping these blobs, except for the vital ones.

        Return a mapping from each discarded blob to the connected peers that may still have it.
        """
        # `_plan.discard` returns None for a vital blob, which stays.
        peers_by_blob = {
            blob: peers for blob in blobs if (peers := self._plan.discard(blob)) is not None
        }
        self._copy_holder.discard(self.job, list(peers_by_blob))
        self._plan_changed.unpark_all()
        return peers_by_blob

    def demote(self, blobs: Iterable[bytes]) -> None:
        """Stop treating these blobs as vital, so that `discard` drops them."""
        for blob in blobs:
            self._plan.demote(blob)

    def __contains__(self, blob: bytes) -> bool:
        return blob in self._plan

    def remove(self, blob: bytes) -> list[PeerId]:
        """Stop keeping a blob, even a vital one. Return the connected peers that may have it."""
        peers = self._plan.remove(blob) if blob in self._plan else []
        self._copy_holder.discard(self.job, [blob])
        self._notify()
        return list(filter(self.is_up, peers))

    def set_replicas(self, replicas: Iterable[PeerId]) -> None:
        """Record a change of the job's replicas, which are the preferred peers for new copies."""
        self._plan.set_replicas(replicas)
        self._plan_changed.unpark_all()

    def set_departing(self, peers: Iterable[PeerId]) -> None:
        """Record the peers that are about to leave the grid, so that their copies are replaced."""
        if self._plan.set_departing(peers):
            self._notify()

    def set_congested(self, is_congested: bool) -> None:
        """Record whether the network is congested. If so, few results are copied at a time."""
        if is_congested != self._plan.is_congested:
            self._plan.is_congested = is_congested
            self._plan_changed.unpark_all()

    # ---- events from other peers ----

    def have(
        self,
        peer: PeerId,
        blobs: Iterable[bytes],
        refused: Iterable[bytes] = (),
        sizes: Iterable[int] = (),
    ) -> None:
        """Process a peer's `Have` message, which confirms `blobs` and declines `refused`.

        If `sizes` is given, tasks on that peer have stored the blobs. We then start tracking them,
        so that they get a second copy.
        """
        now_s = trio.current_time()
        blobs = tuple(blobs)
        for blob, size in zip(blobs, sizes, strict=False):
            if blob not in self._plan and 0 <= size <= BLOB_BYTES_MAX:
                self.add(blob, size, copies=self._result_copies, holders=[peer])
        for blob in blobs:
            self._plan.kept(peer, blob, now_s)
        for blob in refused:
            self._plan.refused(peer, blob, now_s)
        self._notify()

    def up(self, peer: PeerId) -> None:
        """Record that a peer has connected."""
        self._silent_until_s.pop(peer, None)
        self._plan.up(peer)
        self._notify()

    def down(self, peer: PeerId) -> None:
        """Record that a peer has disconnected. Its copies stop counting, so replacements are
        requested at once.
        """
        self._plan.down(peer)
        self._notify()

    def _notify(self) -> None:
        self._plan_changed.unpark_all()
        self._holders_changed.unpark_all()

    # ---- requesting copies ----

    async def run(self) -> None:
        """Send the copy requests that the plan calls for, until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                # An order asks `peer` to keep some `blobs`, which it can download from `sources`.
                for order in self._plan.plan(trio.current_time()):
                    if order.peer == self._me:
                        nursery.start_soon(self._keep_here, order)
                    else:
                        files = tuple(blob for blob, _ in order.blobs if self._plan.is_spread(blob))
                        self._post(order.peer, Keep(self.job, order.blobs, order.sources, files))
                # Plan again after a change, or when a request times out or may be retried.
                with trio.move_on_at(self._plan.wake_s()):
                    await self._plan_changed.park()
                    await trio.sleep(GATHER_S)

    async def _keep_here(self, order: core.Order) -> None:
        # A blob may be discarded while we are storing earlier blobs of the list, so we check each
        # one just before storing it.
        for blob, size in (each for each in order.blobs if each[0] in self._plan):
            is_file = self._plan.is_spread(blob)
            kept = await self._copy_holder.keep(self.job, blob, size, order.sources, is_file)
            self.have(self._me, (blob,) if kept else (), () if kept else (blob,))

    # ---- the state of the copies ----

    @property
    def replicas(self) -> Sequence[PeerId]:
        """The peers that store the job's log."""
        return self._plan.replicas

    def is_up(self, peer: PeerId) -> bool:
        """Return whether the peer is connected."""
        return self._plan.is_up(peer)

    def holders(self, blob: bytes) -> list[PeerId]:
        """Return the connected peers that have the blob, possibly including this one. Peers with a
        confirmed copy come first.
        """
        return self._plan.holders(blob)

    def sources(self, blob: bytes) -> list[PeerId]:
        """Return the peers to download a blob from, best first.

        A new leader has yet to hear who keeps a spread blob. It then names the peers that its
        predecessor would have chosen.
        """
        peers = self.holders(blob)
        if self._plan.is_spread(blob) and not (self.counted(blob) or self._me in peers):
            peers += islice(self._plan.ranked(blob), core.HOLDERS_MAX)
        return peers

    def expected(self, blob: bytes) -> list[PeerId]:
        """Return the peers that are going to confirm a blob's missing copies.

        For a spread blob, this includes peers that have yet to be asked. The list is then empty
        only if the blob has enough copies, or no further peer will take one.
        """
        return self._plan.expected(blob, trio.current_time())

    def counted(self, blob: bytes) -> int:
        """Return how many connected peers besides the submitter have confirmed a spread blob."""
        return self._plan.counted(blob)

    async def settled(self, blobs: Collection[bytes]) -> int:
        """Wait until each of these spread blobs has two copies, or no further peer will take one.

        Return the fewest copies that any of them has, which is less than two if the grid is too
        small or too full. There is no timeout. `run` must be running.
        """
        # A holder may be lost during the wait, so the last pass must find nothing to wait for.
        while waiting := [blob for blob in blobs if self.expected(blob)]:
            for blob in waiting:
                while self.expected(blob):
                    with trio.move_on_after(RECHECK_S):
                        await self._holders_changed.park()
        return min(map(self.counted, blobs), default=core.FILE_COPIES)

    async def durable(
        self, blobs: Mapping[bytes, int], majority_of: Sequence[PeerId], timeout_s: float
    ) -> bool:
        """Wait until more than half of the peers in `majority_of` each keep all of `blobs`.

        Return False if that takes longer than `timeout_s`. `blobs` maps names to sizes. A blob that
        is not tracked yet must be in this peer's store, and becomes vital. A spread blob is
        not sent to those peers, and only needs to be `settled`. `run` must be running.
        """
        spread_blobs = list(filter(self._plan.is_spread, blobs))
        blobs = {blob: size for blob, size in blobs.items() if not self._plan.is_spread(blob)}
        for blob, size in blobs.items():
            if blob not in self._plan:
                self.add(blob, size, vital=True)
            # Each of these peers is asked to keep the blob, however many copies it has elsewhere.
            self._plan.require(blob, majority_of)
        self._plan_changed.unpark_all()
        with trio.move_on_after(timeout_s):
            while True:
                holder_count = sum(
                    all(self._plan.keeps(peer, blob) for blob in blobs) for peer in majority_of
                )
                if 2 * holder_count > len(majority_of):
                    await self.settled(spread_blobs)
                    # `settled` also returns for a blob that no connected peer has at all.
                    if all(map(self.holders, spread_blobs)):
                        return True
                await self._holders_changed.park()
        return False

    def entrust_to_replicas(self, blobs: Iterable[bytes]) -> bool:
        """Ask all connected replicas to keep `blobs`, and return whether they already do.

        A job that waits in the queue may become dormant, and then has no manager to replace lost
        copies. It does so only once this returns True, so that its blobs depend on no peer besides
        its replicas. The answer is False until `has_all_inputs` is set.

        A spread blob is not sent to the replicas. It makes the answer False if a copy of it is
        pending, or if one of its holders is not a replica.
        """
        plan = self._plan
        is_done = self.has_all_inputs.is_set()
        for blob in filter(plan.__contains__, blobs):
            if plan.is_spread(blob):
                is_done &= not self.expected(blob) and {*self.holders(blob)} <= {*plan.replicas}
            elif not all(plan.keeps(peer, blob) for peer in plan.replicas if self.is_up(peer)):
                plan.require(blob, plan.replicas)
                self._plan_changed.unpark_all()
                is_done = False
        return is_done

    def willing(self, peers: Iterable[PeerId], blobs: Iterable[bytes]) -> list[PeerId]:
        """Return `peers` without those that have refused one of `blobs`, as a full disk does."""
        plan = self._plan
        now_s = trio.current_time()
        blobs = [blob for blob in blobs if not plan.is_spread(blob)]
        return [
            peer
            for peer in peers
            if peer == self._me or not any(plan.has_refused(peer, blob, now_s) for blob in blobs)
        ]

    async def copied(self, blobs: Sequence[bytes], source: PeerId) -> None:
        """Wait until a peer other than `source` keeps each tracked blob, or until this peer does if
        it is alone. `run` must be running.
        """

        def is_safe(blob: bytes) -> bool:
            is_kept_here = self.is_alone(blob) and self._plan.keeps(self._me, blob)
            return is_kept_here or self.is_copied(blob, source)

        while not all(is_safe(blob) for blob in blobs if blob in self._plan):
            await self._holders_changed.park()

    def is_copied(self, blob: bytes, source: PeerId) -> bool:
        """Return True if a connected peer other than `source` has confirmed a copy of the blob."""
        return any(peer != source and self._plan.keeps(peer, blob) for peer in self.holders(blob))

    def is_alone(self, blob: bytes) -> bool:
        """Return True if no other peer that could keep the blob is connected."""
        # `_plan.others` lists connected peers, which may include this one.
        return all(peer == self._me for peer in self._plan.others(blob))

    async def finish_inputs(self) -> None:
        """Let the copies of the inputs finish if that is quick, because the job has succeeded.

        The next job with these inputs then sends nothing. The wait is at most half of the time that
        this peer has led the job. On a slow network, where the other machines have saved little
        time, it is at most a twentieth. There is none if the speed so far makes it hopeless.
        """
        elapsed_s = trio.current_time() - self._began_s
        copied_bytes = sum(size * self.counted(blob) for blob, size in self.inputs.items())
        remaining_bytes = sum(size * len(self.expected(blob)) for blob, size in self.inputs.items())
        # The network is slow if the average speed, `copied_bytes / elapsed_s`, is below
        # `SLOW_BYTES_PER_S`. Small inputs give a low average on any network, so we also require
        # more bytes than a quarter of a second carries at that speed.
        time_fraction = (
            0.05 if SLOW_BYTES_PER_S / 4 < copied_bytes < SLOW_BYTES_PER_S * elapsed_s else 0.5
        )
        limit_s = min(FINISH_INPUTS_S_MAX, time_fraction * elapsed_s)
        # Wait only if the rest would arrive within `limit_s` at twice the average speed, which
        # copying may reach once the tasks have ended. The test is multiplied out to avoid division.
        if remaining_bytes and remaining_bytes * elapsed_s <= 2 * copied_bytes * limit_s:
            with trio.move_on_after(limit_s):
                await self.settled(self.inputs)

    async def caught_up(self, timeout_s: float) -> None:
        """Wait until no blob is waiting for a copy, for at most `timeout_s`."""
        self.set_congested(False)
        with trio.move_on_after(timeout_s):
            while self.uncopied_bytes and any(
                peer != self._me and self.is_up(peer) for peer in self._plan.replicas
            ):
                await self._holders_changed.park()

    @property
    def uncopied_bytes(self) -> int:
        """The total size of the blobs that are still waiting for a copy."""
        return self._plan.uncopied_bytes

    async def missing_bytes(self, blobs: Mapping[bytes, int], copies: int) -> int:
        """Return how many bytes remain to be sent until `copies` peers besides the submitter keep
        each of `blobs`. Peers are asked how far their downloads of large blobs have come.
        """
        missing_copies = {blob: n for blob in blobs if (n := copies - self.counted(blob)) > 0}
        downloaded_sizes: dict[bytes, list[int]] = {}

        async def look(peer: PeerId, blob: bytes) -> None:
            chunks = await self._copy_holder.fetcher.look(peer, BlobId(blob))
            # `here` is a bitmap with one bit set for each chunk that the peer has.
            size = min(blobs[blob], int.from_bytes(chunks.here).bit_count() * CHUNK_BYTES)
            downloaded_sizes.setdefault(blob, []).append(size)

        async with trio.open_nursery() as nursery:
            for blob in (blob for blob in missing_copies if blobs[blob] > CHUNK_BYTES):
                for peer in self._plan.asked(blob):
                    if peer not in (self._me, self._plan.submitter):
                        nursery.start_soon(look, peer, blob)
        # A blob that lacks `count` copies is credited with its `count` most advanced downloads.
        return sum(
            count * blobs[blob] - sum(sorted(downloaded_sizes.get(blob, ()))[-count:])
            for blob, count in missing_copies.items()
        )

    # ---- fetching ----

    async def has(self, stored: Stored) -> bool:
        """Return whether the blob that `stored` refers to is on this peer or a reachable one."""
        blob = BlobId(stored.blob)
        for tier in self._tiers(stored):
            if self.store.has(blob) or await self._who_has(blob, tier):
                return True
        return self.store.has(blob)

    async def fetch(self, stored: Stored) -> Payload | None:
        """Return the range of a blob that an entry in the job's log refers to.

        If the blob is not on this peer, it is downloaded and then kept here. Its known holders are
        asked first, then the job's replicas, and then other connected peers. Return None if no peer
        that answers has the blob, in which case the caller must compute the data again. Raises
        StoreFull or OSError.
        """
        if min(stored.offset, stored.size) < 0 or stored.offset + stored.size > stored.blob_size:
            return None
        if not stored.size:
            return b""
        blob = BlobId(stored.blob)
        try:
            if not await self.store.intact(blob):
                tiers = self._tiers(stored)

                async def next_holders(blob: BlobId) -> Sequence[PeerId]:
                    """Give the fetcher the holders in the next group of peers that has any."""
                    while tiers:
                        holders = await self._who_has(blob, tiers.pop(0))
                        if holders:
                            return holders
                    return ()

                with self.lane.during(RESULTS, size=stored.blob_size):
                    await self._copy_holder.fetcher.ensure(
                        blob,
                        stored.blob_size,
                        (),
                        more_holders=next_holders,
                        owner=owner_of(self.job),
                    )
                # This peer now has the bytes, so others can download their copies from it.
                self._plan.note_source(self._me, stored.blob)
                self._plan_changed.unpark_all()
            return await self._body(stored)
        except (BlobUnavailable, BlobMissing, BadBlob, ValueError) as error:
            log.debug("stored data of job %s could not be fetched: %s", short_id(self.job), error)
            return None

    async def _body(self, stored: Stored) -> Payload:
        """Return a range of a local blob, as bytes if it is small, or else as a slice of a file."""
        blob = BlobId(stored.blob)
        if stored.size <= READ_BYTES_MAX:
            return await self.store.read(blob, stored.offset, stored.size)
        path = await self.store.path(blob)
        if path is None or self.store.size(blob) != stored.blob_size:
            raise BlobMissing(blob.hex())
        return SpoolFile(str(path), owned=False).only_slice(stored.offset, stored.size)

    def _tiers(self, stored: Stored) -> list[list[PeerId]]:
        """Return the groups of peers to ask for a blob, in order: known holders, replicas, and
        other peers.

        Peers that recently failed to answer are moved to the last group.
        """
        now_s = trio.current_time()
        known_holders = [
            *self.sources(stored.blob),
            *map(PeerId, stored.peers[: core.SOURCES_MAX]),
        ]
        tiers: list[list[PeerId]] = []
        seen = {self._me}
        silent: list[PeerId] = []
        for group in (known_holders, self._plan.replicas, self._plan.others(stored.blob)):
            tier: list[PeerId] = []
            for peer in group:
                if peer not in seen:
                    seen.add(peer)
                    (silent if self._silent_until_s.get(peer, now_s) > now_s else tier).append(peer)
            tiers.append(tier)
        tiers[-1] += silent
        return [tier for tier in tiers if tier]

    async def _who_has(self, blob: BlobId, peers: Sequence[PeerId]) -> list[PeerId]:
        """Ask all of `peers` at once for one byte of the blob, and return those that send it,
        fastest first.
        """
        holders: list[PeerId] = []

        async def ask(peer: PeerId) -> None:
            with trio.move_on_after(ASK_S) as timeout_scope:
                try:
                    await self._read(peer, blob, 0, 1)
                # After any network error, we treat the peer as not having the blob.
                except Exception as error:
                    log.debug(
                        "peer %s does not have blob %s: %s", short_id(peer), short_hash(blob), error
                    )
                else:
                    holders.append(peer)
                    # One holder is enough, so the other peers get only a moment longer to answer.
                    nursery.cancel_scope.deadline = min(
                        nursery.cancel_scope.deadline, trio.current_time() + MORE_ANSWERS_S
                    )
            if timeout_scope.cancelled_caught:
                self._silent_until_s[peer] = trio.current_time() + SILENT_S

        async with trio.open_nursery() as nursery:
            for peer in peers:
                nursery.start_soon(ask, peer)
        return holders
