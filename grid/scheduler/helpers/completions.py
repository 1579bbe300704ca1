"""Taking in what other peers have finished.

Rules:
- each numbered batch of a peer's session counts once, however often it is sent;
- it is acknowledged when all its results are here and the log has them: the helper may forget them
  then, and whoever leads next must know them;
- a result that breaks a rule is left out, such as one of tasks that its sender was not granted; the
  rest of its batch counts;
- taking a batch in never waits: large results are fetched beside it, some of each peer's at a time.
"""

from __future__ import annotations

import logging
from collections import OrderedDict, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

import trio

from grid.ipc import wire
from grid.protocol.errors import FencedError, NotLeadingError, RefusedError
from grid.protocol.job import Stored
from grid.protocol.messages import Accepted
from grid.protocol.ranges import RangeSet, TaskRange
from grid.protocol.signed import (
    COMPLETION_DOMAIN,
    Completion,
    ResultRange,
    Signed,
    TaskFailure,
    open_signed,
)
from grid.scheduler.tasks.speculation import Arrival
from grid.storage import payload as payloads
from grid.storage.blobs.blob import CHUNK_BYTES
from grid.storage.payload import Payload
from grid.worker.stealing.completions import UNACKNOWLEDGED_MAX

if TYPE_CHECKING:
    from dht.core.identity import PeerId
    from grid.scheduler.scheduler import Scheduler
    from grid.storage.job_blobs import JobData
    from grid.transport.outgoing import OutgoingQueue

FETCHES_MAX = 2
"""Batches with large results that are fetched at once from one peer: while one is asked for, the
other fills the link. With more of them all would arrive late."""
SESSIONS_MAX = 4_096
"""Remembered sessions. A batch of an older one may be counted as executed twice."""
UNDECLARED_MAX = 4_096
"""Results of an earlier epoch that wait until a replay declares their tasks. Others run again."""
log = logging.getLogger(__name__)


