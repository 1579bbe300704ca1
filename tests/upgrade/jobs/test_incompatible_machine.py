"""A machine that has missed a release returns to an upgraded grid."""

import pytest

from tests.e2e.gates import GATE, Gate
from tests.e2e.grids import runs
from tests.e2e.survival.jobs import can_come_back
from tests.program import until
from tests.upgrade.jobs.machines import has_printed, see_each_other, start, state_of, upgrade
from tests.upgrade.releases import COMMITS

pytestmark = [pytest.mark.slow, pytest.mark.clocks("failures")]

SCRIPT = f"""{GATE}
import grid

def square(number):
    gate()
    return number * number

print("begun", flush=True)
print(sum(grid.map(square, range(20))))
"""
OUTPUT = "begun\n2470\n"


def test_it_harms_nothing_keeps_its_data_and_rejoins_once_upgraded(grid, release, tmp_path):
    *upgraded, absent = machines = start(grid, *[release([*COMMITS][-2])] * 3, same_owner=True)
    first = upgraded[0]
    can_come_back(machines)
    assert first("put", first.script("old", "note"), "grid://note").status == 0
    ended = absent.detached(SCRIPT)
    runs(absent("result", ended), OUTPUT)
    old_gate, new_gate, last_gate = (Gate(tmp_path / name) for name in ("old", "new", "last"))
    running = first.detached(SCRIPT, *old_gate.options)
    until(lambda: old_gate.seen(*(each.id for each in machines)), "each machine runs a task")

    for machine in reversed(machines):
        machine.stop()
    for machine in upgraded:
        machine.python = None
        machine.start()
    see_each_other(upgraded)
    old_gate.open()
    runs(first("result", running), OUTPUT)
    assert first("rm", "grid://note").status == 0
    assert first("put", first.script("new", "note"), "grid://note").status == 0
    later = first.detached(SCRIPT, *new_gate.options)
    has_printed(first, later, "begun")

    # It returns with a stale copy of grid://, and of a job that has ended since.
    absent.start()
    until(lambda: state_of(absent, first) == "incompatible", "it is shown as incompatible")
    assert f"grid add {absent.home.name}" in " ".join(first("status").err.split())
    runs(absent("result", ended), OUTPUT)
    new_gate.open()
    for machine in upgraded:
        runs(machine("result", later), OUTPUT)
        runs(machine("cat", "grid://note"), "new")
    assert not new_gate.seen(absent.id)

    upgrade(absent)
    see_each_other(machines)
    last = absent.detached(SCRIPT, *last_gate.options)
    until(lambda: last_gate.seen(*(each.id for each in machines)), "each machine runs a task")
    last_gate.open()
    for machine in machines:
        for job in (ended, running, later, last):
            runs(machine("result", job), OUTPUT)
        runs(machine("cat", "grid://note"), "new")
        assert not (machine.home / "aside").exists()
