"""The helpers of a large job talk to its leader through hubs, and survive what happens to them."""

from __future__ import annotations

import pytest

from grid.peer.jobs import hubs
from grid.protocol import limits
from simulations import world
from simulations.checks import Checks
from simulations.scenario import Job, Scenario

pytestmark = pytest.mark.slow


PEERS = 7


@pytest.fixture
def play(monkeypatch):
    """Return a function that runs a job, and calls `fault` with its only hub in the middle."""
    carry, carriers = hubs.Hubs._carry, []

    def watched_carry(self, peer, letter):
        if letter.sender != self.mesh.id:
            carriers.append(self.mesh.id)
        carry(self, peer, letter)

    monkeypatch.setattr(limits, "CLAIMANTS_MAX", 3)
    monkeypatch.setattr(hubs, "HUBS_MAX", 1)
    monkeypatch.setattr(hubs.Hubs, "_carry", watched_carry)

    def run(fault, verify="none", seed=2):
        worlds = []

        class Story(world.World):
            async def play(self):
                worlds.append(self)
                self.nursery.start_soon(self.interfere)
                await super().play()

            async def interfere(self):
                assert await self.until(lambda: len(carriers) > 30, 20), "no hub was used"
                if fault is not None:
                    await fault(
                        next(host for host in self.hosts if host.identity.id == carriers[0])
                    )

            async def _end(self):
                self.outcome = next(iter(self.jobs[0].outcomes.values()))
                await super()._end()

        job = Job("sums", 200, 0.4, submitter=0, replicas=1, verify=verify)
        made = Scenario("hubs", "", PEERS, followers=1, plain_links=True, job=(job,))
        report = world.run(made, seed, make=Story)
        assert report.violations == []
        assert worlds[0].outcome["state"] == "finished"
        return worlds[0].meter.kinds

    return run


@pytest.mark.parametrize("verify", ["none", "quorum:2"])
def test_results_are_combined(play, verify):
    kinds = play(None, verify)
    assert kinds["h0", "Bundle"] > kinds["h0", "Numbered"] > 0


@pytest.mark.parametrize("power", [False, True])
def test_the_hub_dies(play, power):
    play(lambda hub: hub.kill(power=power))


# With seed 3, the leader takes back tasks whose proof the hub has swallowed. The hub also swallows
# the heartbeats of helpers that have just stolen tasks.
@pytest.mark.parametrize(
    "seed",
    [pytest.param(seed, marks=() if seed == 3 else pytest.mark.full) for seed in range(1, 21)],
)
def test_the_hub_stays_connected_but_passes_nothing_on(play, monkeypatch, seed):
    requeued = []
    monkeypatch.setattr(Checks, "requeued", lambda it, leader, works, now_s: requeued.extend(works))

    async def swallow(hub):
        hub.peer.router.messages[hubs.Bundle] = lambda peer, bundle: None

    play(swallow, seed=seed)
    assert requeued == []
