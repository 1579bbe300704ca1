"""Sends copies of a shell's queued tasks to other machines, and takes their results.

Tasks travel in bundles, each of which is one nested call of the shell job. The shell's own workers
go through the queue in order, and don't know of the copies. A bundle is therefore cut a little
ahead of them, so that its results are back before they get there.

A task that fails elsewhere is left to the shell, because the other machine may be the cause. Only
the calls that ask for GPUs or tags that the shell lacks are kept from its own workers.
"""

from __future__ import annotations

import contextlib
import math
import sys
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

import trio
from msgspec.structs import replace

from dht.core.identity import PeerId
from grid.api.calls import Options
from grid.api.errors import GridError
from grid.api.pickling.functions import unwrap
from grid.api.session.function_table import STORED
from grid.ipc import wire
from grid.ipc.phrases import plural
from grid.ipc.ranges import RangeSet, TaskRange
from grid.peer.shell_calls.export import Export
from grid.peer.shell_calls.link import Link
from grid.scheduler.ledger import StageState
from grid.scheduler.producer import exceeds_shell, may_use_card_unasked
from grid.scheduler.scheduler import Scheduler
from grid.storage import payload as payloads
from grid.storage.blobs.blob import BlobId
from grid.storage.blobs.store import BlobStore
from grid.worker.child.shell.calls.orders import Bundle, Outcome, Scan, StaysError
from grid.worker.child.shell.calls.runner import BundleRunner
from grid.worker.pace import Pace
from grid.worker.segment_store import HeldSegment

TICK_S: Final = 0.02
WORTH_S: Final = 0.1
"""Nothing is sent while the shell could finish its queue in this time."""
BUNDLE_S: Final = 0.2
"""The intended duration of a bundle, which dwarfs the few milliseconds of its round trip."""
BUNDLES_PER_SLOT: Final = 2
"""Each slot elsewhere has one bundle to run and one in waiting."""
LEAD_BUNDLES: Final = BUNDLES_PER_SLOT + 1
"""Each of the shell's slots keeps this many bundles, which last until a sent one is back."""
LONG_S: Final = 5.0
LINGER_S: Final = 60.0
"""Cancelling a bundle kills its worker, which on a slow machine might then never finish its start.
A needless bundle therefore gets `LINGER_S`, unless a task of its stage takes over `LONG_S`.
"""
RECOUNT_S: Final = 2.0
"""The interval at which the grid's slots are counted. That also tells the host of activity."""
EXTRA_FAILURES_MAX: Final = 8
"""A stage is not sent while this many more of its tasks have failed elsewhere than in the shell."""
BLOBS_ASKED_MAX: Final = 64
"""A task that fetches a blob which was not sent runs again. A stage may do that this often."""
ELSEWHERE: Final = PeerId(b"\x01" * 20)
"""Stands for all other machines in the embedded grid's counts."""


@dataclass
class _Stage:
    """A stage whose tasks may run elsewhere."""

    state: StageState
    pace: Pace
    options: wire.Options
    is_foreign: bool
    """True if the tasks need what the shell lacks."""
    sent: RangeSet = field(default_factory=RangeSet)
    """The tasks that have been sent, which includes those that have failed elsewhere."""
    failures: int = 0
    blobs: set[str] = field(default_factory=set)
    """The names of the blobs that its tasks have asked for, beside those in their arguments."""
    limit: Callable[[int], float] | None = None
    """The queue's own limit for a foreign stage, which is replaced while that must go elsewhere."""
    runner: BundleRunner | None = None
    """The function of the nested calls, which has a listing of the shell's files."""


@dataclass(eq=False)
class _Sent:
    stage: _Stage
    work: TaskRange
    at_s: float = field(default_factory=time.monotonic)
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)


