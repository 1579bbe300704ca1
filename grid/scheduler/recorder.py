"""Writes the events of a job to its replicated log, in the order in which they happen.

The recorder runs on the job's leader. If the leader dies, its successor *replays* the log: it runs
the script again, and answers the script's calls with the recorded results. The events are therefore
the script's calls, their results, the script's output, its checkpoints and its end. Calls are
recorded as stages and *segments* (the pickled arguments of consecutive tasks).

- Small results go into the log itself, up to a budget for each job. Other results are stored in
  blobs, often several results in one blob. A *pure* task may safely run twice. Its result is not
  stored if computing it again is cheaper than copying it.
- Some events must wait until their bytes are stored in a blob. Such an event holds back all later
  events. The script's output thus never enters the log before the results from which it was
  computed.
- Recording a result never blocks and never fails. Storing the result can fail, for example because
  the disk is full. The event is then recorded without the bytes, and a replay runs the task again.

The mechanism. An event that must wait enters a queue as a *placeholder* (`_Unstored`, `_Unhashed`
or `_Uncopied`). `EventRecorder.run` does the work for which the head of the queue waits, replaces
the placeholders with real events, and proposes those to the log. For example, two results of 10 KB
arrive, and wait for others to share their blob. The script then prints a line. Output is urgent, so
the wait ends: both results are stored in one blob, and the three events are proposed in order.

The *budgets* below limit what the log and its blobs keep of arguments and results. Beyond a
budget, a later run may have to repeat tasks whose results it can't find or match. That later run
is a replay, or a new job with `--reuse`, which takes over the results of an earlier job.

A job without a log, as with a plain `python job.py` or `grid.connect`, uses the base class
`Recorder`, which records nothing.
"""

from __future__ import annotations

import errno
import logging
import math
import os
from collections import deque
from collections.abc import Awaitable, Callable, Container, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import accumulate
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple, get_args

import trio
from msgspec.structs import replace

from dht.core.identity import PeerId
from dht.core.rates import Buckets
from grid.ipc import wire
from grid.ipc.segment_format import CALL, MAGIC, MANY, ONE
from grid.protocol import codec, limits
from grid.protocol.codec import BlobSizes
from grid.protocol.errors import NotLeadingError
from grid.protocol.grant_chain import LEADERS_MAX, Leadership
from grid.protocol.job import Stored
from grid.replication.state.events import (
    DIGEST_BYTES,
    ActorEvent,
    Checkpointed,
    Ended,
    JobEvent,
    Noted,
    Output,
    RangeCancelled,
    RangeDone,
    Sealed,
    SegmentsCut,
    StageClosed,
    StageOpened,
    TaskBlobs,
    TaskFailed,
    Told,
    Unsealed,
    Where,
)
from grid.replication.state.exposure import Exposure
from grid.storage import payload as payloads
from grid.storage.blobs.blob import BLOB_BYTES_MAX, StoreFull
from grid.storage.copies import owner_of
from grid.storage.disk_health import has_room
from grid.storage.payload import FileSlice, Payload
from grid.storage.stored_blobs import Task

if TYPE_CHECKING:
    from grid.protocol.job import JobId
    from grid.replication.replica import Replica
    from grid.scheduler.ledger import StageState
    from grid.storage.blobs.store import BlobStore
    from grid.worker.segment_store import HeldSegment

