"""Serves a process that starts tasks. That process is either the job's script, or a task that
itself calls `map`.

We call such a process a *producer*, because it produces tasks. The job's leader keeps one
`Producer` object for each such process. The process sends frames (`grid.ipc.wire`) that define
functions, open stages and send *pages*. A page consists of *segments*, each of which holds the
pickled arguments of consecutive tasks.

The `Producer` passes the pages to the scheduler, and sends the results back. Each process numbers
its own stages from 0. That is a stage's `number`, whereas its `index` is unique in the job. A
task's first `map` may thus have the number 0 and the index 7. One small map goes like this:

    from the process      here                                        to the process
    Define                the function is stored in `_functions`
    Stage                 `_begin` opens the stage in the scheduler
    Page                  `_page` *declares* (adds) its tasks
                          the scheduler calls `settle` as tasks end   Result or Failure
    Consumed              `_flush` may send further results

- Results are sent only as fast as the process consumes them (`delivery.py`). If the waiting results
  take too much memory, some are written to disk. Those that are needed last are written first.
- The process is asked to pause while too many of its tasks are unfinished.
- A frame that breaks the protocol raises RefusedError, and the caller then ends the process.

After a change of leader, the script runs again, which is a *replay*. The `Replayer` matches each
new stage with one in the job's log, and supplies the recorded results. It recognises a stage by its
first segment and by `Function.same`, an id of the function that is equal in every run. With
`--reuse`, the `_reuser` supplies the results of an earlier job.

The same connection carries the process's messages about actors, which are passed on to `Actors`.
"""

from __future__ import annotations

import base64
from collections.abc import Callable, Sequence
from itertools import accumulate
from typing import TYPE_CHECKING, Final
from weakref import WeakValueDictionary

import msgspec
from blake3 import blake3

from grid.ipc import gpu_memory, wire
from grid.protocol import codec, limits
from grid.protocol.errors import RefusedError
from grid.protocol.resources import GPUS_MAX
from grid.protocol.signed import StageOptions
from grid.scheduler.actors.callers import Link
from grid.scheduler.actors.service import Actors
from grid.scheduler.delivery import Delivery
from grid.scheduler.ledger import StageState
from grid.scheduler.tasks.call_limits import CallLimit
from grid.scheduler.tasks.dispatcher import Declare, Dispatcher, Function, Item, Post, StageOwner
from grid.storage import payload as payloads
from grid.storage.payload import FileSlice, Payload, SpoolFile

if TYPE_CHECKING:
    from grid.scheduler.replay.record import First
    from grid.scheduler.replay.replayer import Replayer
    from grid.worker.slots import Slots

PROTOCOL_HINT: Final = (
    "Unless that names a limit or a file, this is a bug in peergrid: please report it"
)
"""Follows the reason for which a process's frame was refused."""
DIGEST_THREADS_BYTES = 1 << 20
"""A segment of at least this size is hashed on all cores."""
PREVIEW_STAGES_MAX = 64
"""The most stages in one answer to `wire.Preview`. Reading them takes a few milliseconds."""


