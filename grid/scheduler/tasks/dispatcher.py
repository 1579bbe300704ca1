"""Tracks the tasks of one job, from their declaration to the delivery of their results.

The dispatcher runs on the job's leader. The script *declares* tasks by opening a stage and sending
*pages* of arguments. A task that makes calls itself does the same. A page consists of *segments*,
each of which holds the pickled arguments of consecutive tasks. The dispatcher queues these tasks
for this machine's workers, and other peers (the *helpers*) take some of them from that queue.

For example, `grid.map(f, range(1000))` leads to these calls:

    open_stage     The function `f` is registered.
    add_page       For each page, its tasks are written to the job's log and queued.
    close_stage    The stage has 1,000 tasks, and gets no more.
    complete       For each batch of results, they are logged and passed to the script.
    fail           A task has failed. It is queued again, or the script gets its error.

Ranges of tasks are written [lo, hi). In a method's arguments, `index` is the number of a stage.

- A task is *settled* when it is done, has failed for good, or is cancelled. The `Ledger` ensures
  that this happens only once, so the stage's *owner* (the process that opened it) gets exactly one
  outcome for each task.
- All methods are synchronous. A result is put on the channel to the script before the method that
  received it returns, unless other results must be delivered first.
- Once the arguments held in memory reach `limits.ARGUMENT_MEMORY_BYTES_MAX`, further pages are kept
  on disk.
- If the leader dies, its successor runs the script again and answers the calls from the *record*,
  which is the job's log as earlier leaders left it. This is called a *replay*.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

import msgspec
import trio

from dht.core.identity import PeerId
from grid.ipc import wire
from grid.ipc.ranges import TaskRange
from grid.ipc.watching import task_notes
from grid.protocol import codec, limits
from grid.protocol.errors import RefusedError
from grid.protocol.job import JobId, Stored
from grid.protocol.resources import GPUS_MAX
from grid.protocol.signed import StageOptions, segment_name
from grid.replication.state.events import RangeCancelled, StageClosed
from grid.scheduler.ledger import Ledger, Pieces, StageState, Table
from grid.scheduler.recorder import Recorder
from grid.scheduler.tasks.claims import ClaimTable
from grid.scheduler.tasks.estimate import RESOLUTION_S, Estimate
from grid.scheduler.tasks.granted import Granted
from grid.scheduler.tasks.reruns import Reruns
from grid.scheduler.tracing import LeaderTracer
from grid.storage import payload as payloads
from grid.storage.payload import FileSlice, Payload
from grid.storage.stored_blobs import Task
from grid.worker.runner import TaskRunner
from grid.worker.segments import Segment
from grid.worker.task_queue import by_stage

if TYPE_CHECKING:
    from grid.scheduler.tasks.speculation import Speculator

COMMANDS_NOTE: Final = "commands"
"""The key under which the log of a batch job has its `CommandCounts`."""
Declare = Callable[[StageState, int, Table, bytes | None], list[TaskRange]]
"""The signature of `Replayer.declare`, which looks a page up in an earlier leader's record."""


@dataclass(slots=True)
class PeerTally:
    """The number of tasks that one peer has contributed to a job."""

    done: int = 0
    """The tasks for which this peer's result was the one that counted."""
    executed: int = 0
    """All runs on this peer, including duplicates and failures."""
    stolen: int = 0
    """The tasks that this peer received by asking other peers for work."""


class Item(msgspec.Struct):
    """The outcome of a range of settled tasks. It holds their results or a failure, or neither if
    the tasks were cancelled.
    """

    body: Payload | None = None
    skip: int = 0
    """The number of values at the start of `body` that belong to earlier tasks."""
    failure: wire.Failed | None = None
    exception: bytes = b""


class Function(NamedTuple):
    """The pickled function that the tasks of a stage call."""

    same: bytes
    """An identifier that is equal in every run of the script. `digest`, the hash of `body`, can't
    be used as that identifier, because the pickle may depend on when the script was started.
    """
    digest: bytes
    body: Payload
    name: str
    key: bytes = b""
    """Hashes that the log keeps with the stage, by which `--reuse` or a replay recognizes it."""
    code: int = 0
    """A hash that is equal for functions which differ only in captured values, or 0 if unknown.
    Their tasks are expected to take about equally long.
    """


