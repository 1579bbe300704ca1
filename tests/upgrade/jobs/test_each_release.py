"""Actors, checkpoints, results and traces outlast an upgrade from each release since 0.8.0."""

import pytest

from tests.e2e.gates import Gate
from tests.e2e.grids import Grid, runs
from tests.e2e.reuse.conftest import summary
from tests.e2e.survival.jobs import NOTE, Diary, can_come_back, see_each_other
from tests.e2e.survival.test_long_tasks import has_logged
from tests.program import until
from tests.upgrade.jobs.machines import start, trace_is_stored, upgrade
from tests.upgrade.releases import V0_8_0, V0_9_0, V0_10_0, V0_11_0, V0_12_0, V0_13_0, probe

pytestmark = [pytest.mark.slow, pytest.mark.clocks("failures")]

ROUNDS = 4
ACTOR_JOB = f"""{NOTE}
class Total:
    def __init__(self):
        self.value = 0

    def add(self, number):
        self.value += number
        return self.value

def square(number):
    note("+", number)
    return number * number

def report(number):
    total.add(number).result()

total = grid.actor(Total)
for part in range(grid.resume(0), {ROUNDS}):
    gate(part)
    squares = [grid.submit(square, number) for number in range(10 * part, 10 * part + 10)]
    for future in [grid.submit(report, each) for each in squares]:
        future.result()
    print("part", part, total.add(0).result(), flush=True)
    grid.checkpoint(part + 1)
"""
ACTOR_OUT = "".join(
    f"part {part} {sum(number * number for number in range(10 * part + 10))}\n"
    for part in range(ROUNDS)
)

LONG_TASK = f"""{NOTE}
def count():
    first, steps = grid.resume((0, ()))
    for step in range(first, 4):
        note("+", step)
        gate(step - 1)
        steps += (step,)
        grid.checkpoint((step + 1, steps))
    return steps

print(grid.submit(count).result())
"""

TYPO = """
import grid

def cube(number):
    return number**3

print(sum(grid.map(cube, range(20))), flush=True)
grid.submit(cube, "typo").result()
"""


@pytest.fixture(params=[V0_8_0, V0_9_0, V0_10_0, V0_11_0, V0_12_0, V0_13_0])
def python(request, release):
    """The Python of an earlier release."""
    return release(request.param)


def test_pickles_keep_their_bytes(python):
    old, new = probe("pickles", python), probe("pickles")
    for kind in ("plain", "code"):
        assert [name for name in old[kind] if new[kind][name] != old[kind][name]] == []


def test_actor_and_checkpoints_of_a_script_survive_a_rolling_upgrade(tmp_path, python):
    with Grid(tmp_path) as grid:
        leader, *others = machines = start(grid, python, python, python)
        can_come_back(machines)
        gate, diary = Gate(tmp_path / "gate"), Diary(tmp_path / "diary")
        job = leader.detached(ACTOR_JOB, *gate.options, *diary.options)
        for part, machine in enumerate([others[0], leader, others[1]]):
            gate.open(part)
            until(lambda part=part: f"part {part}" in leader("logs", job).out, f"part {part}")
            upgrade(machine)
            see_each_other(machines)
        gate.open()
        for machine in machines:
            runs(machine("result", job), ACTOR_OUT)
            assert "Traceback" not in machine.log.read_text()
        assert leader.show(job)["needs"]
        parts = [int(note.task) // 10 for note in diary.notes()]
        assert parts == sorted(parts), "a task of a finished part ran again"


def test_task_resumes_from_the_checkpoint_that_the_old_release_stored(tmp_path, python):
    with Grid(tmp_path) as grid:
        (machine,) = start(grid, python)
        gate, diary = Gate(tmp_path / "gate"), Diary(tmp_path / "diary")
        job = machine.detached(LONG_TASK, *gate.options, *diary.options)
        until(lambda: diary.begun() == 3 and has_logged(machine, job, 2), "two steps are saved")
        upgrade(machine)
        gate.open()
        runs(machine("result", job), "(0, 1, 2, 3)\n")
        assert [note.task for note in diary.notes()] == ["0", "1", "2", "2", "3"]


def test_trace_and_reusable_results_of_an_ended_job_open_whole(tmp_path, python):
    with Grid(tmp_path) as grid:
        (machine,) = start(grid, python)
        job = machine.detached(TYPO)
        assert machine("wait", job).status == 1

        def failed_tasks():
            return machine("tasks", job, "--failed", "--json").json["tasks"]

        trace_is_stored(machine, job)
        tasks = failed_tasks()
        assert [task["arguments"] for task in tasks] == ["('typo')"]
        shown = machine.show(job)
        upgrade(machine)
        assert failed_tasks() == tasks
        assert machine.show(job).items() >= shown.items()

        done = machine.job(TYPO.rpartition("grid.submit")[0], "--reuse", job)
        runs(done, "36100\n")
        assert summary(done) == "20 of 20"
