"""Receives the results and failures that other peers send to a job's leader.

The script *declares* tasks to the leader, in stages. A peer that runs tasks for the leader is a
*helper*. The helper sends its results in signed, numbered *batches* (`Completion` messages). It
repeats each batch until the leader acknowledges that batch. Each batch belongs to a *session*, a
sequence of batches whose numbering starts at 1. A small result is contained in the batch. For a
large result or exception, the batch has only the hash of a blob, which the leader fetches.

- Each batch counts once, however often it is sent.
- A helper may forget its results once they are acknowledged. But a later leader of the job will
  still need those results. A batch is therefore acknowledged only when all its results have arrived
  and the job's log has committed them. `Completions._stop_withholding` explains the one exception.
- An invalid result, such as one for tasks that were not assigned to the sender, is skipped. The
  rest of its batch still counts.
- Receiving a batch never blocks. Large results are fetched in the background, a few at a time from
  each peer.

A batch takes these steps:

1. `take` checks it, and adds its number to the session's `received`.
2. `_pass_on_result` gives each result to the scheduler, at once or after `_fetch` has fetched it.
3. When all have arrived, the batch's number joins the session's `complete`.
4. `run` waits for the log's commit, and sends an acknowledgement, which is cumulative as in TCP. If
   batches 1, 2 and 4 are complete, it acknowledges everything through 2.

A change of leader adds one case. The new leader runs the script again (a *replay*), while helpers
still report the tasks that the old leader gave them. A result may thus arrive before its task is
declared. It is then *undeclared*, and waits in step 2 until `redeclared` is called. Its batch stays
unacknowledged meanwhile. The new run may also pass other arguments, so a result names the *segment*
(the group of pickled arguments) from which it was computed, and is refused if that has changed.

A helper *claims* a task by listing it in its heartbeats, which it does until the task's batch is
acknowledged. The leader runs an unfinished task again only once nobody claims it.
"""

from __future__ import annotations

import logging
import math
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple, TypeAlias

import trio
from msgspec.structs import replace

from dht.core.bounded import BoundedTable
from dht.core.identity import PeerId, short_id
from grid.ipc import frames, wire
from grid.ipc.attempts import Cause
from grid.ipc.ranges import RangeSet, TaskRange
from grid.protocol.errors import FencedError, NotLeadingError, RefusedError
from grid.protocol.job import Stored
from grid.protocol.messages import Accepted
from grid.protocol.reports import trace
from grid.protocol.signed import (
    COMPLETION_DOMAIN,
    EXCEPTION_BLOB,
    Completion,
    ResultRange,
    Signed,
    TaskFailure,
    open_signed,
)
from grid.scheduler.tasks.speculation import Arrival, Timed
from grid.storage import payload as payloads
from grid.storage.blobs.blob import CHUNK_BYTES, BlobId
from grid.storage.payload import Payload
from grid.worker.stealing.completions import UNACKNOWLEDGED_MAX

if TYPE_CHECKING:
    from grid.scheduler.scheduler import Scheduler
    from grid.storage.job_blobs import JobData
    from grid.transport.outgoing import OutgoingQueue

FETCHES_MAX = 2
"""The leader fetches large results for at most this many of a peer's batches at once. One transfer
keeps the link busy while the next is being requested. More transfers would only share the
bandwidth, and delay each other.
"""
ALONE_BYTES = 4 * CHUNK_BYTES
"""A larger result keeps the link busy by itself, so a peer sends such results one at a time."""
SESSIONS_MAX = 4_096
"""The maximum number of sessions that the leader remembers. If a helper repeats a batch of a
forgotten session, that batch might be counted twice in the statistics of executed tasks.
"""
UNDECLARED_MAX = 4_096
"""After a change of leader, results may arrive before the restarted script has declared their tasks
again. Up to this many results are kept until then. Any others are dropped, and their tasks run
again.
"""
BACKLOG_TASKS = 1_000
BACKLOG_PAUSE_S = 0.4
"""With more than this many tasks unfinished, the leader pauses for this long between its rounds of
acknowledgements. Each round costs a commit, and the helpers keep their results meanwhile.
"""
log = logging.getLogger(__name__)

_SessionKey: TypeAlias = tuple[PeerId, int]
"""A helper, and the number of one of its sessions."""