class Producer(StageOwner):
    """The stages of one process. It implements `tasks.dispatcher.StageOwner`."""

    def __init__(
        self,
        scheduler: Dispatcher,
        post: Post,
        nested: bool,
        replayer: Replayer | None = None,
        actors: Actors | None = None,
        end: Callable[[str], None] = lambda why: None,
    ) -> None:
        """`nested` is True if the process is a task, and False if it is the script.

        `replayer` is given during a replay, when the script runs again after a change of leader. It
        supplies the results that the job's log has recorded. `end` kills the process, if it is a
        worker.
        """
        self._scheduler = scheduler
        self._post = post
        self._replayer = replayer
        self._nested = nested
        self._reuser = None if nested else scheduler.reuser
        self._functions: dict[int, Function] = {}
        """The process's functions by number. The process reuses the numbers of old functions."""
        self._removed = -1
        """The highest stage number, in the process's numbering, that has been removed."""
        self._unopened: dict[int, wire.Stage] = {}
        """The stages that wait for their first page in a replay, by the process's own numbers."""
        self._stages: dict[int, StageState] = {}
        """The open stages, keyed by the stage number that the process uses."""
        self._numbers: dict[int, int] = {}
        """Maps a stage's index in the job to the stage number that the process uses."""
        self._deliveries: dict[int, Delivery[Item]] = {}
        """The outcomes that wait to be sent, by stage index. An abandoned stage has no entry."""
        self._limits = WeakValueDictionary[tuple[int, int], CallLimit]()
        """The limit of each executor with `max_workers`, for as long as some stage uses it."""
        self._throttled: set[int] = set()
        """The indices of the stages for which the process was asked to send no more pages."""
        self._result_bytes = 0
        """The memory that the results in `_deliveries` take."""
        self.closed = False
        self._actors = actors or Actors(scheduler)
        self.link = Link(post, scheduler.me, end)
        """The process, as the job's actors know it."""
        if not nested:
            self._actors.script = self.link

    # ---- from the process ----

    def handle(self, message: wire.Message, body: Payload) -> None:
        """Handle a frame from the process. Raises RefusedError if it breaks the protocol.

        In the patterns below, `stage` is the process's number for a stage, and `request_id`
        pairs a request with its answer.
        """
        if self._replayer is not None and self._replayer.stopped:
            self._replayer = None
        if self._replayer is not None and not self._nested:
            # The replayer watches this count to tell whether the script is still making progress.
            self._replayer.frames += 1
        match message:
            # A negative stage stands for the script as a whole (see `Session.cancel_all`).
            case wire.Cancel(stage) if stage < 0:
                self._scheduler.ledger.has_given_up = True
            # Late frames about a stage that has been removed are ignored.
            case wire.Page() | wire.Cancel() | wire.Consumed() if (
                message.stage <= self._removed and self._lacks(message.stage)
            ):
                payloads.release(body)
            case wire.Page():
                self._page(message, body)
            case wire.Define(fn, name, same, code):
                if payloads.size_of(body) > limits.FUNCTION_BYTES_MAX:
                    raise RefusedError(
                        f"the function {name} is over {limits.FUNCTION_BYTES_MAX >> 20} MiB, "
                        "including the values that it captured: "
                        "pass large data through grid.put(...) and give the function the Ref as "
                        "an argument"
                    )
                digest = payloads.hash_of(body)
                # `digest` identifies the pickle, which may differ between runs. It also stands in
                # for `same` if the process has sent none.
                self._functions[fn] = Function(same or digest, digest, body, name, code=code)
            case wire.Stage():
                self._open(message)
            case wire.Cancel(stage, lo, hi):
                index = self._stage(stage).index
                # A negative `hi` cancels the whole rest of the stage.
                if hi < 0:
                    self._abandon(index)
                # `record` writes the cancellation to the job's log.
                self._scheduler.cancel(index, lo, hi, record=True)
                if self._replayer is not None:
                    # Later results must not wait for these tasks' places in the recorded order.
                    self._replayer.strike(index, lo, hi)
            # The process has read `size` bytes of results, so that many more may be sent.
            case wire.Consumed(stage, size):
                index = self._stage(stage).index
                delivery = self._deliveries.get(index)
                if delivery is not None:
                    delivery.consumed(size)
                    self._flush(index)
            case _:
                self._handle_rare(message, body)

    def _handle_rare(self, message: wire.Message, body: Payload) -> None:
        """Do the work of `handle` for the frames that are not a part of each call."""
        match message:
            # A progress bar asks for "DONE FAILED", and for the seconds left if it knows the total.
            case wire.CountEnded(request_id, stage) if self._lacks(stage):
                self._post(wire.Reply(request_id, error=f"stage {stage} is not open"), b"")
            case wire.CountEnded(request_id, stage, total):
                state = self._stage(stage)
                text = f"{state.done} {state.failed}"
                if total and (left_s := self._scheduler.left_s(state.index, total)):
                    text += f" {left_s:.0f}"
                self._post(wire.Reply(request_id, text=text), b"")
            case wire.CountWork(request_id):
                executed = sum(tally.executed for tally in self._scheduler.tallies.values())
                self._post(
                    wire.Reply(request_id, text=f"{executed} {self._scheduler.busy_us}"), b""
                )
            # A job that runs a batch of shell commands reports their total and their failures.
            case wire.CommandCounts() if not self._nested:
                self._scheduler.count_commands(message)
            # A replayed script prefetches the results of its next maps, to save round trips. It
            # sends `Repeated` for a stage that has used them, and that stage is never opened here.
            case wire.Preview(request_id, stage, count):
                self._post(wire.Reply(request_id, text=self._preview(stage, count)), b"")
            case wire.Repeated(stage, fn, index) if fn in self._functions and not self._nested:
                self._unopened.pop(stage, None)
                self._removed = max(self._removed, stage)
                if self._replayer is not None:
                    self._replayer.repeated(self._functions[fn].same, index)
            case wire.ActorCalls():
                self._actors.call(self.link, message)
            case wire.ActorDone() | wire.ActorSnapshot() | wire.ActorFailed():
                self._actors.hosts.report(self.link, message)
            case wire.ActorServe():
                self._actors.hosts.serve(self.link, message)
            case wire.ActorCreate() if message.fn in self._functions:
                # The job's GPUs are for its tasks. An actor would hold them until the job ends.
                scheduler = self._scheduler
                function = self._functions[message.fn]
                options = merged(
                    scheduler.defaults, message.options, nested=True, gpus_max=scheduler.gpus_max
                )
                self._actors.create(self.link, message, function, options)
            # With `--reuse`, this says which calls of the next page equal those of the earlier job.
            case wire.Reusable(stage) if self._reuser is not None:
                self._reuser.expect(stage, payloads.read(body))
            # The process asks to use an optional feature of the protocol. The hook replies once the
            # job is allowed to use it.
            case wire.Need():
                self._scheduler.hooks.need(message, self._post)
            # This is the script's answer to `compare`.
            case wire.Same(request_id, ranges, difference) if not self._nested:
                if self._replayer is not None:
                    self._replayer.same(request_id, ranges, difference)
            case _:
                raise RefusedError(f"a producer must not send a {type(message).__name__} message")

    def number(self, index: int) -> int:
        """Return the process's own number for one of its stages."""
        return self._numbers[index]

    def owes(self, index: int) -> bool:
        """Return True if outcomes of the stage have yet to be sent, even if a replay holds them."""
        delivery = self._deliveries.get(index)
        return delivery is not None and delivery.sent < self._scheduler.ledger.stage(index).declared

    def remove(self, index: int) -> None:
        """Remove a stage that has ended. Later frames about it are ignored."""
        self._abandon(index)
        self._scheduler.runner.queue.limits.pop(index, None)
        number = self._numbers.pop(index)
        del self._stages[number]
        self._removed = max(self._removed, number)

    def _preview(self, number: int, count: int) -> str:
        """Return the recorded results of the next `count` maps with the function of stage `number`.

        The answer is a list in base64, which is empty outside a replay.
        """
        previews: list[wire.Previewed] = []
        if self._replayer is not None and number in self._unopened and not self._nested:
            function = self._functions[self._unopened[number].fn]
            previews = self._replayer.preview(function.same, min(count, PREVIEW_STAGES_MAX))
        return base64.b64encode(codec.encode(previews)).decode()

    def _lacks(self, number: int) -> bool:
        """Return True if the stage `number` is neither open nor waiting for its first page."""
        return number not in self._stages and number not in self._unopened

    def _stage(self, number: int, first_segment: First = None) -> StageState:
        """Return the stage that the process calls `number`. Open it if opening was deferred."""
        if number in self._stages:
            return self._stages[number]
        if number not in self._unopened:
            raise RefusedError(f"stage {number} was never opened")
        return self._begin(self._unopened.pop(number), first_segment)

    def _open(self, message: wire.Stage) -> None:
        """Handle the frame that announces a stage. Raises RefusedError if it is invalid."""
        if (
            message.fn not in self._functions
            or message.stage in self._stages
            or message.stage in self._unopened
        ):
            raise RefusedError(
                f"stage {message.stage} uses the undefined function {message.fn}, "
                "or was opened twice"
            )
        # During a replay, opening is deferred until the first page arrives. The stage must be
        # matched with a stage in the job's log, and the match depends on its first segment.
        if self._replayer is not None:
            self._unopened[message.stage] = message
        else:
            self._begin(message, None)

    def _begin(self, message: wire.Stage, first_segment: First) -> StageState:
        """Open a stage in the scheduler. In a replay, it continues a matching recorded stage.

        `first_segment` is the number of tasks and the hash of its first segment, if it has one.
        """
        # The log keeps `key`, the hashes by which a replay or `--reuse` recognises the stage.
        function = self._functions[message.fn]._replace(key=message.key)
        # `parent` is the task that opens the stage, or None if the script does.
        parent = (message.parent_stage, message.parent_index) if self._nested else None
        # The options of a shell job describe the shell, and not the calls that are made in it.
        is_from_shell = self._nested and self._scheduler.runner.is_shell
        defaults = StageOptions() if is_from_shell else self._scheduler.defaults
        options = merged(defaults, message.options, self._nested, self._scheduler.gpus_max)
        name = message.name or function.name
        # A task that is retried opens its stages again under new indices. Their *place* stays the
        # same: it is (call, n) for the n-th stage of the task. `call` is -1, unless the task is an
        # actor, for which it is the number of the method call that is running.
        place = message.place or (-1, message.stage)
        if parent is not None and self._actors.exist:
            # The new tasks may call actors, and must make the same calls after a retry. Their
            # random seed therefore depends on the place, and not on the index.
            options = msgspec.structs.replace(options, seed=self._actors.seed_of(parent, place))
            # The tasks' calls to actors belong to this place. A replay must not give their results
            # to an equal stage in another place, whose own calls would then never be made.
            function = function._replace(same=blake3(function.same + repr(place).encode()).digest())
        # In a replay, look for the recorded stage that this one continues. None opens a new stage.
        recorded_index = None
        is_submitted = message.kind == wire.CALLS
        if self._replayer is not None:
            script_message = None if self._nested else message
            recorded_index = self._replayer.open(
                function.same, message.ordered, parent, first_segment, script_message
            )
        stage = self._scheduler.open_stage(
            self, function, name, message.ordered, options, parent, recorded_index, is_submitted
        )
        if self._replayer is not None and recorded_index is None:
            self._replayer.opened(stage)
        # `executor` is (its number, its `max_workers`). All stages of an executor share one limit.
        if (executor := message.options.limit) and not self._nested:
            queue = self._scheduler.runner.queue
            limit = CallLimit(self._scheduler.ledger, queue, executor[1])
            queue.limits[stage.index] = self._limits.setdefault(executor, limit)
        stage.place = place
        self._actors.opened(stage)
        self._scheduler.hooks.opened(stage, message.options)
        self._stages[message.stage] = stage
        self._numbers[stage.index] = message.stage
        # The argument says whether results are sent in task order. `commands` is set only in a
        # batch job, whose script takes results as they come and orders them itself.
        self._deliveries[stage.index] = Delivery(message.ordered and not self._scheduler.commands)
        return stage

    def _page(self, message: wire.Page, body: Payload) -> None:
        """Check a page and declare its tasks. A replay or `--reuse` may supply their results."""
        if len(message.counts) != len(message.lengths) or sum(message.lengths) != payloads.size_of(
            body
        ):
            raise RefusedError("the segment counts and lengths in a page don't match its body")
        refs = (
            [tuple(map(bytes.fromhex, names)) for names in message.refs]
            if message.refs
            else [()] * len(message.counts)
        )
        if len(refs) != len(message.counts):
            raise RefusedError(
                f"a page has {len(message.counts)} segments, but lists references for {len(refs)}"
            )
        # Each segment is described by (number of tasks, size, blobs that it refers to).
        segments = list(zip(message.counts, message.lengths, refs, strict=True))
        digests = self._digests(message.lengths, body)
        first_segment = (segments[0][0], digests[0]) if digests else None
        # In a replay, the first page opens the stage, which is matched by its first segment.
        # `message.first` is the page's first task. It is above 0 if task 0 still waits for the
        # futures in its arguments. (0, b"") then stands for an unknown first segment, whereas None
        # means an empty stage.
        stage = self._stage(message.stage, (0, b"") if message.first else first_segment)
        # `declare` lets the replayer or the reuser answer tasks, and returns those that must run.
        declare: Declare | None = self._replayer.declare if self._replayer is not None else None
        if self._replayer is not None:
            # Note which of the script's files the arguments name. A recorded result is invalid if
            # such a file differs in this run (see `replay/changed_files.py`).
            counts_and_lengths = zip(message.counts, message.lengths, strict=True)
            self._replayer.files.search(stage.index, message.first, counts_and_lengths, body)
        if self._reuser is not None:
            declare = self._reuser.declare(message.stage, declare)
        # `reads` names the blobs that tasks will read, so that they can run near their data.
        if message.reads:
            self._scheduler.hooks.will_read(stage.index, message.reads)
        self._scheduler.add_page(stage, message.first, segments, body, digests, declare)
        if message.final:
            is_end_recorded = self._replayer is not None and self._replayer.is_closed(
                stage.index, stage.declared
            )
            self._scheduler.close_stage(stage, stage.declared, is_end_recorded)
        self._throttle(stage)

    def _digests(self, lengths: Sequence[int], body: Payload) -> list[bytes]:
        """Return the BLAKE3 hash of each segment of a page, or an empty list if none is needed yet.

        A job without a log (`recorder.keeps` is false) needs no hashes. A single segment that is in
        a file (a `FileSlice`) is large, so it is hashed later, in the background. A replay and
        `--reuse` can't wait for that, because they match the segment by its hash.
        """
        is_single_segment = len(lengths) == 1
        if not self._scheduler.recorder.keeps or (
            self._replayer is None
            and self._reuser is None
            and is_single_segment
            and isinstance(body, FileSlice)
        ):
            return []
        if is_single_segment:
            return [payloads.hash_of(body)]
        data = memoryview(payloads.read(body))
        return [
            blake3(
                data[end - length : end],
                max_threads=blake3.AUTO if length >= DIGEST_THREADS_BYTES else 1,
            ).digest()
            for length, end in zip(lengths, accumulate(lengths), strict=True)
        ]

    def _throttle(self, stage: StageState) -> None:
        """Ask the process to stop sending pages for the stage if the pending work exceeds a limit.
        Ask it to resume once the work is below half of the limits.
        """
        tasks = stage.unsettled
        size = self._scheduler.argument_bytes
        is_over_limit = tasks > limits.TASKS_AHEAD_MAX or size > limits.ARGUMENT_BYTES_AHEAD_MAX
        if is_over_limit and stage.index not in self._throttled:
            self._throttled.add(stage.index)
            # This dict serves as an ordered set. The scheduler calls `relax` on its members.
            self._scheduler.throttled[self] = None
            self._post(wire.Throttle(self._numbers[stage.index], hold=True), b"")
        elif (
            stage.index in self._throttled
            and tasks < limits.TASKS_AHEAD_MAX // 2
            and size < limits.ARGUMENT_BYTES_AHEAD_MAX // 2
        ):
            self._throttled.discard(stage.index)
            self._post(wire.Throttle(self._numbers[stage.index], hold=False), b"")

    def relax(self) -> None:
        """Resume the paused stages if enough of the job's tasks have finished."""
        for index in list(self._throttled):
            self._throttle(self._scheduler.ledger.stage(index))
        if not self._throttled:
            self._scheduler.throttled.pop(self, None)

    # ---- to the process ----

    def settle(self, stage: StageState, lo: int, hi: int, item: Item) -> None:
        """Take the outcome of tasks [lo, hi), and send it when order and flow control allow.

        `item` holds their results or a failure, or neither if they were cancelled.
        """
        replayer = self._replayer
        # A replayed script must get unordered results in their recorded order. `in_order` may hold
        # this one back, or release others that have waited for it, even those of other stages.
        if replayer is not None and not self._nested and not stage.ordered:
            for index, ready_lo, ready_hi, ready_item in replayer.in_order(
                stage.index, lo, hi, item
            ):
                self._scheduler.deliver(index, ready_lo, ready_hi, ready_item)
        else:
            self.deliver(stage.index, lo, hi, item)

    def compare(
        self, number: int, index: int, first: int, count: int, old: bytes, new: bytes
    ) -> bool:
        """Ask the script to compare the segments `old` and `new`.

        In a replay, equal arguments may be pickled to different bytes, and only the script can
        unpickle them. Both segments hold `count` tasks of the stage `index`, from task `first` on.
        The script answers with a `wire.Same` that has the id `number`. Return False if it can't be
        asked.
        """
        if self.closed or self._nested:
            return False
        self._post(wire.Compare(number, self._numbers[index], first, count, len(old)), old + new)
        return True

    def deliver(self, index: int, lo: int, hi: int, item: Item) -> None:
        """Queue the outcome of tasks [lo, hi) for the process, and send whatever is ready."""
        delivery = self._deliveries.get(index)
        if self.closed or delivery is None:
            if item.body is not None:
                payloads.release(item.body)
            return
        delivery.add(lo, hi, payloads.size_of(item.body or b""), item)
        self._result_bytes += payloads.memory_of(item.body or b"")
        self._flush(index)
        if self._result_bytes > limits.RESULT_MEMORY_BYTES_MAX:
            self._spill()

    def _flush(self, index: int) -> None:
        """Send those of a stage's waiting outcomes that order and flow control allow."""
        number = self._numbers[index]
        delivery = self._deliveries[index]
        for lo, hi, item in delivery.ready():
            if item.body is not None:
                self._result_bytes -= payloads.memory_of(item.body)
                # "" means that no file path is passed. The body's first `skip` values belong to
                # earlier tasks.
                self._post(wire.Result(number, lo, hi, "", item.skip), item.body)
            elif item.failure is not None:
                failure = item.failure
                self._post(
                    wire.Failure(
                        number,
                        lo,
                        failure.kind,
                        failure.type_name,
                        failure.message,
                        failure.traceback,
                        failure.cause,
                    ),
                    item.exception,
                )
            else:
                self._post(wire.Cancelled(number, lo, hi), b"")
            # `_post` closes this producer if the process runs on a peer that has become
            # unreachable.
            if self.closed:
                return

    def _spill(self) -> None:
        """Move waiting results into one file, until the results that remain in memory take less
        than half of the limit.
        """
        bodies: list[bytes] = []
        items: list[Item] = []
        spilled_bytes = 0
        for item in (
            item for delivery in reversed(self._deliveries.values()) for item in delivery.waiting()
        ):
            if isinstance(item.body, bytes) and item.body:
                items.append(item)
                bodies.append(item.body)
                spilled_bytes += len(item.body)
                if self._result_bytes - spilled_bytes < limits.RESULT_MEMORY_BYTES_MAX // 2:
                    break
        if not items:
            return
        file: SpoolFile = self._scheduler.spool.write("results", b"".join(bodies))
        # `owners` is the file's reference count, and each slice holds one reference.
        file.owners = len(items)
        offset = 0
        for item, body in zip(items, bodies, strict=True):
            item.body = FileSlice(file, offset, len(body))
            offset += len(body)
        self._result_bytes -= spilled_bytes

    def close(self) -> None:
        """Cancel the unfinished tasks of the process, which is gone."""
        self.closed = True
        self._functions = {}
        self._actors.close(self.link)
        for stage in self._stages.values():
            self._abandon(stage.index)
            if not stage.complete:
                self._scheduler.ledger.has_given_up |= not self._nested
                self._scheduler.cancel(stage.index, 0, -1)
        self._scheduler.throttled.pop(self, None)

    def _abandon(self, index: int) -> None:
        """Free the stage's waiting results, and deliver no further ones."""
        delivery = self._deliveries.pop(index, None)
        for item in delivery.waiting() if delivery is not None else ():
            if item.body is not None:
                self._result_bytes -= payloads.memory_of(item.body)
                payloads.release(item.body)
        self._throttled.discard(index)


