"""Writing what happens in a job to its replicated log, in the order in which it happens.

Rules:
- an event whose bytes must be stored first holds back all later ones. So the script's output never
  enters the log before the results that the script had seen;
- small results go into the log itself, up to a budget per job, others into blobs, several in one.
  Results of pure tasks that are cheaper to make again than to copy are not kept;
- recording neither waits nor fails: a result that can't be kept (the disk is full) is recorded
  without its bytes, and a replay makes it again.

A job without replicas (the embedded grid, `grid.connect`) has the base class, which keeps nothing.
"""

from __future__ import annotations

import errno
import logging
import math
import os
from collections import deque
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

import trio

from dht.core.identity import PeerId
from grid.ipc import wire
from grid.protocol import codec, limits
from grid.protocol.errors import NotLeadingError
from grid.protocol.grant_chain import LEADERS_MAX, Leadership
from grid.protocol.job import Stored
from grid.replication.state.events import (
    DIGEST_BYTES,
    Checkpointed,
    Ended,
    JobEvent,
    Noted,
    Output,
    RangeCancelled,
    RangeDone,
    SegmentsCut,
    StageClosed,
    StageOpened,
    TaskFailed,
    Told,
    Where,
)
from grid.storage import payload as payloads
from grid.storage.blobs.blob import BLOB_BYTES_MAX, StoreFull
from grid.storage.copies import owner_of
from grid.storage.payload import FileSlice, Payload

if TYPE_CHECKING:
    from grid.protocol.job import JobId
    from grid.replication.replica import Replica
    from grid.scheduler.ledger import StageState
    from grid.storage.blobs.store import BlobStore
    from grid.worker.segment_store import HeldSegment

INLINE_RANGE_BYTES: Final = 4 << 10
"""Up to this size, a range's results or arguments go into the log itself, not into a blob."""
INLINE_JOB_BYTES: Final = 4 << 20
"""At most so many of them per job: the log's snapshots are as large."""
PACK_BYTES: Final = 4 << 20
"""Small results are gathered into blobs of this size."""
ALONE_BYTES: Final = 1 << 20
"""A result from this size on is a blob of its own: another blob costs as much as copying it."""
GATHER_S: Final = 0.1
"""Results wait so long for others to share a blob with, unless somebody waits for a later event."""
ARGUMENTS_KEPT_BYTES_MAX: Final = 64 << 20
"""Arguments kept per job, for a replay to compare. Beyond that, segments that differ run again."""
COPY_BYTES_PER_S: Final = 100e6
"""A gigabit network. Results of pure tasks that are made faster than that are not kept."""
COPY_S: Final = 0.002
"""Processor time of three peers to keep a range's results, measured with 5,000 integers."""
OUTPUT_BYTES_MAX: Final = 64 << 10
"""Output in one event."""
OUTPUT_CHECK_BYTES: Final = 1 << 20
"""Output between two looks at the disk: it must still have room for the job's outcome."""
BLOBS_NAMED_MAX: Final = 1 << 16
"""Blobs that tasks stored, named in one epoch's events. Later ones can't be made again."""
PATIENT: Final = (
    StageOpened,
    SegmentsCut,
    StageClosed,
    RangeDone,
    TaskFailed,
    RangeCancelled,
    Noted,
)
"""Events that nobody waits for: the next event that is urgent takes them along."""
Kept = Callable[[bytes, int, float, list[PeerId]], None]
log = logging.getLogger(__name__)


class Recorder:
    """Keeps nothing."""

    keeps = False
    """Whether it needs the digests of segments."""

    async def flushed(self) -> None:
        """Return when all events so far are on a majority's disks. Raises NotLeadingError."""

    def stage(self, stage: StageState, submitted: bool) -> None:
        """A stage was opened."""

    def segments(
        self, stage: int, first: int, pieces: Sequence[tuple[int, int, bytes]], data: bytes | None
    ) -> None:
        """Segments (count, size, BLAKE3) from task `first` on. data: their bytes, if at hand."""

    def large_segment(self, stage: int, held: HeldSegment) -> None:
        """A segment was declared that is not hashed yet. It gets its digest before the log does."""

    def closed(self, stage: int, total: int) -> None:
        """No task follows."""

    def done(
        self,
        stage: StageState,
        lo: int,
        hi: int,
        first: int,
        body: Payload,
        peer: PeerId,
        elapsed_us: int,
        stored: Stored | None = None,
    ) -> None:
        """Tasks [lo, hi) are done. The caller keeps `body`. stored: where it is a blob already."""

    def stored(self, peer: PeerId, task: tuple[int, int], blob: bytes, size: int) -> None:
        """A task (stage, number) that is not done yet stored a blob on its peer."""

    def failed(self, stage: int, failure: wire.Failed, exception: bytes, peer: PeerId) -> None:
        """A task failed for good."""

    def cancelled(self, stage: int, lo: int, hi: int) -> None:
        """Tasks are not wanted any more. hi = -1: the rest of the stage."""


