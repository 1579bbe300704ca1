"""Tests how long a simulated grid keeps ended jobs.

They survive a crash, expire according to each machine's own clock, and are then forgotten.
"""

from __future__ import annotations

import pytest
import trio

from grid.ipc.control_client import ControlError
from tests.simulations.test_takeover import play

pytestmark = pytest.mark.slow


async def states(host):
    return [row["state"] for row in await host.ask("jobs", {"older": True})]


def test_job_is_served_until_its_time_is_over_on_the_last_machine():
    async def plot(story, laptop, desk, server):
        await story.detach()
        await story.finishes(laptop)
        await trio.sleep(10)
        await server.kill()
        server.start(story.nursery)
        await server.ready.wait()
        for host, keep_s in ((laptop, 1), (desk, 1), (server, 40)):
            host.peer.archive.keep_s = keep_s
        await trio.sleep(10)
        assert [len(host.peer.archive) for host in story.hosts] == [0, 0, 1]
        shown = await story.ask(laptop, "show")
        assert shown["kept_until_s"] == shown["ended_s"] + 40
        assert await states(laptop) == ["finished"]
        await trio.sleep(30)
        for host in story.hosts:
            assert await states(host) == ["removed"]
            with pytest.raises(ControlError, match="its retention period had ended"):
                await story.outcome(host)

    play(plot, 3)


def test_job_is_forgotten_at_the_moment_of_its_end_but_not_before():
    async def plot(story, laptop, *others):
        await story.detach()
        with pytest.raises(ControlError, match="still running"):
            await story.ask(laptop, "forget")
        await story.outcome(laptop)
        told = await story.ask(laptop, "forget")
        assert (len(told["removed_from"]), told["kept_on"]) == (3, [])
        await trio.sleep(10)
        assert [list((host.home / "jobs").iterdir()) for host in story.hosts] == [[], [], []]

    play(plot, 3)
