"""Tests that a job follows the changes that `grid set` makes on its machines."""

from __future__ import annotations

import pytest
import trio

from tests.simulations.test_takeover import JOB, play

pytestmark = pytest.mark.slow


async def change(host, **change):
    return await host.ask("set", {"change": change})


def test_fewer_slots_let_running_tasks_end_and_return_the_waiting_ones():
    async def plot(story, laptop, desk):
        await change(laptop, slots=0)
        await change(desk, slots=4)
        await story.detach(strict=True, script_on="here")
        slots = desk.peer.services.slots
        with trio.fail_after(10):
            while slots.busy < 4:  # noqa: ASYNC110
                await trio.sleep(0.05)
        assert (await change(desk, slots=0))["busy"] == 4
        await trio.sleep(20 * JOB.mean_s)
        assert not any(runner.held() or runner.workers for runner in slots.runners)
        assert (await story.ask(laptop, "show"))["state"] == "running"
        assert (await change(laptop, slots=3))["slots"] == 3
        await trio.sleep(1)
        assert laptop.peer.services.slots.busy == 3
        await story.finishes(laptop)

    play(plot, 2)


def test_tasks_follow_a_tag_from_one_machine_to_another():
    async def plot(story, laptop, first, second):
        await story.detach(tags=["big"])
        await trio.sleep(30)
        for host in (first, second):
            slots = host.peer.services.slots
            assert not slots.busy
            await change(host, added_tags=["big"])
            await trio.sleep(1)
            assert slots.busy
            await change(first, tags=[])
        await story.finishes(laptop)

    play(plot, 3)
