"""Tests speculation, which starts a second copy of a task that runs for too long.

The tests cover each rule, then the leader's use of the rules, and then whole stages of tasks on
slow or stalled peers.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Callable
from pathlib import Path
from typing import Any, cast

import pytest
import trio
import trio.testing

from dht.core.identity import Identity, PeerId
from grid.ipc import wire
from grid.ipc.ranges import Range, TaskRange
from grid.protocol import limits
from grid.protocol.errors import PeerError
from grid.protocol.messages import Claims, Drop, Give, Nothing, Steal
from grid.protocol.resources import Resources
from grid.scheduler.tasks.speculation import LATE_S, Arrival, Speculator
from tests.doubles.fakes import JOB, FakeChild, FakeProcesses, FakeQueue
from tests.doubles.material import LEADER
from tests.doubles.team import Helper, Team
from tests.scheduler.helpers.test_grants import report, send_batch

A, B, C = (PeerId(bytes([n]) * 20) for n in (1, 2, 3))
EACH_S = 0.1


class Watched:
    """A scheduler with an empty queue, which knows only what the peers that hold its tasks
    report.
    """

    def __init__(
        self, team: Team, tasks: int = 40, each_s: float = EACH_S, slots: int = 1, **options: Any
    ) -> None:
        self.team, self.claims = team, team.scheduler.claims
        self.speculator = Speculator(
            LEADER.id,
            team.scheduler.ledger,
            self.claims,
            team.runner,
            lambda peer: 0 if peer == LEADER.id else slots,
        )
        team.open(**options)
        team.page(tasks)
        team.runner.drop(0, 0, tasks)
        if each_s:
            self.finish(C, each_s)

    def finish(self, peer: PeerId, each_s: float = EACH_S) -> None:
        self.speculator.finished(peer, 0, 1, round(each_s * 1e6))

    def late(self, **held: list[Range]) -> list[Range]:
        """Return the tasks that are late if the peers report that they hold `held`."""
        for name, ranges in held.items():
            self.claims.claim({"a": A, "b": B, "c": C}[name], {0: ranges}, trio.current_time())
        self.speculator.sweep(trio.current_time())
        return [(work.lo, work.hi) for _, _, work in self.speculator._late]

    def copies(
        self, peer: PeerId = C, slots: int = 1000, tags: tuple[str, ...] = ()
    ) -> list[TaskRange]:
        return self.speculator.copies(peer, Resources(slots, tags=frozenset(tags)))


Start = Callable[..., Watched]


@pytest.fixture
def watched(tmp_path: Path, nursery: Any, autojump_clock: Any) -> Start:
    return lambda *args, **options: Watched(Team(nursery, tmp_path, thieves=0), *args, **options)


# ---- what is late ----


async def test_nothing_is_late_before_its_time_and_two_heartbeats(
    autojump_clock: object, watched: Start
) -> None:
    short = watched(each_s=0.01)
    assert short.late(a=[(0, 1)]) == []
    await trio.sleep(LATE_S - 0.1)
    assert short.late(a=[(0, 1)]) == []
    await trio.sleep(0.2)
    assert short.late(a=[(0, 1)]) == [(0, 1)]


async def test_long_tasks_have_twice_their_median(autojump_clock: object, watched: Start) -> None:
    long = watched(each_s=2.0)
    for _ in range(5):
        long.finish(C, 2.0)
    long.finish(C, 5000.0)
    assert long.late(a=[(0, 1)]) == []
    await trio.sleep(3.0)
    assert long.late(a=[(0, 1)]) == []
    await trio.sleep(1.5)
    assert long.late(a=[(0, 1)]) == [(0, 1)]


async def test_tasks_that_a_replay_has_not_declared_yet_are_not_late(
    autojump_clock: object, watched: Start
) -> None:
    job = watched(tasks=38)
    job.late(a=[(36, 40), (42, 44)])
    await trio.sleep(5.0)
    assert job.late(a=[(36, 40), (42, 44)]) == [(36, 38)]


async def test_nothing_is_late_while_the_pace_is_unknown(
    autojump_clock: object, watched: Start
) -> None:
    new = watched(each_s=0)
    new.late(a=[(0, 1)])
    await trio.sleep(5.0)
    assert new.late(a=[(0, 1)]) == []


async def test_nothing_is_late_while_tasks_of_the_stage_are_queued(
    autojump_clock: object, watched: Start
) -> None:
    busy = watched()
    busy.late(a=[(0, 1)])
    await trio.sleep(5.0)
    busy.team.runner.push([TaskRange(0, 20, 40)])
    assert busy.late(a=[(0, 1)]) == []


async def test_queue_that_is_worked_off_is_not_late_until_it_stands_still(
    autojump_clock: object, watched: Start
) -> None:
    job = watched(each_s=1.0, slots=4)
    for task in range(4):
        assert job.late(a=[(task, 40)]) == []
        await trio.sleep(1.0)
        job.finish(A, 1.0)
    assert job.late(a=[(4, 40)]) == []
    await trio.sleep(2.1)
    assert job.late(a=[(4, 40)]) == [(4, 40)]
    assert not job.speculator.suspect(A), "its heartbeats arrive, so it can hand over its queue"


async def test_copy_of_a_running_task_comes_last_and_has_its_own_slot(
    autojump_clock: object, watched: Start
) -> None:
    job = watched(each_s=0.001)
    job.late(a=[(0, 40)])
    job.speculator.heard(A, [(0, 7, 0)])
    await trio.sleep(LATE_S + 0.1)
    job.late(a=[(0, 40)])
    assert job.copies(B, slots=1) == [TaskRange(0, 0, 7), TaskRange(0, 8, 40)]
    job.claims.grant(B, [(0, 0, 7), (0, 8, 40)], trio.current_time())
    assert job.copies(B, slots=1) == [], "it would run before the copies that wait there"
    assert job.copies(C, slots=1) == [TaskRange(0, 7, 8)]


async def test_last_tasks_of_a_slow_peer_are_late_though_it_finishes_some(
    autojump_clock: object, watched: Start
) -> None:
    job = watched(each_s=1.0, slots=4)
    for _ in range(9):
        job.finish(C, 1.0)
    assert job.late(a=[(36, 40)]) == []
    for task in (37, 38):
        await trio.sleep(1.5)
        job.finish(A, 10.0)
        found = job.late(a=[(task, 40)])
    assert found == [(38, 39), (39, 40)]
    assert not job.speculator.suspect(A)


async def test_what_two_peers_hold_never_goes_out_again_until_one_is_lost(
    autojump_clock: object, watched: Start
) -> None:
    job = watched()
    job.late(a=[(0, 4)], b=[(2, 6)])
    await trio.sleep(5.0)
    assert job.late(a=[(0, 4)], b=[(2, 6)]) == [(0, 2), (4, 6)]
    job.claims.lose(B)
    assert job.late(a=[(0, 4)]) == [(0, 4)]


async def test_results_on_a_slow_way_are_made_again_by_idle_slots_of_the_leader_in_order(
    autojump_clock: object,
    watched: Start,
) -> None:
    job = watched(each_s=2.0)
    job.late(a=[(0, 4)])
    await trio.sleep(9.0)
    arrivals = [Arrival(TaskRange(0, task, task + 1), A, 1.0 + task) for task in range(4)]
    job.speculator.sweep(trio.current_time(), arrivals)
    assert job.copies(B) == [], "its results would come by the same way"
    assert job.copies(LEADER.id) == [TaskRange(0, 2, 3), TaskRange(0, 3, 4)], (
        "the others come sooner than they could be made"
    )


async def test_range_that_moves_to_another_peer_is_young_there(
    autojump_clock: object, watched: Start
) -> None:
    job = watched()
    job.late(a=[(0, 2)])
    await trio.sleep(5.0)
    assert job.late(a=[], b=[(0, 2)]) == []
    await trio.sleep(2.0)
    assert job.late(b=[(0, 2)]) == [(0, 2)]


async def test_leader_itself_runs_what_two_helpers_still_wait_for(
    autojump_clock: object, watched: Start
) -> None:
    job = watched()
    held = {"a": [(0, 1)], "b": [(0, 1)]}
    job.late(**held)
    await trio.sleep(5.0)
    assert job.late(**held) == []
    assert job.copies(C) == []
    assert job.copies(LEADER.id) == [TaskRange(0, 0, 1)]
    assert job.copies(LEADER.id) == []


async def test_silent_peer_is_suspect_after_two_missed_heartbeats(
    autojump_clock: object, watched: Start
) -> None:
    job = watched()
    job.late(a=[])
    await trio.sleep(2.1 * limits.HEARTBEAT_S)
    assert not job.speculator.suspect(A)
    await trio.sleep(limits.HEARTBEAT_S)
    assert job.speculator.suspect(A)
    job.late(a=[])
    assert not job.speculator.suspect(A)


# ---- who gets a copy ----


async def all_late(job: Watched) -> Watched:
    """Make all tasks of the stage overdue, with one peer holding them."""
    job.late(a=[(0, 40)])
    await trio.sleep(5.0)
    assert job.late(a=[(0, 40)]) == [(0, 40)]
    return job


async def test_copy_goes_once_to_anybody_but_its_holder(
    autojump_clock: object, watched: Start
) -> None:
    job = await all_late(watched())
    assert job.copies(A) == []
    assert job.copies(B) == [TaskRange(0, 0, 40)]
    assert job.copies(C) == []


async def test_idle_slot_gets_a_task_or_what_it_does_in_two_heartbeats(
    autojump_clock: object, watched: Start
) -> None:
    job = await all_late(watched(each_s=0.1))
    assert job.copies(B, slots=2) == [TaskRange(0, 0, 20)]
    for _ in range(99):
        job.finish(C, 3.0)
    assert job.copies(B, slots=2) == [TaskRange(0, 20, 22)]


async def test_copy_of_a_tagged_stage_goes_to_peers_with_the_tag(
    autojump_clock: object, watched: Start
) -> None:
    job = await all_late(watched(tags=("gpu",)))
    assert job.copies(B, tags=("big",)) == []
    assert job.copies(B, tags=("big", "gpu")) == [TaskRange(0, 0, 40)]


async def test_task_that_waits_for_children_is_not_copied(
    autojump_clock: object, watched: Start
) -> None:
    job = await all_late(watched())
    ledger = job.team.scheduler.ledger
    child = ledger.open_stage(
        name="child",
        ordered=True,
        options=ledger.stage(0).options,
        function=b"f",
        function_size=1,
        parent=(0, 7),
    )
    assert job.late(a=[(0, 40)]) == [(0, 7), (8, 40)]
    ledger.close_stage(child.index, 0)
    assert job.late(a=[(0, 40)]) == [(0, 40)]


async def test_other_holder_is_told_at_its_next_heartbeat_that_a_copy_is_done(
    tmp_path: Path, nursery: Any
) -> None:
    team = Team(nursery, tmp_path, thieves=2)
    team.open()
    team.page(1)
    first, second = team.thieves
    await team.steal(first)
    report(first, 0, 1)
    team.helpers.handle(first.id, await send_batch(first))
    team.outgoing.take(Drop)
    team.helpers.handle(second.id, Claims(JOB, 1, ((0, ((0, 1),)), (7, ((0, 1),))), 1, 1))
    assert team.outgoing.take(Drop) == [Drop(JOB, 1, ((0, ((0, 1),)),))]


async def test_copies_in_a_grant_fit_into_it(
    tmp_path: Path, nursery: Any, autojump_clock: Any
) -> None:
    team = Team(nursery, tmp_path, thieves=0)
    team.open()
    for _ in range(40):
        team.page(1, filler=limits.SEGMENT_INLINE_BYTES - 100)
    team.runner.drop(0, 0, 40)
    given = await team.helpers.granter.give(B, Steal(JOB, 1, 4, ()), [TaskRange(0, 0, 40)])
    assert given is not None
    assert given[1][0].lo == 0
    assert given[1][0].size * (limits.SEGMENT_INLINE_BYTES - 100) <= limits.GRANT_BYTES_MAX
    assert not team.runner.queue


# ---- a stage with peers gone bad ----

LATENCY_S = 0.001
REPORT_S = 0.05
"""The approximate interval at which a worker reports its results."""
SLOW = 10.0
"""The factor by which a slow peer is slower than the others."""


class Worker(FakeChild):
    """Runs tasks at its peer's speed, and pauses while its peer is stopped."""

    def __init__(self, world: World, peer: PeerId) -> None:
        super().__init__()
        self._world, self._peer = world, peer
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
        world = self._world
        told, spent_s = run.lo, 0.0
        for index in range(run.lo, run.hi):
            running = world.running[index]
            running.append(self._peer)
            world.most = max(world.most, len(running))
            world.most_helpers = max(world.most_helpers, len(running) - running.count(LEADER.id))
            began_s = trio.current_time()
            try:
                each_s = world.cost_s(index) * world.factors.get(self._peer, 1.0)
                with trio.move_on_after(each_s):
                    await self.exited.wait()
                while self._peer in world.stopped and not self.exited.is_set():
                    await world.changed.wait()
            finally:
                running.remove(self._peer)
            if self.exited.is_set():
                return
            world.executed[index] += 1
            spent_s += trio.current_time() - began_s
            if spent_s >= REPORT_S or index + 1 == run.hi:
                self.finish(run, index + 1, told, int(spent_s * 1e6))
                told, spent_s = index + 1, 0.0


