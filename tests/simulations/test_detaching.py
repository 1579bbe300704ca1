"""Tests what `grid submit -d` tells the user, and that the submitting machine may then go."""

from __future__ import annotations

import pytest
import trio

from grid.storage.copies import CopyHolder
from tests.simulations.test_takeover import play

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
        (run,) = laptop.peer.jobs.led.values()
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
        (run,) = desk.peer.jobs.led.values()
        assert laptop.identity.id not in run.replica.job_state.tallies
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
        await seconds_until(lambda: laptop.peer.jobs.led)
        await laptop.kill()
        assert await story.finishes(desk, 90) == desk.name

    play(plot, 2)


def test_a_strict_job_of_two_machines_stays_and_pauses():
    async def plot(story, laptop, desk):
        assert not (await story.detach(strict=True))["can_close"]
        assert laptop.peer.jobs.led
        await laptop.kill()
        await trio.sleep(20)
        assert len(replica_on(desk).voters) == 2
        assert not desk.peer.jobs.led

    play(plot, 2)


def test_ending_a_submit_that_shows_the_job_hands_the_job_over():
    async def plot(story, laptop, desk):
        params = {"submission": story.submission(**PATIENT)}
        with trio.move_on_after(3):
            await laptop.ask("submit", params, lambda *event: None)
        await seconds_until(lambda: desk.peer.jobs.led)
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
