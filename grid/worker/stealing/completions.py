"""Batches and signs a helper's task results, and keeps them until the job's leader has them.

A helper is a peer that runs tasks for a job that another peer leads. Its `RemoteScheduler` adds
results and failures to a `CompletionQueue`, and sends the batches that the queue produces.

- A batch is kept until the leader acknowledges it. Until then, the helper's heartbeats still list
  the batch's tasks as its own (see `ranges`), so that the leader does not run them again.
- Batches are numbered from 1 within a session, which is the helper's exchange with one leader. When
  the leader changes, a new session begins, and all unacknowledged results are signed again for the
  new leader's term (its epoch).
- A failure is never offered to another leader, or over another connection. This machine may have
  been cut off, and the task may have failed for that very reason. The task runs again instead.
- A new leader runs the script again and may give a task different inputs. Each result therefore
  identifies the function and the arguments from which it was computed.
- Large results are stored as blobs on this peer, and only their hashes are sent. After the
  acknowledgement, the blobs stay until the space is needed, in case a later leader wants them.

A result waits in `_results` until `_gather` signs it into a batch. The batch stays in `_sent` until
it is `accepted`. If a new session begins first, `renew` moves the batch to `_to_resend`, from which
`_repeat` signs its results into a new batch in `_sent`.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple

import trio
from msgspec.structs import replace

from dht.core.identity import Identity
from grid.ipc.ranges import RangeSet, StageRange, StageTasks, TaskRange
from grid.ipc.verification import BATCH_TASKS_MAX
from grid.protocol import codec, limits
from grid.protocol.evidence import RECEIPT_DOMAIN, Receipt
from grid.protocol.job import JobId
from grid.protocol.messages import Completed
from grid.protocol.reports.trace import UPLOAD, Span
from grid.protocol.signed import (
    COMPLETION_DOMAIN,
    EXCEPTION_BLOB,
    Completion,
    ResultRange,
    TaskFailure,
    sign,
)
from grid.storage import payload as payloads
from grid.storage.payload import FileSlice, Payload
from grid.worker import result_hashes

if TYPE_CHECKING:
    from grid.storage.job_blobs import JobData

UNACKNOWLEDGED_MAX: Final = 256
"""The most batches that may await an acknowledgement. Further results wait in the queue."""
RESULTS_MAX: Final = 4_096
"""The maximum number of ranges of results in one batch."""
FAILURES_MAX: Final = 64
"""The most failed tasks in one batch. The limit is low because each may include a traceback."""
COLLECTED_BYTES_MAX: Final = 4 << 10
"""A range of results above this size is sent without waiting for more. The overhead of a batch is
small in comparison, so sharing one would save little.
"""
TRACED_BYTES_MIN: Final = 16 << 10
"""Smaller batches are left out of the job's trace, since their time says nothing about the link."""


class Result(NamedTuple):
    """The results of the tasks [lo, hi).

    `body` holds them, pickled. `function` is the id of the function that produced them, and
    `segment` is the name of the block of pickled arguments that it was given.
    """

    stage: int
    function: bytes
    segment: bytes
    lo: int
    hi: int
    body: Payload
    elapsed_us: int


@dataclass(slots=True)
class _Batch:
    """One signed message of results and failures."""

    message: Completed
    ranges: list[TaskRange]
    blobs: list[bytes]
    """The blobs of large results and exceptions, which are pinned until the acknowledgement."""
    size: int
    """The size of the results, including those in blobs."""
    sent_us: int
    has_failures: bool


