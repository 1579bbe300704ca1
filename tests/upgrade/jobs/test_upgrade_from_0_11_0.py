"""A queue with dormant jobs, and a job to retry, work across 0.11.0 and today's code.

Peers of an earlier release run with all their clocks, so an election may happen at any moment.
"""

import pytest

from tests.e2e.grids import runs
from tests.e2e.lab.labs import dormant, queue
from tests.e2e.survival.jobs import can_come_back, see_each_other
from tests.program import until
from tests.upgrade.jobs.machines import WAIT, start, upgrade
from tests.upgrade.releases import V0_11_0

pytestmark = [pytest.mark.slow, pytest.mark.clocks("failures")]

QUEUED_JOBS = 13
"""This is more than 0.11.0 keeps awake."""


@pytest.fixture
def old(release):
    """The Python of 0.11.0."""
    return release(V0_11_0)


def fill_queue(machines, gate):
    """Occupy all slots, queue jobs until the last one is dormant everywhere, and return them."""
    first = machines[0]
    queue(first, *gate.options, "--array", "1-8", "--", "sh", "-c", WAIT)
    until(lambda: all(p["slots"]["busy"] for p in first.status()["peers"]), "all slots are busy")
    jobs = [queue(first, "--", "echo", str(number)) for number in range(QUEUED_JOBS)]
    until(lambda: all(jobs[-1] in dormant(each) for each in machines), "the last job is dormant")
    return jobs


def check_results(machine, jobs):
    for number, job in enumerate(jobs):
        runs(machine("result", job), f"{number}\n")


def test_dormant_queue_and_failed_job_finish_after_the_upgrade(grid, old, gate, diary, tmp_path):
    (machine,) = start(grid, old)
    fault = tmp_path / "fault"
    fault.touch()
    script = f'echo {{}} >> "$DIARY"; test {{}} != 2 -o ! -e {fault} && echo {{}}'
    failed = queue(machine, *diary.options, "--array", "1-3", "--", "sh", "-c", script)
    assert machine("wait", failed).status == 1
    jobs = fill_queue([machine], gate)

    upgrade(machine)
    gate.open()
    check_results(machine, jobs)
    fault.unlink()
    runs(machine("result", machine("retry", "-d", *diary.options, failed).out.strip()), "1\n2\n3\n")
    assert sorted(diary.path.read_text().split()) == ["1", "2", "2", "3"]


@pytest.mark.parametrize("upgraded", [0, 1], ids=["submitter", "other"])
def test_dormant_queue_finishes_in_a_mixed_grid(grid, old, gate, upgraded):
    machines = start(grid, old, old, same_owner=True)
    can_come_back(machines)
    jobs = fill_queue(machines, gate)
    upgrade(machines[upgraded])
    see_each_other(machines)
    gate.open()
    check_results(machines[upgraded], jobs)


def test_job_warns_of_a_helper_that_may_miss_changes_to_modules(grid, old):
    machines = start(grid, old, old, same_owner=True)
    can_come_back(machines)
    upgrade(machines[0])
    see_each_other(machines)
    machines[0].script("OPTIONS = {}", "config.py")
    script = """
import time, grid, config
config.OPTIONS["n"] = 7
def read(_):
    time.sleep(0.1)
    return grid.__version__, config.OPTIONS["n"]
while ("0.11.0", 7) not in list(grid.map(read, range(20))):
    pass
"""
    done = machines[0].job(script)
    assert (done.status, done.err.count("runs a release before 0.13.0")) == (0, 1), done.err
