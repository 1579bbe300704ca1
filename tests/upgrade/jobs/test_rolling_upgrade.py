"""Jobs survive an upgrade from the previous release, one machine after the other.

Peers of an earlier release run with all their clocks, so an election may happen at any moment.
"""

import pytest

from tests.e2e.grids import runs
from tests.e2e.lab.labs import queue
from tests.e2e.survival.jobs import NOTE, can_come_back
from tests.program import until
from tests.upgrade.jobs.machines import WAIT, has_printed, see_each_other, start, upgrade
from tests.upgrade.jobs.training import Training
from tests.upgrade.releases import PREVIOUS

pytestmark = [pytest.mark.slow, pytest.mark.clocks("failures")]

PARTS = 4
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
for part in range(grid.resume(0), {PARTS}):
    gate(part)
    squares = [grid.submit(square, number) for number in range(10 * part, 10 * part + 10)]
    for future in [grid.submit(report, each) for each in squares]:
        future.result()
    print("part", part, total.add(0).result(), flush=True)
    grid.checkpoint(part + 1)
"""
ACTOR_OUT = "".join(
    f"part {part} {sum(number * number for number in range(10 * part + 10))}\n"
    for part in range(PARTS)
)


@pytest.fixture
def machines(grid, release):
    """Three machines with the previous release, in the order in which they are upgraded.

    The second one submits the jobs, so that it works beside a newer machine and an older one.
    """
    submitter, first, last = started = start(grid, *[release(PREVIOUS)] * 3)
    can_come_back(started)
    return first, submitter, last


def test_job_with_an_actor_repeats_no_finished_part(machines, gate, diary):
    submitter = machines[1]
    job = submitter.detached(ACTOR_JOB, *gate.options, *diary.options)
    for part, machine in enumerate(machines):
        gate.open(part)
        has_printed(submitter, job, f"part {part}")
        upgrade(machine)
        see_each_other(machines)
    gate.open()
    for machine in machines:
        runs(machine("result", job), ACTOR_OUT)
    parts = [int(note.task) // 10 for note in diary.notes()]
    assert parts == sorted(parts), "a task of a finished part ran again"


def test_resumable_job_continues_from_its_last_save(machines, tmp_path):
    submitter, training = machines[1], Training(tmp_path / "control")
    job = queue(submitter, *training.words(submitter.folder))
    for step, machine in enumerate(machines, 1):
        training.save(step, [each.home for each in machines], job)
        # The program would catch up with its goal, and so hide a lost save.
        training.order("goal", "0")
        upgrade(machine)
        see_each_other(machines)
    training.order("end")
    for machine in machines:
        runs(machine("result", job), f"ends at step {len(machines)}\n")
    assert training.events.count("found step 0") == 1, "the program began afresh"
    assert "found a torn save" not in training.events


def test_queued_command_and_script_get_their_turn(machines, gate, diary):
    submitter = machines[1]
    blocking = queue(submitter, *gate.options, "--array", "1-8", "--", "sh", "-c", WAIT)

    def are_busy():
        return all(peer["slots"]["busy"] for peer in submitter("status", "--json").json["peers"])

    until(are_busy, "all slots are busy")
    script = submitter.script("import grid; print(grid.submit(abs, -4).result())")
    command = "--", "sh", "-c", 'echo ran >> "$DIARY"; echo 4'
    jobs = queue(submitter, *diary.options, *command), queue(submitter, script)
    for job in jobs:
        until(lambda job=job: submitter.show(job).get("phase") == "queued", "the job is queued")

    for machine in machines:
        upgrade(machine)
        see_each_other(machines)
    gate.open()
    for machine in machines:
        runs(machine("result", blocking), "")
        for job in jobs:
            runs(machine("result", job), "4\n")
    assert diary.path.read_text() == "ran\n"
