"""Tests that `grid stack` says what it can't show, on simulated grids."""

from __future__ import annotations

import pytest
import trio

from grid.peer.watching.stacks import ANSWER_S, DESCRIBE_S
from tests.simulations.test_takeover import play

pytestmark = pytest.mark.slow


async def ask(story, host):
    """Return the machines that sent stacks, and the reason for each machine that is missing."""
    events = []
    found = await host.ask("stack", {"job": story.job.id}, lambda *event: events.append(event))
    return (
        {about["machine"] for _, about, _ in events},
        {each["machine"]: (each["reason"], each["leads"]) for each in found["missing"]},
    )


def test_helpers_answer_while_the_leader_is_silent():
    async def plot(story, laptop, desk, spot):
        await story.detach()
        await trio.sleep(2)
        await laptop.kill()
        with trio.fail_after(DESCRIBE_S + ANSWER_S + 1):
            answered, missing = await ask(story, desk)
        assert answered == {desk.name, spot.name}
        assert missing == {laptop.name: ("silent", True)}
        await story.finishes(desk)

    play(plot, 3)
