"""Tests a job whose leaders die one after another while other peers (helpers) run its tasks.

The leader is the peer that runs the script. No result may be lost or delivered wrongly, and few
tasks may run twice.

The tests run in virtual time, with the real code for leading, helping, recording and replaying. The
workers, the network and the log's commits are fakes. When a leader dies, its uncommitted events are
lost, and so are the tasks that its own workers were running.
"""

from __future__ import annotations

import random
from collections import Counter, deque
from collections.abc import Sequence
from pathlib import Path
from typing import Any, cast

import pytest
import trio
import trio.testing

from dht.core.identity import Identity, PeerId
from grid.ipc import wire
from grid.protocol import limits
from grid.protocol.errors import PeerError
from grid.protocol.messages import Give
from grid.protocol.signed import StageOptions
from grid.replication.state.job_state import JobState
from grid.scheduler.helpers.helpers import Helpers
from grid.scheduler.producer import Producer
from grid.scheduler.recorder import EventRecorder
from grid.scheduler.replay.reading import Recorded
from grid.scheduler.replay.replayer import Replayer
from grid.scheduler.scheduler import Scheduler
from grid.scheduler.tasks.speculation import Speculator
from grid.storage import payload as payloads
from grid.storage.stored_blobs import StoredBlobs
from grid.worker.stealing.remote_scheduler import RemoteScheduler
from tests import seeds
from tests.doubles.fakes import (
    FUNCTION,
    JOB,
    FakeChild,
    FakeData,
    FakeProcesses,
    FakeQueue,
    Place,
    segment_bytes,
)
from tests.doubles.material import LEADER, OTHER, THIEF
from tests.scheduler.replay.test_replayer import Copies
from tests.scheduler.test_scheduler import Driver

pytestmark = pytest.mark.slow


TASKS = 800
COMMIT_S = 0.03
"""The time from a leader's proposal of an event until a majority has stored the event."""
ELECTION_S = 1.0
ONE, TWO = (Identity(seed * 32) for seed in (b"1", b"2"))
PEERS = (LEADER, THIEF, OTHER, ONE, TWO)
QUIET_S = 60.0


class Worker(FakeChild):
    """Runs what it is given, in virtual time."""

    def __init__(self, world: World) -> None:
        super().__init__()
        self._world = world
        self._queue: deque[wire.Run] = deque()
        self._arrived = trio.Event()

    def post(self, message: Any, body: bytes = b"") -> None:
        super().post(message, body)
        if isinstance(message, wire.Run):
            self._queue.append(message)
            self._arrived.set()
        elif isinstance(message, wire.Revoke):
            for run in list(self._queue):
                if run.bundle == message.bundle:
                    self._queue.remove(run)
                    self.say(wire.Returned(run.bundle))

    async def work(self) -> None:
        while not self.exited.is_set():
            if not self._queue:
                self._arrived = trio.Event()
                await self._arrived.wait()
                continue
            await self._run(self._queue.popleft())

    async def _run(self, run: wire.Run) -> None:
        rng = self._world.rng
        lo = run.lo
        while lo < run.hi:
            hi = min(run.hi, lo + rng.randint(1, 4))
            await trio.sleep(rng.choice([0.005, 0.03]) * (hi - lo))
            if self.exited.is_set():
                return
            self._world.executed.update(range(lo, hi))
            self.finish(run, hi, lo, 20_000 * (hi - lo))
            lo = hi


class Processes(FakeProcesses):
    def __init__(self, world: World, nursery: trio.Nursery) -> None:
        super().__init__()
        self._world, self._nursery = world, nursery

    async def start_worker(self, gpu=False, devices=()) -> Any:
        await trio.sleep(0.01)
        child = Worker(self._world)
        self._nursery.start_soon(child.work)
        self.children.append(child)
        return child


class Log:
    """A fake log. It commits each proposed event after a delay, if the leader is still alive."""

    def __init__(self, world: World, nursery: trio.Nursery) -> None:
        self.job_state = world.job_state
        self._world = world
        self._sequence = self._committed = 0
        self._wake = trio.lowlevel.ParkingLot()
        self._send, self._receive = trio.open_memory_channel[tuple[float, list[Any]]](100_000)
        nursery.start_soon(self._commit)

    def propose(self, events: Sequence[Any], patient: bool = False) -> int:
        self._sequence += len(events)
        self._send.send_nowait((trio.current_time() + COMMIT_S, list(events)))
        return self._sequence

    async def _commit(self) -> None:
        async for at_s, events in self._receive:
            await trio.sleep_until(at_s)
            for event in events:
                self._world.job_state.apply(event)
            self._committed += len(events)
            self._wake.unpark_all()

    async def committed(self, sequence: int, patient: bool = False) -> None:
        while self._committed < sequence:
            await self._wake.park()


