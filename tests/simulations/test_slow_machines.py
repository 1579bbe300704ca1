"""Tests that a machine with a slow link or a slow processor doesn't make a job slower.

All times are virtual. The first machine leads the job.
"""

from __future__ import annotations

import math

import pytest
import trio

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