class StageOwner:
    """The process that opened a stage and receives its results. It is the script or a task.

    The defaults suit an owner that is no process, and takes each outcome in `settle`.
    """

    def number(self, index: int) -> int:
        """Return the process's own number for the stage that the dispatcher calls `index`."""
        return -1

    def settle(self, stage: StageState, lo: int, hi: int, item: Item) -> None:
        """Take the outcome of tasks [lo, hi). A replay can hold the outcome back, so that outcomes
        are delivered in the order in which they were recorded.
        """

    def deliver(self, index: int, lo: int, hi: int, item: Item) -> None:
        """Take the outcome of tasks [lo, hi) after a replay has stopped holding it back."""

    def compare(
        self, number: int, index: int, first: int, count: int, old: bytes, new: bytes
    ) -> bool:
        """Ask the process which tasks have equal arguments in the segments `old` and `new`.

        A replay asks this about a recorded segment and its new version. The answer arrives later,
        under the question's `number`. Return False if the process can't be asked.
        """
        return False

    def relax(self) -> None:
        """Let a paused process send pages again, if enough of its tasks have been settled."""

    def owes(self, index: int) -> bool:
        """Return True if results of the stage are still waiting for delivery."""
        return False

    def remove(self, index: int) -> None:
        """Forget the stage."""


class Reuser(Protocol):
    """Answers the script's calls from an earlier job. See `grid.scheduler.reuse.reuser`."""

    def expect(self, number: int, body: bytes) -> None: ...

    def declare(self, number: int, replay: Declare | None) -> Declare: ...

    def held(self) -> list[TaskRange]: ...

    def summary(self) -> str: ...


Post = Callable[[wire.ToChild, Payload], None]
"""Sends a frame and its body to the process, without waiting."""
NeedHandler = Callable[[wire.Need, Post], None]
"""Answers a process that is about to use a feature, through the function that it is given."""


def allow_feature(request: wire.Need, post: Post) -> None:
    """Allow a feature at once. This `NeedHandler` suits a job that runs on one peer only."""
    post(wire.Reply(request.id), b"")


def refuse_retry(peer: PeerId, question: wire.MayRetry, post: Post) -> None:
    """Tell a failed command that it won't run again, because the job has no other machine."""
    post(wire.Reply(question.id, "the failure is final"), b"")


class Preferences(Protocol):
    """Follows the tasks that prefer certain machines. See `grid.scheduler.helpers.retries`."""

    def completed(self, peer: PeerId, stage: int, lo: int, hi: int) -> None: ...