class Processes(FakeProcesses):
    def __init__(self, world: World, peer: PeerId) -> None:
        super().__init__()
        self._world, self._peer = world, peer

    async def start_worker(self, gpu=False, devices=()) -> Any:
        await trio.sleep(0.005)
        child = Worker(self._world, self._peer)
        self._world.nursery.start_soon(child.work)
        self.children.append(child)
        return child


class Post(FakeQueue):
    def __init__(self, world: World, me: PeerId) -> None:
        super().__init__()
        self._world, self._me = world, me

    def post(self, peer: PeerId, item: Any) -> None:
        self._world.send(self._me, peer, item)


class World:
    """A leader and its helpers, the peers that run its tasks.

    A `stopped` helper computes nothing and answers no requests. A `silent` helper also sends
    nothing.
    """

    def __init__(
        self,
        nursery: trio.Nursery,
        folder: Path,
        thieves: int,
        speculates: bool = True,
        slots: int = 1,
    ) -> None:
        self.nursery = nursery
        self.cost_s: Callable[[int], float] = lambda index: 0.05
        self.factors: dict[PeerId, float] = {}
        self.stopped: set[PeerId] = set()
        self.silent: set[PeerId] = set()
        self.changed = trio.Event()
        self.running: defaultdict[int, list[PeerId]] = defaultdict(list)
        self.executed: Counter[int] = Counter()
        self.most = self.most_helpers = 0
        self.dropped: list[tuple[PeerId, Drop]] = []
        self.wires: dict[tuple[PeerId, PeerId], deque[Any]] = {}
        self.team = team = Team(nursery, folder, thieves=0, slots=slots)
        team.helpers._outgoing = team.helpers._completions._outgoing = cast(
            Any, Post(self, LEADER.id)
        )
        team.runner.supervisor.processes = cast(Any, Processes(self, LEADER.id))
        if not speculates:
            assert team.scheduler.hooks.speculator is not None
            team.scheduler.hooks.speculator.sweep = lambda *_: False  # type: ignore[method-assign]
        self.peers: dict[PeerId, Helper] = {}
        for number in range(thieves):
            helper = Helper(
                team, Identity(bytes([100 + number]) * 32), folder / f"helper{number}", slots=1
            )
            helper.runner.supervisor.processes = cast(Any, Processes(self, helper.id))
            helper.remote._outgoing = cast(Any, Post(self, helper.id))
            self.peers[helper.id] = helper
            nursery.start_soon(helper.remote.run)
            nursery.start_soon(self.steal, helper)

    # ---- wires ----

    def send(self, by: PeerId, to: PeerId, item: Any) -> None:
        if isinstance(item, Drop):
            self.dropped.append((to, item))
        queue = self.wires.get((by, to))
        if queue is None:
            queue = self.wires[by, to] = deque()
            self.nursery.start_soon(self._deliver, by, to)
        queue.append(item)

    async def _deliver(self, by: PeerId, to: PeerId) -> None:
        queue = self.wires[by, to]
        while queue:
            await trio.sleep(LATENCY_S)
            while by in self.silent or to in self.silent:
                await self.changed.wait()
            item = queue.popleft()
            try:
                if to == LEADER.id:
                    self.team.helpers.handle(by, item)
                else:
                    self.peers[to].remote.handle(by, item)
            except PeerError:
                continue
        del self.wires[by, to]

    async def steal(self, helper: Helper) -> None:
        """Whenever the helper is short of work, ask the leader, and then the peers that it
        suggests.
        """
        backoff_s = limits.STEAL_BACKOFF_S
        while True:
            await trio.sleep(backoff_s)
            if helper.id in self.stopped or helper.runner.remaining_s() > limits.STEAL_LOW_WATER_S:
                continue
            victims: list[Helper | None] = [None]
            got = False
            while victims:
                victim = victims.pop(0)
                if victim is not None and victim.id in self.stopped:
                    await trio.sleep(limits.STEAL_TIMEOUT_S)
                    continue
                await trio.sleep(LATENCY_S)
                question = helper.remote.ask(1)
                asked = self.team.helpers.steal if victim is None else victim.remote.steal
                answer = await asked(helper.id, question)
                await trio.sleep(LATENCY_S)
                if isinstance(answer, Give):
                    await helper.remote.take(LEADER.id if victim is None else victim.id, answer)
                    got = True
                    break
                if victim is None and isinstance(answer, Nothing):
                    victims += [
                        self.peers[PeerId(hint)]
                        for hint in answer.hints
                        if PeerId(hint) in self.peers
                    ]
            backoff_s = limits.STEAL_BACKOFF_S if got else min(2 * backoff_s, 0.3)

    # ---- the stage ----

    def stop(self, *peers: PeerId, silent: bool = False) -> None:
        self.stopped |= set(peers)
        self.silent |= set(peers) if silent else set()

    async def run(self, tasks: int, limit_s: float, **options: Any) -> float:
        """Run a stage to its end, and return the seconds that it took. Raises TooSlowError."""
        team = self.team
        team.open(**options)
        for at in range(0, tasks, 40):
            team.page(min(40, tasks - at))
        team.producer.handle(wire.Page(0, tasks, (), (), final=True), b"")
        self.nursery.start_soon(team.helpers.run)
        began_s = trio.current_time()
        with trio.fail_after(limit_s):
            while not team.scheduler.ledger.stage(0).complete:
                await team.scheduler.progress.park()
        assert team.driver.values() == {index: index * 10 for index in range(tasks)}
        return trio.current_time() - began_s


