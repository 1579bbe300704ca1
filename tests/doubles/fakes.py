"""Fake processes, blob storage and networking, for tests of one job's task runner and leader."""

from __future__ import annotations

import json
import time
from collections import deque
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any, cast

import trio
from blake3 import blake3

from dht.core.identity import PeerId
from grid.ipc import wire
from grid.ipc.attempts import Cause
from grid.protocol.job import JobId
from grid.protocol.reports.lane_recorder import LaneRecorder
from grid.protocol.signed import StageOptions
from grid.storage import payload as payloads
from grid.storage.payload import Payload
from grid.storage.stored_blobs import StoredBlobs
from grid.worker.processes.channel import ChildGone
from grid.worker.runner import TaskRunner
from grid.worker.scheduler_link import SchedulerLink
from grid.worker.segment_store import HeldSegment
from grid.worker.segments import Segment
from grid.worker.sharing.turns import Party
from grid.worker.slots import Slots
from grid.worker.worker_handle import WorkerHandle

JOB = JobId(b"j" * 32)
FUNCTION = b"the function"
DIGEST = blake3(FUNCTION).digest()


def segment_bytes(lo: int, hi: int) -> bytes:
    """Return the arguments of the tasks [lo, hi). Each task's argument is its own number."""
    return json.dumps(list(range(lo, hi))).encode()


def result_bytes(lo: int, hi: int) -> bytes:
    """Return the results of the tasks [lo, hi). Each result is ten times the task's number."""
    return json.dumps([index * 10 for index in range(lo, hi)]).encode()


class FakeChild:
    """A fake worker. A test reads the runner's messages in `posted`, and answers with `say`."""

    def __init__(self) -> None:
        self.posted: list[tuple[Any, bytes]] = []
        self.exited = trio.Event()
        self.status: int | None = None
        self.why = self.missed = ""
        self.cause = Cause.ERROR
        self.cell = (-1, 0)
        self.begun = 1 << 62
        """The last bundle that was begun. By default, no task can be taken back."""
        self.recalled = (0, 0)
        self.lingers = False
        self.used_bytes = self.shared_bytes = self.memory_bytes_max = 0
        self.machine, self.offer_bytes = "desk", 1 << 60
        self._said: deque[tuple[Any, bytes]] = deque()
        self._news = trio.Event()
        self._ended = False

    @property
    def frames(self) -> AsyncIterator[tuple[Any, bytes]]:
        return self._frames()

    async def _frames(self) -> AsyncIterator[tuple[Any, bytes]]:
        while True:
            while self._said:
                yield self._said.popleft()
            if self._ended:
                return
            self._news = trio.Event()
            await self._news.wait()

    @property
    def charged_bytes(self) -> int:
        return self.used_bytes

    def explain_memory(self) -> str:
        return f"it used {self.used_bytes} bytes"

    def limit_memory(self, size: int) -> None:
        self.memory_bytes_max = size

    def post(self, message: Any, body: bytes = b"") -> None:
        if self.exited.is_set():
            raise ChildGone
        self.posted.append((message, body))

    def progress(self) -> tuple[int, int]:
        return self.cell

    def position(self) -> tuple[int, int]:
        return self.begun, self.cell[0]

    def recall(self, kept: int, last: int) -> None:
        self.recalled = kept, last

    def running(self) -> tuple[int, int]:
        return -1, -1

    def kill(self, why: str = "killed") -> None:
        if not self.exited.is_set():
            self.why = self.why or why
            self.die(-9)

    def abort(self) -> None:
        self.die(-29)

    def has_descendants(self) -> bool:
        return False

    def last_stack(self) -> list[Any]:
        return []

    def die(self, status: int) -> None:
        """Simulate the worker's exit with this status."""
        self.status = status
        self.exited.set()
        self.close_channel()

    def close_channel(self) -> None:
        """Simulate a worker that closes its socket but keeps running."""
        self._ended = True
        self._news.set()

    # ---- the worker's messages ----

    def say(self, message: wire.Message, body: bytes = b"") -> None:
        assert not self._ended
        self._said.append((message, body))
        self._news.set()

    @property
    def runs(self) -> list[wire.Run]:
        """The bundles (batches of tasks) that the runner has sent to this worker."""
        return [message for message, _ in self.posted if isinstance(message, wire.Run)]

    def body_of(self, run: wire.Run) -> bytes:
        body = next(body for message, body in self.posted if message is run)
        return Path(run.path).read_bytes() if run.path else body

    def finish(
        self, run: wire.Run, hi: int | None = None, lo: int | None = None, elapsed_us: int = 1
    ) -> None:
        """Report the tasks [lo, hi) of a bundle as done. The default is the whole bundle."""
        lo, hi = run.lo if lo is None else lo, run.hi if hi is None else hi
        arguments = json.loads(self.body_of(run))[lo - run.first : hi - run.first]
        assert arguments == list(range(lo, hi)), "a bundle with another's arguments"
        self.say(wire.Done(run.bundle, lo, hi, elapsed_us, hi == run.hi), result_bytes(lo, hi))

    def fail(self, run: wire.Run, index: int, kind: str = "raised") -> None:
        self.say(
            wire.Failed(
                run.bundle, index, kind, "ValueError", "no", "trace", 1, index + 1 == run.hi
            ),
            b"pickle",
        )


