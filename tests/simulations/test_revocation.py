"""Tests that no job waits for a revoked machine, and that such a machine's own jobs end soon."""

from __future__ import annotations

import pytest
import trio

from dht.core.membership import ROLES
from simulations import host as hosts
from tests.simulations.test_takeover import play

pytestmark = pytest.mark.slow


HOUR = {"alone-after": 3600.0}
SOON_S = 30


@pytest.fixture(autouse=True)
def all_are_admins(monkeypatch):
    monkeypatch.setattr(hosts, "ROLES", {"member": ROLES["admin"]})


async def revoke(admin, *machines):
    """Switch the machines off without a goodbye, and revoke them."""
    for machine in machines:
        await machine.kill(silent=True)
    for machine in machines:
        await admin.ask("revoke", {"peer": machine.identity.id.hex()})


async def is_cancelled(story, host):
    outcome = await story.outcome(host, SOON_S)
    assert (outcome["state"], outcome["error"]["code"]) == ("cancelled", "revoked")


@pytest.mark.parametrize(
    ("peers", "off", "strict"),
    [(3, 1, False), (3, 1, True), pytest.param(5, 2, False, marks=pytest.mark.slow)],
)
def test_job_of_a_revoked_machine_is_cancelled_while_other_replicas_are_off(peers, off, strict):
    async def plot(story, thief, admin, *others):
        await story.detach(strict=strict, **HOUR)
        for host in others[:off]:
            await host.kill()
        await revoke(admin, thief)
        for host in (admin, *others[off:]):
            await is_cancelled(story, host)
        others[0].start(story.nursery)
        await others[0].ready.wait()
        await is_cancelled(story, others[0])

    play(plot, peers)


def test_job_of_a_revoked_machine_is_cancelled_after_its_last_replica_restarts():
    async def plot(story, thief, admin, other):
        await story.detach(**HOUR)
        await other.kill()
        await revoke(admin, thief)
        await admin.kill()
        admin.start(story.nursery)
        await admin.ready.wait()
        await is_cancelled(story, admin)

    play(plot, 3)


def test_revoked_replica_leaves_the_group_although_no_machine_can_replace_it():
    async def plot(story, owner, other, thief):
        await story.detach(**HOUR)
        await revoke(owner, thief)
        await trio.sleep(1)
        replicas = (await story.ask(owner, "show"))["replicas"]
        assert sorted(replicas) == sorted(host.identity.id.hex() for host in (owner, other))
        await story.finishes(other)

    play(plot, 3)


@pytest.mark.parametrize("off_s", [0, 10])
def test_strict_job_of_two_replicas_continues_when_one_is_revoked(off_s):
    async def plot(story, owner, thief):
        await story.detach(strict=True, **HOUR)
        await thief.kill()
        await trio.sleep(off_s)
        await revoke(owner, thief)
        assert await story.finishes(owner) == owner.name

    play(plot, 2)


def test_strict_job_says_that_it_cannot_continue_when_most_replicas_are_revoked():
    async def plot(story, owner, *thieves):
        await story.detach(strict=True, **HOUR)
        for thief in thieves:
            await thief.kill()
        await trio.sleep(10)
        await revoke(owner, *thieves)
        await trio.sleep(SOON_S)
        assert "submit it again" in str((await story.ask(owner, "explain"))["reasons"])

    play(plot, 3)


@pytest.mark.parametrize("strict", [False, True])
def test_job_waits_for_the_replica_that_is_off_and_not_for_the_revoked_one(strict):
    async def plot(story, owner, other, thief):
        await story.detach(strict=strict, **HOUR)
        await other.kill()
        await revoke(owner, thief)
        await trio.sleep(SOON_S)
        text = str((await story.ask(owner, "explain"))["reasons"])
        assert other.name in text
        assert thief.name not in text
        other.start(story.nursery)
        await story.finishes(owner)

    play(plot, 3)