TASKS = 400
ALONE_S = TASKS * 0.05
GOOD = 3
"""The number of healthy slots in the scenarios below: one on the leader and one each on two
helpers.
"""


async def gone_bad(world: World) -> None:
    """After a second, stop one helper, and make another hold its tasks without running them.

    A third helper is slow from the start.
    """
    paused, half_dead, slow = list(world.peers)[2:]
    world.factors[slow] = SLOW
    await trio.sleep(1.0)
    assert all(world.peers[peer].remote.held() for peer in (paused, half_dead, slow))
    world.stop(paused, silent=True)
    world.stop(half_dead)


@pytest.mark.slow
async def test_paused_half_dead_and_slow_peers_do_not_hold_a_stage_up(
    tmp_path: Path, autojump_clock: trio.testing.MockClock
) -> None:
    async with trio.open_nursery() as nursery:
        world = World(nursery, tmp_path, thieves=5)
        nursery.start_soon(gone_bad, world)
        took_s = await world.run(TASKS, 60.0)
        # The margin is needed because a helper that asks a stopped peer for work has to wait.
        assert took_s < 2 * ALONE_S / GOOD
        # the leader also runs what two helpers are late with
        assert world.most_helpers <= 2 <= world.most <= 3
        again = sum(count - 1 for count in world.executed.values() if count > 1)
        assert again <= TASKS // 10
        nursery.cancel_scope.cancel()