@dataclass(eq=False)
class Completions:
    """The incoming results of one job.

    `_epoch` is the number of this leader's Raft term. The callbacks all get the peer first:

    - `_on_missing` gets the reason why a result can't be fetched.
    - `_on_fetched` gets the blob of each large result, so that a call that depends on it can run
      on that peer.
    - `_on_timed` gets the stage, and the seconds and bytes per task, as soon as a result is
      announced.
    """

    _scheduler: Scheduler
    _data: JobData
    _epoch: int
    _outgoing: OutgoingQueue
    _nursery: trio.Nursery
    _on_missing: Callable[[PeerId, str], None]
    _on_fetched: Callable[[PeerId, bytes], None]
    _on_timed: Timed

    def __post_init__(self) -> None:
        self._rate_bounds: BoundedTable[PeerId, float] = BoundedTable(SESSIONS_MAX)
        """An upper bound on each peer's bytes per second, which stands in until one is measured."""
        self._transfers: dict[_Transfer, None] = {}
        """The large results that are being fetched or are queued for fetching, oldest first."""
        self._sessions: BoundedTable[_SessionKey, _Session] = BoundedTable(SESSIONS_MAX)
        self._undeclared: dict[int, deque[_Undeclared]] = {}
        """The results that wait for a restarted script to declare their tasks, by stage."""
        self._undeclared_count = 0
        self._unacknowledged: dict[_SessionKey, _Session] = {}
        """The sessions that `run` acknowledges after the log's next commit."""
        self._wake = trio.lowlevel.ParkingLot()

    def take(self, peer: PeerId, signed: Signed, exposure: int = 0) -> None:
        """Take in a signed batch from `peer`.

        `exposure` has the flags for what the peer's tasks could reach outside the job. They are
        logged so that a later job with `--reuse` can judge the results.

        Raises BadSignature, CodecError or RefusedError if the batch is invalid, and FencedError if
        it was meant for a later leader.
        """
        signer, completion = open_signed(signed, COMPLETION_DOMAIN, Completion)
        if signer != peer or completion.job != self._scheduler.job:
            raise RefusedError("the batch was not signed by its sender, or belongs to another job")
        if completion.epoch > self._epoch:
            raise FencedError(
                f"the batch is for epoch {completion.epoch}, but the leader's is {self._epoch}"
            )
        if completion.epoch < self._epoch and self._scheduler.actors.exist:
            # These tasks may have used answers of actors that the old leader never committed. The
            # helper sends the unaffected results again when it learns of this epoch.
            return
        key = (peer, completion.session)
        session = self._sessions.setdefault(key, _Session())
        self._sessions.move_to_end(key)
        if session.fetching >= UNACKNOWLEDGED_MAX:
            raise RefusedError(
                f"the helper has too many unacknowledged batches ({session.fetching})"
            )
        # `add` is false for a number that is there already. Such a repeated batch is only
        # acknowledged again.
        if not session.received.add(completion.number, completion.number + 1):
            self._acknowledge(key, session)
            return
        batch = _Batch(key, session, completion.number, signed.key, completion.epoch)
        # Only tasks that were granted to the sender count. Small results and exceptions are passed
        # on at once. Large ones are collected in `transfers`, and the batch ends when they arrive.
        allows = self._scheduler.granted.allows
        results = [
            result
            for result in completion.results
            if allows(peer, result.stage, result.lo, result.hi)
        ]
        for result in results:
            self._scheduler.recorder.exposed(peer, result.stage, exposure)
            tasks = max(1, result.hi - result.lo)
            size = result.size if result.blob else 0
            self._on_timed(peer, result.stage, result.elapsed_us / 1e6 / tasks, size / tasks)
        for result in results:
            if not result.blob:
                self._pass_on_result(peer, result, result.inline, None, batch)
        transfers = [_Transfer(peer, result) for result in results if result.blob]
        for failure in completion.failures:
            lo = failure.index
            hi = failure.index + 1
            if not allows(peer, failure.stage, lo, hi):
                continue
            # A large exception is sent as the hash and size of a blob. That is recognised by its
            # length, because no pickled exception is so short.
            if len(failure.exception) != EXCEPTION_BLOB.size:
                self._pass_on_failure(peer, failure, batch.epoch)
                continue
            blob, size = EXCEPTION_BLOB.unpack(failure.exception)
            if size <= frames.BODY_BYTES_MAX:
                # Describe the blob as a large result, so that it is fetched like one.
                exception_range = ResultRange(
                    failure.stage, failure.function, lo, hi, lo, b"", blob, size, 0
                )
                transfers.append(_Transfer(peer, exception_range, failure))
        if transfers:
            session.fetching += 1
            self._transfers.update(dict.fromkeys(transfers))
            self._nursery.start_soon(self._fetch, batch, transfers)
        else:
            self._note_batch_complete(batch)

    async def run(self) -> None:
        """Acknowledge batches once the log has committed them. Return if the leadership is lost."""
        while True:
            while not self._unacknowledged:
                await self._wake.park()
            last_batches = {
                key: session.acknowledgeable_through
                for key, session in self._unacknowledged.items()
            }
            self._unacknowledged = {}
            try:
                await self._scheduler.recorder.flushed()
            except NotLeadingError:
                return
            for (peer, session_number), last_batch in last_batches.items():
                self._outgoing.post(peer, Accepted(self._scheduler.job, last_batch, session_number))
            if self._scheduler.unsettled > BACKLOG_TASKS:
                await trio.sleep(BACKLOG_PAUSE_S)

    def _note_batch_complete(self, batch: _Batch) -> None:
        """Note that all results of a batch have arrived, and acknowledge as much as possible."""
        batch.session.complete.add(batch.number, batch.number + 1)
        self._acknowledge(batch.key, batch.session)

    def _acknowledge(self, key: _SessionKey, session: _Session) -> None:
        """Acknowledge a session's batches: at once without a log, or else in `run`."""
        peer, session_number = key
        # `keeps` is True if the job has a log.
        if self._scheduler.recorder.keeps:
            self._unacknowledged[key] = session
            self._wake.unpark_all()
        else:
            self._outgoing.post(
                peer, Accepted(self._scheduler.job, session.acknowledgeable_through, session_number)
            )

    # ---- results ----

    def _pass_on_result(
        self, peer: PeerId, result: ResultRange, body: Payload, stored: Stored | None, batch: _Batch
    ) -> None:
        """Pass a result to the scheduler, or keep it until its tasks are declared again.

        `body` has the pickled values. `stored` names the blob that they came in, and is None if
        they came in the batch. `result.segment` identifies the tasks' arguments, or is empty if the
        helper did not name them.
        """
        if self._must_await_declaration(result):
            batch.session.undeclared[batch.number] += 1
            self._undeclared.setdefault(result.stage, deque()).append(
                _Undeclared(peer, result, body, stored, batch)
            )
            self._undeclared_count += 1
            return
        scheduler = self._scheduler
        try:
            # `body` has the values from task `first` on, of which tasks [lo, hi) are reported.
            if not 0 <= result.first <= result.lo:
                raise RefusedError(
                    f"results that start at task {result.first} can't include task {result.lo}"
                )
            if result.segment:
                self._check_arguments(result)
            replayer = scheduler.replayer
            stage = result.stage
            # A function's id covers the files that the script has written, and may thus change in a
            # replay. A result under the old id counts if the files that it used are the same.
            if replayer and replayer.files.excuses(stage, result.lo, result.function, body):
                result = replace(result, function=scheduler.ledger.stage(stage).function)
            # The gate passes the result on at once, or with `--verify` after it has been checked.
            scheduler.gate.helper_result(peer, batch.public_key, result, body, stored)
        except RefusedError as error:
            log.debug("a result from %s was refused: %s", short_id(peer), error)
            payloads.release(body)

    def _check_arguments(self, result: ResultRange) -> None:
        """Raise RefusedError unless the result was computed from its tasks' present arguments."""
        scheduler = self._scheduler
        # The arguments of settled tasks are freed, so only an unsettled task can be checked. One is
        # enough, because all tasks of a result share a segment.
        awaited = scheduler.ledger.stage(result.stage).settled.gaps(result.lo, result.hi)
        task = awaited[0][0] if awaited else result.lo
        # `check_segment` demands the very same segment. `check_call` also accepts an equal call
        # that a replay has put into another segment, but it compares only one task. That is enough
        # to save the results of long tasks, which are reported singly. A receipt (the helper's
        # signature for `--verify`) holds only for the original segment, so it needs the strict one.
        if result.hi - result.lo > 1 or result.receipt:
            scheduler.check_segment(result.stage, task, result.segment)
        else:
            scheduler.check_call(result.stage, task, result.segment)

    def _must_await_declaration(self, result: ResultRange) -> bool:
        """Return True if the result should be kept until its tasks are declared.

        This applies to tasks that an earlier leader assigned. Their result is kept as long as the
        restarted script might declare them again. A segment is declared as a whole, so a result
        that is declared only in part comes from other arguments, and is not kept.
        """
        if (
            self._scheduler.replayer is None
            or not result.segment
            or self._undeclared_count >= UNDECLARED_MAX
        ):
            return False
        try:
            stage = self._scheduler.ledger.stage(result.stage)
        except RefusedError:
            # The stage is not open. Wait for it, unless it has come and gone already.
            return not self._scheduler.is_dropped(result.stage)
        return 0 <= result.lo < result.hi and not stage.has(result.lo, result.lo + 1)

    def replay_ended(self) -> None:
        """Stop keeping results for undeclared tasks.

        The restarted script has finished repeating its recorded calls, so it will not declare those
        tasks.
        """
        for stage in list(self._undeclared):
            self.redeclared(stage)

    def redeclared(self, stage: int) -> None:
        """Retry the waiting results of a stage, because more of its tasks have been declared."""
        waiting = self._undeclared.pop(stage, ())
        self._undeclared_count -= len(waiting)
        for entry in waiting:
            self._pass_on_result(*entry)
            entry.batch.session.forget_undeclared(entry.batch.number)
            self._acknowledge(entry.batch.key, entry.batch.session)

    def _stop_withholding(self) -> None:
        """Acknowledge a helper's undeclared results early if waiting could cause a deadlock.

        A helper should keep such results, because they are in no log yet. But an acknowledgement
        covers all batches up to a number, so the helper's later batches wait too, and it keeps
        claiming their tasks. That is harmless only while the script waits for none of those. Once
        it does, the session stops withholding acknowledgements.

        Suppose that a helper offers results for tasks 7 and 9. The restarted script declares task 7
        with other arguments, so that result is refused, and it will declare task 9 only when 7 is
        done. Task 7 runs again only once the helper has stopped claiming it, which needs the
        acknowledgement. The same cycle arises if a task's failure arrived before the task was
        declared, if a large result could not be fetched, or if the helper has reached its limit of
        unacknowledged batches.

        The results stay here, and are used if their tasks are declared with the same arguments. If
        this leader dies before that, those tasks run again.
        """
        for key, session in self._sessions.items() if self._undeclared else ():
            if session.withholds and session.undeclared and self._claims_awaited_task(key[0]):
                session.withholds = False
                self._acknowledge(key, session)

    def _claims_awaited_task(self, peer: PeerId) -> bool:
        """Return True if the peer claims a task that is declared and has no result yet."""
        ledger = self._scheduler.ledger
        return any(
            claimed.touches(*tasks)
            for stage, claimed in self._scheduler.claims.table(peer).items()
            if stage in ledger
            for tasks in ledger.missing(stage)
        )

    def _pass_on_failure(self, peer: PeerId, failure: TaskFailure, epoch: int) -> None:
        """Pass a failure to the scheduler, unless the task may have run with other arguments."""
        # The scheduler takes failures in the form of a local worker's report. The first field and
        # `final` describe that worker's bundle of tasks, and are only placeholders here.
        failed = wire.Failed(
            0,
            failure.index,
            failure.kind,
            failure.type_name,
            failure.message,
            failure.traceback,
            failure.elapsed_us,
            final=False,
            cause=failure.cause or Cause.ERROR,
        )
        try:
            if failure.segment:
                self._scheduler.check_call(failure.stage, failure.index, failure.segment)
            elif epoch != self._epoch:
                raise RefusedError(
                    "a failure from an earlier epoch must identify its task's arguments"
                )
            self._scheduler.gate.failure(
                peer, failure.stage, failure.function, failed, failure.exception
            )
        except RefusedError as error:
            log.debug("a failure reported by %s was refused: %s", short_id(peer), error)

    async def _fetch(self, batch: _Batch, transfers: list[_Transfer]) -> None:
        """Fetch the large results of a batch.

        If a result can't be fetched, the batch is still acknowledged. The helper then stops listing
        those tasks in its heartbeats. The leader queues an unfinished task again if no peer lists
        it.
        """
        is_huge = transfers[0].result.size > ALONE_BYTES
        async with batch.session.huge_fetch if is_huge else batch.session.fetches:
            for transfer in transfers:
                if self._is_awaited(transfer.result):
                    with transfer.cancel_scope:
                        await self._fetch_one(batch, transfer)
                del self._transfers[transfer]
        batch.session.fetching -= 1
        self._note_batch_complete(batch)

    async def _fetch_one(self, batch: _Batch, transfer: _Transfer) -> None:
        peer = transfer.peer
        result = transfer.result
        try:
            path = await self._data.path(result.blob, result.size, [peer], trace.RESULTS)
        # The peer is gone, or it does not have the blob that it announced.
        except Exception as error:
            self._on_missing(peer, f"a result could not be fetched: {error}")
            return
        if transfer.failure:
            self._pass_on_failure(
                peer, replace(transfer.failure, exception=path.read_bytes()), batch.epoch
            )
        else:
            body = payloads.whole_file(self._scheduler.spool.link(str(path)))
            stored = Stored(result.blob, result.size, 0, result.size, (peer, self._scheduler.me))
            self._on_fetched(peer, result.blob)
            self._pass_on_result(peer, result, body, stored, batch)
        # `path` has pinned the blob against deletion. Its content has been read or linked by now.
        self._data.store.unpin(self._data.owner, result.blob)  # type: ignore[arg-type]

    def sweep(self) -> list[Arrival]:
        """Cancel the transfers that are not needed any more, and estimate when the others will end.

        Call this once per heartbeat. It also runs `_stop_withholding`.
        """
        self._stop_withholding()
        pending_bytes = Counter[PeerId]()
        arrivals: list[Arrival] = []
        for transfer in self._transfers:
            peer = transfer.peer
            result = transfer.result
            if not self._is_awaited(result):
                transfer.cancel_scope.cancel()
                continue
            # If a peer's oldest transfer has no chunk yet, the wait so far bounds its rate.
            if peer not in pending_bytes and result.size > 0:
                waited_s = max(trio.current_time() - transfer.since_s, 1e-6)
                self._rate_bounds[peer] = min(result.size, CHUNK_BYTES) / waited_s
            # A peer's transfers end in order, so each waits for the missing bytes of those before.
            # `writer` exists while the blob is being downloaded, and `have` holds its finished
            # chunks.
            writer = self._data.store.writing.get(BlobId(result.blob))
            pending_bytes[peer] += result.size - (writer.have.count * CHUNK_BYTES if writer else 0)
            work = TaskRange(result.stage, result.lo, result.hi)
            arrivals.append(Arrival(work, peer, pending_bytes[peer] / self.rate_of(peer)))
        return arrivals

    def rate_of(self, peer: PeerId) -> float:
        """Return the bytes per second at which a peer's results arrive, or infinity if unknown."""
        return self._data.bytes_per_s_from(peer) or self._rate_bounds.get(peer, math.inf)

    def _is_awaited(self, result: ResultRange) -> bool:
        """Return True if some of the result's tasks still need a result."""
        try:
            return not self._scheduler.ledger.stage(result.stage).settled.covers(
                result.lo, max(result.lo, result.hi)
            )
        except RefusedError:
            # The stage is not open, but a replay may still open it.
            return self._must_await_declaration(result)


