"""What a helper of a job has finished, until the job's leader has taken it: results go in, signed
batches come out.

- A batch is kept until the leader acknowledges it. Batches are numbered within a session. A new
  leader gets everything that is unacknowledged in a new session, signed for its epoch.
- Each result names the function and the segment of arguments that it was made from: a later leader
  may have declared others.
- What is finished and not acknowledged is still claimed (`ranges`). Large results are blobs of this
  peer's store. There they stay until it needs the room, for later leaders.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple

import trio

from dht.core.identity import Identity
from grid.ipc.verification import BATCH_TASKS_MAX
from grid.protocol import codec, limits
from grid.protocol.evidence import RECEIPT_DOMAIN, Receipt
from grid.protocol.job import JobId
from grid.protocol.messages import Completed
from grid.protocol.ranges import RangeSet, TaskRange
from grid.protocol.signed import COMPLETION_DOMAIN, Completion, ResultRange, TaskFailure, sign
from grid.storage import payload as payloads
from grid.storage.payload import FileSlice, Payload
from grid.worker import result_hashes

if TYPE_CHECKING:
    from grid.storage.job_blobs import JobData

UNACKNOWLEDGED_MAX: Final = 256
"""Batches that the leader has not acknowledged; beyond that, results wait here."""
RESULTS_MAX: Final = 4_096
"""Ranges in one batch."""
FAILURES_MAX: Final = 64
"""Failed tasks in one batch: each may carry a traceback."""


class _Result(NamedTuple):
    stage: int
    function: bytes
    segment: bytes
    lo: int
    hi: int
    body: Payload
    elapsed_us: int


@dataclass(slots=True)
class _Batch:
    message: Completed
    ranges: list[TaskRange]
    blobs: list[bytes]


class CompletionQueue:
    """One job's finished tasks on a helper. Whoever owns it sends the batches that `next` makes."""

    def __init__(
        self, job: JobId, epoch: int, data: JobData, identity: Identity, receipts: bool = False
    ) -> None:
        """receipts: sign the hash of each result, for `--verify`."""
        self._receipts = receipts
        self.job = job
        self.epoch = epoch
        self.filled = trio.lowlevel.ParkingLot()
        """Woken when there is something to send."""
        self.taken = trio.lowlevel.ParkingLot()
        """Woken when the leader has acknowledged something."""
        self.word_s = trio.current_time()
        """When the leader last acknowledged something, or was sent it again."""
        self._data = data
        self._identity = identity
        self._results: deque[_Result] = deque()
        self._failures: deque[TaskFailure] = deque()
        self._waiting: dict[int, RangeSet] = {}
        """The ranges in `_results` and `_failures`, by stage."""
        self._again: deque[_Batch] = deque()
        """What an earlier leader has not acknowledged."""
        self._sent: OrderedDict[int, _Batch] = OrderedDict()
        self._number = 0
        self._offered = 0
        """An earlier leader had the batches up to this number, too."""
        self._session = int(self.word_s * 1e6)

    # ---- in ----

    def result(
        self,
        stage: int,
        function: bytes,
        segment: bytes,
        lo: int,
        hi: int,
        body: Payload,
        elapsed_us: int,
    ) -> None:
        """Add the result of tasks [lo, hi)."""
        self._results.append(_Result(stage, function, segment, lo, hi, body, elapsed_us))
        self._wait_for(stage, lo, hi)

    def failure(self, failure: TaskFailure) -> None:
        """Add a failed task."""
        self._failures.append(failure)
        self._wait_for(failure.stage, failure.index, failure.index + 1)

    def _wait_for(self, stage: int, lo: int, hi: int) -> None:
        self._waiting.setdefault(stage, RangeSet()).add(lo, hi)
        self.filled.unpark_all()

    # ---- state ----

    @property
    def ready(self) -> bool:
        """Whether there is something to send now."""
        return (
            bool(self._results or self._failures or self._again)
            and len(self._sent) < UNACKNOWLEDGED_MAX
        )

    @property
    def settled(self) -> bool:
        """Whether the leader has acknowledged everything."""
        return not (self._waiting or self._again or self._sent)

    def ranges(self) -> Iterator[tuple[int, int, int]]:
        """Yield everything that is finished and not acknowledged."""
        return self._ranges([*self._sent.values(), *self._again])

    def offered(self) -> Iterator[tuple[int, int, int]]:
        """Yield what is finished and the present leader can't know yet."""
        return self._ranges(
            [
                *self._again,
                *(batch for number, batch in self._sent.items() if number <= self._offered),
            ]
        )

    def _ranges(self, batches: list[_Batch]) -> Iterator[tuple[int, int, int]]:
        for stage, ranges in self._waiting.items():
            for lo, hi in ranges:
                yield stage, lo, hi
        for batch in batches:
            yield from batch.ranges

    def unacknowledged(self) -> list[Completed]:
        """Return the batches that were sent and are kept, oldest first."""
        return [batch.message for batch in self._sent.values()]

    # ---- leaders ----

    def accepted(self, number: int, session: int) -> None:
        """The leader has taken the batches up to this number of this session."""
        if session != self._session:
            return
        self.word_s = trio.current_time()
        for each in [known for known in self._sent if known <= number]:
            for blob in self._sent.pop(each).blobs:
                self._data.store.unpin(self._data.owner, blob)  # type: ignore[arg-type]
        self.taken.unpark_all()
        self.filled.unpark_all()  # there may be room for a batch

    def renew(self, epoch: int) -> None:
        """Another peer leads: it is to get everything that no leader has acknowledged."""
        self._again.extendleft(reversed(self._sent.values()))
        self._sent.clear()
        self.epoch = epoch
        self._number = self._offered = 0
        self._session = max(self._session + 1, int(trio.current_time() * 1e6))
        self.word_s = trio.current_time()
        self.filled.unpark_all()

    # ---- out ----

    async def next(self) -> tuple[Completed, list[TaskRange]]:
        """Return the next batch, signed, and its ranges. Only while `ready`; can't be cancelled."""
        with trio.CancelScope(shield=True):
            batch = await (self._repeat() if self._again else self._gather())
        return batch.message, batch.ranges

    async def collect(self) -> list[Completed]:
        """Return everything that no leader has acknowledged, for one that leads on this peer."""
        self.renew(self.epoch)
        collected: list[Completed] = []
        while self._again or self._results or self._failures:
            collected.append((await self.next())[0])
        return collected

    async def _repeat(self) -> _Batch:
        """Join batches of an earlier leader into few: a new leader waits for all of them."""
        ranges: list[TaskRange] = []
        blobs: list[bytes] = []
        results: list[ResultRange] = []
        failures: list[TaskFailure] = []
        size = 0
        while self._again:
            payload = self._again[0].message.signed.payload
            size += len(payload)
            if ranges and size > limits.COMPLETION_BYTES_MAX:
                break
            old = codec.decode(payload, Completion)
            fits = (
                len(results) + len(old.results) <= RESULTS_MAX
                and len(failures) + len(old.failures) <= FAILURES_MAX
            )
            if ranges and not fits:
                break
            earlier = self._again.popleft()
            results += old.results
            failures += old.failures
            ranges += earlier.ranges
            blobs += earlier.blobs
        batch = self._sign(results, failures, ranges, blobs)
        self._offered = self._number
        await trio.lowlevel.checkpoint()
        return batch

    async def _gather(self) -> _Batch:
        """Make a batch of the oldest results and failures."""
        results: list[ResultRange] = []
        failures: list[TaskFailure] = []
        blobs: list[bytes] = []
        ranges: list[TaskRange] = []
        inline_bytes = 0
        while (
            self._results
            and inline_bytes < limits.COMPLETION_BYTES_MAX
            and len(results) < RESULTS_MAX
        ):
            stage, function, segment, lo, hi, body, elapsed_us = result = self._results.popleft()
            receipt = self._receipt(result) if self._receipts else b""
            size = payloads.size_of(body)
            inline, blob = b"", b""
            if size <= limits.RESULT_INLINE_BYTES:
                inline = payloads.read(body)
                inline_bytes += size
                payloads.release(body)
            else:
                blob = await self._store(body)
                blobs.append(blob)
            results.append(
                ResultRange(
                    stage, function, lo, hi, lo, inline, blob, size, elapsed_us, segment, receipt
                )
            )
            ranges.append(TaskRange(stage, lo, hi))
            if receipt and sum(work.size for work in ranges) >= BATCH_TASKS_MAX:
                break  # each task is hashed, here and on the leader, while heartbeats wait
        while (
            self._failures
            and len(failures) < FAILURES_MAX
            and inline_bytes < limits.COMPLETION_BYTES_MAX
        ):
            failures.append(self._failures.popleft())
            inline_bytes += len(codec.encode(failures[-1]))
        ranges += [
            TaskRange(failure.stage, failure.index, failure.index + 1) for failure in failures
        ]
        for work in ranges:
            waiting = self._waiting.get(work.stage)
            if waiting is not None:
                waiting.remove(work.lo, work.hi)
                if not waiting:
                    del self._waiting[work.stage]
        return self._sign(results, failures, ranges, blobs)

    def _receipt(self, result: _Result) -> bytes:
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
        ranges: list[TaskRange],
        blobs: list[bytes],
    ) -> _Batch:
        """Return the next batch, which is kept from now on."""
        if not self._sent:
            self.word_s = trio.current_time()
        self._number += 1
        completion = Completion(
            self.job, self.epoch, self._number, tuple(results), tuple(failures), self._session
        )
        batch = _Batch(
            Completed(sign(completion, COMPLETION_DOMAIN, self._identity)), ranges, blobs
        )
        self._sent[self._number] = batch
        return batch

    async def _store(self, body: Payload) -> bytes:
        if isinstance(body, FileSlice) and body.whole and body.file.owned:
            return await self._data.put(body.file.path, b"")
        return await self._data.put("", payloads.read(body))
