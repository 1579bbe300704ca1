"""Tests that a machine with a slow link or a slow processor doesn't make a job slower.

All times are virtual. The first machine leads the job.
"""

from __future__ import annotations

import math

import pytest
import trio

from grid.scheduler.helpers.forecast import Forecast
from simulations import world
from simulations.scenario import Job, Link, Scenario, Size

pytestmark = pytest.mark.slow

SLOTS = 4


def seconds(program, tasks, task_s, slowness, rate=math.inf, own_slots=SLOTS, plot=None):
    """Return a job's duration on machines whose tasks take `slowness` times as long as usual."""

    class Unequal(world.World):
        async def _begin(self):
            await super()._begin()
            for host, factor in zip(self.hosts, slowness, strict=True):
                host.slow = factor
            if plot is not None:
                self.nursery.start_soon(plot, *self.hosts)

    scenario = Scenario(
        "unequal",
        "",
        peers=len(slowness),
        machine=(Size(own_slots), *[Size(SLOTS) for _ in slowness[1:]]),
        faults_s=600,
        ends_despite_faults=True,
        followers=1,
        link=Link(bytes_per_s=rate),
        job=(Job(program, tasks, task_s, submitter=0, detaches=False, script_on="here"),),
    )
    report = world.run(scenario, 1, make=Unequal)
    assert report.violations == []
    return report.counters["job_s"]


@pytest.mark.parametrize("program", ["naps", "once"])
def test_slow_processor_gets_no_task_that_would_end_last(program):
    assert seconds(program, 48, 1, [1, 7]) < 48 / SLOTS


def test_slow_processor_still_does_its_share():
    assert seconds("once", 100, 1, [1, 1, 5]) < 100 / (2 * SLOTS)


@pytest.mark.parametrize(("task_s", "factor"), [(0.2, 4), (1, 10)])
def test_slow_processor_is_remembered_from_one_short_map_to_the_next(task_s, factor):
    assert seconds("loop", 8, task_s, [1, factor]) < 1.1 * 20 * 2 * task_s


def test_slow_link_carries_only_its_share_of_results_that_cannot_be_recomputed():
    assert seconds("exports", 48, 1, [1, 1], rate=1e6) < 48 / SLOTS


def test_links_too_slow_for_any_result_cost_next_to_nothing():
    assert seconds("frames", 24, 2, [1, 1, 1, 1], rate=62e3) < 1.1 * 24 * 2 / SLOTS


def test_equal_machines_with_uneven_tasks_are_as_fast_as_without_quotas(monkeypatch):
    with_quotas_s = seconds("sums", 100, 1, [1, 1, 1, 1])
    monkeypatch.setattr(Forecast, "quotas", lambda *_: {})
    assert with_quotas_s < 1.02 * seconds("sums", 100, 1, [1, 1, 1, 1])


def test_leader_without_slots_passes_the_excess_to_the_fast_helper():
    assert seconds("once", 48, 1, [1, 1, 7], own_slots=0) < 48 / SLOTS


@pytest.mark.parametrize("dies", [True, False])
def test_slow_helper_finishes_the_job_when_the_fast_one_dies_or_stalls(dies):
    async def plot(leader, fast, slow):
        await trio.sleep(11)
        if dies:
            await fast.kill()
        else:
            fast.slow = 1e6

    assert 14 < seconds("naps", 48, 1, [1, 1, 7], own_slots=0, plot=plot) < 45