class Post(FakeQueue):
    def __init__(self, world: World, me: PeerId) -> None:
        super().__init__()
        self._world, self._me = world, me

    def post(self, peer: PeerId, item: Any) -> None:
        self._world.send(self._me, peer, item)


class Leadership:
    """One peer's term as the job's leader."""

    def __init__(self, world: World, nursery: trio.Nursery, identity: Identity, epoch: int) -> None:
        self.identity, self.epoch = identity, epoch
        folder = world.folder / f"epoch{epoch}"
        folder.mkdir()
        spool = payloads.Spool(folder / "spool")
        log = cast(Any, Log(world, nursery))
        self.scheduler = scheduler = Scheduler(
            JOB,
            identity.id,
            StageOptions(),
            spool,
            lambda *entry: None,
            next_stage=world.job_state.next_stage,
        )
        place = Place(nursery, folder / "spool", scheduler, slots=1)
        place.runner.supervisor.processes = cast(Any, Processes(world, nursery))
        scheduler.runner = place.runner
        data = cast(Any, FakeData(folder / "blobs", world.blobs))
        self.helpers = Helpers(
            scheduler, data, identity, epoch, cast(Any, Post(world, identity.id)), nursery
        )
        scheduler.recorder = recorder = EventRecorder(JOB, identity.id, log, cast(Any, None), spool)
        scheduler.granted.leaders = recorder.succeed(LEADER.id, epoch)
        if world.job_state.stages:
            scheduler.start_replay(
                Replayer(
                    Recorded(world.job_state),
                    scheduler,
                    recorder,
                    cast(Any, Copies()),
                    nursery,
                    StoredBlobs(),
                    lambda: None,
                )
            )
        self.driver = Driver(spool)
        self.producer = Producer(
            scheduler, self.driver.post, nested=False, replayer=scheduler.replayer
        )
        nursery.start_soon(self.helpers.run)

    async def drive(
        self, pages: list[tuple[int, ...]], pause_s: float, ordered: bool, waits: bool = False
    ) -> None:
        """Act as the script, which makes the same calls in every run but at a varying speed.

        If `waits` is true, it sends a page only when it has the results of all earlier ones.
        """
        self.producer.handle(wire.Define(0, "f"), FUNCTION)
        self.producer.handle(wire.Stage(0, 0, "f", ordered, wire.Options()), b"")
        at = 0
        for sizes in pages:
            pieces = []
            first = at
            for size in sizes:
                pieces.append(segment_bytes(at, at + size))
                at += size
            self.producer.handle(
                wire.Page(0, first, sizes, tuple(map(len, pieces))), b"".join(pieces)
            )
            await trio.sleep(pause_s)
            while waits and self.scheduler.unsettled:
                await self.scheduler.progress.park()
        self.producer.handle(wire.Page(0, at, (), (), final=True), b"")

    @property
    def complete(self) -> bool:
        stages = self.scheduler.ledger.stages
        return bool(stages) and next(iter(stages)).complete


class Helper:
    """A peer that does not lead."""

    def __init__(
        self, world: World, nursery: trio.Nursery, identity: Identity, lead: Leadership, slots: int
    ) -> None:
        world.lives += 1
        folder = world.folder / f"life{world.lives}"
        self.id = identity.id
        data = cast(Any, FakeData(folder / "blobs", world.blobs))
        post = cast(Any, Post(world, identity.id))
        self.remote = RemoteScheduler(
            JOB, lead.epoch, lead.identity.id, data, identity, identity.id, post
        )
        self.place = Place(nursery, folder / "spool", self.remote, slots)
        self.place.runner.supervisor.processes = cast(Any, Processes(world, nursery))
        self.remote.attach(self.place.runner)
        nursery.start_soon(self.remote.run)


