"""Tests the rules for jobs with actors that the scenario "actors" doesn't reach by itself."""

from __future__ import annotations

import errno

import pytest
import trio

from grid.protocol.job import JobId
from grid.replication.state import actors
from grid.scheduler.actors import keeping, record, volume_store, volumes
from grid.scheduler.tasks.speculation import Speculator
from simulations import programs, scenario, world
from simulations.doubles import actors as doubles
from simulations.programs import Function
from simulations.scenario import Job
from tests.simulations import test_takeover

pytestmark = pytest.mark.slow


@pytest.fixture
def reads(monkeypatch):
    """Make volumes tiny, and return a list that gets the contents of each volume that is read."""
    found, read = [], volume_store.VolumeStore.read

    async def noted(self, blob):
        found.append(await read(self, blob))
        return found[-1]

    monkeypatch.setattr(volume_store.VolumeStore, "read", noted)
    monkeypatch.setattr(actors, "RUN_CALLS", 2)
    monkeypatch.setattr(record, "VOLUME_BYTES", 1000)
    monkeypatch.setattr(volumes, "VOLUME_BYTES", 1000)
    return found


@pytest.fixture
def long_history(monkeypatch, reads):
    """Make the job of a story draw tickets without any checkpoint or snapshot of its actor."""

    async def program(script):
        desk = await script.desk()
        async for ticket in script.tickets(desk, Function("draw", script.mean_s), script.tasks):
            script.say(f"{ticket}")

    monkeypatch.setitem(programs.PROGRAMS, "tickets", program)
    monkeypatch.setattr(test_takeover, "JOB", Job("tickets", 40, 1.0))
    monkeypatch.setattr(doubles, "SAVE_EVERY", 1 << 30)


def replica_on(host, story):
    return host.peer.replicas.get(JobId(bytes.fromhex(story.job.id)))


async def answered(host, story, count):
    """Wait until the host's replica has this many answers, and return its table of actors."""
    with trio.fail_after(60):
        while True:
            table = replica_on(host, story).job_state.actors
            if any(actor.answered >= count for actor in table.actors.values()):
                return table
            await trio.sleep(0.05)


def test_tickets_are_exact_when_reruns_read_their_answers_from_volumes(reads):
    assert world.run(scenario.load("actors"), 6).violations == []
    assert reads


@pytest.mark.usefixtures("long_history")
def test_next_leader_reads_the_scripts_answers_and_the_actors_calls_from_volumes(reads):
    async def plot(story, laptop, one, two):
        await story.detach()
        table = await answered(one, story, 110)
        assert len(table.volumes) > 2
        assert not reads, "a first run has looked for its callers on the disk"
        leader = next(host for host in story.hosts if replica_on(host, story).has_lease())
        await leader.kill(power=True)
        await story.finishes(one if leader is two else two)

    test_takeover.play(plot, 3)
    assert any(actors.SCRIPT.path in each.callers for each in reads)
    assert any(0 in calls for each in reads for calls in each.lists.values())


@pytest.mark.usefixtures("long_history")
def test_job_waits_for_the_only_machine_that_still_has_a_volume():
    async def plot(story, *hosts):
        await story.detach()
        table = await answered(hosts[1], story, 110)
        first = next(blob for blob, volume in table.volumes.items() if volume.script)
        leader = next(host for host in hosts if replica_on(host, story).has_lease())
        others = [host for host in hosts if host is not leader]
        await leader.kill()
        for host in others:
            (await host.peer.services.store.path(first)).unlink()
        await trio.sleep(30)
        assert (await story.ask(others[0], "show"))["state"] == "running"
        leader.start(story.nursery)
        await story.finishes(others[0])

    test_takeover.play(plot, 3)


@pytest.mark.usefixtures("long_history")
def test_calls_stay_in_the_table_while_the_leader_cannot_store_a_volume(monkeypatch):
    has_room, put = trio.Event(), keeping._put

    async def put_if_room(data, volume):
        if not has_room.is_set():
            raise OSError(errno.ENOSPC, "No space left on device")
        return await put(data, volume)

    async def plot(story, laptop, helper):
        await story.detach()
        assert not (await answered(helper, story, 80)).volumes
        has_room.set()
        assert (await answered(helper, story, 130)).volumes
        await story.finishes(helper)

    monkeypatch.setattr(keeping, "_put", put_if_room)
    test_takeover.play(plot, 2)


@pytest.mark.parametrize("has_actor", [False, True])
def test_no_task_gets_a_twin_once_the_job_has_an_actor(monkeypatch, has_actor):
    late, sweep = [], Speculator.sweep

    def noted(*arguments):
        late.append(sweep(*arguments))
        return late[-1]

    async def program(script):
        if has_actor:
            await script.desk()
        await programs.sums(script)

    async def plot(story, laptop, helper):
        helper.slow = 10.0
        await story.detach()
        await story.finishes(laptop)

    monkeypatch.setattr(Speculator, "sweep", noted)
    name = "with_desk" if has_actor else "without_desk"
    monkeypatch.setitem(programs.PROGRAMS, name, program)
    monkeypatch.setattr(test_takeover, "JOB", Job(name, 6, 1.0))
    test_takeover.play(plot, 2)
    assert any(late) != has_actor
