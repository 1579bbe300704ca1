"""Tests what `grid submit -d` tells the user, and that the submitting machine may then go."""

from __future__ import annotations

import pytest
import trio
from blake3 import blake3

from grid.peer.commands import job_commands
from grid.peer.takeover import detach_wait, input_copies
from grid.storage.copies import CopyHolder
from simulations import world
from simulations.programs import input_of
from simulations.scenario import Job
from tests.simulations import test_takeover
from tests.simulations.test_takeover import play

pytestmark = pytest.mark.slow


PATIENT = {"alone-after": 3600.0}
"""With this option, a job that holds its output back doesn't end within a test."""


def test_detaching_ends_with_a_warning_if_the_leader_changes_before_the_files_are_copied(
    monkeypatch,
):
    released = trio.Event()
    answer_keep = CopyHolder.answer_keep

    async def answer_when_released(*arguments):
        await released.wait()
        await answer_keep(*arguments)

    monkeypatch.setattr(CopyHolder, "answer_keep", answer_when_released)

    async def resign_soon(laptop):
        await trio.sleep(3)
        (run,) = laptop.peer.jobs.runs()
        run.replica.resign()

    async def plot(story, laptop, one, two):
        story.nursery.start_soon(resign_soon, laptop)
        with trio.fail_after(30):
            told = await story.detach()
        assert not told["can_close"]
        assert told["text"].startswith("leave this machine on")
        released.set()
        assert await story.finishes(one) != laptop.name

    play(plot, 3)


async def seconds_until(done):
    began_s = trio.current_time()
    with trio.fail_after(60):
        while not done():  # noqa: ASYNC110
            await trio.sleep(0.05)
    return trio.current_time() - began_s


def replica_on(host):
    (replica,) = host.peer.replicas.all()
    return replica


def test_closing_the_laptop_of_two_machines_neither_restarts_the_script_nor_holds_output():
    async def plot(story, laptop, desk):
        assert (await story.detach(**PATIENT))["can_close"]
        (run,) = desk.peer.jobs.runs()
        assert run.scheduler.replayer is None
        await laptop.kill()
        assert await seconds_until(lambda: run.replica.voters == (desk.identity.id,)) < 2
        await story.finishes(desk, 90)
        assert not run.abandoned

    play(plot, 2)


@pytest.mark.parametrize("was_closed", [False, True])
def test_a_detached_job_survives_the_loss_of_the_other_machine(was_closed):
    async def plot(story, laptop, desk):
        await story.detach(cpus=2)  # The job then outlasts the closing.
        if was_closed:
            copy = replica_on(laptop)
            story.network.partition([laptop.name], [desk.name])
            await trio.sleep(5)
            assert len(replica_on(desk).voters) == 1
            story.network.heal()
            await seconds_until(lambda: len(replica_on(desk).voters) == 2)
            assert replica_on(laptop) is copy
        await desk.kill()
        assert await story.finishes(laptop) == laptop.name

    play(plot, 2)


def test_output_is_not_held_back_if_the_job_has_returned_to_the_detached_laptop():
    async def plot(story, laptop, desk):
        await story.detach(**PATIENT)
        await trio.sleep(1)
        replica_on(desk).resign()
        await seconds_until(lambda: laptop.peer.jobs.runs())
        await laptop.kill()
        assert await story.finishes(desk, 90) == desk.name

    play(plot, 2)


@pytest.mark.parametrize("latency_s", [0.001, 0.05])
def test_output_is_not_held_back_if_the_leader_of_two_machines_leaves(latency_s):
    async def plot(story, laptop, desk):
        await story.detach(**PATIENT)
        await trio.sleep(1)
        story.network.delay_s = lambda a, b: latency_s
        await desk.leave()
        assert await seconds_until(lambda: replica_on(laptop).voters == (laptop.identity.id,)) < 2
        assert not replica_on(laptop).branch.name
        assert await story.finishes(laptop, 90) == laptop.name

    play(plot, 2)


def test_a_strict_job_of_two_machines_stays_and_pauses():
    async def plot(story, laptop, desk):
        assert not (await story.detach(strict=True, script_on="here"))["can_close"]
        assert laptop.peer.jobs.runs()
        await laptop.kill()
        await trio.sleep(20)
        assert len(replica_on(desk).voters) == 2
        assert not desk.peer.jobs.runs()

    play(plot, 2)