class World:
    """All peers, the wires between them, and the committed log."""

    def __init__(self, nursery: trio.Nursery, folder: Path, seed: int, ordered: bool) -> None:
        self.nursery, self.folder, self.ordered = nursery, folder, ordered
        self.rng = random.Random(seed)
        self.job_state = JobState()
        self.blobs: dict[bytes, bytes] = {}
        self.executed: Counter[int] = Counter()
        self.wires: dict[tuple[PeerId, PeerId], deque[Any]] = {}
        self.peers: dict[PeerId, Helper] = {}
        self.scopes: dict[PeerId, trio.CancelScope] = {}
        self.lead: Leadership | None = None
        self.last_lead: Leadership
        self.lives = 0
        self.pages: list[tuple[int, ...]] = []
        while sum(map(sum, self.pages)) < TASKS:
            self.pages.append(tuple(self.rng.randint(1, 20) for _ in range(self.rng.randint(1, 4))))
        self.total = sum(map(sum, self.pages))
        self.varies = False
        """True if a restarted script waits for each page, and cuts some into other segments."""

    def send(self, by: PeerId, to: PeerId, item: Any) -> None:
        queue = self.wires.get((by, to))
        if queue is None:
            queue = self.wires[by, to] = deque()
            self.nursery.start_soon(self._deliver, by, to)
        queue.append(item)

    async def _deliver(self, by: PeerId, to: PeerId) -> None:
        queue = self.wires[by, to]
        while queue:
            await trio.sleep(self.rng.choice([0.0001, 0.001, 0.02]))
            if not queue:
                break
            item = queue.popleft()
            try:
                if self.lead is not None and to == self.lead.identity.id:
                    self.lead.helpers.handle(by, item)
                elif to in self.peers:
                    self.peers[to].remote.handle(by, item)
            except PeerError:
                continue
        del self.wires[by, to]

    def cut(self, peer: PeerId) -> None:
        for pair, queue in self.wires.items():
            if peer in pair:
                queue.clear()

    # ---- peers ----

    async def help(self, identity: Identity, slots: int) -> None:
        """Run a helper until it is killed or becomes the leader."""
        with trio.CancelScope() as scope:
            async with trio.open_nursery() as nursery:
                self.scopes[identity.id] = scope
                helper = self.peers[identity.id] = Helper(
                    self, nursery, identity, self.last_lead, slots
                )
                nursery.start_soon(self.steal, helper)
                await trio.sleep_forever()
        helper.place.runner.closed = True
        del self.peers[identity.id]
        self.cut(identity.id)

    async def steal(self, helper: Helper) -> None:
        while True:
            # Asking at full pace while the last messages arrive would be most of the test's work.
            done = self.lead is not None and self.lead.complete
            await trio.sleep(1.0 if done else self.rng.choice([0.01, 0.05]))
            if helper.place.runner.remaining_s() > limits.STEAL_LOW_WATER_S:
                continue
            question = helper.remote.ask(2)
            others = [other for other in self.peers.values() if other is not helper]
            victim = self.rng.choice([None, None, *others])
            lead = self.lead
            try:
                if victim is not None:
                    answer = await victim.remote.steal(helper.id, question)
                elif lead is not None:
                    answer = await lead.helpers.steal(helper.id, question)
                else:
                    continue
                await trio.sleep(self.rng.choice([0.0001, 0.02]))
                if isinstance(answer, Give):
                    await helper.remote.take(
                        victim.id if victim is not None else lead.identity.id, answer
                    )  # type: ignore[union-attr]
            except PeerError:
                continue

    async def tell(self, helper: Helper, lead: Leadership) -> None:
        """Notify a helper of the current leader."""
        await trio.sleep(self.rng.choice([0.001, 0.1, 0.35]))
        if self.peers.get(helper.id) is helper:
            helper.remote.follow(lead.identity.id, b"", lead.epoch)

    async def reign(self, identity: Identity, epoch: int, for_s: float) -> bool:
        """Run one leader's term, and return True if all tasks have finished."""
        offers = []
        helper = self.peers.get(identity.id)
        if helper is not None:
            helper.place.runner.closed = True
            completions = helper.remote.completions
            completions.renew(epoch)
            while completions.ready:
                offers.append((await completions.next())[0])
            self.scopes[identity.id].cancel()
            while identity.id in self.peers:
                await trio.lowlevel.checkpoint()
        with trio.move_on_after(for_s) as scope:
            async with trio.open_nursery() as nursery:
                lead = self.lead = self.last_lead = Leadership(self, nursery, identity, epoch)
                for message in offers:
                    lead.helpers.handle(identity.id, message)
                for other in self.peers.values():
                    self.nursery.start_soon(self.tell, other, lead)
                pages, waits = self.pages, self.varies and epoch > 1
                if waits:
                    pages = [self.rng.choice([sizes, sizes[::-1]]) for sizes in pages]
                pause_s = self.rng.choice([0.0, 0.005])
                nursery.start_soon(lead.drive, pages, pause_s, self.ordered, waits)
                while not lead.complete:
                    await lead.scheduler.progress.park()
                scope.deadline = float("inf")
                # Give the last messages time to arrive.
                await trio.sleep(4 * limits.RESEND_S)
                nursery.cancel_scope.cancel()
        complete = lead.complete
        lead.scheduler.runner.closed = True
        self.lead = None
        self.cut(identity.id)
        for other in self.peers.values():
            other.remote.disconnected()
        check(lead)
        return complete

    async def trouble(self) -> None:
        """Helpers are killed and come back, messages get lost, for a while."""
        for _ in range(8):
            await trio.sleep(self.rng.random())
            identity = self.rng.choice(PEERS[1:])
            if identity.id not in self.peers:
                continue
            if self.rng.random() < 0.5:
                self.cut(identity.id)
                continue
            self.scopes[identity.id].cancel()
            while identity.id in self.peers:
                await trio.lowlevel.checkpoint()
            if self.lead is not None:
                self.lead.helpers.lost(identity.id)
                self.nursery.start_soon(self.help, identity, 1)


