"""Tests that `grid usage` adds up what machines have run, also when they are off or damaged."""

from __future__ import annotations

import pytest
import trio

from grid.peer.members.profile import user
from grid.peer.usage.exchange import SAVE_S
from grid.replication import aside
from tests.simulations.test_takeover import JOB, play

pytestmark = pytest.mark.slow


async def usage(host, period_s=86_400.0):
    """Return the core-seconds given and used by each owner, and the missing machines."""
    found = await host.ask("usage", {"period_s": period_s})
    given, used = (
        {row["owner"]: 3600 * row[side]["core_hours"] for row in found["owners"]}
        for side in ("given", "used")
    )
    missing = {
        row["name"]: (row["reason"], bool(row["counted_until_s"])) for row in found["missing"]
    }
    return given, used, missing


def owner(host):
    return host.peer.members.membership.owner.hex()


def test_hours_are_the_same_on_each_machine_and_outlast_kills():
    async def plot(story, laptop, desk, spot):
        assert await usage(desk) == ({}, {}, {})
        await story.detach()
        await trio.sleep(1)
        assert (await usage(desk))[1][owner(laptop)] > 0, "running tasks count"
        await story.finishes(laptop)
        given, used, missing = await usage(spot)
        assert (given, used, missing) == await usage(laptop)
        assert used[owner(laptop)] == pytest.approx(sum(given.values()))
        assert 0.5 < sum(used.values()) / (JOB.tasks * JOB.mean_s) < 2
        assert all(given[owner(host)] > 0 for host in (laptop, desk, spot))

        await trio.sleep(SAVE_S)
        await spot.kill()
        assert await usage(desk) == (given, used, {spot.name: ("silent", True)})
        assert (desk.home / "usage").exists(), "the hours are saved without a clean stop"
        submitter = owner(laptop)
        for host in (laptop, desk):
            await host.kill()
        (desk.home / "usage.copies").write_bytes(b"\xc1 damaged")
        desk.start(story.nursery)
        await desk.ready.wait()
        alone, _, missing = await usage(desk)
        assert alone == {owner(desk): given[owner(desk)], submitter: 0}
        assert missing == dict.fromkeys((laptop.name, spot.name), ("silent", False))
        (kept,) = aside.unreadable(desk.home)
        assert kept.path.endswith("aside/usage.copies")

    play(plot, 3)


def test_machine_that_leaves_hands_in_its_hours():
    async def plot(story, laptop, spot, desk):
        await story.detach()
        await story.finishes(laptop)
        given, used, missing = await usage(laptop)
        assert not missing
        assert given[owner(spot)] > 0
        await spot.ask("leave", {})
        await trio.sleep(1)
        assert await usage(laptop) == (given, used, {spot.name: ("silent", True)})

    play(plot, 3)


def test_owners_with_the_same_login_are_spelled_alike_by_all_commands_and_machines():
    async def plot(story, *hosts):
        await story.detach()
        await story.finishes(hosts[0])
        labels = []
        for host in hosts:
            rows = [await story.ask(host, "show"), *await host.ask("jobs", {})]
            rows += (await host.ask("usage", {"period_s": 3600}))["owners"]
            rows += (await host.ask("status", {}))["peers"]
            labels += [(row["owner"], row["owner_label"]) for row in rows]
        login = user().partition("@")[0]
        assert set(labels) == {(owner(host), f"{login}/{owner(host)[:8]}") for host in hosts}

    play(plot, 2)
