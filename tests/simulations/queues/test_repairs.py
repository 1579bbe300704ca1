"""A dormant job follows each change of the machines that can keep it, whenever that happens."""

import pytest
import trio
from msgspec.structs import replace

from grid.peer.policy.quarantine import Quarantine
from grid.peer.queue import dormancy
from grid.replication.supervision import ReplicaSupervisor
from grid.worker.sandbox.probe import Probe
from simulations.host import Host
from simulations.scenario import Size
from tests.simulations.queues.story import COMMAND, tell

UNFIT = replace(COMMAND, tags=("none",))
"""This job fits no machine, so only a repair wakes it."""


@pytest.fixture(autouse=True)
def sleep_soon(monkeypatch):
    monkeypatch.setattr(dormancy, "SETTLE_S", 0.5)


async def sleeps_on(world, *hosts, job=0):
    """Wait until the job is dormant on these hosts, and has no other members."""
    members = {host.identity.id for host in hosts}

    def is_settled(host):
        return (
            world.sleeps(host, job) and {*world.held(host, job).closed_replica.members} == members
        )

    await world.reach(lambda: all(map(is_settled, hosts)), 30)


@pytest.mark.parametrize(
    ("staying", "leaving", "arriving"),
    [([0], [], [1]), ([0, 1], [2], []), ([0, 1], [2], [3])],
    ids=["one arrives", "one leaves", "one replaces another"],
)
def test_change_while_the_group_closes(monkeypatch, staying, leaving, arriving):
    closing, may_close, leave = trio.Event(), trio.Event(), ReplicaSupervisor._leave

    async def plot(world, *hosts):
        async def leave_late(supervisor, replica):
            if any(supervisor.identity.id == hosts[each].identity.id for each in staying):
                closing.set()
                await may_close.wait()
            await leave(supervisor, replica)

        for each in arriving:
            await hosts[each].kill()
        with monkeypatch.context() as patch, trio.fail_after(60):
            patch.setattr(ReplicaSupervisor, "_leave", leave_late)
            await world.submit()
            await closing.wait()
            for each in leaving:
                await hosts[each].leave()
            for each in arriving:
                hosts[each].start(world.nursery)
            others = {hosts[each].identity.id for each in (*staying[1:], *arriving)}
            await world.reach(lambda: {*hosts[0].peer.mesh.connected()} == others)
        assert not world.sleeps(hosts[0], 0)
        may_close.set()
        await sleeps_on(world, *(hosts[each] for each in (*staying, *arriving)))

    tell(plot, [Size(1)] * len(staying + leaving + arriving), [UNFIT], drains=False)


def test_machine_begins_to_trust_the_job(monkeypatch):
    monkeypatch.setattr(Host, "probe", lambda host: Probe("", "it has no sandbox"))

    async def plot(world, submitter, other):
        await world.submit()
        await sleeps_on(world, submitter)
        await other.ask("trust", {"peers": ["all"]})
        await sleeps_on(world, submitter, other)

    tell(plot, [Size(1)] * 2, [UNFIT], drains=False)


def test_quarantine_ends(monkeypatch):
    barred = []
    monkeypatch.setattr(Quarantine, "bars", lambda self, owner, peer: peer in barred)

    async def plot(world, submitter, other):
        barred.append(other.identity.id)
        await world.submit()
        await sleeps_on(world, submitter)
        barred.clear()
        await sleeps_on(world, submitter, other)

    tell(plot, [Size(1)] * 2, [UNFIT], drains=False)


@pytest.mark.slow
def test_job_that_stays_awake_at_the_front_delays_no_repair(monkeypatch):
    monkeypatch.setattr(dormancy, "CHECKS_MAX", 1)
    job = replace(COMMAND, tags=("ssd",))

    async def plot(world, laptop, server, spare):
        await spare.kill()
        await world.submit()
        await sleeps_on(world, laptop, server, job=3)
        spare.start(world.nursery)
        await world.reach(lambda: not world.sleeps(server, 2))
        await world.cancel(world.by_number[1])
        await sleeps_on(world, laptop, server, spare, job=3)

    tell(plot, [Size(0), Size(1, tags=("ssd",)), Size(0)], [job] * 4)