class Completions:
    """One job's, on the peer that leads it."""

    def __init__(
        self,
        scheduler: Scheduler,
        data: JobData,
        epoch: int,
        outgoing: OutgoingQueue,
        nursery: trio.Nursery,
        on_missing: Callable[[PeerId, str], None],
    ) -> None:
        """on_missing: told why a result can't be fetched."""
        self._scheduler = scheduler
        self._data = data
        self._epoch = epoch
        self._outgoing = outgoing
        self._nursery = nursery
        self._on_missing = on_missing
        self.backlog_s = 0.0
        """How long the large results that are finished elsewhere take to get here."""
        self._coming: dict[_Coming, None] = {}
        """Large results that are on their way here, the next ones first."""
        self._sessions: OrderedDict[tuple[PeerId, int], _Session] = OrderedDict()
        self._undeclared: dict[int, deque[_Undeclared]] = {}
        self._undeclared_count = 0
        self._unacknowledged: dict[tuple[PeerId, int], _Session] = {}
        self._wake = trio.lowlevel.ParkingLot()

    def take(self, peer: PeerId, signed: Signed) -> None:
        """Take in a batch. Raises BadSignature, CodecError, RefusedError, FencedError."""
        signer, completion = open_signed(signed, COMPLETION_DOMAIN, Completion)
        if signer != peer or completion.job != self._scheduler.job:
            raise RefusedError("a completion that is not its sender's, or of another job")
        # This peer's own were finished before it opened a branch, whose epochs begin anew.
        mine = peer == self._scheduler.me
        if completion.epoch > self._epoch and not mine:
            raise FencedError(
                f"a completion of epoch {completion.epoch} at a leader of {self._epoch}"
            )
        key = (peer, completion.session)
        session = self._sessions.setdefault(key, _Session())
        self._sessions.move_to_end(key)
        while len(self._sessions) > SESSIONS_MAX:
            self._sessions.popitem(last=False)
        if session.fetching >= UNACKNOWLEDGED_MAX:
            raise RefusedError("more batches than a helper may leave unacknowledged")
        if not session.come.add(completion.number, completion.number + 1):
            self._acknowledge(key, session)
            return
        batch = _Batch(key, session, completion.number, signed.key)
        allows = self._scheduler.granted.allows
        results = [
            result
            for result in completion.results
            if allows(peer, result.stage, result.lo, result.hi)
        ]
        for result in results:
            if not result.blob:
                self._complete(peer, result, result.inline, None, batch)
        for failure in completion.failures:
            if allows(peer, failure.stage, failure.index, failure.index + 1):
                self._fail(peer, failure, completion.epoch)
        large = [result for result in results if result.blob]
        if large:
            session.fetching += 1
            coming = [_Coming(peer, result) for result in large]
            self._coming.update(dict.fromkeys(coming))
            self._nursery.start_soon(self._fetch, batch, coming)
        else:
            self._end(batch)

    async def run(self) -> None:
        """Acknowledge batches as the log gets them, until another peer leads it."""
        while True:
            while not self._unacknowledged:
                await self._wake.park()
            through = {key: session.through for key, session in self._unacknowledged.items()}
            self._unacknowledged = {}
            try:
                await self._scheduler.recorder.flushed()
            except NotLeadingError:
                return
            for (peer, number), last in through.items():
                self._outgoing.post(peer, Accepted(self._scheduler.job, last, number))

    def _end(self, batch: _Batch) -> None:
        """A part of a batch is dealt with. With the last one, the batch counts as taken."""
        batch.parts -= 1
        if batch.parts == 0:
            batch.session.taken.add(batch.number, batch.number + 1)
            self._acknowledge(batch.key, batch.session)

    def _acknowledge(self, key: tuple[PeerId, int], session: _Session) -> None:
        peer, number = key
        if peer == self._scheduler.me:
            return
        if self._scheduler.recorder.keeps:
            self._unacknowledged[key] = session
            self._wake.unpark_all()
        else:
            self._outgoing.post(peer, Accepted(self._scheduler.job, session.through, number))

    # ---- results ----

    def _complete(
        self, peer: PeerId, result: ResultRange, body: Payload, stored: Stored | None, batch: _Batch
    ) -> None:
        if self._may_be_declared(result):
            batch.parts += 1
            self._undeclared.setdefault(result.stage, deque()).append(
                _Undeclared(peer, result, body, stored, batch)
            )
            self._undeclared_count += 1
            return
        scheduler = self._scheduler
        try:
            if not 0 <= result.first <= result.lo:
                raise RefusedError("a result that begins before its segment")
            if result.segment:
                scheduler.check_segment(result.stage, result.lo, result.segment)
            scheduler.gate.helper_result(peer, batch.public_key, result, body, stored)
        except RefusedError as error:
            log.debug("a result of %s was refused: %s", peer.hex()[:8], error)
            payloads.release(body)

    def _may_be_declared(self, result: ResultRange) -> bool:
        """Whether a replay may yet declare these tasks, which an earlier leader had given out."""
        if (
            self._scheduler.replayer is None
            or not result.segment
            or self._undeclared_count >= UNDECLARED_MAX
        ):
            return False
        try:
            return result.hi > self._scheduler.ledger.stage(result.stage).declared
        except RefusedError:
            return not self._scheduler.is_dropped(result.stage)

    def replay_ended(self) -> None:
        """No more tasks of an earlier epoch will be declared."""
        for stage in list(self._undeclared):
            self.redeclared(stage)

    def redeclared(self, stage: int) -> None:
        """Tasks were declared: results that wait may be theirs."""
        waiting = self._undeclared.pop(stage, ())
        self._undeclared_count -= len(waiting)
        for each in waiting:
            self._complete(*each)
            self._end(each.batch)

    def _fail(self, peer: PeerId, failure: TaskFailure, epoch: int) -> None:
        told = wire.Failed(
            0,
            failure.index,
            failure.kind,
            failure.type_name,
            failure.message,
            failure.traceback,
            failure.elapsed_us,
            False,
        )
        try:
            if failure.segment:
                self._scheduler.check_segment(failure.stage, failure.index, failure.segment)
            elif epoch != self._epoch:
                raise RefusedError("a failure of an earlier epoch that doesn't name its arguments")
            self._scheduler.gate.failure(
                peer, failure.stage, failure.function, told, failure.exception
            )
        except RefusedError as error:
            log.debug("a failure of %s was refused: %s", peer.hex()[:8], error)

    async def _fetch(self, batch: _Batch, results: list[_Coming]) -> None:
        """Fetch large results. One that is lost runs again: nobody claims it any more."""
        async with batch.session.fetches:
            for coming in results:
                if self._is_awaited(coming.result):
                    with coming.transfer:
                        await self._fetch_one(coming.peer, batch, coming.result)
                del self._coming[coming]
        batch.session.fetching -= 1
        self._end(batch)

    async def _fetch_one(self, peer: PeerId, batch: _Batch, result: ResultRange) -> None:
        try:
            path = await self._data.path(result.blob, result.size, [peer])
        except Exception as error:  # the holder is gone or lied
            self._on_missing(peer, f"a result could not be fetched: {error}")
            return
        body = payloads.whole_file(self._scheduler.spool.link(str(path)))
        stored = Stored(result.blob, result.size, 0, result.size, (peer, self._scheduler.me))
        self._complete(peer, result, body, stored, batch)
        self._data.store.unpin(self._data.owner, result.blob)  # type: ignore[arg-type]

    def sweep(self) -> list[Arrival]:
        """Called once per heartbeat: end the transfers that nobody needs any more, and return when
        the others will be through."""
        rate, size = self._data.bytes_per_s, 0
        # not even a chunk has come since then
        if rate is None and (first := next(iter(self._coming), None)):
            rate = min(first.result.size, CHUNK_BYTES) / max(
                trio.current_time() - first.since_s, 1e-6
            )
        arrivals: list[Arrival] = []
        for coming in self._coming:
            if self._is_awaited(coming.result):
                size += coming.result.size
                work = TaskRange(coming.result.stage, coming.result.lo, coming.result.hi)
                arrivals.append(Arrival(work, coming.peer, size / rate if rate else 0.0))
            else:
                coming.transfer.cancel()
        self.backlog_s = arrivals[-1].after_s if arrivals else 0.0
        return arrivals

    def _is_awaited(self, result: ResultRange) -> bool:
        try:
            return not self._scheduler.ledger.stage(result.stage).settled.covers(
                result.lo, max(result.lo, result.hi)
            )
        except RefusedError:
            return self._may_be_declared(result)