INLINE_RANGE_BYTES: Final = 4 << 10
"""The results or arguments of a range of tasks go into the log itself up to this size."""
INLINE_JOB_BYTES: Final = 4 << 20
"""The budget for such inline bytes in a job's state, all of which every snapshot contains. Work
that leaves the state gives its part of the budget back.
"""
SHARED_BLOB_BYTES: Final = 4 << 20
"""Small results that don't go into the log itself are gathered into blobs of this size."""
ALONE_BYTES: Final = 1 << 20
"""A result of at least this size gets its own blob. Copying it into a shared blob would cost as
much as the extra blob does.
"""
GATHER_S: Final = 0.1
"""A result waits this long for others that can share its blob, unless an urgent event follows."""
GATHER_PER_STORE: Final = 25
GATHER_S_MAX: Final = 1.0
"""On a slow machine, a result waits this many times as long as storing a blob takes, up to this
limit. Storing, copying and logging thus take the same small share of every machine's time.
"""
ARGUMENTS_KEPT_BYTES_MAX: Final = 64 << 20
"""This many bytes of arguments are stored in blobs, so that a replay can compare its own
arguments with them. For further segments, only a hash is stored. If the hash of one of those
segments differs in a replay, all tasks of that segment run again.
"""
ARGUMENTS_COPIED_BYTES_MAX: Final = 16 << 20
"""The arguments of *submitted calls* (from `grid.submit`, as opposed to a `map`) are also copied to
another machine, until this many bytes of arguments are in blobs. A replay may group such calls into
different segments, whose hashes then differ, so it can recognize the calls only by their bytes.
"""
GROUPED_BYTES_MAX: Final = 1 << 20
GROUPED_EVENT_BYTES: Final = 128 << 10
"""Segments with several submitted calls go into the log itself, up to `GROUPED_BYTES_MAX` in all
and `GROUPED_EVENT_BYTES` in one event. A blob could be lost with the leader before it is copied.
The log would then have the calls' results, but not the arguments by which to recognize them.
"""
SINGLE_TASK_BYTES_MAX: Final = 128 << 10
"""A job keeps this many bytes of segments with a single task, so that `--reuse` can compare their
values. That is enough for the first task of each `map`, which is sent by itself.
"""
SINGLE_CALL_SIZES: Final = range(129, 64 << 10)
SINGLE_CALLS_BYTES_MAX: Final = 4 << 20
"""A job keeps up to `SINGLE_CALLS_BYTES_MAX` of segments that hold one submitted call and have a
size in `SINGLE_CALL_SIZES`. Equal values can have different pickles, so a replay may need to
compare the values. A smaller call usually holds a few scalars, whose pickle never varies.
"""
_MAP_HEADS: Final = tuple(MAGIC + bytes([kind]) for kind in (ONE, MANY))
_CALLS_HEAD: Final = MAGIC + bytes([CALL])
"""The first bytes of a segment with the items of a `map`, and of one with submitted calls."""
KEY_BYTES_MAX: Final = 4096
"""The size limit of a stage's key, which leaves room for later releases."""
COPY_BYTES_PER_S: Final = 100e6
"""The assumed speed of copying a result, which is that of a gigabit network. A pure task's result
is not stored if the task took less than `COPY_S` plus the time to copy the result.
"""
SAVED_S_MAX: Final = 1.0
"""The limit on the credit that keeps an outlier among quick tasks from being stored.

Each result that is not stored earns the time by which copying it would have been slower than
computing it. A later task that seems slow, because it had to wait for a core, spends that credit
and still counts as cheap. Otherwise storing its result would delay further tasks, which would seem
slow in turn, until all results were stored. A CPU quota stops all workers at once for up to 0.1 s,
so the limit must be a multiple of that.
"""
CHEAP_BYTES_MAX: Final = 2 << 20
"""A job stores this many bytes of such cheap results anyway, so that `--reuse` repeats none of the
tasks of a typical job. That takes a few milliseconds.
"""
COPY_S: Final = 0.002
"""The total processor time that three replicas spend on storing the results of one range of tasks.
It was measured with a range whose results were 5,000 integers.
"""
OUTPUT_BYTES_MAX: Final = 64 << 10
"""One event holds at most this much of the script's output."""
URGENT_OUTPUTS_PER_S: Final = 10
URGENT_OUTPUTS_BURST: Final = 50
"""Output beyond this rate of events is patient (see `PATIENT`). Otherwise a script that prints fast
would keep every replica busy with small entries, each of which costs a message and an fsync.
"""
OUTPUT_CHECK_BYTES: Final = 1 << 20
"""The disk's free space is checked each time that the output has grown by this much. The output
must leave enough room to record how the job ended.
"""
BLOBS_NAMED_MAX: Final = 1 << 16
"""Tasks can store blobs of their own, and the log records which task stored each. At most this many
blobs are recorded in that way.

The count restarts with each leader and each checkpoint. If an unrecorded blob is lost, it can't be
recomputed, because the log doesn't say which task stored it.
"""
FILES_NAMED_MAX: Final = 1 << 17
FILES_PER_EVENT_MAX: Final = 2_000
"""The log names at most `FILES_NAMED_MAX` of the large files that a job's tasks write. One result
names at most `FILES_PER_EVENT_MAX`, because it must fit into a log entry. A result beyond either
limit is not kept, so a replay runs its tasks again.
"""
PATIENT: Final = (
    StageOpened,
    SegmentsCut,
    StageClosed,
    RangeDone,
    TaskFailed,
    RangeCancelled,
    Noted,
    Unsealed,
    *get_args(ActorEvent),
)
"""The types of events that are not urgent. The log may delay a *patient* event to batch it with
later ones. Any other event, such as the script's output, ends that delay for all before it.
"""
Kept = Callable[[bytes, int, float, list[PeerId]], None]
"""A callback for each stored blob. It gets the blob's hash, its size, the seconds that computing it
took, and the other peers that have it.
"""
log = logging.getLogger(__name__)


