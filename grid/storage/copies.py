"""Copies of a job's blobs on several peers: the leader's `CopyManager` asks for them, each peer's
`CopyHolder` has them.

Which owner pins what in a peer's store:
- `<job>`: what the job's place here uses at the moment (`grid.storage.job_blobs`), until the place
  closes;
- `kept:<job>`: what this peer holds so that the job outlives others: results its recorder stored,
  blobs it was asked to keep; until the job is over (`CopyHolder.release`), whoever leads meanwhile;
- `outcome:<job>`: the files of an ended job, until it leaves the archive.
Rules: "I keep it" is said when the blob was checked and is on the disk; a `Keep` is believed of the
job's leader only (the caller checks); what a peer keeps for others is bounded in bytes, and never
counts before it is asked for.
"""

from __future__ import annotations

import logging
from collections import OrderedDict
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Final

import trio

from dht.core.identity import PeerId
from grid.protocol.job import JobId, Stored
from grid.protocol.messages import Have, Keep, Message, Release
from grid.storage import copy_plan as core
from grid.storage.blobs.blob import (
    BLOB_BYTES_MAX,
    BLOB_ERRORS,
    CHUNK_BYTES,
    BadBlob,
    BlobId,
    BlobMissing,
    BlobUnavailable,
)
from grid.storage.needed import PACKED_BYTES_MAX, Needed
from grid.storage.payload import FileSlice, Payload, SpoolFile

if TYPE_CHECKING:
    from grid.storage.blobs.fetch import Fetcher
    from grid.storage.blobs.store import BlobStore
    from grid.storage.blobs.transfer import Read

KEPT_SHARE: Final = 0.5
"""Of a store's quota, for what a peer keeps because it was asked to."""
FETCHES_MAX: Final = 4
"""Blobs fetched at a time in order to keep them; tasks' own fetches must not wait for these."""
WAITING_MAX: Final = 1024
"""Blobs a peer was asked to keep and has not answered for; it refuses further ones."""
KEEP_BLOBS_MAX: Final = 256
"""Blobs of one Keep that are looked at."""
OVER_MAX: Final = 1024
"""Ended jobs that are remembered, so that a late Keep pins nothing for ever."""
GATHER_S: Final = 0.01
"""Blobs wait so long for company before peers are asked to keep them."""
ASK_S: Final = 2.0
"""For a peer to say whether it has a blob, dialling it included."""
COMPANY_S: Final = 0.05
"""After the first peer that has it: so long others may say so too."""
SILENT_S: Final = 10.0
"""A peer that did not answer within ASK_S is asked last for so long."""
READ_BYTES_MAX: Final = 1 << 20
"""Stored bytes up to this many are handed over in memory, more as a slice of the blob's file."""

Post = Callable[[PeerId, Message], None]
log = logging.getLogger(__name__)


def owner_of(job: JobId) -> str:
    """The name under which a store pins what is kept for the job."""
    return f"kept:{job.hex()}"