def test_ending_a_submit_that_shows_the_job_hands_the_job_over():
    async def plot(story, laptop, desk):
        params = {"submission": story.submission(**PATIENT)}
        with trio.move_on_after(3):
            await laptop.ask("submit", params, lambda *event: None)
        await seconds_until(lambda: desk.peer.jobs.runs())
        await laptop.kill()
        assert await seconds_until(lambda: replica_on(desk).voters == (desk.identity.id,)) < 2

    play(plot, 2)


@pytest.mark.parametrize("peers", [2, 3])
def test_the_laptop_must_stay_on_if_no_other_machine_runs_tasks(peers):
    async def plot(story, laptop, paused, *without_slots):
        await paused.ask("pause", {})
        for host in without_slots:
            await host.ask("set", {"change": {"slots": 0}})
        told = await story.detach()
        assert not told["can_close"]
        assert told["text"].endswith("no other machine will run the job's tasks")
        assert len(told["notes"]) == peers - 1
        assert await story.finishes(laptop) == laptop.name

    play(plot, peers)


def with_inputs(story, count=20):
    """Give the story's job input files, and return the names of their packs."""
    staged, plain = world._stage_inputs(story.folder / "inputs", count), story.submission
    story.submission = lambda **options: plain(**options) | staged
    return [blake3(input_of(number)).digest() for number in range(count)]


@pytest.fixture
def on_demand(monkeypatch):
    """Let the machines fetch only the inputs that their tasks ask for.

    Simulated machines have no sandbox, so they would fetch all inputs before their first task. That
    would hide which copies the job itself has made.
    """

    async def lay_out(tree, snapshot, place, replaces):
        pass

    monkeypatch.setattr("grid.storage.blobs.inputs.InputTree.lay_out", lay_out)


def packs_on(host, packs):
    return sum(map(host.peer.services.store.has, packs))


@pytest.mark.parametrize(("peers", "can_close"), [(3, False), (4, True)])
def test_the_laptop_must_stay_on_unless_two_machines_have_room_for_its_inputs(peers, can_close):
    async def plot(story, laptop, full, *others):
        packs = with_inputs(story)
        full.peer.services.store.can_spare = lambda size: False
        told = await story.detach()
        assert told["can_close"] == can_close
        assert can_close or "no room for a second copy" in told["text"]
        assert [packs_on(host, packs) for host in others] == [len(packs)] * len(others)
        await story.finishes(laptop)

    play(plot, peers)


def test_detaching_waits_for_slow_copies_while_they_make_progress(monkeypatch):
    monkeypatch.setattr(detach_wait, "DURABLE_S", 4.0)
    monkeypatch.setattr(test_takeover, "JOB", Job("sums", 24, 8.0))

    async def plot(story, laptop, *others):
        packs = with_inputs(story)
        for host in others:
            story.network.set_link(laptop.name, host.name, bytes_per_s=1e6)
        began_s = trio.current_time()
        assert (await story.detach())["can_close"]
        assert trio.current_time() - began_s > detach_wait.DURABLE_S
        assert [packs_on(host, packs) for host in others] == [len(packs)] * 2
        await story.finishes(laptop)

    play(plot, 3)


def test_packs_too_many_to_list_for_the_replicas_are_found_in_the_manifest(monkeypatch, on_demand):
    monkeypatch.setattr(input_copies, "LISTED_MAX", 10)

    async def plot(story, laptop, *others):
        packs = with_inputs(story)
        assert (await story.detach())["can_close"]
        assert len(replica_on(others[0]).info.blobs) == 2
        assert sum(packs_on(host, packs) for host in others) == 2 * len(packs)
        await laptop.kill(power=False)
        await story.finishes(others[0])

    play(plot, 4)


def test_failure_during_the_wait_for_the_start_is_reported(monkeypatch):
    report = job_commands.report

    async def plot(story, laptop):
        async def fail_and_report(held, *arguments):
            laptop.peer.jobs.run_of(held.job).end("failed", 125, "the folder is gone", "failed")
            return await report(held, *arguments)

        monkeypatch.setattr(job_commands, "report", fail_and_report)
        told, params = {}, {"submission": story.submission(), "detach": True}
        await laptop.ask("submit", params, lambda name, data, body: told.update(data))
        assert (told["state"], told["failure"]) == ("failed", "the folder is gone")

    play(plot, 1)
