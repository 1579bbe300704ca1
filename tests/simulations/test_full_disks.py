"""Tests that a machine with a full or failing disk neither fails a job nor holds it up."""

from __future__ import annotations

import errno

import pytest
import trio

from tests.simulations.test_detaching import PATIENT
from tests.simulations.test_takeover import play

pytestmark = pytest.mark.slow


def leader_first(hosts):
    return sorted(hosts, key=lambda host: not host.peer.jobs.runs())


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EIO])
@pytest.mark.parametrize(("peers", "spares_journals"), [(3, True), (2, False)])
def test_a_leader_that_cannot_write_hands_the_job_over(code, peers, spares_journals):
    async def plot(story, *hosts):
        await story.detach(**PATIENT)
        await trio.sleep(2)
        leader, other, *_ = leader_first(hosts)
        story.count("full disks")
        leader.break_disk(code, spares_journals)
        assert await story.finishes(other, 90) != leader.name

    play(plot, peers)


def test_the_only_follower_does_not_hold_the_job_up_with_its_full_disk():
    async def plot(story, laptop, desk):
        await story.detach(**PATIENT)
        await trio.sleep(1)
        desk.peer.replicas.hand_over()
        await trio.sleep(2)
        story.count("full disks")
        desk.break_disk(errno.ENOSPC, spares_journals=False)
        assert await story.finishes(laptop, 90) == laptop.name

    play(plot, 2)


@pytest.mark.parametrize("spares_journals", [True, False])
def test_a_job_says_why_it_waits_while_all_disks_are_full(spares_journals):
    async def plot(story, *hosts):
        await story.detach()
        await trio.sleep(2)
        story.count("full disks")
        for host in hosts:
            host.break_disk(errno.ENOSPC, spares_journals)
        await trio.sleep(60)
        reasons = (await story.ask(hosts[0], "explain"))["reasons"]
        assert any("free some space" in reason["text"] for reason in reasons)
        hosts[1].repair_disk()
        assert await story.finishes(hosts[1], 200) == hosts[1].name

    play(plot, 2)