class CopyHolder:
    """One peer's blobs kept for jobs. `bytes_max`: of those that nothing else here needs."""

    def __init__(
        self, me: PeerId, store: BlobStore, fetcher: Fetcher, post: Post, bytes_max: int
    ) -> None:
        self.store = store
        self.fetcher = fetcher
        self.bytes_max = bytes_max
        self.kept_bytes = 0
        self._me = me
        self._post = post
        self._kept: dict[JobId, dict[bytes, int]] = {}
        self._scopes: dict[JobId, dict[trio.CancelScope, bytes]] = {}
        self._over: OrderedDict[JobId, None] = OrderedDict()
        self._places = trio.Semaphore(FETCHES_MAX)
        self._waiting = 0

    def jobs(self) -> list[JobId]:
        """Jobs for which something is kept, or about to be."""
        return list(dict.fromkeys([*self._kept, *self._scopes]))

    # ---- keeping ----

    async def answer_keep(self, peer: PeerId, message: Keep) -> None:
        """Keep what the job's leader asks for, and tell it of each blob whether that worked."""
        job = JobId(message.job)
        blobs = message.blobs[:KEEP_BLOBS_MAX]
        free = max(0, WAITING_MAX - self._waiting)
        holders = [
            PeerId(holder) for holder in message.holders[: core.SOURCES_MAX] if holder != self._me
        ]
        sources = list(dict.fromkeys([*holders, peer]))
        if blobs[free:]:
            self._post(peer, Have(job, (), tuple(blob for blob, _ in blobs[free:])))
        here = [(blob, size) for blob, size in blobs[:free] if self.store.has(BlobId(blob))]
        self._waiting += len(blobs[:free])
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._answer, peer, job, here, sources)
                for wanted in blobs[:free]:
                    if wanted not in here:
                        nursery.start_soon(self._answer, peer, job, [wanted], sources)
        finally:
            self._waiting -= len(blobs[:free])

    async def _answer(
        self,
        peer: PeerId,
        job: JobId,
        blobs: Sequence[tuple[bytes, int]],
        sources: Sequence[PeerId],
    ) -> None:
        kept: list[bytes] = []
        refused: list[bytes] = []
        for blob, size in blobs:
            (kept if await self.keep(job, blob, size, sources) else refused).append(blob)
        if blobs:
            self._post(peer, Have(job, tuple(kept), tuple(refused)))

    async def keep(
        self, job: JobId, blob: bytes, size: int, sources: Sequence[PeerId] = ()
    ) -> bool:
        """Have the blob here, durable and pinned until the job is over; False if that can't be."""
        name = BlobId(blob)
        if job in self._over:
            return False
        known = blob in self._kept.get(job, {})
        if not known and not self.store.pinned(name) and self.kept_bytes + size > self.bytes_max:
            log.debug(
                "blob %s of job %s is not kept: the share for that is used up",
                blob.hex()[:12],
                job.hex()[:8],
            )
            return False
        scopes = self._scopes.setdefault(job, {})
        self.kept_bytes += size
        with trio.CancelScope() as scope:
            scopes[scope] = blob
            try:
                await self._have(name, size, sources, owner_of(job))
                await trio.lowlevel.checkpoint_if_cancelled()
            except (*BLOB_ERRORS, OSError) as error:
                log.debug(
                    "blob %s of job %s is not kept: %s", blob.hex()[:12], job.hex()[:8], error
                )
            else:
                self._note(job, blob, size)
                return True
            finally:
                self.kept_bytes -= size
                del scopes[scope]
                if not scopes and self._scopes.get(job) is scopes:
                    del self._scopes[job]
        if scope.cancel_called:  # it was let go while it was being synced, which had pinned it
            self.store.discard(name)
        if known and not self.store.has(name):
            self.kept_bytes -= self._kept.get(job, {}).pop(blob, 0)
        return False

    async def _have(self, blob: BlobId, size: int, sources: Sequence[PeerId], owner: str) -> None:
        if not await self.store.intact(blob):
            async with self._places:
                await self.fetcher.ensure(blob, size, sources, owner=owner)
        if self.store.size(blob) != size:
            raise ValueError(f"the blob has not {size} bytes")
        await self.store.secure(blob, owner)

    def _note(self, job: JobId, blob: bytes, size: int) -> None:
        kept = self._kept.setdefault(job, {})
        if blob not in kept:
            kept[blob] = size
            self.kept_bytes += size

    def trim(self, job: JobId, needed: Needed) -> None:
        """The job has made a checkpoint, and needs no other blobs any more."""
        kept = self._kept.get(job, {})
        self.kept_bytes -= sum(kept.pop(blob) for blob in list(kept) if blob not in needed)
        self.store.trim(owner_of(job), needed)

    def discard(self, job: JobId, blobs: Sequence[bytes]) -> None:
        """Keep these no longer for the job, and delete those that nothing else needs."""
        for scope, blob in self._scopes.get(job, {}).items():
            if blob in blobs:
                scope.cancel()
        for blob in map(BlobId, blobs):
            self.kept_bytes -= self._kept.get(job, {}).pop(blob, 0)
            self.store.unpin(owner_of(job), blob)
            self.store.discard(blob)

    def release(self, job: JobId, outcome: Iterable[bytes] = (), *, final: bool = True) -> None:
        """The job is over: what was kept for it may go, but for the outcome's files that are here
        (archived jobs only).

        final=False: it was not heard of for long, and may come back.
        """
        for blob in outcome:
            self.store.pin(f"outcome:{job.hex()}", BlobId(blob))
        if final:
            self._over[job] = None
            while len(self._over) > OVER_MAX:
                self._over.popitem(last=False)
        for scope in self._scopes.pop(job, {}):
            scope.cancel()
        self.kept_bytes -= sum(self._kept.pop(job, {}).values())
        self.store.unpin(owner_of(job))