@pytest.mark.slow
async def test_without_copies_a_half_dead_peer_holds_the_stage_up(
    tmp_path: Path, autojump_clock: trio.testing.MockClock
) -> None:
    async with trio.open_nursery() as nursery:
        world = World(nursery, tmp_path, thieves=5, speculates=False)
        nursery.start_soon(gone_bad, world)
        with pytest.raises(trio.TooSlowError):
            await world.run(TASKS, 60.0)
        nursery.cancel_scope.cancel()


@pytest.mark.slow
@pytest.mark.parametrize("slots", [0, 1])
async def test_last_long_task_of_a_slow_peer_is_run_elsewhere_and_dropped_there(
    tmp_path: Path, autojump_clock: trio.testing.MockClock, slots: int
) -> None:
    async with trio.open_nursery() as nursery:
        world = World(nursery, tmp_path, thieves=3, slots=slots)
        world.cost_s = lambda index: 1.0
        slow = list(world.peers)[2]
        world.factors[slow] = 100.0
        took_s = await world.run(12, 60.0)
        assert took_s < 2.5 * 12 / (2 + slots)
        await trio.sleep(2 * limits.HEARTBEAT_S)
        assert {peer for peer, _ in world.dropped} == {slow}
        assert not world.peers[slow].remote.held()
        assert world.executed.total() == 12
        nursery.cancel_scope.cancel()