@dataclass(frozen=True, slots=True)
class HelperHooks:
    """The dispatcher's only interface to the job's helpers. The defaults suit a job without any."""

    speculator: Speculator | None = None
    """Learns how long tasks take, in order to find the late ones."""
    in_transit: Callable[[], list[TaskRange]] = lambda: []
    """Returns the tasks that were sent to a helper without a confirmation, or wait for one."""
    opened: Callable[[StageState, wire.Options], None] = lambda stage, options: None
    """Called before a stage gets tasks, with the options as its call has given them."""
    will_read: Callable[[int, tuple[wire.Read, ...]], None] = lambda stage, reads: None
    """Called before a stage's next tasks are queued, with the large blobs that they will read."""
    redeclared: Callable[[int], None] = lambda stage: None
    """Called during a replay when more tasks of a stage have been declared."""
    retired: Callable[[], None] = lambda: None
    """Called when a checkpoint (the script's saved state) has made the earlier stages obsolete."""
    discard: Callable[[Mapping[bytes, Sequence[PeerId]]], None] = lambda blobs: None
    """Tells other peers to delete blobs. See `Helpers.discard`."""
    need: NeedHandler = allow_feature
    running: Callable[[], Counter[int]] = Counter
    """Returns the number of tasks that the helpers are running, by stage."""
    is_installing: Callable[[], bool] = lambda: False
    """Returns True while a helper installs the job's packages, and so will add its slots."""
    excuses: Callable[[PeerId, Task, wire.Failed], bool] = lambda peer, task, failure: False
    """Returns True if a failure may be the machine's fault, and so uses up no retry."""
    would_recur: Callable[[PeerId, Task, wire.Failed], bool] = lambda peer, task, failure: False
    """Returns True if a worker's death is the task's own fault, and awaits it everywhere."""
    retried: Callable[[PeerId, Task, wire.Failed], None] = lambda peer, task, failure: None
    """Called before a task that has failed on this peer is queued again."""
    may_retry: Callable[[PeerId, wire.MayRetry, Post], None] = refuse_retry
    lost: Callable[[list[TaskRange]], None] = lambda works: None
    """Called before tasks are queued again because no peer holds them."""
    began: Callable[[], None] = lambda: None
    """Called when a task on this machine has begun, or a command was stopped."""
    wrote_files: Callable[[Task], None] = lambda task: None
    """Called when a command that has run for long turns out to have written files."""
    fell_back: Callable[[Task], None] = lambda task: None
    """Called when a resumable program has failed, and will run again without using a retry."""


_NO_LOG = Recorder()


