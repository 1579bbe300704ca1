"""Tests that messages call a machine by its name and not by its id, on simulated grids."""

from __future__ import annotations

from contextlib import suppress

import pytest
import trio

from grid.ipc.control_client import ControlError
from tests.simulations.test_takeover import disable, play

pytestmark = pytest.mark.slow


def test_notice_names_the_machine_that_cannot_help():
    async def plot(story, laptop, other):
        disable(other)
        await story.detach()
        stderr = []
        await laptop.ask(
            "logs",
            {"job": story.job.id, "follow": True},
            lambda name, data, body: stderr.append(body * (name == "stderr")),
        )
        assert f"grid: {other.name} can't help: " in b"".join(stderr).decode()

    play(plot, 2)


def test_restarted_machine_names_the_replica_that_it_waits_for():
    async def plot(story, laptop, other):
        await story.detach(strict=True)
        await laptop.kill()
        await trio.sleep(30)
        await other.kill()
        other.start(story.nursery)
        text = ""
        with trio.fail_after(120):
            while "replicas can't be reached" not in text:
                await trio.sleep(2)
                with suppress(ControlError):
                    text = (await story.ask(other, "explain"))["reasons"][0]["text"]
        assert f"can't be reached ({laptop.name})" in text
        assert laptop.name in (await story.ask(other, "show"))["names"].values()
        laptop.start(story.nursery)
        await story.finishes(other)

    play(plot, 2)
