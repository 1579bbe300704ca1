"""Queued scripts, `--as-is` and changes to modules work across 0.12.0 and today's code.

Peers of an earlier release run with all their clocks, so an election may happen at any moment.
"""

import pytest

from tests.e2e.gates import GATE
from tests.e2e.grids import runs
from tests.e2e.lab.labs import queue
from tests.e2e.reuse.conftest import summary
from tests.e2e.survival.jobs import can_come_back, see_each_other
from tests.program import until
from tests.upgrade.jobs.machines import start, upgrade
from tests.upgrade.releases import V0_12_0

pytestmark = [pytest.mark.slow, pytest.mark.clocks("failures")]

QUEUED = f"""{GATE}
import os, sys, grid
gate()
with open(os.environ["DIARY"], "a") as diary:
    print(sys.argv[1], file=diary)
print(grid.submit(pow, int(sys.argv[1]), 2).result())
"""
"""The script makes no call before the gate opens, and so holds a slot until then."""


@pytest.fixture
def old(release):
    """The Python of 0.12.0."""
    return release(V0_12_0)


def queue_script(machine, gate, diary, number, *options):
    script = machine.script(QUEUED)
    return queue(machine, *gate.options, *diary.options, *options, script, str(number))


def fill_queue(machines, gate, diary):
    """Let a script run on each machine, queue two more, and return all."""
    first, jobs = machines[0], []
    for _ in machines:
        jobs.append(queue_script(first, gate, diary, len(jobs), "--script-on", "any"))
    until(lambda: gate.seen(*(machine.id for machine in machines)), "each machine runs a script")
    for _ in range(2):
        jobs.append(queue_script(first, gate, diary, len(jobs)))
        until(lambda: first.show(jobs[-1]).get("phase") == "queued", "the script is queued")
    return jobs


def check_results(machine, jobs):
    for number, job in enumerate(jobs):
        runs(machine("result", job), f"{number**2}\n")


def test_queued_scripts_run_once_after_the_upgrade(grid, old, gate, diary):
    (machine,) = start(grid, old)
    jobs = fill_queue([machine], gate, diary)
    upgrade(machine)
    gate.open()
    check_results(machine, jobs)
    assert sorted(diary.path.read_text().split()) == ["0", "1", "2"]


def test_each_release_places_queued_scripts_on_the_other(pair, gate, diary):
    jobs = fill_queue(pair, gate, diary)
    gate.open()
    check_results(pair[0], jobs)


@pytest.mark.parametrize("upgraded", [0, 1], ids=["submitter", "other"])
def test_queued_scripts_finish_when_one_machine_is_upgraded(grid, old, gate, diary, upgraded):
    machines = start(grid, old, old, same_owner=True)
    can_come_back(machines)
    jobs = fill_queue(machines, gate, diary)
    upgrade(machines[upgraded])
    see_each_other(machines)
    gate.open()
    check_results(machines[upgraded], jobs)


def test_unedited_pool_uses_both_releases_and_sees_a_changed_module(pair, gate):
    submitter, _ = pair
    submitter.script("OPTIONS = {}", "config.py")
    script = f"""{GATE}
import multiprocessing, config
def scale(number):
    gate()
    return number * config.OPTIONS["factor"]
config.OPTIONS["factor"] = 7
with multiprocessing.get_context("fork").Pool(2) as pool:
    print(sum(pool.map(scale, range(20), 1)))
"""
    job = submitter.detached(script, "--as-is", *gate.options)
    until(lambda: gate.seen(*(machine.id for machine in pair)), "each machine runs a call")
    gate.open()
    runs(submitter("result", job), "1330\n")


CONFIG = """
rate = 1
TABLE = {"n": 1}
def look_up(table=TABLE):
    return table["n"]
"""
CHANGES = f"""{GATE}
import grid, config
config.rate = 2
import model
config.rate = 3
config.TABLE["n"] = 7
def read(_):
    gate()
    return config.rate, config.look_up(), model.STEP
print(set(grid.map(read, range(20))))
"""
"""A serial run prints {(3, 7, 20)}, because `model` computes `STEP` while the rate is 2."""


def run_on_both(machines, gate, script):
    """Run a script whose tasks wait until each machine has one, and return its logs."""
    submitter = machines[0]
    submitter.script(CONFIG, "config.py")
    submitter.script("import config\nSTEP = 10 * config.rate", "model.py")
    job = queue(submitter, *gate.options, "--script-on", "here", submitter.script(script))
    until(lambda: gate.seen(*(machine.id for machine in machines)), "each machine runs a task")
    gate.open()
    return submitter("logs", "-f", job)


def test_tasks_of_both_releases_see_the_modules_of_a_serial_run(pair, gate):
    done = run_on_both(pair, gate, CHANGES)
    runs(done, "{(3, 7, 20)}\n")
    is_helper_old = pair[1].python is not None
    assert done.err.count("runs a release before 0.13.0") == int(is_helper_old), done.err


def test_resumable_job_stays_off_the_earlier_release(grid, old):
    earlier, today = start(grid, old, None, same_owner=True)
    assert today("pause").status == 0
    job = queue(today, "--resumable", today.script('import os; print(os.environ["GRID_ATTEMPT"])'))
    runs(earlier.job("import grid; print(grid.submit(abs, -1).result())"), "1\n")
    assert today("resume").status == 0
    runs(today("result", job), "0\n")
    assert [*today.show(job)["peers"]] == [today.id]


def test_results_of_an_ended_job_are_reused_after_the_upgrade(grid, old):
    script = "import grid\ndef double(x): return 2 * x\nprint(*grid.map(double, range(3)))"
    (machine,) = start(grid, old)
    job = machine.detached(script)
    assert machine("wait", job).status == 0
    upgrade(machine)
    done = machine.job(script, "--reuse", job)
    runs(done, "0 2 4\n")
    assert summary(done) == "3 of 3"
