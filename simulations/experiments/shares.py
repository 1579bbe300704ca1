"""Measures how a busy grid divides its slots among owners.

Every owner has more tasks than the grid can finish during the run. The owners differ in all the
ways that must not matter: how many jobs they submit, when they do so, and how long their tasks are.
The simulated workers are observed directly, so the figures don't depend on what the peers report.
"""

from __future__ import annotations

from collections import Counter
from typing import Final

import trio

from simulations import scenario, world

SLOTS: Final = 4
TASK_S: Final = (2.0, 4.0, 8.0)
"""The mean durations of tasks, which the owners have in turn."""
JOBS: Final = (1, 1, 5, 1, 2)
"""The numbers of jobs, which the owners submit in turn."""
ARRIVAL_S: Final = 1.0
"""The time between the arrivals of two owners. The first has filled the grid before the second."""
WARM_UP_S: Final = 30.0
"""The time from the last arrival to the start of the measurement."""
SAMPLE_S: Final = 0.1
SHARE_TOLERANCE: Final = 0.1
BUSY_MIN: Final = 0.95


class _World(world.World):
    """A world that ends after the measurement, without waiting for its jobs."""

    async def play(self) -> None:
        for number, job in enumerate(self.scenario.job):
            self.nursery.start_soon(self._submit, number, job)
        await trio.sleep(self.scenario.job[-1].at_s + WARM_UP_S)
        owners = {job.id: job.host.name for job in self.jobs}
        running = Counter(dict.fromkeys(owners.values(), 0))
        samples = round(self.scenario.faults_s / SAMPLE_S)
        for _ in range(samples):
            await trio.sleep(SAMPLE_S)
            children = (child for host in self.hosts for child in host.children)
            running.update(owners[child.job] for child in children if child.cell[0] >= 0)
        busy = self.counters["busy"] = running.total() / (samples * len(self.hosts) * SLOTS)
        if busy < BUSY_MIN:
            self.violation(f"only {busy:.1%} of the slots were busy")
        for owner, count in running.items():
            share = self.counters[f"share {owner}"] = count * len(running) / running.total()
            if abs(share - 1) > SHARE_TOLERANCE:
                self.violation(f"the owner of {owner} got {share:.0%} of an equal share")
        for host in self.hosts:
            await host.stop()


def run(owners: int, peers: int, seconds: float, seed: int) -> world.Report:
    """Measure for `seconds` of virtual time.

    The report's counters have the part of the slots that was busy, and each owner's use as a
    multiple of an equal share. It has a violation for each figure that is out of bounds.
    """
    whole_s = owners * ARRIVAL_S + WARM_UP_S + seconds
    jobs = []
    for owner in range(owners):
        task_s = TASK_S[owner % len(TASK_S)]
        tasks = round(peers * SLOTS * whole_s / task_s)
        job = scenario.Job("sums", tasks, task_s, 2.0 + owner * ARRIVAL_S, owner, replicas=3)
        jobs += [job] * JOBS[owner % len(JOBS)]
    about = "Owners compete for all slots."
    made = scenario.Scenario("shares", about, peers, SLOTS, seconds, followers=1, job=tuple(jobs))
    return world.run(made, seed, make=_World)