class CompletionQueue:
    """The results of one job that this helper has produced and the leader has not acknowledged."""

    def __init__(
        self, job: JobId, epoch: int, data: JobData, identity: Identity, receipts: bool = False
    ) -> None:
        """Create an empty queue. `receipts` adds signed hashes of the results, for `--verify`."""
        self._adds_receipts = receipts
        self.job = job
        self.epoch = epoch
        self.filled = trio.lowlevel.ParkingLot()
        """The coroutine that sends batches waits here, and is woken when a batch may be ready."""
        self.taken = trio.lowlevel.ParkingLot()
        """Coroutines wait here for the leader's next acknowledgement."""
        self.last_exchange_s = trio.current_time()
        """The time from which the resend timeout is measured. It is reset when an acknowledgement
        arrives or batches are sent again. A new batch resets it too, unless another batch awaits an
        acknowledgement.
        """
        # The job's blobs on this peer. They are pinned under the name `data.owner`.
        self._data = data
        self._identity = identity
        self._results: deque[Result] = deque()
        self._failures: deque[TaskFailure] = deque()
        self._unbatched: StageTasks = {}
        """The ranges in `_results` and `_failures`, by stage."""
        self._to_resend: deque[_Batch] = deque()
        """The batches that a previous leader did not acknowledge."""
        self._sent: OrderedDict[int, _Batch] = OrderedDict()
        """The batches of this session that await an acknowledgement, by number."""
        self._discard_count = 0
        """The number of calls of `discard`, by which `_gather` notices one during its awaits."""
        self._last_batch_number = 0
        self._last_repeat_number = 0
        """The number of the last batch that repeats old results in this session. Old results are
        those that were first sent to a previous leader.
        """
        self.session = int(self.last_exchange_s * 1e6)
        """The number of the current session. An acknowledgement for any other is ignored. It comes
        from the clock, so that a later queue for the same job doesn't repeat it.
        """

    # ---- adding results ----

    def result(self, result: Result) -> None:
        self._results.append(result)
        self._mark_unbatched(result.stage, result.lo, result.hi)

    def failure(self, failure: TaskFailure) -> None:
        """Add a failed task."""
        self._failures.append(failure)
        self._mark_unbatched(failure.stage, failure.index, failure.index + 1)

    def _mark_unbatched(self, stage: int, lo: int, hi: int) -> None:
        self._unbatched.setdefault(stage, RangeSet()).add(lo, hi)
        self.filled.unpark_all()

    def _clear_unbatched(self, work: TaskRange) -> None:
        waiting = self._unbatched.get(work.stage)
        if waiting is not None:
            waiting.remove(work.lo, work.hi)
            if not waiting:
                del self._unbatched[work.stage]

    # ---- state ----

    @property
    def ready(self) -> bool:
        """True if a batch can be made and sent now."""
        return (
            bool(self._results or self._failures or self._to_resend)
            and len(self._sent) < UNACKNOWLEDGED_MAX
        )

    @property
    def is_full(self) -> bool:
        """True if the next batch should not wait for further results."""
        if self._to_resend or len(self._failures) >= FAILURES_MAX:
            return True
        return any(payloads.size_of(each.body) > COLLECTED_BYTES_MAX for each in self._results)

    @property
    def settled(self) -> bool:
        """True if the leader has acknowledged everything."""
        return not (self._unbatched or self._to_resend or self._sent)

    def ranges(self) -> Iterator[StageRange]:
        """Yield (stage, lo, hi) for all tasks that are finished but not acknowledged."""
        return self._ranges([*self._sent.values(), *self._to_resend])

    def offered(self) -> Iterator[StageRange]:
        """Yield (stage, lo, hi) for finished tasks that the current leader may not know about.

        These tasks are either not in a batch yet, or were first reported to a previous leader.
        """
        repeated = [
            batch for number, batch in self._sent.items() if number <= self._last_repeat_number
        ]
        return self._ranges([*self._to_resend, *repeated])

    def _ranges(self, batches: list[_Batch]) -> Iterator[StageRange]:
        for stage, ranges in self._unbatched.items():
            for lo, hi in ranges:
                yield stage, lo, hi
        for batch in batches:
            yield from batch.ranges

    @property
    def has_failures(self) -> bool:
        """True if a failure was sent, but not acknowledged."""
        return any(batch.has_failures for batch in self._sent.values())

    def unacknowledged(self) -> list[Completed]:
        """Return the batches that were sent but not acknowledged, oldest first."""
        return [batch.message for batch in self._sent.values()]

    # ---- acknowledgements and changes of leader ----

    def accepted(self, number: int, session: int) -> None:
        """Discard the batches up to `number` of `session`, which the leader has acknowledged."""
        if session != self.session:
            return
        self.last_exchange_s = trio.current_time()
        for batch_number in [sent for sent in self._sent if sent <= number]:
            batch = self._sent.pop(batch_number)
            # The lane is this machine's part of the job's trace, which shows the upload as a span.
            lane = self._data.lane
            if batch.size >= TRACED_BYTES_MIN:
                span = Span(UPLOAD, 0, batch.sent_us, lane.now_us(), count=1, size=batch.size)
                # In an upload, `wait_us` is the time for which the batch was under way.
                span.wait_us = span.end_us - span.start_us
                lane.add(span)
            for blob in batch.blobs:
                self._data.store.unpin(self._data.owner, blob)  # type: ignore[arg-type]
        self.taken.unpark_all()
        # The sender may have been waiting because too many batches were unacknowledged.
        self.filled.unpark_all()

    def renew(self, epoch: int, after: int = 0) -> None:
        """Begin a new session, in which all unacknowledged results but no failures are sent.

        A job may have several workspaces (folders with processes) on this machine, each with its
        own queue. The leader sees them as one helper, so their sessions must differ. The new
        session's number is therefore above `after`, the highest of the others' numbers.
        """
        self._to_resend.extendleft(reversed(self._sent.values()))
        self._sent.clear()
        while self._failures:
            failure = self._failures.pop()
            self._clear_unbatched(TaskRange(failure.stage, failure.index, failure.index + 1))
        self.epoch = epoch
        self._last_batch_number = self._last_repeat_number = 0
        self.session = max(self.session + 1, after + 1, int(trio.current_time() * 1e6))
        self.last_exchange_s = trio.current_time()
        self.filled.unpark_all()

    def discard(self) -> None:
        """Drop all results that the leader has not acknowledged, so that their tasks run again."""
        self._discard_count += 1
        for result in self._results:
            payloads.release(result.body)
        for batch in (*self._sent.values(), *self._to_resend):
            for blob in batch.blobs:
                self._data.store.unpin(self._data.owner, blob)  # type: ignore[arg-type]
        for table in (self._results, self._failures, self._unbatched, self._to_resend, self._sent):
            table.clear()
        self.taken.unpark_all()

    # ---- making batches ----

    async def next(self) -> tuple[Completed, list[TaskRange]]:
        """Return the next signed batch and the task ranges in it.

        Call this only when `ready` is true. The call can't be cancelled, so no result is lost.
        """
        with trio.CancelScope(shield=True):
            batch = await (self._repeat() if self._to_resend else self._gather())
        return batch.message, batch.ranges

    async def _repeat(self) -> _Batch:
        """Make one new batch from as many old batches as fit. Old batches went to a previous
        leader.

        The new leader waits for all of these results, so fewer batches let it resume the job
        sooner.
        """
        blobs: list[bytes] = []
        results: list[ResultRange] = []
        size = 0
        while self._to_resend:
            payload = self._to_resend[0].message.signed.payload
            size += len(payload)
            if results and size > limits.COMPLETION_BYTES_MAX:
                break
            old_batch = codec.decode(payload, Completion)
            if results and len(results) + len(old_batch.results) > RESULTS_MAX:
                break
            results += old_batch.results
            blobs += self._to_resend.popleft().blobs
        batch = self._sign(results, [], blobs)
        self._last_repeat_number = self._last_batch_number
        await trio.lowlevel.checkpoint()
        return batch

    async def _gather(self) -> _Batch:
        """Make a batch of the oldest results and failures."""
        results: list[ResultRange] = []
        failures: list[TaskFailure] = []
        blobs: list[bytes] = []
        inline_bytes = 0
        # `discard` may run while a blob is being stored. The batch must then have no results. It
        # still lists its blobs, so that the acknowledgement unpins them.
        discards_at_start = self._discard_count
        while (
            self._results
            and inline_bytes < limits.COMPLETION_BYTES_MAX
            and len(results) < RESULTS_MAX
        ):
            stage, function, arguments_name, lo, hi, body, elapsed_us = result = (
                self._results.popleft()
            )
            receipt = self._receipt(result) if self._adds_receipts else b""
            size = payloads.size_of(body)
            inline = b""
            blob = b""
            if size <= limits.RESULT_INLINE_BYTES:
                inline = payloads.read(body)
                inline_bytes += size
                payloads.release(body)
            else:
                blob = await self._store(body)
                blobs.append(blob)
                if discards_at_start != self._discard_count:
                    return self._sign([], [], blobs)
            # The second `lo` is the task with whose result the body begins.
            results.append(
                ResultRange(
                    stage,
                    function,
                    lo,
                    hi,
                    lo,
                    inline,
                    blob,
                    size,
                    elapsed_us,
                    arguments_name,
                    receipt,
                )
            )
            if receipt and sum(each.hi - each.lo for each in results) >= BATCH_TASKS_MAX:
                # With receipts, both this peer and the leader hash every result. The batch is kept
                # small so that the hashing doesn't delay their heartbeats.
                break
        while (
            self._failures
            and len(failures) < FAILURES_MAX
            and inline_bytes < limits.COMPLETION_BYTES_MAX
        ):
            failure = self._failures[0]
            if (size := len(failure.exception)) > limits.EXCEPTION_INLINE_BYTES:
                # A large exception is stored as a blob. During that await, `renew` or `discard` may
                # drop all failures, but they can reach only those in the queue. This one therefore
                # stays queued until it is stored, and must be the first failure of its batch.
                if failures:
                    break
                blobs.append(await self._store(failure.exception))
                if discards_at_start != self._discard_count:
                    return self._sign([], [], blobs)
                if failure not in self._failures:
                    break
                failure = replace(failure, exception=EXCEPTION_BLOB.pack(blobs[-1], size))
            self._failures.popleft()
            failures.append(failure)
            inline_bytes += len(codec.encode(failure))
        batch = self._sign(results, failures, blobs)
        for work in batch.ranges:
            self._clear_unbatched(work)
        return batch

    def _receipt(self, result: Result) -> bytes:
        """Return this peer's signature over the hashes of the individual results."""
        hashes = b"".join(
            map(result_hashes.hash_of, result_hashes.split(result.body, result.hi - result.lo))
        )
        receipt = Receipt(
            self.job, result.stage, result.function, result.segment, result.lo, hashes
        )
        return sign(receipt, RECEIPT_DOMAIN, self._identity).signature

    def _sign(
        self,
        results: list[ResultRange],
        failures: list[TaskFailure],
        blobs: list[bytes],
    ) -> _Batch:
        """Number and sign a new batch, and keep it until it is acknowledged."""
        if not self._sent:
            self.last_exchange_s = trio.current_time()
        self._last_batch_number += 1
        completion = Completion(
            self.job,
            self.epoch,
            self._last_batch_number,
            tuple(results),
            tuple(failures),
            self.session,
        )
        # `exposure` has flags for the outside data, such as `grid://`, that the job's tasks could
        # read here. A later `--reuse` needs them.
        message = Completed(
            sign(completion, COMPLETION_DOMAIN, self._identity), self._data.current_exposure()
        )
        ranges = [TaskRange(each.stage, each.lo, each.hi) for each in results]
        ranges += [TaskRange(each.stage, each.index, each.index + 1) for each in failures]
        size = sum(result.size for result in results)
        batch = _Batch(message, ranges, blobs, size, self._data.lane.now_us(), bool(failures))
        self._sent[self._last_batch_number] = batch
        return batch

    async def _store(self, body: Payload) -> bytes:
        """Store `body` as a blob and return its id."""
        # A body may be a slice of a file. If it is the whole file, and we would delete that file
        # after use anyway (`owned`), move it into the store instead of reading it.
        if isinstance(body, FileSlice) and body.whole and body.file.owned:
            return await self._data.put(body.file.path, b"")
        return await self._data.put("", payloads.read(body))