class CopyManager:
    """The leader's side, for one job in one epoch. `read` reads other peers' blobs."""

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
    ) -> None:
        """peers: who is connected now. copies: of vital blobs. result_copies: of others that are
        dearer to make than to copy.
        """
        self.job = job
        self._me = me
        self._copy_holder = copy_holder
        self._store = copy_holder.store
        self._post = post
        self._read = read
        self._copies = copies
        self._result_copies = min(result_copies, core.RESULT_COPIES)
        self._plan = core.CopyPlan(me)
        self._replicas: tuple[PeerId, ...] = ()
        self._silent: dict[PeerId, float] = {}
        self._wake = trio.lowlevel.ParkingLot()
        self._changed = trio.lowlevel.ParkingLot()
        for peer in peers:
            self._plan.up(peer)
        self.set_replicas(replicas)

    # ---- what is to be kept ----

    def add(
        self,
        blob: bytes,
        size: int,
        *,
        copies: int = 0,
        vital: bool = False,
        holders: Iterable[PeerId] | None = None,
    ) -> bool:
        """Keep so many copies (0: as many as the job wants of a vital one, else one). holders: who
        has it; None: this peer, if it does.

        vital: can't be made again (what a spec or an outcome names), and goes to the job's replicas
        first. False: the table of results is full, this one is not watched.
        """
        copies = copies or (self._copies if vital else 1)
        if holders is None:
            holders = (self._me,) if self._store.has(BlobId(blob)) else ()
        added = self._plan.add(blob, size, copies, vital=vital, near=holders)
        self._wake.unpark_all()
        return added

    def made(self, blob: bytes, size: int, made_s: float, holders: Iterable[PeerId] = ()) -> None:
        """Results were stored here: copy those that took longer to make than to copy."""
        copies = self._result_copies if made_s > size / self._plan.bytes_per_s else 1
        self.add(blob, size, copies=copies, holders=[self._me, *holders])

    def recorded(self, blobs: Iterable[Stored]) -> None:
        """Watch what an earlier leader's events refer to, and copy what has only one holder."""
        for stored in (each for each in blobs if each.size):  # the others were discarded
            here = [self._me] if self._store.has(BlobId(stored.blob)) else []
            self.add(
                stored.blob,
                stored.blob_size,
                copies=self._result_copies,
                holders=[*here, *map(PeerId, stored.peers)],
            )

    def watched(self) -> dict[bytes, int]:
        """Return the blobs that are to be kept, with their sizes."""
        return self._plan.sizes()

    def release(self, needed: Needed, next_stage: int, helpers: Iterable[PeerId]) -> None:
        """Have all other blobs deleted, here and elsewhere. See `Release`."""
        holders = [
            peer
            for blob in self.watched()
            if blob not in needed
            for peer in self._plan.remove(blob)
        ]
        self._copy_holder.trim(self.job, needed)
        message = Release(self.job, next_stage, needed.pack())
        for peer in dict.fromkeys([*self._replicas, *helpers, *holders]):
            if (
                peer != self._me
                and self._plan.is_up(peer)
                and len(message.needed) <= PACKED_BYTES_MAX
            ):
                self._post(peer, message)

    def discard(self, blobs: Iterable[bytes]) -> dict[bytes, list[PeerId]]:
        """Keep these no longer, unless they are vital. Return the others, with who may have
        each.
        """
        found = {blob: peers for blob in blobs if (peers := self._plan.discard(blob)) is not None}
        self._copy_holder.discard(self.job, list(found))
        self._wake.unpark_all()
        return found

    def set_replicas(self, replicas: Iterable[PeerId]) -> None:
        """The job's replica set changed."""
        self._replicas = tuple(replicas)
        self._plan.set_replicas(self._replicas)
        self._wake.unpark_all()

    # ---- what peers say ----

    def have(
        self,
        peer: PeerId,
        blobs: Iterable[bytes],
        refused: Iterable[bytes] = (),
        sizes: Iterable[int] = (),
    ) -> None:
        """A peer's Have. With sizes: its tasks stored these blobs, so they get a second copy."""
        now_s = trio.current_time()
        blobs = tuple(blobs)
        for blob, size in zip(blobs, sizes, strict=False):
            if blob not in self._plan and 0 <= size <= BLOB_BYTES_MAX:
                self.add(blob, size, copies=self._result_copies, holders=[peer])
        for blob in blobs:
            self._plan.kept(peer, blob, now_s)
        for blob in refused:
            self._plan.refused(peer, blob, now_s)
        self._told()

    def up(self, peer: PeerId) -> None:
        """A connection stands."""
        self._silent.pop(peer, None)
        self._plan.up(peer)
        self._told()

    def down(self, peer: PeerId) -> None:
        """A connection ended: what the peer held is copied anew at once."""
        self._plan.down(peer)
        self._told()

    def _told(self) -> None:
        self._wake.unpark_all()
        self._changed.unpark_all()

    # ---- asking ----

    async def run(self) -> None:
        """Ask peers to keep what is to be kept, until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                for order in self._plan.plan(trio.current_time()):
                    if order.peer == self._me:
                        nursery.start_soon(self._keep_here, order)
                    else:
                        self._post(order.peer, Keep(self.job, order.blobs, order.sources))
                with trio.move_on_at(self._plan.wake_s()):
                    await self._wake.park()
                    await trio.sleep(GATHER_S)

    async def _keep_here(self, order: core.Order) -> None:
        # some are discarded meanwhile
        for blob, size in (each for each in order.blobs if each[0] in self._plan):
            kept = await self._copy_holder.keep(self.job, blob, size, order.sources)
            self.have(self._me, (blob,) if kept else (), () if kept else (blob,))

    # ---- looking ----

    def is_up(self, peer: PeerId) -> bool:
        """Whether the peer is connected."""
        return self._plan.is_up(peer)

    def holders(self, blob: bytes) -> list[PeerId]:
        """Connected peers that have it, this one included, best first."""
        return self._plan.holders(blob)

    async def durable(
        self, blobs: Mapping[bytes, int], majority_of: Sequence[PeerId], timeout_s: float
    ) -> bool:
        """Whether, within the time, more than half of these peers (this one among them, or not)
        keep all these blobs.

        blobs: name → size; those not watched yet are vital from now on, and here. `run` must be
        running.
        """
        for blob, size in blobs.items():
            if blob not in self._plan:
                self.add(blob, size, vital=True)
            self._plan.require(blob, majority_of)
        self._wake.unpark_all()
        with trio.move_on_after(timeout_s):
            while True:
                keeping = sum(
                    all(self._plan.keeps(peer, blob) for blob in blobs) for peer in majority_of
                )
                if 2 * keeping > len(majority_of):
                    return True
                await self._changed.park()
        return False

    @property
    def uncopied_bytes(self) -> int:
        """Size of what one machine alone has, though it shall have copies."""
        return self._plan.uncopied_bytes

    async def missing_bytes(self, blobs: Mapping[bytes, int], majority_of: Sequence[PeerId]) -> int:
        """Return how much has to be copied yet until more than half of these peers keep all
        blobs.
        """
        missing = dict.fromkeys(majority_of, 0)

        async def look(peer: PeerId, blob: bytes, size: int) -> None:
            found = await self._copy_holder.fetcher.look(peer, BlobId(blob))
            missing[peer] += size - min(size, int.from_bytes(found.here).bit_count() * CHUNK_BYTES)

        async with trio.open_nursery() as nursery:
            for peer in majority_of:
                for blob, size in blobs.items():
                    if peer != self._me and not self._plan.keeps(peer, blob):
                        nursery.start_soon(look, peer, blob, size)
        return sorted(missing.values())[len(missing) // 2]

    # ---- fetching ----

    async def has(self, stored: Stored) -> bool:
        """Return whether the blob is here, or at a peer that answers."""
        blob = BlobId(stored.blob)
        for tier in self._tiers(stored):
            if self._store.has(blob) or await self._who_has(blob, tier):
                return True
        return self._store.has(blob)

    async def fetch(self, stored: Stored) -> Payload | None:
        """Bytes that an event names: from here, from who is said to hold them, from the replicas,
        from any connected peer.

        None: nobody who answers has them, make them again. They are kept here from then on. Raises
        StoreFull, OSError.
        """
        if min(stored.offset, stored.size) < 0 or stored.offset + stored.size > stored.blob_size:
            return None
        if not stored.size:
            return b""
        blob = BlobId(stored.blob)
        try:
            if not await self._store.intact(blob):
                tiers = self._tiers(stored)

                async def more(blob: BlobId) -> Sequence[PeerId]:
                    while tiers:
                        found = await self._who_has(blob, tiers.pop(0))
                        if found:
                            return found
                    return ()

                await self._copy_holder.fetcher.ensure(
                    blob, stored.blob_size, (), more_holders=more, owner=owner_of(self.job)
                )
                self._plan.said(self._me, stored.blob)
                self._wake.unpark_all()
            return await self._body(stored)
        except (BlobUnavailable, BlobMissing, BadBlob, ValueError) as error:
            log.debug("stored bytes of job %s can't be had: %s", self.job.hex()[:8], error)
            return None

    async def _body(self, stored: Stored) -> Payload:
        blob = BlobId(stored.blob)
        if stored.size <= READ_BYTES_MAX:
            return await self._store.read(blob, stored.offset, stored.size)
        path = await self._store.path(blob)
        if path is None or self._store.size(blob) != stored.blob_size:
            raise BlobMissing(blob.hex())
        file = SpoolFile(str(path), owned=False)
        file.owners = 1
        return FileSlice(file, stored.offset, stored.size)

    def _tiers(self, stored: Stored) -> list[list[PeerId]]:
        """Return whom to ask, by groups: known holders, replicas, others; silent ones last."""
        now_s = trio.current_time()
        recorded = [
            *self._plan.holders(stored.blob),
            *map(PeerId, stored.peers[: core.SOURCES_MAX]),
        ]
        tiers: list[list[PeerId]] = []
        seen = {self._me}
        silent: list[PeerId] = []
        for group in (recorded, self._replicas, self._plan.others(stored.blob)):
            tier: list[PeerId] = []
            for peer in group:
                if peer not in seen:
                    seen.add(peer)
                    (silent if self._silent.get(peer, now_s) > now_s else tier).append(peer)
            tiers.append(tier)
        tiers[-1] += silent
        return [tier for tier in tiers if tier]

    async def _who_has(self, blob: BlobId, peers: Sequence[PeerId]) -> list[PeerId]:
        """Those of the peers that say so, fastest first; all are asked at once."""
        found: list[PeerId] = []

        async def ask(peer: PeerId) -> None:
            with trio.move_on_after(ASK_S) as patience:
                try:
                    await self._read(peer, blob, 0, 1)
                # whatever the network may raise: this peer does not give it
                except Exception as error:
                    log.debug(
                        "peer %s does not have blob %s: %s", peer.hex()[:8], blob.hex()[:12], error
                    )
                else:
                    found.append(peer)
                    nursery.cancel_scope.deadline = min(
                        nursery.cancel_scope.deadline, trio.current_time() + COMPANY_S
                    )
            if patience.cancelled_caught:
                self._silent[peer] = trio.current_time() + SILENT_S

        async with trio.open_nursery() as nursery:
            for peer in peers:
                nursery.start_soon(ask, peer)
        return found
