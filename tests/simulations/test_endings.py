"""Tests that all machines describe an ended job alike."""

from __future__ import annotations

from contextlib import asynccontextmanager

import pytest
import trio

from grid.protocol.job import JobId
from grid.scheduler import execution
from grid.scheduler.summary import progress_of
from simulations.scenario import Job
from tests.simulations import test_takeover

pytestmark = pytest.mark.slow


def test_leader_lists_the_same_stages_as_the_replicas_while_it_cleans_up(monkeypatch):
    """The job ends just after a checkpoint, before the scheduler has removed the saved stages."""
    open_workspace, compared, listed = execution.open_workspace, trio.Event(), []

    @asynccontextmanager
    async def slow_to_remove(*arguments, **options):
        async with open_workspace(*arguments, **options) as place:
            yield place
            await compared.wait()

    async def plot(story, leader, *others):
        await story.detach()
        await story.outcome(leader)
        job = JobId(bytes.fromhex(story.job.id))
        scheduler = leader.peer.jobs.run_of(job).scheduler
        before = progress_of(scheduler)
        scheduler.sweep(trio.current_time())
        assert progress_of(scheduler) != before
        for host in (leader, *others):
            while host.peer.jobs.get(job).life.outcome is None:  # noqa: ASYNC110  # virtual time
                await trio.sleep(0.01)
            listed.append((await story.ask(host, "show"))["stages"])
        compared.set()

    monkeypatch.setattr(execution, "open_workspace", slow_to_remove)
    monkeypatch.setattr(test_takeover, "JOB", Job("rounds", 24, 0.001))
    test_takeover.play(plot, 3)
    assert listed == [listed[0]] * 3
