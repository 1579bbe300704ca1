"""Tests that a job's replicas converge after random crashes and network splits.

When a majority is lost, the survivors continue in a branch (a separate history of the job's log).
Once all hosts are back, there must be a single branch with one leader, and every host must be in
it.
"""

from __future__ import annotations

import contextlib
import random
from pathlib import Path

import pytest
import trio
from trio.testing import MockClock

from grid.protocol.branches import Standing, wins
from grid.protocol.errors import NotLeadingError
from grid.protocol.job import JobId
from grid.replication.state.events import Confirmed
from grid.replication.state.job_state import JobState
from grid.replication.state.snapshot import encode_state
from tests.replication.replica.conftest import Peers
from tests.replication.replica.world import Host, World, output, world_of

pytestmark = pytest.mark.slow


FORGET_S = 20.0
"""After this long without an announcement from a leader, a host accepts any other leader's."""


class Gossip:
    """A stand-in for the peers' gossip.

    Each leader regularly announces the job's state, and each host keeps the highest-ranking
    announcement that it has received.
    """

    def __init__(self, world: World, job: JobId) -> None:
        self.world = world
        self.job = job
        self.version: dict[tuple[bytes, int], int] = {}

    async def run(self) -> None:
        while True:
            for host in self.world.hosts:
                replica = host.replica(self.job)
                if replica is not None and replica.has_lease():
                    key = replica.branch.name, replica.term
                    self.version[key] = self.version.get(key, 0) + 1
                    news = replica.standing_branch, replica.term, self.version[key], False
                    for other in self.world.hosts:
                        self.hear(other, host, news)
            await trio.sleep(5)

    def hear(self, host: Host, leader: Host, news: Standing) -> None:
        if not host.up or not self.world.open(leader, host):
            return
        known = host.news.get(self.job)
        if known is None or wins(news, known[0]) or trio.current_time() - known[2] > FORGET_S:
            host.news[self.job] = news, leader.id, trio.current_time()
        assert host.replicas is not None
        host.replicas.heard(self.job, host.news[self.job][0])


async def upheaval(folder: Path, seed: int) -> None:
    rng = random.Random(seed)
    async with world_of(folder, 5, seed) as world:
        job = await world.found()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(Gossip(world, job).run)
            for _ in range(12):
                action = rng.random()
                down = [host for host in world.hosts if not host.up]
                if action < 0.35 and len(down) < 4:
                    victims = rng.sample(
                        [host for host in world.hosts if host.up], rng.randrange(1, 5 - len(down))
                    )
                    await world.kill(*(host.number for host in victims), power=rng.random() < 0.5)
                elif action < 0.6 and down:
                    for host in rng.sample(down, rng.randrange(1, len(down) + 1)):
                        await world.start(host.number)
                elif action < 0.75:
                    world.isolate(*rng.sample(range(1, 6), rng.randrange(1, 4)))
                elif action < 0.8:
                    world.cut.add((rng.randrange(1, 6), rng.randrange(1, 6)))
                else:
                    world.cut.clear()
                for host in world.hosts:
                    replica = host.replica(job)
                    if replica is not None and replica.has_lease():
                        with contextlib.suppress(NotLeadingError):
                            replica.propose([output(replica.job_state.output_length[1], b"x")])
                await trio.sleep(rng.uniform(0.1, 12))
            world.cut.clear()
            for host in world.hosts:
                if not host.up:
                    await world.start(host.number)
            await world.until(lambda: _one(world, job), 240)
            nursery.cancel_scope.cancel()


def _one(world: World, job: JobId) -> bool:
    """Return True if all five hosts hold the same branch, with identical state and a leader."""
    held = [
        replica
        for host in world.hosts
        if host.replicas is not None
        for replica in host.replicas.all()
    ]
    if (
        len(held) != 5
        or len({replica.branch.name for replica in held}) != 1
        or world.leader(job) is None
    ):
        return False
    states = {encode_state(replica.job_state) for replica in held}
    return len(states) == 1 and all(len(replica.voters) == 5 for replica in held)


async def test_after_any_upheaval_one_branch_is_left(
    tmp_path: Path, autojump_clock: MockClock
) -> None:
    for seed in (0, 1, 2, 5, 18, 136):  # The last three seeds have exposed bugs.
        folder = tmp_path / str(seed)
        folder.mkdir()
        await upheaval(folder, seed)


