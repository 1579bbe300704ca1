"""Tests that a machine which rests or departs gives up its tasks and scripts, and harms no job."""

from __future__ import annotations

import math
import time
from contextlib import asynccontextmanager

import pytest
import trio

from grid.peer.rest import departure
from grid.platform.activity import Activity
from grid.protocol.job import JobId
from grid.worker.workspace_builder import open_workspace
from simulations.doubles import children
from simulations.doubles.sources import here
from simulations.scenario import Job
from tests.simulations import test_takeover
from tests.simulations.test_takeover import disable, play

pytestmark = pytest.mark.slow


@pytest.fixture
def starts(monkeypatch):
    """Return a list that receives (host, argument, time) whenever a task starts."""
    found, task = [], children._Worker._task

    async def recorded(worker, function, argument):
        found.append((here.get().name, argument, trio.current_time()))
        return await task(worker, function, argument)

    monkeypatch.setattr(children._Worker, "_task", recorded)
    return found


def long_job(monkeypatch, tasks, mean_s):
    monkeypatch.setattr(test_takeover, "JOB", Job("sums", tasks, mean_s))


async def rejoin(story, host, **options):
    await host.stop()
    host.options = options
    host.start(story.nursery)
    await host.ready.wait()
    await trio.sleep(3)


def slots(host):
    return host.peer.services.slots


def run_on(story, host):
    return host.peer.jobs.run_of(JobId(bytes.fromhex(story.job.id)))


def workers(host):
    return [worker for runner in slots(host).runners for worker in runner.workers]


async def row(asker, host):
    return next(row for row in (await asker.ask("status", {}))["peers"] if row["name"] == host.name)


def test_paused_helper_returns_its_tasks_at_once_and_works_again_after_resume(monkeypatch, starts):
    long_job(monkeypatch, 12, 4.0)

    async def plot(story, leader, helper):
        await story.detach(strict=True, script_on="here")
        await trio.sleep(1)
        run = run_on(story, leader)
        held, queued = run.scheduler.claims.total(helper.identity.id), run.place.runner.queue.total
        assert held > slots(helper).busy == 2
        assert (await helper.ask("pause", {}))["busy"] == 0
        await trio.sleep(0.1)
        assert run.place.runner.queue.total == queued + held
        assert workers(helper) == []
        assert helper.identity.id not in run.helpers._placement.asked
        assert (await row(leader, helper))["idle_because"] == "rests: paused"
        starts.clear()
        await trio.sleep(3)
        assert helper.name not in {name for name, *_ in starts}
        await helper.ask("resume", {})
        await story.finishes(leader)
        assert helper.name in {name for name, *_ in starts}

    play(plot, 2)


def test_finish_lets_running_tasks_end_and_no_task_runs_twice(monkeypatch, starts):
    long_job(monkeypatch, 8, 2.0)

    async def plot(story, leader, helper):
        await leader.ask("pause", {})
        await story.detach()
        await trio.sleep(0.3)
        running = len(starts)
        assert (await helper.ask("pause", {"finish": True}))["busy"] == 2
        await trio.sleep(12)
        assert (await story.ask(leader, "show"))["stages"][0]["done"] == len(starts) == running
        assert workers(helper) == []
        await leader.ask("resume", {})
        await story.finishes(leader)
        assert sorted(argument for _, argument, _ in starts) == list(range(8))

    play(plot, 2)


def test_pause_survives_a_restart_and_passes_while_the_machine_is_suspended():
    async def plot(story, host):
        await host.ask("pause", {"until_s": host.wall_s() + 3600})
        await rejoin(story, host)
        assert slots(host).rests_because.startswith("paused until ")
        host.wall_offset_s += 3600
        await trio.sleep(1.1)
        assert slots(host).rests_because == ""

    play(plot, 1)


def test_desk_rests_while_in_use_on_battery_or_outside_its_hours():
    async def plot(story, other, desk):
        hour = time.localtime(desk.wall_s() + 60).tm_hour
        hours = f"{(hour - 1) % 24:02}:00-{(hour + 1) % 24:02}:00"
        desk.observed = Activity(is_in_use=True)
        await rejoin(story, desk, when_idle=True, hours=hours)
        assert slots(desk).rests_because == "someone is using it"
        assert (await row(other, desk))["slots"]["total"] == 0
        for observed, offset_s, reason in (
            (Activity(is_on_battery=True), 0, "on battery"),
            (Activity(), 0, ""),
            (Activity(), 2 * 3600, f"outside its hours ({hours})"),
        ):
            desk.observed, desk.wall_offset_s = observed, offset_s
            await trio.sleep(3.1)
            assert (await desk.ask("resume", {}))["rests_because"] == reason

    play(plot, 2)


def test_script_avoids_a_desk_and_leaves_a_resting_machine(monkeypatch):
    long_job(monkeypatch, 40, 3.0)

    async def plot(story, laptop, desk, server):
        await rejoin(story, desk, when_idle=True)
        await story.detach()
        await laptop.ask("pause", {})
        await trio.sleep(2)
        assert run_on(story, laptop), "a machine keeps its own script"
        run_on(story, laptop).replica.resign([desk.identity.id])
        await laptop.kill()
        await trio.sleep(8)
        assert run_on(story, server)
        await server.ask("pause", {})
        await trio.sleep(4)
        assert run_on(story, desk)
        await server.ask("resume", {})
        assert await story.finishes(server) == desk.name

    play(plot, 3)