class Recorder:
    """The interface for recording events. This base class records nothing."""

    keeps = False
    """True if events are really recorded, in which case the caller must hash the segments."""
    lost = False
    """True once this peer has lost the leadership."""

    async def flushed(self, patient: bool = True) -> None:
        """Wait until all events so far are on the disks of a majority of the replicas.

        Unless `patient`, the log shortens its batching delay for them. Raises NotLeadingError if
        this peer has lost the leadership.
        """

    async def try_flush(self, patient: bool = True) -> None:
        """Do what `flushed` does, but just return if this peer has lost the leadership."""
        with suppress(NotLeadingError):
            await self.flushed(patient)

    def stage(self, stage: StageState, submitted: bool, key: bytes = b"") -> None:
        """Record a new stage. `submitted` is True for submitted calls, and False for a `map`.

        `key` has the digests of what the stage depends on, by which `--reuse` recognizes it.
        """

    def exposed(self, peer: PeerId, stage: int, flags: int) -> None:
        """Record what a stage's tasks on `peer` could reach outside the job.

        `--reuse` needs these `flags` to judge the tasks' results, so record them first.
        """

    def segments(
        self, stage: int, first: int, pieces: Sequence[tuple[int, int, bytes]], data: bytes | None
    ) -> None:
        """Record consecutive segments, of which the first starts at task `first`.

        Each item of `pieces` gives a segment's number of tasks, its size and its hash. `data` holds
        the segments' bytes if they are in memory.
        """

    def large_segment(self, stage: int, held: HeldSegment) -> None:
        """Record a segment that is not hashed yet. This sets `held.digest` in the background."""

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
        """Record the results of tasks [lo, hi).

        `body` holds the results of consecutive tasks, beginning with task number `first`. The
        caller still owns `body` afterwards. `stored` names a blob that already holds these bytes,
        if there is one.
        """

    def stored(
        self, peer: PeerId, task: Task, blob: bytes, size: int, is_file: bool = False
    ) -> None:
        """Note a blob that a running task has stored on `peer`, to record it with the result.

        `task` is (stage, task number). `is_file` marks a large file that the task has written.
        """

    def note(self, key: str, data: bytes, is_urgent: bool = False) -> None:
        """Record `data` for later leaders, in place of any earlier data under `key`."""
        self.record(Noted(key, data), is_urgent)

    def failed(self, stage: int, failure: wire.Failed, exception: bytes, peer: PeerId) -> None:
        """Record that a task has failed and will not be retried."""

    def handed_over(self, task: Task, blobs: Container[bytes]) -> None:
        """Note that blobs which a task has stored belong to an actor, and not to its result."""

    def actor(self, event: ActorEvent, blobs: BlobSizes) -> None:
        """Record an event about an actor, once the replicas have `blobs`, which it refers to."""

    def record(self, event: JobEvent, is_urgent: bool = False) -> None:
        """Record an event that the caller has built.

        For example, a replay records an earlier result again if the result's task has a different
        index in the new run.
        """

    def tell(self, key: str, text: str) -> None:
        """Add a notice for the user to the script's stderr."""