class EventRecorder(Recorder):
    """Writes to a replicated job's log. `run` stores what does not go into the log itself."""

    keeps = True

    def __init__(
        self,
        job: JobId,
        me: PeerId,
        replica: Replica,
        store: BlobStore,
        spool: payloads.Spool,
        kept: Kept | None = None,
    ) -> None:
        """kept: told each stored blob's name, size, seconds to make, and other holders."""
        self.owner = owner_of(job)
        self.length = dict(replica.job_state.output_length)
        self.lost = False
        self._me = me
        self._replica = replica
        self._store = store
        self._spool = spool
        self._kept = kept or (lambda blob, size, made_s, holders: None)
        self._queue: deque[JobEvent | _Unstored | _Unnamed] = deque()
        self._blobs: dict[int, dict[int, list[Stored]]] = {}
        """Stored by tasks that are not done yet, by stage and task."""
        self._blob_count = 0
        self._inline_bytes = replica.job_state.inline_bytes
        self._argument_bytes = 0
        self._unstored_bytes = 0
        self._hurried = 0  # events in the queue for which somebody waits
        self._wake = trio.lowlevel.ParkingLot()
        self._storing = trio.Lock()
        self._sequence = 0
        self._said = 0
        self._proposed = 0
        self._told: set[str] = set()
        self._passed_on = trio.lowlevel.ParkingLot()

    # ---- saying ----

    def _say(self, event: JobEvent | _Unstored | _Unnamed) -> None:
        self._said += 1
        if not self._queue and not isinstance(event, _WAITING):
            self._propose([event], patient=isinstance(event, PATIENT))
            return
        first = not self._queue
        self._queue.append(event)
        if isinstance(event, _Unstored):
            self._unstored_bytes += event.size
        elif not isinstance(event, (*PATIENT, _Unnamed)):
            self._hurried += 1
        if first or not self._gathering:
            self._wake.unpark_all()

    def _propose(self, events: list[JobEvent], patient: bool) -> None:
        if self.lost:
            return
        try:
            self._sequence = self._replica.propose(events, patient=patient)
            self._proposed += len(events)
        except NotLeadingError:
            self.lost = True
        if self._passed_on:  # waking nobody costs two microseconds
            self._passed_on.unpark_all()

    async def flushed(self) -> None:
        said = self._said
        while self._proposed < said and not self.lost:
            await self._passed_on.park()
        if self.lost:
            raise NotLeadingError("another peer leads the job")
        await self._replica.committed(self._sequence, patient=True)

    def _where(self, data: bytes) -> Where:
        """Return the bytes if they may go into the log itself, else None."""
        if len(data) > INLINE_RANGE_BYTES or self._inline_bytes + len(data) > INLINE_JOB_BYTES:
            return None
        self._inline_bytes += len(data)
        return data

    def stage(self, stage: StageState, submitted: bool) -> None:
        function = stage.function, stage.function_size
        self._say(
            StageOpened(
                stage.index,
                *function,
                stage.name,
                stage.ordered,
                stage.options,
                stage.parent,
                submitted,
            )
        )

    def segments(
        self, stage: int, first: int, pieces: Sequence[tuple[int, int, bytes]], data: bytes | None
    ) -> None:
        short = tuple((count, size, digest[:DIGEST_BYTES]) for count, size, digest in pieces)
        alone = all(count == 1 for count, _, _ in pieces)  # whose digests tell them apart
        if data is None or alone or self._argument_bytes + len(data) > ARGUMENTS_KEPT_BYTES_MAX:
            self._say(SegmentsCut(stage, first, short))
            return
        self._argument_bytes += len(data)
        where = self._where(data)
        if where is not None:
            self._say(SegmentsCut(stage, first, short, where))
        else:
            self._say(
                _Unstored(
                    data, len(data), 0.0, lambda stored: SegmentsCut(stage, first, short, stored)
                )
            )

    def large_segment(self, stage: int, held: HeldSegment) -> None:
        assert isinstance(held.body, FileSlice)
        held.body.file.owners += 1
        self._say(_Unnamed(stage, held, held.body))

    def closed(self, stage: int, total: int) -> None:
        self._say(StageClosed(stage, total))

    def done(
        self,
        stage: StageState,
        lo: int,
        hi: int,
        first: int,
        body: Payload,
        peer: PeerId,
        elapsed_us: int,
        stored: Stored | None = None,
    ) -> None:
        index, size, made_s = stage.index, payloads.size_of(body), elapsed_us / 1e6

        stored_by = self._blobs.get(index, {})
        blobs = tuple(
            (task - lo, tuple(stored_by.pop(task))) for task in list(stored_by) if lo <= task < hi
        )

        def event(where: Where) -> RangeDone:
            return RangeDone(index, lo, hi, first, where, peer, elapsed_us, blobs=blobs)

        where = self._where(payloads.read(body)) if size <= INLINE_RANGE_BYTES else None
        if where is not None:
            self._say(event(where))
        elif stage.options.pure and made_s < COPY_S + size / COPY_BYTES_PER_S:
            self._say(event(None))
        elif stored is not None:
            self._store.pin(self.owner, stored.blob)  # type: ignore[arg-type]
            self._kept(
                stored.blob,
                stored.blob_size,
                made_s,
                [PeerId(holder) for holder in stored.peers if holder != self._me],
            )
            self._say(event(stored))
        else:
            if isinstance(body, FileSlice):
                body.file.owners += 1
            self._say(_Unstored(body, size, made_s, event))

    def stored(self, peer: PeerId, task: tuple[int, int], blob: bytes, size: int) -> None:
        if peer == self._me:
            self._kept(blob, size, math.inf, [])
        if self._blob_count < BLOBS_NAMED_MAX and 0 <= size <= BLOB_BYTES_MAX:
            self._blob_count += 1
            self._blobs.setdefault(task[0], {}).setdefault(task[1], []).append(
                Stored(blob, size, 0, size, (peer,))
            )

    def succeed(self, first: PeerId, epoch: int) -> list[Leadership]:
        """Note that this peer leads `epoch`, and return who has led. first: who led epoch 1."""
        leaders = recorded_leaders(self._replica, first)
        if (self._me, epoch) not in leaders:
            self._say(Noted("leaders", codec.encode([*leaders, (self._me, epoch)][-LEADERS_MAX:])))
        return leaders

    def again(self, event: JobEvent) -> None:
        """Record an event as it is, such as one of an earlier epoch in another place."""
        self._say(event)

    def failed(self, stage: int, failure: wire.Failed, exception: bytes, peer: PeerId) -> None:
        message, traceback = (
            failure.message[: limits.TEXT_MAX],
            failure.traceback[-limits.TEXT_MAX :],
        )
        exception = exception if len(exception) <= limits.EXCEPTION_BYTES_MAX else b""
        self._say(
            TaskFailed(
                stage,
                failure.index,
                failure.kind,
                failure.type_name,
                message,
                traceback,
                exception,
                peer,
            )
        )

    def cancelled(self, stage: int, lo: int, hi: int) -> None:
        self._say(RangeCancelled(stage, lo, hi))

    def tell(self, key: str, text: str) -> None:
        """Write a line for the user to the script's stderr, once per job and key, whoever leads
        it."""
        if key not in self._told and key not in self._replica.job_state.told:
            self._told.add(key)
            line = f"grid: {text}\n".encode(errors="backslashreplace") if text else b""
            self._say(Told(key, self.length[2], line))
            self.length[2] += len(line)

    async def output(self, fd: int, data: bytes) -> None:
        """The script wrote this. Waits while too much is on its way. Raises OSError: no room."""
        if self.length[fd] + len(data) > limits.LOG_BYTES_MAX:
            raise OSError(errno.EFBIG, f"it is more than {limits.LOG_BYTES_MAX >> 20} MiB")
        is_due = (
            self.length[fd] // OUTPUT_CHECK_BYTES
            < (self.length[fd] + len(data)) // OUTPUT_CHECK_BYTES
        )
        if is_due and self._store.leave_free(limits.FREE_BYTES_MIN) < limits.FREE_BYTES_MIN:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        for at in range(0, len(data), OUTPUT_BYTES_MAX):
            part = data[at : at + OUTPUT_BYTES_MAX]
            self._say(Output(fd, self.length[fd], part))
            self.length[fd] += len(part)
        if not self.lost:
            await self._replica.room()

    async def checkpoint(self, event: Checkpointed) -> None:
        """Return once the checkpoint is committed; the budgets begin anew. Raises
        NotLeadingError.
        """
        self._say(event)
        self._blobs, self._blob_count, self._argument_bytes = {}, 0, 0
        await self.flushed()
        self._inline_bytes = self._replica.job_state.inline_bytes

    def lose(self) -> None:
        """The log is not led here any more: nothing is written from now on."""
        self.lost = True
        self._passed_on.unpark_all()

    async def end(self, outcome: bytes, shown: bytes = b"") -> None:
        """Return once the outcome is final. Raises NotLeadingError if that is not known.

        A branch waits until it is confirmed, as others may come to another end.
        """
        while self._replica.job_state.provisional is not None and not self.lost:
            await self._replica.progress.park()
        self._say(Ended(outcome, shown))
        while self._queue and not self.lost:  # `run` may have ended
            await self._store_some()
            self._flush()
        if self.lost:
            raise NotLeadingError("another peer leads the job")
        await self._replica.committed(self._sequence)

    # ---- storing ----

    async def run(self) -> None:
        """Store what has to be stored, until cancelled."""
        while True:
            while not self._queue:
                await self._wake.park()
            await self._gather()
            await self._store_some()
            self._flush()

    @property
    def _gathering(self) -> bool:
        """Whether small results may wait for others to share a blob with."""
        return not self._hurried and self._unstored_bytes < PACK_BYTES

    async def _gather(self) -> None:
        first = self._queue[0]
        if isinstance(first, _Unstored):
            with trio.move_on_at(first.since_s + GATHER_S):
                while self._queue and self._gathering:
                    await self._wake.park()

    def _flush(self) -> None:
        events: list[JobEvent] = []
        while self._queue and not isinstance(self._queue[0], _WAITING):
            events.append(self._queue.popleft())  # type: ignore[arg-type]
        if events:
            hurried = sum(not isinstance(event, PATIENT) for event in events)
            self._hurried -= hurried
            self._propose(events, patient=not hurried)

    async def _store_some(self) -> None:
        """Hash the segment, or store the results, that wait first."""
        async with self._storing:
            if self._queue and isinstance(first := self._queue[0], _Unnamed):
                self._queue[0] = await self._name(first)
            elif self._queue and isinstance(self._queue[0], _Unstored):
                await self._store_first()

    async def _store_first(self) -> None:
        chosen: list[int] = []
        total = 0
        for at, item in enumerate(self._queue):
            if not isinstance(item, _Unstored):
                continue
            if chosen and (item.size >= ALONE_BYTES or total + item.size > PACK_BYTES):
                break
            chosen.append(at)
            total += item.size
            if item.size >= ALONE_BYTES:
                break
        items = [self._queue[at] for at in chosen]
        stored = await self._store_items([item for item in items if isinstance(item, _Unstored)])
        for at, item, where in zip(chosen, items, stored, strict=True):
            assert isinstance(item, _Unstored)
            self._queue[at] = item.event(where)
            self._unstored_bytes -= item.size

    async def _name(self, unnamed: _Unnamed) -> SegmentsCut:
        """Hash a segment while workers already read it."""
        try:
            digest = await self._store.disk.run(payloads.hash_of, unnamed.body)
        finally:
            payloads.release(unnamed.body)
        unnamed.held.digest = digest
        segment = unnamed.held.segment
        return SegmentsCut(
            unnamed.stage, segment.first, ((segment.count, segment.size, digest[:DIGEST_BYTES]),)
        )

    async def _store_items(self, items: list[_Unstored]) -> list[Stored | None]:
        total = sum(item.size for item in items)
        try:
            if total > self._store.pins.room_bytes(self.owner, self._store.quota_bytes):
                raise StoreFull(self._store.root, total, "the job has had its share")
            if len(items) == 1 and isinstance(body := items[0].body, FileSlice) and body.whole:
                name = Path(self._spool.link(body.file.path))
                blob = bytes(
                    await self._store.adopt(
                        name, owner=self.owner, guard=self._spool.exchange.hostile, shared=True
                    )
                )
            else:
                parts = [payloads.read(item.body) for item in items]
                blob = bytes(await self._store.put(*parts, durable=True, owner=self.owner))
        except (OSError, StoreFull) as error:
            log.warning("results can't be kept for a later leader: %s", error)
            return [None] * len(items)
        finally:
            for item in items:
                payloads.release(item.body)
        self._kept(blob, total, sum(item.made_s for item in items), [])
        found: list[Stored | None] = []
        at = 0
        for item in items:
            found.append(Stored(blob, total, at, item.size, (self._me,)))
            at += item.size
        return found


class _Unnamed(NamedTuple):
    """A large segment that is not hashed yet."""

    stage: int
    held: HeldSegment
    body: FileSlice


class _Unstored:
    """An event whose bytes are not stored yet."""

    __slots__ = ("body", "event", "made_s", "since_s", "size")

    def __init__(
        self, body: Payload, size: int, made_s: float, event: Callable[[Stored | None], JobEvent]
    ) -> None:
        self.body = body
        self.size = size
        self.made_s = made_s
        self.event = event
        self.since_s = trio.current_time()


_WAITING: Final = (_Unstored, _Unnamed)


def recorded_leaders(replica: Replica, first: PeerId) -> list[Leadership]:
    """Return who has led a job, by its log. first: who led epoch 1."""
    noted = replica.job_state.notes.get("leaders")
    try:
        return codec.decode(noted, list[Leadership])[-LEADERS_MAX:] if noted else [(first, 1)]
    # an earlier leader's nonsense must not keep this one from announcing the job
    except codec.CodecError:
        return []