def test_resting_machine_keeps_a_script_that_no_other_can_start():
    async def plot(story, laptop, desk, broken):
        disable(broken)
        await story.detach()
        await desk.ask("pause", {})
        await laptop.kill()
        await trio.sleep(10)
        epoch = run_on(story, desk).epoch
        await trio.sleep(15)
        assert run_on(story, desk).epoch == epoch
        await desk.ask("resume", {})
        assert await story.finishes(broken) == desk.name

    play(plot, 3)


def test_borrowed_machine_is_no_replica_and_starts_no_task_that_it_would_lose(monkeypatch, starts):
    long_job(monkeypatch, 40, 4.0)
    monkeypatch.setattr(departure, "DRAIN_S", 2.1)
    monkeypatch.setattr(departure, "LEAVE_S", 2.0)

    async def plot(story, laptop, borrowed, younger):
        await rejoin(story, borrowed, until_s=(until_s := borrowed.wall_s() + 24))
        await rejoin(story, younger)
        await story.detach(replicas=2)
        assert story.keeps(younger)
        assert not story.keeps(borrowed)
        closes_s = slots(borrowed).closes_s
        await trio.sleep(until_s - borrowed.wall_s())
        assert not borrowed.up
        assert max(at_s for name, _, at_s in starts if name == borrowed.name) < closes_s - 2
        await story.finishes(laptop)

    play(plot, 3)


def test_submitter_is_told_to_stay_on_if_only_a_borrowed_machine_has_a_copy():
    async def plot(story, laptop, borrowed):
        await rejoin(story, borrowed, until_s=borrowed.wall_s() + 3600)
        told = await story.detach()
        assert not told["can_close"]
        assert "joined with --until" in told["text"]
        await story.finishes(laptop)

    play(plot, 2)


@pytest.mark.parametrize("pauses_first", [True, False])
def test_verified_job_waits_for_checkers_that_rest(monkeypatch, pauses_first):
    long_job(monkeypatch, 12, 1.0)

    async def plot(story, laptop, *desks):
        for desk in desks if pauses_first else ():
            await desk.ask("pause", {})
        await story.detach(verify="quorum:2")
        await trio.sleep(1.5)
        for desk in desks:
            await desk.ask("pause", {})
        await trio.sleep(30)
        assert (await story.ask(laptop, "show"))["state"] == "running"
        for desk in desks:
            await desk.ask("resume", {})
        await story.finishes(laptop)

    play(plot, 3)


def test_borrowed_leader_explains_that_it_would_not_finish_the_tasks(monkeypatch):
    long_job(monkeypatch, 12, 4.0)

    async def plot(story, laptop):
        await story.detach()
        slots(laptop).closes_s = trio.current_time()
        await trio.sleep(20)
        (reason,) = (await story.ask(laptop, "explain"))["reasons"]
        assert reason["code"] == "no-slot"
        assert f"{laptop.name} leaves too soon" in reason["text"]
        slots(laptop).closes_s = math.inf
        await story.finishes(laptop)

    play(plot, 1)


def test_borrowed_machine_keeps_no_slot_free_for_a_job_whose_tasks_are_too_long(monkeypatch):
    long_job(monkeypatch, 24, 4.0)

    async def plot(story, laptop, borrowed):
        await story.detach()
        slots(borrowed).closes_s = trio.current_time()
        await trio.sleep(12)
        (bid,) = slots(borrowed).bids.values()
        assert not slots(borrowed).busy
        assert not bid.is_open(trio.current_time())
        await story.finishes(laptop)

    play(plot, 2)


async def explained(story, leader):
    return [each["text"] for each in (await story.ask(leader, "explain"))["reasons"]]


def test_tasks_that_a_paused_helper_finishes_are_not_called_waiting(monkeypatch):
    long_job(monkeypatch, 8, 60.0)

    async def plot(story, leader, helper):
        await story.detach(strict=True, script_on="here")
        await trio.sleep(2)
        await helper.ask("pause", {"finish": True})
        await trio.sleep(2)
        assert f"2 tasks are on {helper.name}" in await explained(story, leader)

    play(plot, 2)


def test_machine_that_cannot_run_the_job_is_never_said_to_have_its_tasks(monkeypatch):
    long_job(monkeypatch, 8, 60.0)

    @asynccontextmanager
    async def slowly(*arguments, **options):
        await trio.sleep(1)
        async with open_workspace(*arguments, **options) as workspace:
            yield workspace

    monkeypatch.setattr("grid.worker.stealing.workspaces.open_workspace", slowly)

    async def plot(story, leader, helper):
        helper.fails_at = "workspace"
        await story.detach()
        told = set()
        for _ in range(20):
            told.update(await explained(story, leader))
            await trio.sleep(0.2)
        assert any("can't run the job" in text for text in told)
        assert not [text for text in told if text.endswith(f" on {helper.name}")]

    play(plot, 2)