class EventRecorder(Recorder):
    """Records events in a job's replicated log. `run` must be running, to store the blobs."""

    keeps = True

    def __init__(
        self,
        job: JobId,
        me: PeerId,
        replica: Replica,
        store: BlobStore,
        spool: payloads.Spool,
        kept: Kept | None = None,
        spread: Callable[[bytes, int, list[PeerId]], None] | None = None,
    ) -> None:
        """`kept` is called for each blob that the log refers to, so that it can be replicated.

        `spread` gets copies made of a task's file (see `CopyManager.spread`).
        """
        self.owner = owner_of(job)
        """The name under which the blob store pins this job's blobs, so that they stay."""
        self.length = dict(replica.job_state.output_length)
        """The number of bytes recorded for stdout (key 1) and stderr (key 2)."""
        self._urgent_outputs = Buckets(URGENT_OUTPUTS_PER_S, URGENT_OUTPUTS_BURST)
        self._is_mid_line = replica.job_state.is_mid_line
        """True if the recorded stderr ends in an unfinished line, such as a progress bar."""
        self.keep: Callable[[BlobSizes], Awaitable[None]] | None = None
        """A function that gets the blobs of actors onto the replicas.

        `ActorKeeping` assigns it, because that extension is built on this recorder.
        """
        self.files = [each for each in replica.job_state.blobs() if each.is_file]
        """The large files of the finished tasks, in the order in which they were recorded."""
        self._me = me
        self._replica = replica
        self._store = store
        self._spool = spool
        self._kept = kept or (lambda blob, size, made_s, holders: None)
        self._spread = spread or (lambda blob, size, holders: None)
        self._queue: deque[JobEvent | _Unstored | _Unhashed | _Uncopied] = deque()
        """The events that wait for their bytes to be stored or hashed, and all behind them."""
        self._task_blobs: dict[int, dict[int, list[Stored]]] = {}
        """The blobs that unfinished tasks have stored, by stage and task."""
        # These count towards `BLOBS_NAMED_MAX`, `FILES_NAMED_MAX` and `INLINE_JOB_BYTES`.
        self._blob_count = 0
        self._file_count = len(self.files)
        self._inline_bytes = replica.job_state.inline_bytes
        self._argument_bytes = 0
        """The bytes of arguments that this leader has put into blobs since the last checkpoint."""
        self._unstored_bytes = 0
        """The total size of the `_Unstored` placeholders in the queue."""
        self._urgent_count = 0
        """The number of urgent events in the queue."""
        self._wake = trio.lowlevel.ParkingLot()
        """`run` waits here for the queue to get an event, or for the gathering to end."""
        self._storing = trio.Lock()
        """Keeps `run` and `drain` from working on the same placeholder."""
        self.exposure = Exposure(self.record)
        # These count towards `SINGLE_TASK_BYTES_MAX`, `SINGLE_CALLS_BYTES_MAX`,
        # `GROUPED_BYTES_MAX` and `CHEAP_BYTES_MAX`.
        self._single_task_bytes = self._single_call_bytes = self._grouped_bytes = (
            self._cheap_bytes
        ) = 0
        self._store_s = 0.0
        """A moving average of the time that it takes to store a blob."""
        self._saved_s = 0.0
        """The credit of time from results that were not stored (see `SAVED_S_MAX`)."""
        self._sequence = 0
        """The number of the latest proposal, with which to wait for its commit."""
        self.appended = 0
        """The number of events that this leader has recorded."""
        self.retirements = 0
        """The number of checkpoints that this leader has recorded. Each makes stages obsolete."""
        self._proposed = 0
        """The number of `appended` events that have been proposed. The others are in `_queue`."""
        self._told: set[str] = set()
        self._flush_waiters = trio.lowlevel.ParkingLot()
        """`flushed` waits here until more events are proposed, or the leadership is lost."""

    # ---- recording ----

    def record(
        self, event: JobEvent | _Unstored | _Unhashed | _Uncopied, is_urgent: bool = False
    ) -> None:
        """Propose the event to the log at once, or queue it if it or an earlier one must wait."""
        self.appended += 1
        if not self._queue and not isinstance(event, _PLACEHOLDERS):
            if type(event) is Output:
                is_patient = not self._urgent_outputs.allows(event.fd, trio.current_time())
            else:
                is_patient = not is_urgent and type(event) in PATIENT
            self._propose([event], is_patient)
            return
        was_empty = not self._queue
        self._queue.append(event)
        if isinstance(event, _Unstored):
            self._unstored_bytes += event.size
        elif not isinstance(event, (*PATIENT, _Unhashed, _Uncopied)):
            self._urgent_count += 1
        if was_empty or not self._gathering:
            self._wake.unpark_all()

    def _propose(self, events: list[JobEvent], patient: bool) -> None:
        if self.lost:
            return
        try:
            self._sequence = self._replica.propose(events, patient=patient)
            self._proposed += len(events)
        except NotLeadingError:
            self.lost = True
        # Check for waiters first, because `unpark_all` takes two microseconds even without any, and
        # this code runs for every event.
        if self._flush_waiters:
            self._flush_waiters.unpark_all()

    async def flushed(self, patient: bool = True) -> None:
        appended = self.appended
        while self._proposed < appended and not self.lost:
            await self._flush_waiters.park()
        if self.lost:
            raise NotLeadingError("another peer leads the job")
        await self._replica.committed(self._sequence, patient=patient)

    def _inline(self, data: bytes, size_max: int = INLINE_RANGE_BYTES) -> Where:
        """Return `data` and charge it to the budget of inline bytes, or None if it doesn't fit."""
        if len(data) > size_max or self._inline_bytes + len(data) > INLINE_JOB_BYTES:
            return None
        self._inline_bytes += len(data)
        return data

    def exposed(self, peer: PeerId, stage: int, flags: int) -> None:
        self.exposure.add(peer, stage, flags)

    def stage(self, stage: StageState, submitted: bool, key: bytes = b"") -> None:
        function = stage.function, stage.function_size
        self.record(
            StageOpened(
                stage.index,
                *function,
                stage.name,
                stage.ordered,
                stage.options,
                stage.parent,
                submitted,
                key[:KEY_BYTES_MAX],
            )
        )

    def segments(
        self, stage: int, first: int, pieces: Sequence[tuple[int, int, bytes]], data: bytes | None
    ) -> None:
        """Record the segments' hashes, and also their bytes if those are useful and fit a budget.

        A hash only tells a later run whether a whole segment is identical. With the bytes, it can
        also find calls that are grouped differently, and equal values whose pickles differ.
        """
        table = tuple([(count, size, digest[:DIGEST_BYTES]) for count, size, digest in pieces])
        # 1. Decide whether the bytes are useful. If each segment holds only one task, its hash
        # identifies that task, which is enough with two exceptions. A piece begins with its number
        # of tasks, so `max(pieces)[0]` is the largest such number.
        hash_suffices = max(pieces)[0] == 1
        # The first exception is small `data`, within its budget, of one of these kinds:
        # - It starts the stage. A replay can then tell the user which argument differs.
        # - It belongs to a map. Under `--reuse`, its task may be part of a larger segment.
        # - It holds the script's code (`__main__`), whose line numbers may change before `--reuse`.
        if (
            hash_suffices
            and data is not None
            and len(data)
            <= min(2 * INLINE_RANGE_BYTES, SINGLE_TASK_BYTES_MAX - self._single_task_bytes)
            and (first == 0 or data.startswith(_MAP_HEADS) or b"__main__" in data)
        ):
            self._single_task_bytes += len(data)
            hash_suffices = False
        elif (
            hash_suffices
            and data
            and data.startswith(_CALLS_HEAD)
            and len(data) in SINGLE_CALL_SIZES
        ):
            # The second is a submitted call that is large enough for its pickle to vary.
            self._single_call_bytes += len(data)
            hash_suffices = self._single_call_bytes > SINGLE_CALLS_BYTES_MAX
        if (
            data is None
            or hash_suffices
            or self._argument_bytes + len(data) > ARGUMENTS_KEPT_BYTES_MAX
        ):
            self.record(SegmentsCut(stage, first, table))
            return
        # 2. Put the bytes into the log itself if they fit, and otherwise into a blob.
        # Submitted calls that share a segment get more room in the log (see `GROUPED_BYTES_MAX`).
        size_max = INLINE_RANGE_BYTES
        if pieces[0][0] > 1 and data.startswith(_CALLS_HEAD):
            self._grouped_bytes += len(data)
            if self._grouped_bytes <= GROUPED_BYTES_MAX:
                size_max = GROUPED_EVENT_BYTES
        inline_data = self._inline(data, size_max)
        if inline_data is not None:
            self.record(SegmentsCut(stage, first, table, inline_data))
        else:
            self._argument_bytes += len(data)
            may_copy = self._argument_bytes <= ARGUMENTS_COPIED_BYTES_MAX
            # An infinite cost of recomputing asks for the blob to be copied to another machine.
            recompute_s = math.inf if may_copy and data.startswith(_CALLS_HEAD) else 0.0
            self.record(
                _Unstored(
                    data,
                    len(data),
                    recompute_s,
                    lambda stored: SegmentsCut(stage, first, table, stored),
                )
            )

    def large_segment(self, stage: int, held: HeldSegment) -> None:
        assert isinstance(held.body, FileSlice)
        # `owners` is the file's reference count. `_hash` releases this reference.
        held.body.file.owners += 1
        self.record(_Unhashed(stage, held, held.body))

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
        """Record the results in the first of these ways that applies:

        1. Without their bytes, if the log can't name all the files that the tasks have written.
        2. In the log itself, if they are small.
        3. Without their bytes, if they are cheap to compute again.
        4. As a reference to the existing blob `stored`.
        5. In a new blob, for which the event waits in the queue.
        """
        index = stage.index
        size = payloads.size_of(body)
        compute_s = elapsed_us / 1e6
        blobs = self._take_blobs(index, lo, hi) if index in self._task_blobs else ()
        if blobs and not self._has_room_for(
            [blob for _, task_blobs in blobs for blob in task_blobs]
        ):
            self.record(RangeDone(index, lo, hi, first, None, peer, elapsed_us))
            return
        if size <= INLINE_RANGE_BYTES and (data := self._inline(payloads.read(body))) is not None:
            # -1 is the default of `turn`: the next free position in the order of delivery.
            self.record(RangeDone(index, lo, hi, first, data, peer, elapsed_us, -1, blobs))
            return

        def event(where: Where) -> RangeDone:
            return RangeDone(index, lo, hi, first, where, peer, elapsed_us, blobs=blobs)

        # A pure task's result is cheap if computing it again is faster than copying it. Beyond the
        # first `CHEAP_BYTES_MAX`, such a result is logged as done, but without its bytes.
        saved_s = self._saved_s + COPY_S + size / COPY_BYTES_PER_S - compute_s
        is_cheap = stage.options.pure and saved_s > 0
        if is_cheap and self._cheap_bytes + size <= CHEAP_BYTES_MAX:
            self._cheap_bytes += size
            is_cheap = False
        if is_cheap:
            self._saved_s = min(saved_s, SAVED_S_MAX)
            self.record(event(None))
        elif stored is not None:
            self._store.pin(self.owner, stored.blob)  # type: ignore[arg-type]
            self._kept(
                stored.blob,
                stored.blob_size,
                compute_s,
                [PeerId(holder) for holder in stored.peers if holder != self._me],
            )
            self.record(event(stored))
        else:
            if isinstance(body, FileSlice):
                body.file.owners += 1
            self.record(_Unstored(body, size, compute_s, event))

    def _take_blobs(self, stage: int, lo: int, hi: int) -> TaskBlobs:
        """Remove and return the blobs that the tasks [lo, hi) have stored, by offset from `lo`."""
        stored_by = self._task_blobs[stage]
        tasks = [task for task in stored_by if lo <= task < hi]
        if len(tasks) == len(stored_by):
            del self._task_blobs[stage]
        return tuple((task - lo, tuple(stored_by.pop(task))) for task in tasks)

    def _has_room_for(self, blobs: list[Stored]) -> bool:
        """Return True if the log can name all files among the blobs of finished tasks.

        `stored` has already counted these files in `_file_count`. Whatever the answer, they are
        added to `self.files`, up to `FILES_NAMED_MAX`.
        """
        files = [each for each in blobs if each.is_file]
        self.files += files[: max(0, FILES_NAMED_MAX - len(self.files))]
        return not files or (
            len(files) <= FILES_PER_EVENT_MAX and self._file_count <= FILES_NAMED_MAX
        )

    def stored(
        self, peer: PeerId, task: Task, blob: bytes, size: int, is_file: bool = False
    ) -> None:
        if not 0 <= size <= BLOB_BYTES_MAX or (
            is_file and self._file_count >= limits.OUTPUT_FILES_MAX
        ):
            return
        # Ask for copies of any file, and of other blobs only if this peer has stored them. The
        # infinite cost of recomputing makes a copy always worthwhile.
        if is_file:
            self._spread(blob, size, [] if peer == self._me else [peer])
        elif peer == self._me:
            self._kept(blob, size, math.inf, [])
        if is_file or self._blob_count < BLOBS_NAMED_MAX:
            self._file_count += is_file
            self._blob_count += not is_file
            self._task_blobs.setdefault(task[0], {}).setdefault(task[1], []).append(
                Stored(blob, size, 0, size, (peer,), is_file)
            )

    def handed_over(self, task: Task, blobs: Container[bytes]) -> None:
        if stored := self._task_blobs.get(task[0], {}).pop(task[1], None):
            if rest := [each for each in stored if each.blob not in blobs]:
                self._task_blobs[task[0]][task[1]] = rest
            self._blob_count -= len(stored) - len(rest)

    def succeed(self, first_leader: PeerId, epoch: int) -> list[Leadership]:
        """Record that this peer leads the job in `epoch` (a numbered term of leadership).

        Return the leaders that the log listed before. `first_leader` led epoch 1.
        """
        leaders = recorded_leaders(self._replica, first_leader)
        if (self._me, epoch) not in leaders:
            self.record(
                Noted("leaders", codec.encode([*leaders, (self._me, epoch)][-LEADERS_MAX:]))
            )
        return leaders

    def failed(self, stage: int, failure: wire.Failed, exception: bytes, peer: PeerId) -> None:
        message = failure.message[: limits.TEXT_MAX]
        traceback = failure.traceback[-limits.TEXT_MAX :]
        index = failure.index
        files = [each for each in self._task_blobs.get(stage, {}).pop(index, ()) if each.is_file]
        failed = TaskFailed(
            stage,
            index,
            failure.kind,
            failure.type_name,
            message,
            traceback,
            exception,
            peer,
            files=tuple(files) if self._has_room_for(files) else (),
        )

        def event(stored: Stored | None) -> JobEvent:
            if stored is None:
                # This is recorded like a result that wasn't kept, so a replay runs the task again.
                return RangeDone(stage, index, index + 1, index, None, peer)
            # The exception's blob is listed after the files. It is the one entry without `is_file`.
            return replace(failed, exception=b"", files=(*failed.files, stored))

        if len(exception) <= limits.EXCEPTION_INLINE_BYTES:
            self.record(failed)
        else:
            self.record(_Unstored(exception, len(exception), math.inf, event))

    def actor(self, event: ActorEvent, blobs: BlobSizes) -> None:
        self.record(_Uncopied(event, blobs) if blobs else event)

    def tell(self, key: str, text: str) -> None:
        """Add a notice for the user to the script's stderr, on a line of its own.

        Each `key` is reported only once per job, even across changes of leader.
        """
        if key not in self._told and key not in self._replica.job_state.told:
            self._told.add(key)
            line = f"grid: {text}\n".encode(errors="backslashreplace") if text else b""
            # The line break is part of the notice, so a replayed script needn't repeat it.
            if line and self._is_mid_line:
                line, self._is_mid_line = b"\n" + line, False
            self.record(Told(key, self.length[2], line))
            self.length[2] += len(line)

    async def output(self, fd: int, data: bytes) -> None:
        """Record output of the script, then wait until the log's uncommitted backlog is small
        enough.

        Raises OSError if the output exceeds its limit or the disk is nearly full.
        """
        start = self.length[fd]
        end = start + len(data)
        if end > limits.LOG_BYTES_MAX:
            # The user reads: "the job's output can't be kept: it is larger than N MiB. ...".
            raise OSError(
                errno.EFBIG,
                f"it is larger than {limits.LOG_BYTES_MAX >> 20} MiB. "
                "Print less, or write to a file",
            )
        is_due = start // OUTPUT_CHECK_BYTES < end // OUTPUT_CHECK_BYTES
        if is_due and not has_room(self._store):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        self.add_output(fd, data)
        if not self.lost:
            await self._replica.room()

    def add_output(self, fd: int, data: bytes) -> None:
        """Record output that has already passed the checks of `output`."""
        for offset in range(0, len(data), OUTPUT_BYTES_MAX):
            part = data[offset : offset + OUTPUT_BYTES_MAX]
            self.record(Output(fd, self.length[fd], part))
            self.length[fd] += len(part)
            if fd == 2:
                self._is_mid_line = not part.endswith(b"\n")

    async def checkpoint(self, event: Checkpointed) -> None:
        """Record a checkpoint, wait until it is committed, and reset the budgets.

        Raises NotLeadingError if this peer has lost the leadership.
        """
        self.retirements += 1
        self._task_blobs = {}
        self._blob_count = 0
        self._argument_bytes = 0
        # Of the tasks' large files, only those that the checkpoint's state needs still count.
        self._file_count = event.files
        await self.shorten(event)

    async def shorten(self, event: Checkpointed | Sealed) -> None:
        """Record an event that removes work from the job's state, and wait until it is committed.

        Raises NotLeadingError if this peer has lost the leadership.
        """
        self.record(event)
        await self.flushed()
        self._inline_bytes = self._replica.job_state.inline_bytes

    def lose(self) -> None:
        """Stop recording, because this peer has lost the leadership."""
        self.lost = True
        self._flush_waiters.unpark_all()

    async def end(self, outcome: bytes, shown: bytes = b"") -> None:
        """Record the job's outcome, and wait until it is committed.

        If the job has lost most of its replicas, the survivors continue it in a provisional branch
        of the log. A rival branch could reach a different outcome, so this method first waits until
        the branch is confirmed. Raises NotLeadingError if the leadership is lost, in which case the
        outcome may or may not have been committed.

        `shown` is the leader's final summary of the job for `grid show`.
        """
        while self._replica.job_state.provisional is not None and not self.lost:
            await self._replica.progress.park()
        self.record(Ended(outcome, shown))
        await self.drain()
        if self.lost:
            raise NotLeadingError("another peer leads the job")
        await self._replica.committed(self._sequence)

    async def drain(self) -> None:
        """Store and log all queued events, even if `run` has already been cancelled."""
        while self._queue and not self.lost:
            await self._resolve_head()
            self._propose_ready()

    # ---- storing ----

    async def run(self) -> None:
        """Store the bytes of queued events and pass the events to the log, until cancelled."""
        while True:
            while not self._queue:
                await self._wake.park()
            await self._gather()
            await self._resolve_head()
            self._propose_ready()

    @property
    def _gathering(self) -> bool:
        """True if small results may keep waiting for others that can share their blob."""
        return not self._urgent_count and self._unstored_bytes < SHARED_BLOB_BYTES

    async def _gather(self) -> None:
        """If the head of the queue needs a blob, wait briefly for more events to share it."""
        head = self._queue[0]
        if isinstance(head, _Unstored):
            wait_s = min(max(GATHER_S, GATHER_PER_STORE * self._store_s), GATHER_S_MAX)
            with trio.move_on_at(head.since_s + wait_s):
                while self._queue and self._gathering:
                    await self._wake.park()

    def _propose_ready(self) -> None:
        """Propose the events at the head of the queue, up to the first that still has to wait."""
        events: list[JobEvent] = []
        while self._queue and not isinstance(self._queue[0], _PLACEHOLDERS):
            events.append(self._queue.popleft())  # type: ignore[arg-type]
        if events:
            urgent_count = sum(not isinstance(event, PATIENT) for event in events)
            self._urgent_count -= urgent_count
            self._propose(events, patient=not urgent_count)

    async def _resolve_head(self) -> None:
        """Do the hashing or storing for which the first event in the queue is waiting."""
        async with self._storing:
            head = self._queue[0] if self._queue else None
            if isinstance(head, _Unhashed):
                self._queue[0] = await self._hash(head)
            elif isinstance(head, _Unstored):
                await self._store_batch()
            elif isinstance(head, _Uncopied):
                await self._copy()

    async def _copy(self) -> None:
        """Have the blobs of all queued events about actors copied, and release those events."""
        count = len(self._queue)
        uncopied = [e for e in self._queue if isinstance(e, _Uncopied)]
        if self.keep is not None:
            await self.keep({blob: size for item in uncopied for blob, size in item.blobs.items()})
        # Release only the first `count` items. Later ones were queued during the copying, so their
        # blobs were not included.
        released_items = [self._queue.popleft() for _ in range(count)]
        self._queue.extendleft(
            item.event if isinstance(item, _Uncopied) else item for item in reversed(released_items)
        )

    async def _store_batch(self) -> None:
        """Store the bytes of as many queued events as fit into one blob, starting at the head."""
        # The keys are positions in the queue. They stay valid while the blob is being stored,
        # because nothing leaves the queue as long as a placeholder is at its head.
        batch: dict[int, _Unstored] = {}
        total = 0
        for position, item in enumerate(self._queue):
            if not isinstance(item, _Unstored):
                continue
            if batch and (item.size >= ALONE_BYTES or total + item.size > SHARED_BLOB_BYTES):
                break
            batch[position] = item
            total += item.size
            if item.size >= ALONE_BYTES:
                break
        began_s = trio.current_time()
        locations = await self._store_items([*batch.values()])
        self._store_s += (trio.current_time() - began_s - self._store_s) / 4
        for position, location in zip(batch, locations, strict=True):
            self._queue[position] = batch[position].event(location)
            self._unstored_bytes -= batch[position].size

    async def _hash(self, unhashed: _Unhashed) -> SegmentsCut:
        """Hash a large segment and return its event. Workers may be reading it meanwhile."""
        try:
            digest = await self._store.disk.run(payloads.hash_of, unhashed.body)
        finally:
            payloads.release(unhashed.body)
        unhashed.held.digest = digest
        segment = unhashed.held.segment
        return SegmentsCut(
            unhashed.stage, segment.first, ((segment.count, segment.size, digest[:DIGEST_BYTES]),)
        )

    async def _store_items(self, items: list[_Unstored]) -> list[Stored | None]:
        """Store the items in one blob. Return their locations, which are None if that fails."""
        total = sum(item.size for item in items)
        try:
            if total > self._store.pins.room_bytes(self.owner, self._store.quota_bytes):
                raise StoreFull(
                    self._store.root, total, "the job has used up its share of the store"
                )
            if len(items) == 1 and isinstance(body := items[0].body, FileSlice) and body.whole:
                # The bytes already are a whole file, so give the store a hard link to it. `shared`
                # promises that the other links are only read, so the store needn't copy the file.
                # It copies it anyway with `guard`, when an untrusted process may have it open.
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
            log.warning(
                "results can't be stored for a later leader: %s. "
                "No action is needed: their tasks run again if the leader changes",
                error,
            )
            return [None] * len(items)
        finally:
            for item in items:
                payloads.release(item.body)
        self._kept(blob, total, sum(item.made_s for item in items), [])
        starts = accumulate((item.size for item in items), initial=0)
        return [
            Stored(blob, total, offset, item.size, (self._me,))
            for item, offset in zip(items, starts, strict=False)
        ]


class _Unhashed(NamedTuple):
    """A large segment whose event waits for its hash."""

    stage: int
    held: HeldSegment
    body: FileSlice


class _Uncopied(NamedTuple):
    """An event that waits until the replicas have the blobs that it refers to."""

    event: ActorEvent
    blobs: BlobSizes


@dataclass(slots=True, eq=False)
class _Unstored:
    """An event that waits for its bytes to be stored. `event` builds it from their location."""

    body: Payload
    size: int
    made_s: float
    """The seconds that it would take to compute the bytes again."""
    event: Callable[[Stored | None], JobEvent]
    since_s: float = field(default_factory=trio.current_time)


_PLACEHOLDERS: Final = (_Unstored, _Unhashed, _Uncopied)


def recorded_leaders(replica: Replica, first_leader: PeerId) -> list[Leadership]:
    """Return the job's leaders according to its log. `first_leader` led epoch 1."""
    noted = replica.job_state.notes.get("leaders")
    try:
        return (
            codec.decode(noted, list[Leadership])[-LEADERS_MAX:] if noted else [(first_leader, 1)]
        )
    # A malformed note from an earlier leader must not keep this peer from announcing the job.
    except codec.CodecError:
        return []