async def test_shown_output_outlives_a_branch_even_if_its_replica_has_restarted(
    peers: Peers, autojump_clock: object
) -> None:
    async with peers(3) as world, trio.open_nursery() as nursery:
        job = await world.found()
        nursery.start_soon(Gossip(world, job).run)
        _, replica = await world.led(job)
        await world.say(replica, 0, b"a")
        world.isolate(3)
        await world.say(replica, 1, b"shown")
        await world.kill(1, 2, power=True)
        await world.until(lambda: bool(world[3].replica(job).branch.name))
        world.cut.clear()
        await world.start(2)

        def confirmed() -> list[int]:
            held = [host.replica(job) for host in (world[2], world[3])]
            states = [
                each.job_state for each in held if each and each.branch.name and not each.empty
            ]
            return [state.output_length[1] for state in states if state.provisional is None]

        await world.until(lambda: len(confirmed()) == 2, 100)
        assert confirmed() == [6, 6]
        nursery.cancel_scope.cancel()


def _branched(world: World, job: JobId, *numbers: int) -> list[JobState]:
    """Return the job's state on each of these hosts that holds a branch."""
    held = [world[number].replica(job) for number in numbers]
    return [each.job_state for each in held if each and each.branch.name and not each.empty]


async def _show_without_4_and_5(world: World, job: JobId) -> None:
    """Commit one byte of output on all five hosts, and five more on hosts 1 to 3 only."""
    _, replica = await world.led(job)
    await world.say(replica, 0, b"a")
    world.isolate(4, 5)
    await world.say(replica, 1, b"shown")


async def _confirmed_lengths(world: World, job: JobId, *numbers: int) -> list[int]:
    """Wait until these hosts hold a confirmed branch, and return the length of its output."""

    def lengths() -> list[int]:
        states = _branched(world, job, *numbers)
        return [state.output_length[1] for state in states if state.provisional is None]

    await world.until(lambda: len(lengths()) == len(numbers), 200)
    return lengths()


async def test_shown_output_outlives_a_rival_branch_when_only_a_leaderless_branch_has_it(
    peers: Peers, autojump_clock: object
) -> None:
    async with peers(5) as world, trio.open_nursery() as nursery:
        job = await world.found(alone_after_s=40.0)
        nursery.start_soon(Gossip(world, job).run)
        await _show_without_4_and_5(world, job)
        await world.kill(1)
        await world.until(lambda: len(_branched(world, job, 2, 3, 4, 5)) == 4)
        await trio.sleep(1)
        # Host 2 is the only survivor with the output, and has it in a branch that has no leader.
        # If it joined the branch of hosts 4 and 5, three of the five old voters would confirm that.
        await world.kill(2, 3)
        world[2].news.clear()
        world.cut.clear()
        await world.start(2)
        assert await _confirmed_lengths(world, job, 2, 4, 5) == [6, 6, 6]
        nursery.cancel_scope.cancel()


async def test_shown_output_outlives_a_branch_that_is_lost_just_after_its_announcement(
    peers: Peers, autojump_clock: object
) -> None:
    async with peers(5) as world, trio.open_nursery() as nursery:
        job = await world.found()
        gossip = Gossip(world, job)
        nursery.start_soon(gossip.run)
        await _show_without_4_and_5(world, job)
        await world.kill(1, 2)
        await world.until(lambda: len(_branched(world, job, 3, 4, 5)) == 3)
        await trio.sleep(1)
        # Host 1 learns of host 3's branch, which has the output, but never gets a copy of it.
        world.watch = lambda sender, to, message: sender.number != 3
        await world.start(1)
        gossip.hear(world[1], world[3], (world[3].replica(job).standing_branch, 1, 99, False))
        await trio.sleep(0.1)
        await world.kill(3)
        world.cut.clear()
        assert await _confirmed_lengths(world, job, 1, 4, 5) == [6, 6, 6]
        nursery.cancel_scope.cancel()


async def _split_with_host_1_ahead(world: World, job: JobId, *sides: tuple[int, ...]) -> None:
    """Let each side open a branch. Host 1's has an uncommitted byte, and so the lowest name."""
    _, replica = await world.led(job)
    await world.say(replica, 0, b"a")
    await trio.sleep(1)
    for side in sides:
        world.isolate(*side)
    replica.propose([output(1, b"x")])
    numbers = [number for side in sides for number in side]
    await world.until(lambda: len(_branched(world, job, *numbers)) == len(numbers))