def merged(
    defaults: StageOptions, options: wire.Options, nested: bool = False, gpus_max: int = GPUS_MAX
) -> StageOptions:
    """Return a stage's options. The job's defaults fill in any option that the stage omits.

    The calls that a task makes (`nested`) don't get the job's GPUs by default. The task keeps its
    own GPUs while it waits for them, so they might never find one free.
    """
    gpus = options.gpus
    if gpus is None:
        gpus = 0.0 if nested else defaults.gpus
        # A call that asks only for GPU memory needs a GPU.
        if not gpus and options.tags and gpu_memory.need_in(options.tags):
            gpus = 1.0
    retries = defaults.retries if options.retries is None else max(0, options.retries)
    timeout_s = defaults.task_timeout_s
    if options.task_timeout_s is not None:
        timeout_s = max(0.0, options.task_timeout_s)
    cpus = defaults.cpus if options.cpus is None else max(1, options.cpus)
    memory_bytes = defaults.memory_bytes
    if options.memory_bytes is not None:
        memory_bytes = max(0, options.memory_bytes)
    tags = tuple(sorted({*defaults.tags, *options.tags}))
    if tags:
        # On a local grid, which has a lower `gpus_max`, a task takes whatever GPUs there are.
        gpu_bytes = gpu_memory.need_in(options.tags) or gpu_memory.need_in(defaults.tags)
        gpu_tags = gpu_memory.needed(gpu_bytes) if gpus > 0 and gpus_max == GPUS_MAX else ()
        tags = tuple(sorted([*gpu_memory.other_tags(tags), *gpu_tags]))
    return StageOptions(
        retries=retries,
        task_timeout_s=timeout_s,
        cpus=cpus,
        memory_bytes=memory_bytes,
        tags=tags,
        pure=options.pure,
        per_machine=options.per_machine,
        gpus=min(gpus, float(gpus_max)) if gpus > 0 else 0.0,
    )