class Dispatcher:
    """The tasks of one job. The code that opens the job's workspace must set `runner`.

    The dispatcher keeps these parts in step:

        ledger     which tasks exist, and which are settled
        runner     this machine's queue and workers; its `store` has the functions and arguments
        recorder   writes events to the job's log; `recorder.keeps` is False if the job has none
        claims     which tasks each helper holds, according to its heartbeats
        granted    which tasks each helper was given, and so may report on
        reruns     the attempt numbers of tasks that run again because their machine was lost
        tracer     the leader's part of the job's timeline
    """

    runner: TaskRunner

    def __init__(
        self,
        job: JobId,
        me: PeerId,
        defaults: StageOptions,
        spool: payloads.Spool,
        wake_helpers: Callable[[], None],
        next_stage: int,
    ) -> None:
        self.recorder = Recorder()
        self.hooks = HelperHooks()
        self.reuser: Reuser | None = None
        """The object that answers calls from an earlier job, if this job has `--reuse`."""
        self.preferences: Preferences | None = None
        """It is set only while some task prefers certain machines."""
        self.commands: wire.CommandCounts | None = None
        """The latest counts of the script, if this is a batch job."""
        self.gpus_max = GPUS_MAX
        """The number of GPUs that a task gets if it asks for more. See `local_gpus.py`."""
        self.job = job
        self.me = me
        self.defaults = defaults
        self.spool = spool
        """The folder for data that is too large to keep in memory."""
        self.ledger = Ledger(next_stage)
        self.tracer = LeaderTracer()
        self.claims = ClaimTable(me)
        self.reruns = Reruns(self)
        self.granted = Granted(job, me, next_stage)
        self.tallies = defaultdict(PeerTally, {me: PeerTally()})
        self.busy_us = 0
        """The time for which the tasks that the tallies count as `executed` have run."""
        self.argument_bytes = 0
        """The size of the segments with unsettled tasks, whether in memory or on disk."""
        self.progress = trio.lowlevel.ParkingLot()
        """Coroutines wait here for the job's counts to change (see `changed`)."""
        self._estimates: dict[int, Estimate] = {}
        """Estimates the time left for each of the script's unfinished stages, by index."""
        self._report_until_s = 0.0
        """Until this time, each sweep wakes the watchers of `progress`, to update the time left."""
        self._argument_memory = 0
        """The part of `argument_bytes` that is in memory."""
        self._owners: dict[int, StageOwner] = {}
        self._wake_helpers = wake_helpers
        """Called when there are queued tasks that helpers could take."""
        self.throttled: dict[StageOwner, None] = {}
        """The owners that were asked to pause, because too many of their tasks are unsettled."""

    def in_transit(self) -> list[TaskRange]:
        """Return the unsettled tasks that no queue or worker has, but that are not lost."""
        return self.hooks.in_transit()

    def is_dropped(self, stage: int) -> bool:
        """Return True if the stage has been removed, so that its tasks are not needed."""
        return stage < self.ledger.next_stage and stage not in self.ledger

    def is_over(self, stage: int, task: int) -> bool:
        """Return True if a task is settled, or will never be needed again."""
        if stage in self.ledger:
            return task in self.ledger.stage(stage).settled
        return self.is_dropped(stage)

    def _recorder_of(self, stage: StageState) -> Recorder:
        """Return the stage's recorder. The calls from a shell are never replayed, and would only
        make its log grow for days.
        """
        return _NO_LOG if stage.parent is not None and self.runner.is_shell else self.recorder

    def changed(self) -> None:
        """Wake the coroutines that watch the job's progress."""
        # We test for waiters first, because this method runs several times per task and
        # `unpark_all` takes two microseconds even without waiters.
        if self.progress:
            self.progress.unpark_all()

    def count_commands(self, counts: wire.CommandCounts) -> None:
        """Take the counts of a batch job, and note them in the log for the replicas."""
        self.commands = counts
        self.recorder.note(COMMANDS_NOTE, codec.encode(counts))
        self.changed()

    # ---- stages ----

    def open_stage(
        self,
        owner: StageOwner,
        function: Function,
        name: str,
        ordered: bool,
        options: StageOptions,
        parent: Task | None,
        index: int | None = None,
        submitted: bool = False,
    ) -> StageState:
        """Open a stage and return it.

        `parent` is the stage and number of the task that opens it, or None for the script. `index`
        is given if the stage continues one from an earlier leader's record. `submitted` is True if
        the stage holds submitted calls, and False for a `map`. `ordered` is True if the owner reads
        the results in order.
        """
        size = payloads.size_of(function.body)
        stage = self.ledger.open_stage(name, ordered, options, function.same, size, parent, index)
        if index is None:
            self._recorder_of(stage).stage(stage, submitted, function.key)
        self._owners[stage.index] = owner
        self.runner.store.add_stage(
            stage.index,
            options,
            self.runner.store.add_function(function.digest, function.body),
            stage.name,
            function.code,
        )
        self.reruns.opened(stage.index)
        self.changed()
        return stage

    def made_by(self, index: int) -> int:
        """Return the number by which the script knows stage `index`, or -1 if the stage is unknown.

        If a task opened the stage, the script doesn't know that stage. We then follow the stage's
        parents until we reach a stage that the script opened, and return its number.
        """
        while index in self.ledger and (parent := self.ledger.stage(index).parent) is not None:
            index = parent[0]
        return self._owners[index].number(index) if index in self.ledger else -1

    def add_page(
        self,
        stage: StageState,
        first: int,
        pieces: Pieces,
        body: Payload,
        digests: list[bytes],
        declare: Declare | None = None,
    ) -> None:
        """Declare the tasks of a page, starting at task `first`, and queue them.

        `pieces` describes each segment in `body` by its number of tasks, its size, and the blobs
        that it refers to. `digests` has the BLAKE3 hash of each segment, or is empty if they are
        not computed yet. During a replay, `declare` settles the tasks that have recorded results,
        and returns the tasks to queue. Raises RefusedError if the page does not continue the stage.
        """
        lo, hi = self.ledger.add_segments(stage.index, first, pieces)
        if lo == hi or stage.cancelled:
            payloads.release(body)
            return
        page_bytes = payloads.size_of(body)
        # 1. Move the page to disk if memory is short. `data` keeps its bytes at hand for step 3.
        data = body if isinstance(body, bytes) else None
        if (
            isinstance(body, bytes)
            and self._argument_memory + page_bytes > limits.ARGUMENT_MEMORY_BYTES_MAX
        ):
            body = FileSlice(self.spool.write("page", body), 0, page_bytes)
        offset = 0
        if isinstance(body, FileSlice):
            # `owners` is the file's reference count. Each segment holds one reference.
            body.file.owners = len(pieces)
        # 2. Cut the page into segments, and put them where the workers find their arguments.
        next_task = lo
        for number, (count, length, refs) in enumerate(pieces):
            segment_body: Payload
            if isinstance(body, FileSlice):
                segment_body = FileSlice(body.file, body.offset + offset, length)
            else:
                segment_body = body if length == page_bytes else body[offset : offset + length]
                self._argument_memory += length
            self.argument_bytes += length
            digest = digests[number] if digests else b""
            # Only a small segment gets its hash as its blob's name at this point.
            blob = digest if length <= limits.SEGMENT_INLINE_BYTES else b""
            segment = Segment(next_task, count, length, refs)
            self.runner.store.hold(stage.index, segment, segment_body, blob, digest=digest)
            next_task += count
            offset += length
        # 3. Log the segments, or let `declare` do so. A page has no digests if the job has no log,
        # or if it is a single large segment, which the recorder hashes in the background.
        ranges_to_queue = [TaskRange(stage.index, lo, hi)]
        recorder = self._recorder_of(stage)
        if digests and declare is not None:
            ranges_to_run = declare(stage, lo, _table(pieces, digests), data)
            # During a replay, a helper may have sent results before the script declared their tasks
            # again. Those results can be used from here on.
            self.hooks.redeclared(stage.index)
            # `runnable` leaves out the tasks that are settled or still lack their arguments.
            ranges_to_queue = [
                TaskRange(stage.index, *part)
                for work in ranges_to_run
                for part in stage.runnable(work.lo, work.hi)
            ]
        elif digests:
            recorder.segments(stage.index, lo, _table(pieces, digests), data)
        elif recorder.keeps and isinstance(body, FileSlice):
            recorder.large_segment(stage.index, self.runner.store.stages[stage.index].held[lo])
        # 4. Queue the tasks. Those of a nested stage go first, because their parent waits for them.
        if ranges_to_queue:
            self.runner.push(ranges_to_queue, head=stage.parent is not None)
        self.tracer.changed(stage)
        # Helpers can take tasks that are queued, or that wait for a download (`fetches`). If the
        # local workers have taken every task, there is no point in waking the helpers.
        if self.runner.queue.total or self.runner.fetches:
            self._wake_helpers()
        self.changed()

    def close_stage(self, stage: StageState, total: int, recorded: bool = False) -> None:
        """Note that the stage has `total` tasks and gets no more.

        `recorded` is True if the log already records the closing of the stage. Raises RefusedError
        if `total` is wrong.
        """
        previous_total = stage.total
        self.ledger.close_stage(stage.index, total)
        if previous_total is None and not recorded:
            self._recorder_of(stage).record(StageClosed(stage.index, total))
        self.changed()

    def take_back(self, work: TaskRange) -> int:
        """Queue the tasks that a helper has handed back. Return how many of them are unsettled."""
        stage = self.ledger.stage(work.stage)
        if not 0 <= work.lo < work.hi <= stage.declared:
            raise RefusedError(
                f"the task range [{work.lo}, {work.hi}) is out of bounds: "
                f"stage {work.stage} has {stage.declared} tasks"
            )
        parts = [TaskRange(work.stage, *part) for part in stage.runnable(work.lo, work.hi)]
        self.runner.push(parts, head=True)
        return sum(part.size for part in parts)

    # ---- results ----

    def check_segment(self, index: int, task: int, name: bytes) -> None:
        """Raise RefusedError unless the task's arguments are in the segment called `name`.

        The check is needed because a helper may have received the task from an earlier leader,
        whose run of the script passed different arguments.
        """
        held_stage = self.runner.store.stages[self.ledger.stage(index).index]
        # A segment is freed once all its tasks are settled, and there is then nothing to check.
        segment = held_stage.segments.at(task)
        if segment is None:
            return
        held_segment = held_stage.held[segment.first]
        # A job without a log hashes no segments, and has had no earlier leader.
        if not (held_segment.digest or self.recorder.keeps):
            return
        # `self.recorder`, which writes the job's log, hashes large segments in the background. If
        # it has not finished this segment yet, we compute the hash here.
        if not held_segment.digest and held_segment.body is not None:
            held_segment.digest = payloads.hash_of(held_segment.body)
        if segment_name(segment.first, held_segment.digest) != name:
            raise RefusedError(
                f"task {task} of stage {index} was run with other arguments, which are outdated"
            )

    def complete(
        self,
        peer: PeerId,
        index: int,
        function: bytes,
        lo: int,
        hi: int,
        first: int,
        body: Payload,
        elapsed_us: int = 0,
        stored: Stored | None = None,
    ) -> int:
        """Settle tasks [lo, hi) of stage `index` with results from `peer`.

        `function` is the `Function.same` of what the peer ran. `body` holds the results from task
        `first` on, and the dispatcher takes ownership of it. `stored` names a blob that holds the
        same bytes, if there is one. Returns the number of tasks that were not settled before.
        Raises RefusedError if the stage has another function or no such tasks.
        """
        stage = self.ledger.stage(index)
        newly_settled = self.ledger.complete(index, function, lo, hi)
        tally = self.tallies[peer] if stage.name != wire.CHECK_STAGE else PeerTally()
        tally.executed += hi - lo
        self.busy_us += elapsed_us
        if (speculator := self.hooks.speculator) is not None:
            speculator.finished(peer, index, hi - lo, elapsed_us)
        if not newly_settled:
            payloads.release(body)
            return 0
        # Another run may have settled some of the tasks first, so `newly_settled` can have several
        # ranges. Each needs a reference to the results' file, and we hold one already.
        if isinstance(body, FileSlice):
            body.file.owners += len(newly_settled) - 1
        # All results are recorded first, because delivery gives a file away to the owner's process.
        recorder = self._recorder_of(stage)
        for part_lo, part_hi in newly_settled:
            share_us = elapsed_us * (part_hi - part_lo) // (hi - lo)
            recorder.done(stage, part_lo, part_hi, first, body, peer, share_us, stored)
        count = 0
        for part_lo, part_hi in newly_settled:
            self._owners[index].settle(stage, part_lo, part_hi, Item(body, part_lo - first))
            self._settled(stage, part_lo, part_hi, peer)
            count += part_hi - part_lo
        tally.done += count
        if self.preferences is not None:
            self.preferences.completed(peer, index, lo, hi)
        return count

    def recorded(
        self, stage: StageState, lo: int, hi: int, skip: int, body: Payload, peer: bytes
    ) -> None:
        """Settle tasks [lo, hi) with results from an earlier leader's record.

        The first `skip` values in `body` belong to other tasks.
        """
        newly_settled = self.ledger.complete(stage.index, stage.function, lo, hi)
        if not newly_settled:
            payloads.release(body)
            return
        if isinstance(body, FileSlice):
            body.file.owners += len(newly_settled) - 1
        for part_lo, part_hi in newly_settled:
            if stage.name != wire.CHECK_STAGE:
                self.tallies[PeerId(peer)].done += part_hi - part_lo
            stage.recorded += part_hi - part_lo
            self._owners[stage.index].settle(
                stage, part_lo, part_hi, Item(body, skip + part_lo - lo)
            )
            self._settled(stage, part_lo, part_hi)

    def recorded_failure(
        self, stage: StageState, failure: wire.Failed, exception: bytes, peer: bytes
    ) -> None:
        """Settle a task with a final failure on `peer`, from an earlier leader's record."""
        task = failure.index
        if task in stage.settled:
            return
        stage.settled.add(task, task + 1)
        stage.failed += 1
        stage.recorded += 1
        self.tracer.failed(peer, stage, failure, again=False)
        self._owners[stage.index].settle(stage, task, task + 1, Item(None, 0, failure, exception))
        self._settled(stage, task, task + 1)

    def compare(
        self, number: int, stage: StageState, first: int, count: int, old: bytes, new: bytes
    ) -> bool:
        """Pass a replay's question on to the stage's owner. See `StageOwner.compare`."""
        return self._owners[stage.index].compare(number, stage.index, first, count, old, new)

    def deliver(self, index: int, lo: int, hi: int, item: Item) -> None:
        """Give the stage's owner an outcome that a replay has held back until its turn."""
        self._owners[index].deliver(index, lo, hi, item)

    def run_again(self, work: TaskRange, first: bool = True) -> None:
        """Queue the unsettled tasks of `work`, at the head of the queue if `first` is True."""
        parts = self.ledger.stage(work.stage).runnable(work.lo, work.hi)
        self.runner.push([TaskRange(work.stage, *part) for part in parts], head=first)
        self._wake_helpers()

    def fail(
        self, peer: PeerId, index: int, function: bytes, failure: wire.Failed, exception: bytes
    ) -> None:
        """Take a task's failure on `peer`. Retry the task if allowed, and otherwise settle it.

        Raises RefusedError if the stage has another function or no such task.
        """
        stage = self.ledger.stage(index)
        self.tallies[peer].executed += 1
        # `index` is the number of the stage, and `failure.index` is that of the task.
        should_retry = self._count_failure(peer, stage, function, failure)
        if should_retry is None:  # The task was settled already.
            return
        # A worker adds a note to the error that names the task and its arguments. A stored failure
        # may lack it, so the note is added here, though without the arguments.
        failure = task_notes.noted(failure, index, stage.name)
        self.tracer.failed(peer, stage, failure, should_retry)
        if should_retry:
            attempt = self.ledger.attempt(index, failure.index)
            if self.runner.runs_commands:
                # A shell command compares its attempt number with its limit of retries. A worker's
                # death uses up no retry, so count only the command's own failures. After an excused
                # one, it must not look like a first attempt (see `wire.MayRetry`).
                attempt = stage.attempts.get(
                    failure.index, 1 if failure.index in stage.reruns else 0
                )
            # The retry will run under this attempt number.
            self.runner.store.stages[index].attempts[failure.index] = attempt
            self.hooks.retried(peer, (index, failure.index), failure)
            self.runner.push([TaskRange(index, failure.index, failure.index + 1)], head=True)
            return
        # The estimate of the time left ignores failures that come this quickly.
        if failure.elapsed_us < limits.HEARTBEAT_S * 1e6:
            stage.failed_at_once += 1
        self._recorder_of(stage).failed(index, failure, exception, peer)
        self._owners[index].settle(
            stage, failure.index, failure.index + 1, Item(None, 0, failure, exception)
        )
        self._settled(stage, failure.index, failure.index + 1, peer)

    def _count_failure(
        self, peer: PeerId, stage: StageState, function: bytes, failure: wire.Failed
    ) -> bool | None:
        """Do what `Ledger.fail` does, but count an excused failure as a lost run."""
        task = failure.index
        is_open = stage.has(task, task + 1) and task not in stage.settled
        is_valid = is_open and function == stage.function
        if is_valid and self.hooks.excuses(peer, (stage.index, task), failure):
            stage.reruns[task] = stage.reruns.get(task, 0) + 1
            return True
        is_own_fault = is_valid and self.hooks.would_recur(peer, (stage.index, task), failure)
        kind = "raised" if is_own_fault else failure.kind
        return self.ledger.fail(stage.index, function, task, kind)

    def cancel(self, index: int, lo: int, hi: int, record: bool = False) -> None:
        """Cancel tasks [lo, hi), or the whole rest of the stage if `hi` is -1.

        The cancellation is written to the log only if `record` is True.
        """
        stage = self.ledger.stage(index)
        if record:
            self._recorder_of(stage).record(RangeCancelled(index, lo, hi))
        for part_lo, part_hi in self.ledger.cancel(index, lo, hi):
            self._owners[index].settle(stage, part_lo, part_hi, Item())
            self._settled(stage, part_lo, part_hi)
        self.changed()

    def _settled(self, stage: StageState, lo: int, hi: int, by: PeerId | None = None) -> None:
        """Free the arguments of settled tasks, and stop tracking which helpers hold these tasks.

        `by` is the peer that ran the tasks, if any.
        """
        self.tracer.changed(stage)
        # Unless it has run them itself, this machine may still have the tasks queued or running.
        if by != self.me:
            self.runner.drop(stage.index, lo, hi)
        self.claims.settle(stage.index, lo, hi, by)
        held_stage = self.runner.store.stages[stage.index]
        for segment in held_stage.segments.overlapping(lo, hi):
            if stage.settled.covers(segment.first, segment.end):
                self.argument_bytes -= segment.size
                self._argument_memory -= held_stage.release(segment)
        # `queue.limits` has the stages that may run only so many tasks at once, as under an
        # executor's `max_workers`. The end of one such task lets another start.
        if stage.index in self.runner.queue.limits and self.runner.queue:
            self.runner.slots.fill()
            self._wake_helpers()
        for owner in list(self.throttled):
            owner.relax()
        self.changed()

    # ---- housekeeping ----

    def sweep(self, now_s: float) -> list[TaskRange]:
        """Do the periodic housekeeping, and return the lost tasks that were queued again.

        Call this once per heartbeat. In a job whose tasks must never run twice at once
        (`is_exclusive`), nothing is queued here. `fence.py` queues lost tasks once that is safe.
        """
        self.reruns.sweep()
        self._update_estimates(now_s)
        return [] if self.runner.is_exclusive else self.requeue_lost(now_s)

    def _update_estimates(self, now_s: float) -> None:
        """Give the current counts to the estimate of each of the script's unfinished stages."""
        running = self.hooks.running()
        running.update(worker.running.stage for worker in self.runner.workers if worker.running)
        old_estimates = self._estimates
        self._estimates = {}
        for stage in self.ledger.live:
            if stage.parent is None:
                index = stage.index
                # Recorded outcomes and instant failures say nothing about how long a task takes.
                ended = stage.done + stage.failed - stage.recorded - stage.failed_at_once
                estimate = self._estimates[index] = old_estimates.get(index) or Estimate()
                per_task_s = self.runner.store.stages[index].pace.per_task_s or 0.0
                estimate.sample(now_s, ended, running[index], stage.unsettled, per_task_s)
                if self.left_s(index, stage.declared):
                    self._report_until_s = now_s + RESOLUTION_S
        # An estimate also changes between results, and commands must see it disappear.
        if now_s < self._report_until_s:
            self.changed()

    def left_s(self, index: int, total: int) -> float | None:
        """Return the time left for a stage that will have `total` tasks, if that can be told."""
        if index not in self._estimates or self.hooks.is_installing():
            return None
        stage = self.ledger.stage(index)
        cancelled = stage.settled.count - stage.done - stage.failed
        to_run = total - stage.recorded - cancelled
        return self._estimates[index].left_s(trio.current_time(), to_run, stage.failed_at_once)

    def requeue_lost(self, now_s: float) -> list[TaskRange]:
        """Queue and return the unsettled tasks that no peer holds."""
        missing = {stage.index: self.ledger.missing(stage.index) for stage in self.ledger.live}
        # A task without an outcome (`missing`) is lost unless a helper claims it, or the leader has
        # it here or in transit.
        leader_tasks = by_stage(self.in_transit(), self.runner.held())
        requeued = [TaskRange(*lost) for lost in self.claims.sweep(missing, leader_tasks, now_s)]
        if requeued:
            self.reruns.lost(requeued)
            self.hooks.lost(requeued)
            self.runner.push(requeued, head=True)
            self._wake_helpers()
        return requeued

    @property
    def unsettled(self) -> int:
        """The number of tasks that are declared but not settled."""
        return self.ledger.unsettled

    @property
    def is_idle(self) -> bool:
        """True if the job has no unfinished work apart from its script."""
        return not self.unsettled


def _table(pieces: Pieces, digests: list[bytes]) -> Table:
    """Return the number of tasks, the size and the hash of each segment."""
    return [(count, size, digest) for (count, size, _), digest in zip(pieces, digests, strict=True)]
