"""Tests the rules for jobs with actors that the scenario "actors" doesn't reach by itself."""

from __future__ import annotations

import pytest

from grid.replication.state import actors
from grid.scheduler.actors import archive, record, volumes
from grid.scheduler.tasks.speculation import Speculator
from simulations import programs, scenario, world
from simulations.scenario import Job
from tests.simulations import test_takeover


@pytest.mark.long
def test_tickets_are_exact_when_reruns_read_their_answers_from_volumes(monkeypatch):
    reads, read = [], archive.Archive.read

    async def noted(self, blob):
        reads.append(blob)
        return await read(self, blob)

    monkeypatch.setattr(archive.Archive, "read", noted)
    monkeypatch.setattr(actors, "RUN_CALLS", 2)
    monkeypatch.setattr(record, "VOLUME_BYTES", 1000)
    monkeypatch.setattr(volumes, "VOLUME_BYTES", 1000)
    assert world.run(scenario.load("actors"), 6).violations == []
    assert reads


@pytest.mark.parametrize("has_actor", [False, True])
def test_no_task_gets_a_twin_once_the_job_has_an_actor(monkeypatch, has_actor):
    late, sweep = [], Speculator.sweep

    def noted(*arguments):
        late.append(sweep(*arguments))
        return late[-1]

    async def program(script):
        if has_actor:
            await script.desk()
        await programs.sums(script)

    async def plot(story, laptop, helper):
        helper.slow = 10.0
        await story.detach()
        await story.finishes(laptop)

    monkeypatch.setattr(Speculator, "sweep", noted)
    name = "with_desk" if has_actor else "without_desk"
    monkeypatch.setitem(programs.PROGRAMS, name, program)
    monkeypatch.setattr(test_takeover, "JOB", Job(name, 6, 1.0))
    test_takeover.play(plot, 2)
    assert any(late) != has_actor
