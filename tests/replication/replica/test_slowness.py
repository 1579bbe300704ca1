"""Tests that slow members keep their places, while dead ones are still replaced quickly."""

from __future__ import annotations

import pytest
import trio
from msgspec.structs import replace

from grid.protocol.messages import Mail, Message, decode, encode
from grid.replication.delays import HALF_LIFE_S, Delays
from grid.replication.raft import messages as raft
from grid.replication.raft.limits import DOUBT_S, ELECTION_S
from tests.replication.replica.conftest import Peers
from tests.replication.replica.world import Host, World


def slow_disks(world: World, write_s: float) -> None:
    for host in world.hosts:

        async def run(fn, *arguments):
            await trio.sleep(write_s)
            return fn(*arguments)

        host.disk.run = run


async def stall(world: World, host: Host, seconds: float) -> None:
    """Hold up all messages from and to `host`, as a stalled process or a full link does."""
    held = []

    def hold(sender: Host, to: Host, message: Message) -> bool:
        if host in (sender, to):
            held.append((sender, to, encode(message)))
        return host not in (sender, to)

    before, world.watch = world.watch, hold
    await trio.sleep(seconds)
    world.watch = before
    for sender, to, data in held:
        world.send(sender, to, data)
        # A connection keeps the order of its messages.
        await trio.sleep(1e-5)
    await trio.sleep(1)


async def test_disks_that_take_ten_seconds_cost_no_takeover_and_no_member(
    peers: Peers, autojump_clock: object
) -> None:
    async with peers(4) as world:
        job = await world.found(replicas=3)
        host, replica = await world.led(job)
        members = replica.raft.log.config
        slow_disks(world, 10)
        for at in range(3):
            await world.say(replica, at, b"x")
        assert (world.leader(job), replica.term, replica.raft.log.config) == (host, 1, members)


async def test_election_succeeds_on_disks_that_are_slower_than_its_timeout(
    peers: Peers, autojump_clock: object
) -> None:
    async with peers(3) as world:
        job = await world.found()
        host, _ = await world.led(job)
        await world.kill(host.number)
        slow_disks(world, 3)
        _, new = await world.led(job, 90, but=host)
        assert not new.branch.name


@pytest.mark.slow
@pytest.mark.parametrize("who", [1, 2])
async def test_short_stalls_prepare_the_group_for_longer_ones(
    peers: Peers, autojump_clock: object, who: int
) -> None:
    async with peers(4) as world:
        job = await world.found(replicas=3)
        host, replica = await world.led(job)
        members = replica.raft.log.config
        for seconds in (1, 5, 20):
            await stall(world, world[who], seconds)
        assert (world.leader(job), replica.term, replica.raft.log.config) == (host, 1, members)


async def test_needless_takeover_is_not_repeated(peers: Peers, autojump_clock: object) -> None:
    async with peers(3) as world:
        job = await world.found()
        first, _ = await world.led(job)
        await stall(world, first, 4)
        second, replica = await world.led(job, but=first)
        await stall(world, second, 4)
        assert (world.leader(job), replica.term) == (second, 2)


async def test_leader_that_dies_after_delays_is_replaced_at_once(
    peers: Peers, autojump_clock: object
) -> None:
    async with peers(3) as world:
        job = await world.found()
        host, _ = await world.led(job)
        await stall(world, host, 1.25)
        await world.kill(host.number)
        await world.led(job, DOUBT_S + 0.1, but=host)


@pytest.mark.slow
@pytest.mark.parametrize("calm_again", [False, True])
async def test_unplugged_leader_of_a_calm_group_is_replaced_within_three_seconds(
    peers: Peers, autojump_clock: object, calm_again: bool
) -> None:
    async with peers(3) as world:
        job = await world.found()
        host, _ = await world.led(job)
        if calm_again:
            await stall(world, host, 1)
            for each in world.hosts:
                each.replica(job).loop.delays._peak_at_s -= 8 * HALF_LIFE_S
        await trio.sleep(10)
        world.isolate(host.number)
        await world.led(job, 3, but=host)


async def test_lease_ends_before_followers_that_promise_no_grace_may_vote(
    peers: Peers, autojump_clock: object
) -> None:
    """The replies of earlier releases lack the field `grace_ms`."""
    async with peers(3) as world:
        job = await world.found()
        host, replica = await world.led(job)
        send = world.send

        def without_grace(sender: Host, to: Host, data: bytes) -> None:
            mail = decode(data)
            if isinstance(mail, Mail) and mail.data:
                message = raft.decode(mail.data)
                if isinstance(message, raft.AppendReply):
                    data = encode(replace(mail, data=raft.encode(replace(message, grace_ms=0))))
            send(sender, to, data)

        world.send = without_grace
        await trio.sleep(1)
        await stall(world, host, 1.25)
        assert replica.has_lease()
        assert replica.raft.grace_s > ELECTION_S
        world.isolate(host.number)
        await trio.sleep(ELECTION_S)
        assert not replica.has_lease()
        # The followers wait for longer, but not once the former leader has asked for their votes.
        world.cut.clear()
        await world.led(job, 2 * ELECTION_S)


@pytest.mark.slow
async def test_job_outlasts_a_takeover_that_silences_every_leader(
    peers: Peers, autojump_clock: object
) -> None:
    """Each new leader is silent for longer than any delay that the members would learn from."""
    async with peers(3) as world:
        job = await world.found(strict=True)
        host, replica = await world.led(job)
        for _ in range(8):
            term = replica.term
            await trio.sleep(0.5)
            await stall(world, host, 35)
            if replica.has_lease() and replica.term == term:
                break
            host, replica = await world.led(job)
        else:
            pytest.fail("every leader was replaced")
        assert "6 times in a row without a new result or output. " in replica.explain_takeovers()
        await world.say(replica, 0, b"x")
        assert "and has advanced since" in replica.explain_takeovers()
        replica.loop.delays = Delays()
        assert replica.explain_takeovers() == ""
