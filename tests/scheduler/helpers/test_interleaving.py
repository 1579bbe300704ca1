"""Runs a job's leader, its helpers (the other peers) and their workers in virtual time.

Crashes, lost connections, restarts and cancellations occur in random order. Whatever happens, each
task's outcome must reach the driver (the script's process) exactly once and with the right value,
and no state may be left behind.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import Any, cast

import pytest
import trio
import trio.testing

from dht.core.identity import PeerId
from grid.ipc import wire
from grid.protocol import limits
from grid.protocol.errors import PeerError
from grid.protocol.messages import Give
from tests import seeds
from tests.doubles.fakes import FakeChild, FakeProcesses, FakeQueue
from tests.doubles.material import LEADER
from tests.doubles.team import IDENTITIES, Helper, Team

pytestmark = pytest.mark.slow


TASKS = 600
FAILING = 41
"""One task in this many raises an exception, every time that it runs."""
QUIET_S = 60.0
"""The virtual time after the last fault within which all tasks must be settled."""


class Worker(FakeChild):
    """A fake worker that runs its tasks in virtual time, and may die during any of them."""

    def __init__(self, rng: random.Random, dies: Callable[[], bool]) -> None:
        super().__init__()
        self._rng = rng
        self._dies = dies
        self._queue: deque[wire.Run] = deque()
        self._arrived = trio.Event()

    def post(self, message: Any, body: bytes = b"") -> None:
        super().post(message, body)
        if isinstance(message, wire.Run):
            self._queue.append(message)
            self._arrived.set()
        elif isinstance(message, wire.Revoke):
            for run in self._queue:
                if run.bundle == message.bundle:
                    self._queue.remove(run)
                    self.say(wire.Returned(run.bundle))
                    break

    async def work(self) -> None:
        while not self.exited.is_set():
            if not self._queue:
                self._arrived = trio.Event()
                await self._arrived.wait()
                continue
            await self._run(self._queue.popleft())

    async def _run(self, run: wire.Run) -> None:
        lo = run.lo
        while lo < run.hi:
            hi = min(run.hi, lo + self._rng.randint(1, 20))
            bad = next((index for index in range(lo, hi) if index % FAILING == 7), None)
            hi = hi if bad is None else bad if bad > lo else lo + 1
            each_s = self._rng.choice([0.0005, 0.002, 0.1])
            self.cell = (self._rng.randrange(lo, hi), 1)
            await trio.sleep(each_s * (hi - lo))
            if self.exited.is_set():
                return
            if self._dies():
                self.die(-9)
                return
            if bad == lo:
                self.fail(run, lo)
            else:
                self.finish(run, hi, lo, int(each_s * 1e6) * (hi - lo))
            lo = hi
        self.cell = (-1, 0)


class Processes(FakeProcesses):
    """Starts Workers, which run in the nursery of their peer."""

    def __init__(self, nursery: trio.Nursery, rng: random.Random, dies: Callable[[], bool]) -> None:
        super().__init__()
        self._nursery, self._rng, self._dies = nursery, rng, dies

    async def start_worker(self, gpu=False, devices=()) -> Any:
        await trio.sleep(0.01)
        child = Worker(self._rng, self._dies)
        self._nursery.start_soon(child.work)
        self.children.append(child)
        return child


class Post(FakeQueue):
    """An outgoing queue that sends messages over the simulated connections."""

    def __init__(self, world: World, me: PeerId) -> None:
        super().__init__()
        self._world, self._me = world, me

    def post(self, peer: PeerId, item: Any) -> None:
        self._world.send(self._me, peer, item)


class World:
    """The peers and the simulated connections ("wires") between them.

    A wire delivers messages in order. When a wire is cut, the messages on it are lost.
    """

    def __init__(self, nursery: trio.Nursery, folder: Path, seed: int) -> None:
        self.rng = random.Random(seed)
        self.nursery = nursery
        self.deaths = 8
        self.faults = True
        self.team = Team(nursery, folder, thieves=0, slots=1)
        self.team.helpers._outgoing = self.team.helpers._completions._outgoing = cast(
            Any, Post(self, LEADER.id)
        )
        self.team.runner.supervisor.processes = cast(Any, Processes(nursery, self.rng, self.dies))
        self.peers: dict[PeerId, Helper] = {}
        self.scopes: dict[PeerId, trio.CancelScope] = {}
        self.wires: dict[tuple[PeerId, PeerId], deque[Any]] = {}
        self.restarts = 0

    def dies(self) -> bool:
        if self.faults and self.deaths and self.rng.random() < 0.02:
            self.deaths -= 1
            return True
        return False

    # ---- wires ----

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
                if to == LEADER.id:
                    self.team.helpers.handle(by, item)
                elif to in self.peers:
                    self.peers[to].remote.handle(by, item)
            except PeerError:
                continue
        del self.wires[by, to]

    async def cut(self, peer: PeerId) -> None:
        """Break the connection between `peer` and the leader, and restore it a little later."""
        for pair, queue in self.wires.items():
            if set(pair) == {peer, LEADER.id}:
                queue.clear()
        self.team.helpers.lost(peer)
        if peer in self.peers:
            self.peers[peer].remote.disconnected()
        await trio.sleep(self.rng.choice([0.01, 0.3, 4.0]))
        if peer in self.peers:
            self.peers[peer].remote.reconnected()

    def lose_one(self, peer: PeerId) -> None:
        """Drop the messages in transit from `peer` to the leader, without telling either."""
        queue = self.wires.get((peer, LEADER.id))
        if queue:
            queue.clear()

    # ---- peers ----

    async def live(self, number: int) -> None:
        """Run one helper. Whenever it is killed, restart it with no memory of its earlier work."""
        identity = IDENTITIES[number]
        while True:
            self.restarts += 1
            with trio.CancelScope() as scope:
                async with trio.open_nursery() as nursery:
                    self.scopes[identity.id] = scope
                    folder = self.team.folder / f"life{self.restarts}"
                    team = self.team
                    outer, team.nursery = team.nursery, nursery
                    try:
                        helper = Helper(team, identity, folder, slots=1)
                    finally:
                        team.nursery = outer
                    helper.place.slots.total = 1 + number
                    helper.runner.supervisor.processes = cast(
                        Any, Processes(nursery, self.rng, self.dies)
                    )
                    helper.remote._outgoing = cast(Any, Post(self, identity.id))
                    self.peers[identity.id] = helper
                    nursery.start_soon(helper.remote.run)
                    nursery.start_soon(self.steal, helper)
                    await trio.sleep_forever()
            helper.runner.closed = True
            del self.peers[identity.id]
            for pair, queue in self.wires.items():
                if identity.id in pair:
                    queue.clear()
            await trio.sleep(self.rng.choice([0.05, 1.0, 5.0]))
            self.team.helpers.lost(identity.id)

    async def steal(self, helper: Helper) -> None:
        """Whenever the helper is low on work, ask the leader or another helper for more.

        Some of the answers are dropped at random.
        """
        while True:
            await trio.sleep(self.rng.choice([0.01, 0.05, 0.2]))
            if helper.runner.remaining_s() > limits.STEAL_LOW_WATER_S:
                continue
            question = helper.remote.ask(1)
            others = [other for other in self.peers.values() if other is not helper]
            victim = self.rng.choice([None, None, *others])
            if victim is None:
                answer = await self.team.helpers.steal(helper.id, question)
            else:
                answer = await victim.remote.steal(helper.id, question)
            await trio.sleep(self.rng.choice([0.0001, 0.02]))
            if isinstance(answer, Give) and not (self.faults and self.rng.random() < 0.05):
                await helper.remote.take(LEADER.id if victim is None else victim.id, answer)

    # ---- the driver ----

    async def drive(self) -> None:
        """Act as the script: send the tasks in several batches, and cancel some of them."""
        declared = 0
        while declared < TASKS:
            sizes = [self.rng.randint(1, 40) for _ in range(self.rng.randint(1, 4))]
            self.team.page(*sizes, filler=self.rng.choice([0, 0, 0, limits.SEGMENT_INLINE_BYTES]))
            declared += sum(sizes)
            if self.rng.random() < 0.3:
                at = self.rng.randrange(declared)
                self.team.producer.handle(wire.Cancel(0, at, at + self.rng.randint(1, 5)), b"")
            await trio.sleep(self.rng.choice([0.0, 0.01, 0.5]))
        self.team.producer.handle(wire.Page(0, declared, (), (), final=True), b"")

    async def trouble(self) -> None:
        """Cut connections, drop messages and kill helpers at random for a while."""
        for _ in range(12):
            await trio.sleep(self.rng.random())
            peer = self.rng.choice(IDENTITIES).id
            kind = self.rng.random()
            if kind < 0.4:
                self.nursery.start_soon(self.cut, peer)
            elif kind < 0.7:
                self.lose_one(peer)
            elif peer in self.peers:
                self.scopes[peer].cancel()
        self.faults = False


def words_of(world: World) -> dict[int, str]:
    """Return the outcome that the driver received for each task. Fail if one arrived twice."""
    words: dict[int, str] = {}

    def say(lo: int, hi: int, word: str) -> None:
        for index in range(lo, hi):
            assert index not in words, f"task {index} was reported twice"
            words[index] = word

    for message, _ in world.team.driver.got:
        if isinstance(message, wire.Result):
            say(message.lo, message.hi, "done")
        elif isinstance(message, wire.Failure):
            say(message.index, message.index + 1, message.kind)
        elif isinstance(message, wire.Cancelled):
            say(message.lo, message.hi, "cancelled")
    return words


@pytest.mark.parametrize("ordered", [True, False])
@pytest.mark.parametrize("seed", seeds(2, 8))
async def test_every_task_is_told_once_whatever_happens(
    tmp_path: Path, autojump_clock: trio.testing.MockClock, seed: int, ordered: bool
) -> None:
    async with trio.open_nursery() as nursery:
        world = World(nursery, tmp_path, seed)
        team = world.team
        team.open(ordered=ordered)
        nursery.start_soon(team.helpers.run)
        for number in range(len(IDENTITIES)):
            nursery.start_soon(world.live, number)
        nursery.start_soon(world.drive)
        await world.trouble()
        stage = team.scheduler.ledger.stage(0)
        with trio.move_on_after(QUIET_S):
            while not stage.complete:
                await team.scheduler.progress.park()
        assert stage.complete, f"{team.leader.ledger.missing(0)} hang; {world.team.runner.held()}"
        words = words_of(world)
        assert sorted(words) == list(range(stage.declared))
        values = team.driver.values()
        for index, word in words.items():
            if word == "done":
                assert values[index] == index * 10
                assert index % FAILING != 7
            elif word == "raised":
                assert index % FAILING == 7
            else:
                assert word == "cancelled"
        assert (stage.done, stage.failed) == (len(values), list(words.values()).count("raised"))
        assert sum(tally.done for tally in team.scheduler.tallies.values()) == stage.done
        assert (
            sum(tally.done for peer, tally in team.scheduler.tallies.items() if peer != LEADER.id)
            > 0
        )
        await trio.sleep(QUIET_S)
        for helper in world.peers.values():
            assert not helper.remote.held(), "a helper still holds tasks"
            assert helper.remote.completions.settled
            assert not helper.runner.store.stages or not helper.runner.store.stages[0].held, (
                "a helper still holds the arguments of settled tasks"
            )
        assert not team.runner.held()
        assert team.helpers.granter.held() == []
        assert team.scheduler.argument_bytes == team.scheduler._argument_memory == 0
        assert not stage.attempts
        assert not stage.lost
        assert [path.name for path in team.scheduler.spool.folder.glob("*")] == []
        nursery.cancel_scope.cancel()
