"""Simulates grids in which a tenth of the machines return wrong results, under `--verify quorum:2`.

The user submits one job, and submits it again whenever it fails because a liar's results were used.
The simulated workers and script count the runs and the wrong results, so the figures don't depend
on what the peers report.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from grid.ipc import wire
from grid.ipc.verification import TRUST_RESULTS
from simulations import scenario, world
from simulations.checks import Checks
from simulations.doubles import children
from simulations.host import Host
from simulations.scene import SimJob


class Saboteur(NamedTuple):
    """The behaviour of a lying machine.

    In each job, its first `honest` runs are correct, and it falsifies a `share` of the later ones.
    If `colludes` is true, all liars return the same wrong value.
    """

    share: float
    honest: int = 0
    colludes: bool = False


KINDS = {
    "none": Saboteur(0.0),
    "always": Saboteur(1.0),
    "sometimes": Saboteur(0.1),
    "rarely": Saboteur(0.01),
    "colluding": Saboteur(1.0, colludes=True),
    "once-trusted": Saboteur(1.0, honest=3 * TRUST_RESULTS, colludes=True),
}


class _Checks(Checks):
    """Checks that allow a job to print a wrong sum or to fail, since the experiment counts both."""

    def _compare(self, job: SimJob, who: str, fd: int, at: int, data: bytes) -> None:
        pass

    def final(self, job: SimJob, host: Host, outcome: dict[str, Any]) -> None:
        job.outcomes[host.name] = outcome

    async def agreement(self, within_s: float) -> None:
        pass


class _World(world.World):
    def __init__(
        self,
        kind: Saboteur,
        of: scenario.Scenario,
        seed: int,
        folder: Path,
        show: Callable[[str], None] | None,
    ) -> None:
        super().__init__(of, seed, folder, show)
        self.checks = _Checks(self)
        self.mains = {
            "worker": partial(children.worker, spoil=self._spoil),
            "driver": partial(children.driver, got=self._got),
        }
        self._kind = kind
        self._over = False
        self._runs: Counter[str] = Counter()  # by peer
        self._tally: Counter[str] = Counter()  # Both counters cover only the latest job.

    @property
    def _liars(self) -> list[str]:
        return [host.identity.id.hex() for host in self.hosts[-max(1, len(self.hosts) // 10) :]]

    def _spoil(self, setup: wire.Setup, task: int, value: int) -> int:
        self._runs[setup.peer] += 1
        self._tally["late runs"] += task >= self.scenario.job[0].tasks // 2
        if (
            setup.peer not in self._liars
            or self._runs[setup.peer] <= self._kind.honest
            or self.rng.random() >= self._kind.share
        ):
            return value
        return value + 1 + (0 if self._kind.colludes else self._liars.index(setup.peer))

    def _got(self, right: bool) -> None:
        self.count("results")
        self.count("wrong", not right)
        self._tally["wrong"] += not right

    def _all_final(self) -> bool:
        return self._over

    async def _submit(self, number: int, spec: scenario.Job) -> None:
        caught: set[str] = set()
        for attempt in range(len(self._liars) + 1):
            self._runs.clear()
            self._tally.clear()
            await super()._submit(attempt, spec)
            await self.until(lambda: bool(self.jobs[-1].outcomes), math.inf)
            shown = await self.hosts[0].ask("show", {"job": self.jobs[-1].id})
            caught.update(shown["verify"]["quarantined"])
            self.count("runs", self._runs.total())
            if shown["state"] == "finished":
                break
            self.count("failed jobs")
        else:
            self.violation(f"the job has failed more often than there are liars: {shown['error']}")
        if not caught.issubset(self._liars):
            self.violation("an honest peer is quarantined")
        self.count("caught", len(caught))
        self.count("wrong with status 0", self._tally["wrong"])
        self.count("late runs", self._tally["late runs"])
        self._over = True


def run(kind: str, seed: int, peers: int, tasks: int) -> world.Report:
    """Run one simulation.

    The counter "late runs" counts the runs of the second half of the tasks, in the job that
    finished.
    """
    job = scenario.Job(
        "eager", tasks=tasks, mean_s=0.01, submitter=0, replicas=3, verify="quorum:2"
    )
    of = scenario.Scenario("sabotage", "", peers, slots=1, faults_s=3600, followers=1, job=(job,))
    return world.run(of, seed, make=partial(_World, KINDS[kind]))


def line(kind: str, reports: list[world.Report], tasks: int) -> str:
    """Return a line with the combined figures of several simulations of one kind of liar."""
    total: Counter[str] = Counter()
    for report in reports:
        total.update(report.counters)
    tasks *= len(reports)
    return (
        f"{kind:13} wrong: {1000 * total['wrong'] / total['results']:.2f} in 1,000 ({total['wrong']} of {total['results']}), "
        f"{total['wrong with status 0']} with status 0; caught: {total['caught']}; failed jobs: {total['failed jobs']}; "
        f"extra work: {2 * total['late runs'] / tasks - 1:.1%} once trusted, {total['runs'] / tasks - 1:.1%} in all"
    )