async def test_tasks_stuck_in_the_leaders_own_worker_are_run_by_a_thief(
    tmp_path: Path, autojump_clock: trio.testing.MockClock
) -> None:
    async with trio.open_nursery() as nursery:
        world = World(nursery, tmp_path, thieves=2)
        world.cost_s = lambda index: 0.2
        world.factors[LEADER.id] = 1000.0
        took_s = await world.run(20, 60.0)
        assert took_s < 2.5 * 20 * 0.2 / 2
        assert world.most == 2
        nursery.cancel_scope.cancel()


@pytest.mark.slow
async def test_impure_tasks_never_run_twice_however_slow(
    tmp_path: Path, autojump_clock: trio.testing.MockClock
) -> None:
    async with trio.open_nursery() as nursery:
        world = World(nursery, tmp_path, thieves=3)
        world.cost_s = lambda index: 1.0
        slow = list(world.peers)[2]
        world.factors[slow] = 20.0
        took_s = await world.run(12, 60.0, pure=False)
        assert took_s >= 20.0
        assert world.most == 1
        assert world.executed == Counter(range(12))
        nursery.cancel_scope.cancel()


@pytest.mark.slow
async def test_peer_that_wakes_up_again_changes_nothing(
    tmp_path: Path, autojump_clock: trio.testing.MockClock
) -> None:
    async with trio.open_nursery() as nursery:
        world = World(nursery, tmp_path, thieves=5)
        nursery.start_soon(gone_bad, world)
        await world.run(TASKS, 60.0)
        done = world.team.scheduler.ledger.stage(0).done
        world.stopped.clear()
        world.silent.clear()
        world.changed.set()
        await trio.sleep(30.0)
        assert world.team.scheduler.ledger.stage(0).done == done == TASKS
        assert sum(tally.done for tally in world.team.scheduler.tallies.values()) == TASKS
        assert not any(helper.remote.held() for helper in world.peers.values())
        nursery.cancel_scope.cancel()