@dataclass(eq=False)
class Overflow:
    """The bundles that one embedded grid has sent. `_setup` is the first message from the host."""

    _scheduler: Scheduler
    _store: BlobStore
    _link: Link
    _export: Export
    _setup: wire.Setup

    def __post_init__(self) -> None:
        self._stages: dict[int, _Stage] = {}
        self._sent: list[_Sent] = []
        self._shared_blobs: set[str] = set()
        """The names of the embedded grid's blobs that are stored in the job too."""
        self._sending = trio.Lock()
        self._scan: Scan | None = None
        self._scanned_s = -math.inf
        self._other_slots = 0
        self._told: set[str] = set()
        self._woken = trio.Event()

    def opened(self, stage: StageState, options: wire.Options) -> None:
        """Decide where the tasks of a new stage may run. `options` are as the call gave them."""
        runner = self._scheduler.runner
        is_foreign = exceeds_shell(options, self._setup, runner.slots)
        self._woken.set()
        if not stage.options.pure:
            return
        if may_use_card_unasked(options, self._setup) and not is_foreign:
            advice = "to use other machines too, say grid.options(gpus=0) or grid.options(gpus=1)"
            self._tell_staying(stage, f"may use the shell's GPU ({advice})")
            return
        pace = runner.store.stages[stage.index].pace
        limit = runner.queue.limits.get(stage.index)
        self._stages[stage.index] = _Stage(stage, pace, options, is_foreign, limit=limit)
        if is_foreign:
            runner.queue.limits[stage.index] = lambda _: 0
            self._tell(
                f"the calls of {stage.name} ask for GPUs or tags that this shell lacks, and wait "
                "for a machine that has them. To run them here instead, set GRID_IN_PROCESS=1"
            )

    async def run(self) -> None:
        """Send bundles until cancelled."""
        scheduler = self._scheduler
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._count_slots)
            while True:
                if not (self._stages or self._sent):
                    self._woken = trio.Event()
                    await self._woken.wait()
                await trio.sleep(TICK_S)
                self._cancel_needless()
                for index in list(scheduler.runner.queue.stages()):
                    while (stage := self._stages.get(index)) and (work := self._next(stage)):
                        stage.sent.add(work.lo, work.hi)
                        self._sent.append(sent := _Sent(stage, work))
                        nursery.start_soon(self._run_bundle, sent)

    async def _count_slots(self) -> None:
        while True:
            if not self._scheduler.is_idle:
                with contextlib.suppress(GridError):
                    reply = await self._link.ask(wire.CountSlots(0))
                    self._other_slots = int(reply.text) - self._setup.slots
                    await trio.sleep(RECOUNT_S)
            await trio.sleep(WORTH_S / 2)

    def _cancel_needless(self) -> None:
        for sent in self._sent:
            is_settled = sent.stage.state.settled.covers(sent.work.lo, sent.work.hi)
            is_long = (sent.stage.pace.per_task_s or math.inf) > LONG_S
            if is_settled and (is_long or time.monotonic() > sent.at_s + LINGER_S):
                sent.scope.cancel()
        self._stages = {
            index: stage for index, stage in self._stages.items() if not stage.state.complete
        }

    # ---- choosing ----

    def _next(self, stage: _Stage) -> TaskRange | None:
        """Return the next tasks of a stage to send, or None if none should be sent now."""
        runner = self._scheduler.runner
        index = stage.state.index
        if not self._has_room_for(stage) or not (stage.is_foreign or self._is_worth_it(stage)):
            return None
        unsent = [gap for queued in runner.queue.of(index) for gap in stage.sent.gaps(*queued)]
        if not (count := sum(hi - lo for lo, hi in unsent)):
            return None
        size = 1
        if stage.pace.per_task_s and not stage.state.options.task_timeout_s:
            slots = self._setup.slots + max(1, self._other_slots)
            share = count / (BUNDLES_PER_SLOT * slots)
            size = math.ceil(min(BUNDLE_S / stage.pace.per_task_s, share))
        lead = 0 if stage.is_foreign else LEAD_BUNDLES * self._setup.slots * size
        skipped = min(lead, count - size)
        for lo, hi in unsent:
            if skipped < hi - lo:
                first = lo + skipped
                # A bundle has the arguments of one segment.
                return runner.pieces(TaskRange(index, first, min(hi, first + size)))[0][1]
            skipped -= hi - lo
        return None

    def _has_room_for(self, stage: _Stage) -> bool:
        """Return True if the other slots, and the limit of the stage's executor, allow a bundle."""
        if (limit := stage.options.limit) is not None:
            own_slots = 0 if stage.is_foreign else self._setup.slots
            if (
                sum(sent.stage.options.limit == limit for sent in self._sent)
                >= limit[1] - own_slots
            ):
                return False
        counts = Counter(sent.stage.is_foreign for sent in self._sent)
        slots = max(self._other_slots, int(stage.is_foreign))
        return counts[stage.is_foreign] < BUNDLES_PER_SLOT * slots

    def _is_worth_it(self, stage: _Stage) -> bool:
        if stage.failures > stage.state.failed + EXTRA_FAILURES_MAX:
            return False
        runner = self._scheduler.runner
        if WORTH_S < runner.remaining_s() / self._setup.slots < math.inf:
            return True
        # The tasks' duration may be unknown, or they may wait behind a slow one.
        first, _ = next(iter(runner.queue.of(stage.state.index)))
        segment = self._segment_of(TaskRange(stage.state.index, first, first + 1))
        return time.monotonic() > segment.arrived_s + WORTH_S

    def _segment_of(self, work: TaskRange) -> HeldSegment:
        runner = self._scheduler.runner
        segment, _ = runner.pieces(work)[0]
        return runner.store.stages[work.stage].held[segment.first]

    # ---- running ----

    async def _run_bundle(self, sent: _Sent) -> None:
        stage, work = sent.stage, sent.work
        try:
            with sent.scope:
                if (outcome := await self._outcome(stage, work)) is not None:
                    await self._take(stage, work, outcome)
                else:
                    await trio.sleep(WORTH_S)
                    stage.sent.remove(work.lo, work.hi)
        except StaysError as error:
            self._keep(stage, str(error))
        # A nested call raises whatever has gone wrong on the other machine.
        except Exception as error:
            stage.failures += 1
            if stage.is_foreign:
                self._keep(stage, f"can't run elsewhere ({error})")
        finally:
            self._sent.remove(sent)

    async def _outcome(self, stage: _Stage, work: TaskRange) -> Outcome | None:
        """Run a bundle elsewhere. Return None if a change of leader has cut it off."""
        session = await trio.to_thread.run_sync(self._link.session)
        try:
            while len(stage.blobs) < BLOBS_ASKED_MAX:
                # One bundle is prepared at a time, so that all can share one scan of the folder.
                async with self._sending:
                    if (call := await self._prepare(stage, work)) is None:
                        return Outcome()
                    future = await trio.to_thread.run_sync(call)
                outcome: Outcome = await _result_of(future)
                if not outcome.missing_blob:
                    return outcome
                stage.blobs.add(outcome.missing_blob)
        except GridError:
            if session.error is None:
                raise
            return None
        raise StaysError(f"use over {BLOBS_ASKED_MAX} stored objects that are no arguments")

    async def _prepare(self, stage: _Stage, work: TaskRange) -> Callable[[], Future[Any]] | None:
        """Return a function that submits the bundle, or None if its tasks are not needed."""
        state = stage.state
        if state.index not in self._stages or state.settled.covers(work.lo, work.hi):
            return None
        runner = self._scheduler.runner
        held = runner.store.stages[state.index]
        segment = self._segment_of(work)
        assert segment.body is not None and held.function.body is not None  # noqa: PT018
        # The shell's own workers may finish the tasks, and so free these, at any `await`.
        function, arguments = payloads.read(held.function.body), payloads.read(segment.body)
        attempt = held.attempts.get(work.lo, 0)
        # A task must see the folder no older than its call.
        if segment.arrived_s > self._scanned_s:
            began_s = time.monotonic()
            self._scan = await trio.to_thread.run_sync(
                lambda: self._export.scan(self._link.session().requests)
            )
            self._scanned_s = began_s
        assert self._scan is not None
        if stage.runner is None or stage.runner.scan != self._scan:
            function = await self._checked_function(function)
            stage.runner = BundleRunner(state.name, self._export.process, self._scan, function)
        blobs = frozenset(stage.blobs).union(blob.hex() for blob in segment.segment.refs)
        for name in sorted(blobs - self._shared_blobs):
            await self._share_blob(name)
        self._export.check_secrets(arguments)
        self._export.check_paths(arguments)
        first, threads = segment.segment.first, state.options.cpus
        run = wire.Run(0, state.index, 0, first, work.lo, work.hi, attempt, threads=threads)
        # The shell itself retries its calls, and keeps the limits of its executors.
        options = replace(
            stage.options,
            retries=0,
            limit=None,
            pool=(),
            per_machine=None,
            task_timeout_s=state.options.task_timeout_s,
            cpus=state.options.cpus,
            memory_bytes=state.options.memory_bytes,
        )
        bundle = Bundle(range(work.lo, work.hi), run, arguments, blobs)
        return partial(Options(options).submit, stage.runner, bundle)

    async def _checked_function(self, function: bytes) -> bytes:
        """Return a function's pickle, which a large one has in a blob. Raises StaysError."""
        if function.startswith(STORED):
            name, _ = function.removeprefix(STORED).decode().split()
            function = await self._read_blob(name) or b""
        self._export.check_secrets(function)
        # The first part has all of the script's globals, and the second those that tasks use.
        self._export.check_paths(bytes(unwrap(function)[1]))
        return function

    async def _read_blob(self, name: str) -> bytes | None:
        path = await self._store.path(BlobId(bytes.fromhex(name)))
        return None if path is None else await trio.Path(path).read_bytes()

    async def _share_blob(self, name: str) -> None:
        """Store one of the embedded grid's blobs in the job, where other machines can fetch it."""
        if (data := await self._read_blob(name)) is not None:
            self._export.check_secrets(data)
            await trio.to_thread.run_sync(
                lambda: self._link.session().requests.put([data], len(data))
            )
        self._shared_blobs.add(name)

    async def _take(self, stage: _Stage, work: TaskRange, outcome: Outcome) -> None:
        """Settle the tasks that have results, unless they have missed something of the shell's."""
        if outcome.stays_because:
            raise StaysError(outcome.stays_because)
        self._export.check_lookups(outcome.lookups)
        # The shell keeps all that its calls have stored, so that no lost machine can take it.
        for name, request in outcome.blobs.items():
            reply = await self._link.ask(request)
            data = await trio.Path(reply.path).read_bytes()
            await self._store.put(data, durable=False, owner=self._scheduler.job.hex())
            self._shared_blobs.add(name)
        scheduler, state = self._scheduler, stage.state
        if state.settled.covers(work.lo, work.hi):
            return
        has_failed = any(isinstance(message, wire.Failed) for message, _ in outcome.reports)
        for message, body in outcome.reports:
            if isinstance(message, wire.Done):
                lo, hi, elapsed_us = message.lo, message.hi, message.elapsed_us
                stage.pace.record(hi - lo, elapsed_us / 1e6)
                scheduler.complete(ELSEWHERE, state.index, state.function, lo, hi, lo, body)
            elif isinstance(message, wire.Print):
                # A task that runs again in the shell prints its text again.
                if stage.is_foreign or not has_failed:
                    scheduler.printed(message, body)
            elif stage.is_foreign:
                stage.sent.remove(message.index, message.index + 1)
                scheduler.fail(ELSEWHERE, state.index, state.function, message, body)
            else:
                stage.failures += 1

    def _keep(self, stage: _Stage, why: str) -> None:
        """Leave all further tasks of a stage to the shell's own workers."""
        if self._stages.pop(stage.state.index, None) is not None:
            self._tell_staying(stage.state, why)
            runner = self._scheduler.runner
            if stage.is_foreign:
                runner.queue.limits[stage.state.index] = stage.limit or (lambda _: math.inf)
            runner.slots.fill()

    def _tell_staying(self, stage: StageState, why: str) -> None:
        cores = plural(self._setup.slots, "core")
        self._tell(f"the calls of {stage.name} stay on this shell's {cores}, because they {why}")

    def _tell(self, text: str) -> None:
        """Print a notice, unless one that differs only in its reason has been printed."""
        subject = text.partition(", because")[0]
        if subject not in self._told:
            self._told.add(subject)
            print(f"grid: {text}", file=sys.stderr, flush=True)


async def _result_of(future: Future[Any]) -> Any:
    """Return the result of a nested call, which is cancelled together with this call."""
    done = trio.Event()
    token = trio.lowlevel.current_trio_token()
    future.add_done_callback(lambda _: token.run_sync_soon(done.set))
    try:
        await done.wait()
    finally:
        future.cancel()
    if future.cancelled():
        raise GridError("the call was cancelled")
    return await trio.to_thread.run_sync(future.result)