@dataclass(slots=True, eq=False)
class _Transfer:
    """A large result that is being fetched or waits to be fetched."""

    peer: PeerId
    result: ResultRange
    failure: TaskFailure | None = None
    """The task's failure, if the blob holds its exception instead of a result."""
    cancel_scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    since_s: float = field(default_factory=trio.current_time)


@dataclass(slots=True)
class _Batch:
    """A batch that has been received and is not acknowledged yet."""

    key: _SessionKey
    session: _Session
    number: int
    public_key: bytes
    epoch: int


class _Undeclared(NamedTuple):
    """A result of a task that an earlier leader assigned. It waits until the restarted script
    declares the task again.
    """

    peer: PeerId
    result: ResultRange
    body: Payload
    stored: Stored | None
    batch: _Batch


@dataclass(slots=True)
class _Session:
    """The state of the batches of one helper's session."""

    received: RangeSet = field(default_factory=RangeSet)
    """The numbers of the batches that have arrived."""
    complete: RangeSet = field(default_factory=RangeSet)
    """The numbers of the batches whose results have all arrived."""
    undeclared: Counter[int] = field(default_factory=Counter)
    """The number of `_Undeclared` results in each batch that has any."""
    withholds: bool = True
    """True while batches with `_Undeclared` results, and all later ones, stay unacknowledged."""
    fetches: trio.Semaphore = field(default_factory=lambda: trio.Semaphore(FETCHES_MAX))
    huge_fetch: trio.Lock = field(default_factory=trio.Lock)
    """A batch whose first transfer exceeds `ALONE_BYTES` takes this instead of `fetches`."""
    fetching: int = 0
    """The number of batches whose large results are not all fetched yet."""

    def forget_undeclared(self, number: int) -> None:
        """Note that one `_Undeclared` result of batch `number` has stopped waiting."""
        self.undeclared[number] -= 1
        if not self.undeclared[number]:
            del self.undeclared[number]

    @property
    def acknowledgeable_through(self) -> int:
        """The highest number up to which all batches may be acknowledged. The first one is 1."""
        # [lo, hi) is the first unbroken run of complete batches. It must begin with batch 1.
        lo, hi = next(iter(self.complete), (0, 1))
        withheld = self.undeclared if self.withholds else ()
        return min([hi, *withheld]) - 1 if lo <= 1 else 0