async def _rivals_without_host_5(
    world: World, nursery: trio.Nursery, alone_after_s: float
) -> tuple[JobId, Gossip]:
    """Found a job, kill host 5, and let hosts 1 and 4 open one branch and 2 and 3 another."""
    job = await world.found(alone_after_s=alone_after_s)
    gossip = Gossip(world, job)
    nursery.start_soon(gossip.run)
    await world.led(job)
    await world.kill(5)
    await _split_with_host_1_ahead(world, job, (1, 4), (2, 3))
    return job, gossip


async def test_confirmed_branch_outlives_a_rival_after_its_last_replica_has_restarted(
    peers: Peers, autojump_clock: object
) -> None:
    async with peers(3) as world, trio.open_nursery() as nursery:
        job = await world.found(alone_after_s=90.0)
        nursery.start_soon(Gossip(world, job).run)
        await _split_with_host_1_ahead(world, job, (1,), (2,), (3,))
        world.cut.clear()
        world.isolate(1)
        await _confirmed_lengths(world, job, 2, 3)
        (replica,) = [each for n in (2, 3) if (each := world[n].replica(job)).has_lease()]
        await world.say(replica, 1, b"shown")
        await world.kill(2, 3)
        world[3].news.clear()
        world.cut.clear()
        await world.start(3)
        assert await _confirmed_lengths(world, job, 1, 3) == [6, 6]
        nursery.cancel_scope.cancel()


async def test_branch_confirmed_by_waiting_outlives_a_rival_after_a_restart(
    peers: Peers, autojump_clock: object
) -> None:
    async with peers(5) as world, trio.open_nursery() as nursery:
        job, _ = await _rivals_without_host_5(world, nursery, alone_after_s=60.0)
        await world.kill(1, 4)
        await _confirmed_lengths(world, job, 2, 3)
        _, replica = await world.led(job)
        await world.say(replica, 1, b"shown")
        await world.kill(2, 3)
        world[3].news.clear()
        world.cut.clear()
        await world.start(1, 3, 4)
        assert await _confirmed_lengths(world, job, 1, 3, 4) == [6, 6, 6]
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("knows_its_vote", [False, True])
async def test_old_voter_that_changes_sides_confirms_only_one_of_two_branches(
    peers: Peers, autojump_clock: object, knows_its_vote: bool
) -> None:
    async with peers(5) as world, trio.open_nursery() as nursery:
        job, _ = await _rivals_without_host_5(world, nursery, alone_after_s=600.0)

        def has_vote() -> bool:
            first = world[2].replica(job).branch.name
            held = [world[number].replica(job) for number in ((5,) if knows_its_vote else (2, 3))]
            return any(
                each and each.branch.name == first and world[5].id in each.voters for each in held
            )

        # Host 5 joins the branch of hosts 2 and 3, and hears no more of it once it has a vote.
        world.watch = lambda sender, to, message: to.number != 5 or not has_vote()
        world.cut.clear()
        world.isolate(1, 4)
        await world.start(5)
        await world.until(has_vote)
        await trio.sleep(1)
        world.cut.clear()
        world.isolate(2, 3)
        world.watch = lambda sender, to, message: True
        await trio.sleep(90)
        is_confirmed = [
            any(state.provisional is None for state in _branched(world, job, *side))
            for side in ((2, 3), (1, 4))
        ]
        assert is_confirmed == [knows_its_vote, not knows_its_vote]
        nursery.cancel_scope.cancel()


async def test_leader_that_has_proposed_a_confirmation_does_not_change_sides(
    peers: Peers, autojump_clock: object
) -> None:
    async with peers(5) as world, trio.open_nursery() as nursery:
        job, gossip = await _rivals_without_host_5(world, nursery, alone_after_s=600.0)
        await trio.sleep(1)
        leader, follower = sorted(
            (2, 3), key=lambda number: not world[number].replica(job).has_lease()
        )
        replica = world[leader].replica(job)

        def has_proposed() -> bool:
            batches = replica._events_after(replica.applied_index)
            return any(Confirmed() in batch for batch in batches)

        # The followers store the confirmation, but their answers are lost.
        world.watch = lambda sender, to, message: to.number != leader or not has_proposed()
        world.cut.clear()
        world.isolate(1, 4)
        await world.start(5)
        await world.until(has_proposed)
        await trio.sleep(0.1)
        world.cut.clear()
        world.isolate(follower, 5)
        world.watch = lambda sender, to, message: True
        gossip.hear(world[leader], world[1], (world[1].replica(job).standing_branch, 1, 99, False))
        await trio.sleep(90)
        assert [state.provisional for state in _branched(world, job, follower, 5)] == [None, None]
        assert all(state.provisional for state in _branched(world, job, 1, 4))
        nursery.cancel_scope.cancel()