class FakeProcesses:
    """Starts `FakeChild` workers. While `errors` is not empty, each start raises its next item."""

    def __init__(self) -> None:
        self.children: list[FakeChild] = []
        self.devices: dict[FakeChild, tuple[str, ...]] = {}
        self.errors: list[Exception] = []
        self.gate: trio.Event | None = None

    async def start_worker(self, gpu: bool = False, devices: tuple[str, ...] = ()) -> Any:
        await trio.lowlevel.checkpoint()
        if self.gate is not None:
            await self.gate.wait()
        if self.errors:
            raise self.errors.pop(0)
        child = FakeChild()
        self.devices[child] = devices
        self.children.append(child)
        return child


class FakeScheduler:
    """A scheduler that only records what the runner reports to it."""

    def __init__(self) -> None:
        self.results: list[tuple[int, int, int, bytes]] = []
        self.failures: list[tuple[int, wire.Failed]] = []
        self.prints: list[bytes] = []
        self.relayed: list[wire.Message] = []
        self.closed: list[WorkerHandle] = []

    def result(self, stage: int, lo: int, hi: int, body: Payload, elapsed_us: int) -> None:
        self.results.append((stage, lo, hi, payloads.read(body)))

    def failure(self, stage: int, failure: wire.Failed, exception: bytes) -> None:
        self.failures.append((stage, failure))

    def printed(self, message: wire.Print, data: bytes) -> None:
        self.prints += [text for *_, text in message.earlier]
        self.prints.append(data)

    def relay(self, worker: WorkerHandle, message: wire.Message, body: Payload) -> None:
        self.relayed.append(message)

    def began(self) -> None:
        pass

    def relay_closed(self, worker: WorkerHandle) -> None:
        self.closed.append(worker)


class Fetches:
    """Fakes the download of segments (blocks of arguments). Each download waits for `gate`."""

    def __init__(self) -> None:
        self.began: list[int] = []
        self.gate = trio.Event()
        self.gate.set()
        self.fails = False

    async def __call__(self, held: HeldSegment) -> None:
        self.began.append(held.segment.first)
        await self.gate.wait()
        if not self.fails:
            held.body = segment_bytes(held.segment.first, held.segment.end)


async def no_requests(
    post: Callable[[wire.ToChild], None], message: wire.Message, data: bytes
) -> None:
    raise AssertionError("no child asked for anything")


