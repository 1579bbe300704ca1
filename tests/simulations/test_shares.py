"""Tests fair shares on simulated grids, where tasks have to reach the machines first."""

import pytest
import trio

from grid.protocol.resources import Resources
from grid.worker.stealing.intake import GrantIntake
from simulations import programs, scenario, world
from simulations.experiments import shares
from simulations.scenario import Job

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("owners", "peers", "seconds"),
    [
        # In a minute, sixteen slots finish too few tasks of 8 s for the shares to even out.
        pytest.param(3, 4, 120, marks=pytest.mark.slow),
        pytest.param(10, 50, 60, marks=[pytest.mark.full, pytest.mark.timeout(3600)]),
    ],
)
def test_owners_get_equal_shares_of_a_busy_grid(owners, peers, seconds):
    assert shares.run(owners, peers, seconds, seed=1).violations == []


def durations(jobs, prepare, monkeypatch, peers=3):
    """Submit `jobs` at their times, and return how long the last one took. Tasks don't vary."""
    monkeypatch.setattr(programs.Function, "seconds", lambda function, _: function.mean_s)
    took = []

    class Busy(world.World):
        async def play(self):
            prepare([host.peer.services.slots for host in self.hosts])
            for number, job in enumerate(jobs):
                await self._submit(number, job)
            last = self.jobs[-1]
            await self.until(lambda: bool(last.outcomes), 60)
            took.append(trio.current_time() - last.submitted_s)
            for host in self.hosts:
                await host.stop()

    busy = scenario.Scenario("busy", "", peers, 2, followers=1, job=tuple(jobs))
    report = world.run(busy, 1, make=Busy)
    assert report.violations == []
    return took[0]


def test_job_from_a_machine_without_slots_starts_on_a_full_grid(monkeypatch):
    def laptop(slots):
        slots[2].total = 0

    jobs = [Job("sums", 500, 1.0, 0, 0), Job("sums", 8, 1.0, 2, 2)]
    assert durations(jobs, laptop, monkeypatch) < 8


def test_tasks_do_not_wait_on_a_machine_that_is_busy_for_an_hour(monkeypatch):
    jobs = [Job("sums", 4, 3600.0, 0, 0), Job("sums", 500, 1.0, 3, 1), Job("sums", 6, 1.0, 2, 2)]
    assert durations(jobs, lambda slots: None, monkeypatch) < 12


def test_verified_job_waits_for_checkers_that_are_busy_with_long_tasks(monkeypatch):
    def one_slot_stays_free(slots):
        slots[0].tags = slots[1].tags = frozenset({"busy"})

    jobs = [
        Job("sums", 4, 40.0, 0, 0, tags=("busy",)),
        Job("sums", 4, 0.1, 3, 2, verify="quorum:2", alone_after_s=1),
    ]
    assert 30 < durations(jobs, one_slot_stays_free, monkeypatch) < 60


@pytest.mark.parametrize("needs", [{"cpus": 2}, {"gpus": 2}])
def test_last_large_task_does_not_wander_between_busy_machines(monkeypatch, needs):
    def with_gpus(slots):
        for each in slots:
            each.gpus.devices = ("0", "1")
            each.total = 4 if "gpus" in needs else 2

    taken, accept = [], GrantIntake.accept

    async def counted(intake, granter, give):
        grant, works = await accept(intake, granter, give)
        known = intake._runner.store.stages
        taken.extend(work for work in works if known[work.stage].needs == Resources(**needs))
        return grant, works

    monkeypatch.setattr(GrantIntake, "accept", counted)
    gpus = 1 if "gpus" in needs else 0
    jobs = [Job("sums", 100, 5.0 + number, 0.5, 0, gpus=gpus) for number in range(2)]
    assert durations([*jobs, Job("sums", 1, 1.0, 9, 2, **needs)], with_gpus, monkeypatch) < 30
    assert len(taken) <= 1