def check(lead: Leadership) -> None:
    """Check that this leader's script received only correct results, and each only once."""
    # This raises an error if a result was delivered twice.
    values = lead.driver.values()
    assert all(value == index * 10 for index, value in values.items())


@pytest.mark.parametrize("ordered", [True, False])
@pytest.mark.parametrize("seed", seeds(2, 6))
async def test_no_result_is_lost_when_leaders_die(
    tmp_path: Path, autojump_clock: trio.testing.MockClock, seed: int, ordered: bool
) -> None:
    async with trio.open_nursery() as nursery:
        world = World(nursery, tmp_path, seed, ordered)
        died = await succession(world)
        again = sum(world.executed.values()) - len(world.executed)
        assert again <= 0.05 * world.total * died, "finished work was thrown away"
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("seed", seeds(2, 6))
async def test_no_result_is_lost_when_leaders_and_helpers_die(
    tmp_path: Path, autojump_clock: trio.testing.MockClock, seed: int
) -> None:
    async with trio.open_nursery() as nursery:
        world = World(nursery, tmp_path, seed, ordered=seed % 2 == 0)
        nursery.start_soon(world.trouble)
        await succession(world)
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("seed", seeds(2, 6))
async def test_script_that_waits_before_it_calls_again_finishes_without_speculation(
    tmp_path: Path,
    autojump_clock: trio.testing.MockClock,
    monkeypatch: pytest.MonkeyPatch,
    seed: int,
) -> None:
    """Helpers offer results for calls that are still to come, beside results that are outdated."""
    monkeypatch.setattr(Speculator, "sweep", lambda *_: False)
    async with trio.open_nursery() as nursery:
        world = World(nursery, tmp_path, seed, ordered=seed % 2 == 0)
        world.varies = True
        await succession(world)
        nursery.cancel_scope.cancel()


async def succession(world: World) -> int:
    """Start one leader after another until the job is done, and return how many died."""
    world.last_lead = cast(Any, type("Before", (), {"epoch": 1, "identity": PEERS[0]}))
    for number, identity in enumerate(PEERS[1:]):
        world.nursery.start_soon(world.help, identity, 1 + number % 2)
    await trio.testing.wait_all_tasks_blocked()
    died = 0
    for epoch, identity in enumerate(PEERS, start=1):
        last = epoch == len(PEERS) - 1
        if await world.reign(identity, epoch, QUIET_S if last else world.rng.uniform(0.6, 1.8)):
            break
        died += 1
        await trio.sleep(ELECTION_S)
    lead = world.last_lead
    assert died >= 1
    assert lead.complete
    assert sorted(lead.driver.values()) == list(range(world.total))
    assert len(world.executed) == world.total
    for helper in world.peers.values():
        assert not helper.remote.held(), "held for ever"
        assert helper.remote.completions.settled
    return died