@dataclass(slots=True, eq=False)
class _Coming:
    """A large result that is fetched, or waits for that."""

    peer: PeerId
    result: ResultRange
    transfer: trio.CancelScope = field(default_factory=trio.CancelScope)
    since_s: float = field(default_factory=trio.current_time)


@dataclass(slots=True)
class _Batch:
    """A batch on its way into the log. parts: those that are not dealt with yet."""

    key: tuple[PeerId, int]
    session: _Session
    number: int
    public_key: bytes
    parts: int = 1


class _Undeclared(NamedTuple):
    """A result of an earlier epoch that waits for its tasks to be declared."""

    peer: PeerId
    result: ResultRange
    body: Payload
    stored: Stored | None
    batch: _Batch


@dataclass(slots=True)
class _Session:
    """The batches of one session that have come, and those of them that were taken."""

    come: RangeSet = field(default_factory=RangeSet)
    taken: RangeSet = field(default_factory=RangeSet)
    fetches: trio.Semaphore = field(default_factory=lambda: trio.Semaphore(FETCHES_MAX))
    fetching: int = 0
    """Batches of which large results are fetched, or wait for that."""

    @property
    def through(self) -> int:
        """All batches up to this one were taken. The first has number 1."""
        lo, hi = next(iter(self.taken), (0, 1))
        return hi - 1 if lo <= 1 else 0
