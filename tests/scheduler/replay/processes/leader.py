"""A minimal job leader for tests of replay, with a real driver (script process) and real workers.

`Run.play` runs a script to its end and records what the driver declared: its functions, its stages
(groups of tasks) and their segments (pickled arguments). It also records the order in which
unordered results were delivered.

Given the record of an earlier run, `Run.play` acts as a new leader. A call that is in the record
gets its recorded result, and unordered results arrive in the recorded order. Any other call runs,
and is listed in `reruns`.

Unlike a real leader, this one never abandons the recorded order, because that needs a clock. Two
threads of a script must therefore not submit equal calls. If they did so in the opposite order in
the replay, each would get the other's turn, and one could wait for a call that it has yet to make.
"""

# ruff: noqa: ASYNC230, ASYNC240 - small files
from __future__ import annotations

import base64
import contextlib
import hashlib
import os
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec
import trio

from grid.ipc import segment_format, segment_hints, wire
from grid.scheduler.delivery import Delivery
from grid.worker.processes.pool import Child, ChildGone, JobProcesses


def items_of(data: bytes) -> list[bytes]:
    """Split a segment into its items without unpickling. Each is its pickle plus its buffers."""
    _, _, _, chunks, buffers, classes = segment_format.HEAD.unpack_from(data)
    tables = segment_format.HEAD.size + segment_format.CHUNK.size * chunks
    start = tables + segment_format.BUFFER.size * buffers
    areas = deque(segment_format.BUFFER.iter_unpack(data[tables:start]))
    start += classes
    items: list[bytes] = []
    for length, count, own in segment_format.CHUNK.iter_unpack(
        data[segment_format.HEAD.size : tables]
    ):
        assert not count, "a batch of scalars has no items as bytes"
        item = data[start : start + length]
        for offset, size in [areas.popleft() for _ in range(own)]:
            item += data[offset : offset + size]
        items.append(item)
        start += length
    return items


@dataclass
class Settled:
    """The outcome of tasks [lo, hi), which are done or have failed.

    For tasks that are done, `body` is the segment of results, which starts at task `first`.
    """

    lo: int
    hi: int
    first: int
    body: bytes
    failure: wire.Failure | None = None


@dataclass
class Stage:
    """A stage, as the driver or a worker declared it."""

    maker: Child
    number: int
    function: bytes
    same: bytes
    """The function's identifier, which is the same in every run of the script."""
    message: wire.Stage
    segments: list[tuple[int, int, bytes]] = field(default_factory=list)
    settled: list[Settled] = field(default_factory=list)
    recorded: Stage | None = None
    wanted: bool = True

    def __post_init__(self) -> None:
        self.delivery: Delivery[Settled] = Delivery(self.message.ordered)

    @property
    def calls(self) -> bool:
        """True if the stage's tasks were submitted one by one."""
        return self.message.kind == segment_format.CALL

    @property
    def counts(self) -> list[int]:
        """The number of tasks in each segment."""
        return [count for _, count, _ in self.segments]

    def find(self, index: int) -> Settled:
        """Return the outcome of a task."""
        return next(settled for settled in self.settled if settled.lo <= index < settled.hi)


def _post(child: Child, message: wire.ToChild, *bodies: bytes) -> None:
    """Send a frame, or drop it if the child has exited, as a real leader does.

    A script can exit before the leader has read its last frames, such as the `Cancel` of a map.
    """
    with contextlib.suppress(ChildGone):
        child.post(message, *bodies)


