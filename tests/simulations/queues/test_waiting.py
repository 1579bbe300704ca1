"""Jobs wait in order and asleep, and a submitter that was away doesn't run them alone."""

import pytest
import trio
from msgspec.structs import replace

from grid.peer.queue import job_queue
from simulations.scenario import Size
from tests.simulations.queues.story import COMMAND, SCRIPT, tell

pytestmark = pytest.mark.slow


def test_jobs_keep_their_order_when_their_leader_dies():
    async def plot(world, laptop, server, spare):
        await world.submit()
        await world.reach(lambda: world.sleeps(server, 5))
        await laptop.kill()
        await trio.sleep(5)
        world.watch.gate.set()
        await world.reach(world._all_final)
        assert world.order == [0, 4, 2, 3, 5, 1]
        assert "second starts" not in world.counters

    jobs = [SCRIPT, replace(SCRIPT, priority=-1), COMMAND, SCRIPT, replace(COMMAND, priority=1)]
    tell(plot, [Size(0), Size(1), Size(0)], [*jobs, COMMAND])


def test_first_job_of_a_long_sleeping_queue_is_first_on_a_new_machine(monkeypatch):
    monkeypatch.setattr(job_queue, "SWEPT_MAX", 1)

    async def plot(world, laptop, spare, server):
        await server.kill()
        await world.submit()
        await world.reach(lambda: world.sleeps(spare, 5))
        await trio.sleep(1)
        server.start(world.nursery)
        await world.reach(lambda: world.order)
        assert world.order == [0]

    tell(plot, [Size(0), Size(0), Size(1)], [replace(COMMAND, replicas=2)] * 6, drains=False)


def test_timeout_counts_time_without_a_machine_but_not_time_behind_others():
    async def plot(world, laptop, server):
        await world.submit()
        await world.reach(lambda: world.sleeps(server, 2) and world.sleeps(server, 3))
        await trio.sleep(15)
        assert world.watch.ended == {3}
        assert (await world.ask(laptop, "wait", 3))["error"]["code"] == "timeout"

    timed = [SCRIPT, COMMAND, replace(COMMAND, gpus=1)]
    tell(plot, [Size(0), Size(1)], [SCRIPT, *(replace(job, timeout_s=10) for job in timed)])


def test_jobs_sleep_until_their_dependencies_end_even_without_their_submitter():
    async def plot(world, laptop, server, spare):
        await world.submit()
        await world.reach(lambda: world.sleeps(server, 1) and world.sleeps(server, 2))
        terms = [world.held(server, job).closed_replica.term for job in (1, 2)]
        await trio.sleep(40)
        assert [world.held(server, job).closed_replica.term for job in (1, 2)] == terms
        await laptop.kill()

    jobs = [SCRIPT, replace(COMMAND, after=(0,)), replace(SCRIPT, after=(1,))]
    tell(plot, [Size(0), Size(2), Size(0)], jobs)


@pytest.mark.parametrize("absence", ["restart", "suspension"])
def test_submitter_that_was_away_starts_only_the_job_that_its_user_insists_on(absence):
    async def plot(world, laptop, server, spare):
        def started_on_laptop():
            runs = (run for runs in world.watch.runs.values() for run in runs)
            return {run.job for run in runs if run.host is laptop} - {1}

        await world.submit()
        await world.reach(lambda: world.sleeps(laptop, 4))
        world.network.partition(laptop.name, [server.name, spare.name])
        if absence == "restart":
            await laptop.kill()
        else:
            laptop.freezer.freeze()
        world.watch.gate.set()
        await trio.sleep(15)
        await world.reach(lambda: world.watch.ended >= {0, 2, 3, 4})

        if absence == "restart":
            laptop.start(world.nursery)
        else:
            laptop.freezer.thaw()
        await trio.sleep(60)
        assert not started_on_laptop()
        assert "grid start" in str(await world.ask(laptop, "explain", 4))
        assert "held until: grid start" in (await laptop.ask("jobs", {}))[0]["wait_reason"]
        await world.ask(laptop, "start", 3)
        await world.reach(started_on_laptop)
        await trio.sleep(20)
        world.network.heal()
        await world.reach(lambda: not laptop.peer.jobs.hosted_jobs(), 120)
        assert started_on_laptop() == {3}

    jobs = [SCRIPT, SCRIPT, COMMAND, SCRIPT, COMMAND]
    tell(plot, [Size(1), Size(1), Size(0)], jobs, plain_links=False)
