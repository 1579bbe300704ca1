"""Tests the time left that a job's description gives, on simulated peers in virtual time."""

from __future__ import annotations

import pytest
import trio

from simulations import programs, world
from simulations.scenario import Job, Scenario, Size
from tests.scheduler.test_estimate import check
from tests.simulations import test_takeover

pytestmark = pytest.mark.slow


async def naps_beside_an_actor(script):
    await script.desk()
    await programs.naps(script)


@pytest.mark.parametrize("slots", [4, 96])
@pytest.mark.parametrize(
    ("event", "waves", "task_s"),
    [
        ("none", 2, 20),
        ("none", 1.25, 20),
        ("none", 25, 0.7),
        ("actor", 4, 8),
        ("failures", 12, 3),
        ("quick failures", 16, 3),
        ("queue", 4, 8),
        ("takeover", 8, 6),
    ],
)
def test_estimates_are_within_a_factor_of_two(monkeypatch, slots, event, waves, task_s):
    monkeypatch.setitem(programs.PROGRAMS, "actor", naps_beside_an_actor)
    if "failures" in event:
        monkeypatch.setattr(programs.Function, "fails", lambda _, task: task % 3 == 0)
    if event == "quick failures":
        monkeypatch.setattr(programs.Function, "seconds", lambda _, task: task_s if task % 3 else 0)
    program = "actor" if event == "actor" else "naps"
    monkeypatch.setattr(test_takeover, "JOB", Job(program, int(slots * waves), task_s))

    class Watched(test_takeover.Story):
        async def plot(self, _, leader, watcher, *others):
            for host in self.hosts if event == "queue" else ():
                await host.ask("pause", {})
            await self.detach()
            if event == "queue":
                await trio.sleep(60)
                for host in self.hosts:
                    await host.ask("resume", {})
            began_s, shown = trio.current_time(), {}
            while (answer := await self.ask(watcher, "show"))["state"] != "finished":
                now_s = trio.current_time() - began_s
                assert now_s < 300
                shown[now_s] = answer.get("left_s")
                if event == "takeover" and now_s > 2.5 * task_s and leader.up:
                    await leader.kill()
                    # No estimate could foresee this.
                    shown.clear()
                await trio.sleep(0.3)
            assert "left_s" not in str(answer)
            check(shown, now_s)

    scenario = Scenario("time-left", "", peers=4, machine=(Size(slots // 4),) * 4)
    assert world.run(scenario, 1, make=Watched).violations == []