class Run:
    """One run of a script in the job's `processes`. `setup` names the script and its folders."""

    def __init__(
        self,
        processes: JobProcesses,
        setup: wire.Setup,
        earlier: Run | None = None,
        workers: int = 2,
    ) -> None:
        self.setup = setup
        self.stages: list[Stage] = []
        """The stages that the driver opened, in order."""
        self.order: list[tuple[Stage, Settled]] = []
        """Results of unordered stages, as delivered."""
        self.reruns: list[tuple[str, int]] = []
        self.compare: Callable[[Run, Stage, int], Any] | None = None
        self.stdout = self.stderr = ""
        self.status: int | None = None
        self.same: dict[int, tuple[tuple[int, int], ...]] = {}
        """The driver's answers to Compare requests."""
        self.earlier = earlier
        self._processes = processes
        self._workers = workers
        self._all: list[Stage] = []
        self._own: dict[tuple[int, int], Stage] = {}
        self._functions: dict[tuple[int, int], tuple[bytes, bytes]] = {}
        self._work: deque[tuple[Stage, int, int, bytes]] = deque()
        self._held: list[tuple[Stage, int, int, bytes]] = []
        """Tasks that wait for the driver to say whether their arguments differ from the record."""
        self._bell = trio.Event()
        self._leases = 0
        self._blobs: dict[str, bytes] = {}
        self._pool: dict[tuple[bytes, bytes], deque[tuple[Stage, int]]] = {}
        self._pending: dict[tuple[int, int], tuple[Stage, Settled]] = {}
        self._ahead: deque[tuple[Stage, Settled]] = deque()
        self._done: set[tuple[int, int]] = set()
        self._asked = 0
        if earlier is not None:
            self._load(earlier)

    def _load(self, earlier: Run) -> None:
        cuts = [
            segment_hints.StageCuts(stage.message.name, stage.message.ordered, tuple(stage.counts))
            for stage in earlier.stages
            if not stage.calls
        ]
        path = Path(self.setup.spool) / "replay"
        segment_hints.write(path, cuts)
        self.setup = msgspec.structs.replace(self.setup, replay=str(path))
        self._blobs = earlier._blobs
        self._ahead = deque(earlier.order)
        for stage in earlier.stages:
            if stage.calls:
                for first, _, data in stage.segments:
                    for index, item in enumerate(items_of(data), first):
                        self._pool.setdefault((stage.same, item), deque()).append((stage, index))

    @property
    def items(self) -> Counter[tuple[bytes, bytes]]:
        """Count the submitted calls by (function, pickled arguments)."""
        return Counter(
            (stage.same, item)
            for stage in self.stages
            if stage.calls
            for _, _, data in stage.segments
            for item in items_of(data)
        )

    @property
    def maps(self) -> list[tuple[bytes, str, bool, list[tuple[int, int, bytes]]]]:
        """What the maps declared, byte for byte."""
        return [
            (stage.same, stage.message.name, stage.message.ordered, stage.segments)
            for stage in self.stages
            if not stage.calls
        ]

    async def play(self) -> None:
        """Run the script to its end."""
        folder = Path(self.setup.spool)
        with open(folder / "stdout", "wb") as out, open(folder / "stderr", "wb") as err:
            driver = await self._processes.start_driver(
                self.setup, stdin=None, stdout=out.fileno(), stderr=err.fileno()
            )
            async with trio.open_nursery() as nursery:
                for _ in range(self._workers):
                    nursery.start_soon(self._serve_worker, nursery)
                async for message, body in driver.frames:
                    self._take(driver, message, body)
                await driver.exited.wait()
                nursery.cancel_scope.cancel()
        self.status = driver.status
        self.stdout, self.stderr = (folder / "stdout").read_text(), (folder / "stderr").read_text()

    # ---- what children say ----

    def _take(self, child: Child, message: Any, body: bytes) -> bool:
        """Handle a frame about the child's own calls. Return False for a worker's other frames."""
        match message:
            case wire.Define(fn, _, same):
                self._functions[id(child), fn] = body, same or body
            case wire.Stage():
                self._open(child, message)
            case wire.Page():
                self._page(self._own[id(child), message.stage], message, body)
            case wire.Cancel(number, lo, hi):
                self._own[id(child), number].wanted &= hi >= 0
                _post(child, wire.Cancelled(number, lo, hi))
            case wire.Put(number, path):
                data = body or Path(path).read_bytes()
                name = hashlib.blake2b(data, digest_size=32).hexdigest()
                self._blobs[name] = data
                _post(child, wire.Reply(number, text=name))
            case wire.Fetch(number, ref, _):
                known = Path(self.setup.spool) / ref
                known.write_bytes(self._blobs[ref])
                _post(child, wire.Reply(number, path=str(known)))
            case wire.Preview(number):
                # This leader compacts nothing, so its previews are empty.
                empty = base64.b64encode(msgspec.msgpack.encode([])).decode()
                _post(child, wire.Reply(number, text=empty))
            case wire.Same(number, ranges):
                self.same[number] = ranges
                if len(self.same) == self._asked:
                    self._work += self._held
                    self._held.clear()
                    self._bell.set()
            case wire.Consumed() | wire.Print() | wire.Waiting():
                pass
            case _:
                return False
        return True

    def _open(self, child: Child, message: wire.Stage) -> None:
        stage = Stage(child, message.stage, *self._functions[id(child), message.fn], message)
        self._own[id(child), message.stage] = stage
        self._all.append(stage)
        if message.parent_stage < 0:
            self.stages.append(stage)

    def _match(self, stage: Stage, first: tuple[int, int, bytes]) -> Stage | None:
        """Return the recorded map with the same first segment as `stage`.

        If there is none, return the first unused map of the same function.
        """
        assert self.earlier is not None
        taken = {id(other.recorded) for other in self.stages}
        left = [
            other
            for other in self.earlier.stages
            if (other.same, other.message.ordered, other.calls)
            == (stage.same, stage.message.ordered, False)
            and id(other) not in taken
        ]
        return next((other for other in left if first in other.segments), left[0] if left else None)

    def _page(self, stage: Stage, page: wire.Page, body: bytes) -> None:
        data = Path(page.path).read_bytes() if page.path else body
        if page.path:
            os.unlink(page.path)
        first, offset = page.first, 0
        for count, length in zip(page.counts, page.lengths, strict=True):
            self._segment(stage, first, count, data[offset : offset + length])
            first += count
            offset += length
        self._bell.set()
        self._deliver()

    def _segment(self, stage: Stage, first: int, count: int, data: bytes) -> None:
        stage.segments.append((first, count, data))
        if self.earlier is None or stage.message.parent_stage >= 0:
            self._work.append((stage, first, first + count, data))
        elif stage.calls:
            for index, item in enumerate(items_of(data), first):
                waiting = self._pool.get((stage.same, item))
                if waiting:
                    source, at = waiting.popleft()
                    self._reuse(stage, index, source, at)
                else:
                    self._rerun(stage, index, index + 1, data)
        else:
            if not first:
                stage.recorded = self._match(stage, (first, count, data))
            source_map = stage.recorded
            if source_map is None or (first, count, data) not in source_map.segments:
                if self.compare is not None:
                    self.compare(self, stage, first)
                self._rerun(stage, first, first + count, data)
                return
            for settled in source_map.settled:
                if first <= settled.lo < first + count:
                    self._pending[id(source_map), settled.lo] = stage, settled

    def _rerun(self, stage: Stage, lo: int, hi: int, data: bytes) -> None:
        self.reruns += [(stage.message.name, index) for index in range(lo, hi)]
        (self._held if self.compare is not None else self._work).append((stage, lo, hi, data))

    def _reuse(self, stage: Stage, index: int, source: Stage, at: int) -> None:
        """Use the outcome of task `at` of the recorded stage `source` for task `index` of
        `stage`.
        """
        settled = source.find(at)
        moved = Settled(
            index, index + 1, index - (at - settled.first), settled.body, settled.failure
        )
        self._pending[id(source), at] = stage, moved

    def ask(self, old: bytes, new: bytes, stage: int, first: int, count: int) -> None:
        """Have the driver compare two segments."""
        self._asked += 1
        _post(
            self.stages[0].maker,
            wire.Compare(self._asked, stage, first, count, len(old)),
            old + new,
        )

    # ---- results ----

    def _deliver(self) -> None:
        """Give the driver the recorded results, with unordered results in their recorded order."""
        for (source, lo), (stage, settled) in list(self._pending.items()):
            if stage.message.ordered:
                del self._pending[source, lo]
                self._settle(stage, settled)
        while self._ahead:
            recorded, was = self._ahead[0]
            indexes = range(was.lo, was.hi) if recorded.calls else (was.lo,)
            for index in indexes:
                found = self._pending.pop((id(recorded), index), None)
                if found is not None:
                    self._settle(*found)
                    self._done.add((id(recorded), index))
            if any((id(recorded), index) not in self._done for index in indexes):
                return
            self._ahead.popleft()

    def _settle(self, stage: Stage, settled: Settled) -> None:
        stage.settled.append(settled)
        if stage.message.parent_stage < 0 and not stage.message.ordered:
            self.order.append((stage, settled))
        if not stage.wanted:
            return
        stage.delivery.add(settled.lo, settled.hi, 0, settled)
        for lo, hi, ready in stage.delivery.ready():
            if ready.failure is not None:
                failure = msgspec.structs.replace(ready.failure, stage=stage.number, index=lo)
                _post(stage.maker, failure, ready.body)
            else:
                _post(
                    stage.maker, wire.Result(stage.number, lo, hi, "", lo - ready.first), ready.body
                )

    # ---- workers ----

    async def _serve_worker(self, nursery: trio.Nursery) -> None:
        child = await self._processes.start_worker()
        sent: dict[bytes, int] = {}
        while True:
            while not self._work:
                self._bell = trio.Event()
                await self._bell.wait()
            stage, lo, hi, data = self._work.popleft()
            if stage.function not in sent:
                sent[stage.function] = len(sent)
                child.post(wire.Function(sent[stage.function]), stage.function)
            self._leases += 1
            first = next(first for first, count, _ in stage.segments if first <= lo < first + count)
            run = wire.Run(
                self._leases, self._all.index(stage), sent[stage.function], first, lo, hi
            )
            child.post(run, data)
            await self._until_final(child, stage, run, data, nursery)

    async def _until_final(
        self, child: Child, stage: Stage, run: wire.Run, segment: bytes, nursery: trio.Nursery
    ) -> None:
        at = run.lo
        async for message, body in child.frames:
            if isinstance(message, wire.Waiting) and message.blocked:
                nursery.start_soon(self._serve_worker, nursery)
            if self._take(child, message, body):
                continue
            if isinstance(message, wire.Done):
                data = Path(message.path).read_bytes() if message.path else body
                self._settle(stage, Settled(message.lo, message.hi, message.lo, data))
                at = message.hi
            elif isinstance(message, wire.Failed):
                kind = wire.Failure(
                    -1,
                    message.index,
                    message.kind,
                    message.type_name,
                    message.message,
                    message.traceback,
                )
                self._settle(
                    stage, Settled(message.index, message.index + 1, message.index, body, kind)
                )
                at = message.index + 1
            # on a busy machine, a worker gives back what it has not begun
            elif isinstance(message, wire.Returned):
                self._work.append((stage, message.lo, run.hi, segment))
                self._bell.set()
                if at == message.lo:
                    return
            if getattr(message, "final", False):
                return
        raise AssertionError("a worker ended")