class Place:
    """A real `TaskRunner` with fake workers. If `options` is given, stage 0 is defined."""

    def __init__(
        self,
        nursery: trio.Nursery,
        folder: Path,
        scheduler: SchedulerLink,
        slots: int | Slots = 1,
        options: StageOptions | None = None,
        party: Party | None = None,
    ) -> None:
        self.slots = slots if isinstance(slots, Slots) else Slots(cast(Any, None), slots)
        self.processes = FakeProcesses()
        self.fetches = Fetches()
        self.spool = payloads.Spool(folder)
        processes = cast(Any, self.processes)
        self.runner = TaskRunner(
            self.slots,
            processes,
            self.spool,
            scheduler,
            nursery,
            self.fetches,
            no_requests,
            party or Party(job=bytes(folder)),
        )
        self.slots.runners.append(self.runner)
        if options is not None:
            self.runner.store.add_stage(
                0, options, self.runner.store.add_function(DIGEST, FUNCTION)
            )

    @property
    def children(self) -> list[FakeChild]:
        return self.processes.children

    def hold(self, first: int, count: int, here: bool = True, stage: int = 0) -> None:
        """Give the runner a segment of arguments. If `here` is false, it must be fetched."""
        data = segment_bytes(first, first + count)
        self.runner.store.hold(
            stage, Segment(first, count, len(data)), data if here else None, blake3(data).digest()
        )


async def settle() -> None:
    """Wait until all other trio tasks are blocked. A `MockClock` does not advance meanwhile."""
    await trio.testing.wait_all_tasks_blocked()


class FakeQueue:
    """The outgoing messages for all peers, in order. The test itself delivers them."""

    def __init__(self) -> None:
        self.sent: list[tuple[PeerId, Any]] = []

    def post(self, peer: PeerId, item: Any) -> None:
        self.sent.append((peer, item))

    def length(self, peer: PeerId) -> int:
        return sum(to == peer for to, _ in self.sent)

    def take(self, kind: type[Any]) -> list[Any]:
        """Remove and return the messages of this kind."""
        found = [item for _, item in self.sent if isinstance(item, kind)]
        self.sent = [(peer, item) for peer, item in self.sent if not isinstance(item, kind)]
        return found


class FakeStore:
    """An empty blob store that only records which blobs are unpinned."""

    def __init__(self) -> None:
        self.unpinned: list[bytes] = []
        self.writing: dict[bytes, Any] = {}

    def unpin(self, owner: str, blob: bytes | None = None) -> None:
        if blob is not None:
            self.unpinned.append(blob)

    def has(self, blob: bytes) -> bool:
        return False


class FakeData:
    """Keeps the blobs of all peers in one dictionary, and provides them as files on request."""

    bytes_per_s: float | None = None
    exposure = files_waiting = 0

    def __init__(self, folder: Path, blobs: dict[bytes, bytes] | None = None) -> None:
        self.job = JOB
        self.owner = JOB.hex()
        self.store = FakeStore()
        self.inputs = None
        self.counts = StoredBlobs()
        self.fetched: list[bytes] = []
        self.blobs: dict[bytes, bytes] = {} if blobs is None else blobs
        self.lane = LaneRecorder(time.time)
        self.lost = False
        self.gate: trio.Event | None = None
        self._folder = folder
        folder.mkdir(parents=True, exist_ok=True)

    def current_exposure(self) -> int:
        return self.exposure

    def bytes_per_s_from(self, peer: bytes) -> float | None:
        return self.bytes_per_s

    def has_room(self, stage: int, tasks: int) -> bool:
        return True

    async def path(self, blob: bytes, size: int, holders: Any = (), kind: str = "") -> Path:
        await trio.lowlevel.checkpoint()
        if self.lost or blob not in self.blobs:
            raise FileNotFoundError("no peer holds it")
        path = self._folder / blob.hex()
        path.write_bytes(self.blobs[blob])
        return path

    def relay(
        self, token: int, frame: wire.Message, payload: Payload
    ) -> tuple[int, wire.Message, Payload]:
        return token, frame, payload

    async def put(self, path: str, data: bytes, durable: bool = False) -> bytes:
        await trio.lowlevel.checkpoint()
        if self.gate is not None:
            await self.gate.wait()
        if path:
            data = await trio.Path(path).read_bytes()
            await trio.Path(path).unlink()
        name = blake3(data).digest()
        self.blobs[name] = data
        return name
