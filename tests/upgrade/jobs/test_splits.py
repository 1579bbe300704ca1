"""Peers of 0.10.0 and of today's code keep one job through a split of the network.

The first of three machines is a laptop, which submits the job and is then cut off from the others.
"""

import pytest

from tests.e2e.conftest import cables, grid  # noqa: F401 - fixtures
from tests.e2e.gates import GATE, Gate
from tests.e2e.survival.jobs import ask, see_each_other
from tests.program import until
from tests.upgrade.releases import V0_10_0, Machine

pytestmark = [pytest.mark.full, pytest.mark.clocks("failures")]

SCRIPT = (
    GATE
    + """
import os
import grid

def square(number):
    if os.path.exists(f"{os.environ['GATE']}-offline-{grid.context().peer}"):
        raise ConnectionError("the network is unreachable")
    return number * number

print("begun", flush=True)
gate(1)
print(sum(grid.map(square, range(10))), flush=True)
gate(2)
print(sum(grid.map(square, range(20))))
"""
)
OUTPUT = "begun\n285\n2470\n"
LINKS = ((0, 1), (1, 0), (0, 2), (2, 0))


@pytest.fixture
def split(cables, grid, release, tmp_path):  # noqa: F811
    """A function that starts the job, cuts the laptop off, and returns what a test needs."""

    def begin(are_old):
        machines = [
            Machine(grid, f"peer{number}", release(V0_10_0) if is_old else None)
            for number, is_old in enumerate(are_old)
        ]
        cables.plug(machines[0], 0)
        for number in (1, 2):
            cables.plug(machines[number], number, machines[0].invite)
        see_each_other(machines)
        gate = Gate(tmp_path / "gate")
        job = machines[0].detached(SCRIPT, *gate.options, "--alone-after", "1s")
        until(lambda: all(has_replica(each, job) for each in machines), "each has the job's log")
        has_printed(machines, job, "begun\n")
        for link in LINKS:
            cables.cut(*link)
        return machines, job, gate

    return begin


def has_replica(machine, job):
    return (machine.home / "jobs" / job / "stdout").exists()


def has_printed(machines, job, text):
    for machine in machines:
        until(lambda machine=machine: machine("logs", job).out == text, f"it prints {text!r}")


def is_in_state(machine, job, state):
    until(lambda: (ask(machine, "show", job=job) or {}).get("state") == state, f"it is {state}")


def ends_exactly(machines, job, gate):
    gate.open()
    for machine in machines:
        is_in_state(machine, job, "finished")
        done = machine("result", job)
        assert (done.status, done.out) == (0, OUTPUT)


@pytest.mark.parametrize("are_old", [(True, False, False), (False, True, True)], ids=["old", "new"])
def test_job_that_ran_on_both_sides_ends_exactly(split, cables, are_old):  # noqa: F811
    machines, job, gate = split(are_old)
    gate.open(1)
    has_printed(machines, job, "begun\n285\n")
    for link in LINKS:
        cables.reconnect(*link)
    see_each_other(machines)
    ends_exactly(machines, job, gate)


def test_failure_of_an_upgraded_laptop_spares_the_old_machines(split, cables, tmp_path):  # noqa: F811
    (laptop, *others), job, gate = split(are_old=(False, True, True))
    offline = tmp_path / f"gate-offline-{laptop.id}"
    offline.touch()
    gate.open(1)
    is_in_state(laptop, job, "failed")
    has_printed(others, job, "begun\n285\n")
    offline.unlink()
    for link in LINKS:
        cables.reconnect(*link)
    is_in_state(laptop, job, "running")
    ends_exactly([*others, laptop], job, gate)