def exceeds_shell(options: wire.Options, setup: wire.Setup, slots: Slots) -> bool:
    """Return True if a call asks for GPUs or tags that its shell lacks."""
    has_tags = {*gpu_memory.other_tags(options.tags)} <= {*setup.tags}
    return merged(StageOptions(), options).gpus > len(slots.gpus.devices) or not has_tags


def may_use_card_unasked(options: wire.Options, setup: wire.Setup) -> bool:
    """Return True if a shell has a GPU, and its call doesn't say whether it needs one."""
    return setup.has_gpus and options.gpus is None and not merged(StageOptions(), options).gpus


def post_body(
    spool: payloads.Spool,
    post: Callable[[wire.ToChild, bytes], None],
    message: wire.ToChild,
    body: Payload,
) -> None:
    """Send a frame to a process on this machine, and release `body`.

    A large result is passed as a file, which then belongs to the process.
    """
    # Send the bytes in the frame, unless they are a result that is large or already a whole file.
    if not isinstance(message, wire.Result) or (
        payloads.size_of(body) <= wire.INLINE_BYTES_MAX
        and not (isinstance(body, FileSlice) and body.whole)
    ):
        post(message, payloads.read(body))
        payloads.release(body)
        return
    if isinstance(body, FileSlice) and body.whole:
        # The file can be handed over only if it isn't borrowed (`owned`), and this slice holds the
        # only reference to it (`owners`). Otherwise the process gets a link to the file.
        if body.file.owned and body.file.owners <= 1:
            path = body.file.path
        else:
            path = spool.link(body.file.path)
            payloads.release(body)
    else:
        path = spool.as_file(body)
        payloads.release(body)
    post(wire.Result(message.stage, message.lo, message.hi, path, message.skip), b"")
