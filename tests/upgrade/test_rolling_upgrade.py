"""Three peers of 0.1.0 are upgraded one at a time while a job runs."""

import pytest

from tests.e2e.gates import GATE, Gate
from tests.e2e.grids import Grid, runs
from tests.e2e.survival.jobs import NOTE, Diary
from tests.program import until
from tests.upgrade.releases import V0_1_0, Machine, probe

pytestmark = pytest.mark.slow

PARTS, PART = 4, 10
LONG_JOB = f"""{NOTE}
import dataclasses

@dataclasses.dataclass
class Square:
    value: int

def work(number):
    note("+", number)
    return Square(number * number)

total = 0
for part in range({PARTS}):
    gate(part)
    total += sum(each.value for each in grid.map(work, range(part * {PART}, (part + 1) * {PART})))
    print("part", part, total, flush=True)
grid.output("total.txt").write_text(str(total))
"""
TOTALS = [sum(number * number for number in range((part + 1) * PART)) for part in range(PARTS)]

SPREAD_JOB = f"""{GATE}
import grid

def work(number):
    gate()
    return number + 1

print(sum(grid.map(work, range(30))))
"""


def see_each_other(machines):
    for machine in machines:
        until(
            lambda machine=machine: (
                [peer["state"] for peer in machine("status", "--json").json["peers"]]
                == ["alive"] * 3
            ),
            f"{machine.home.name} sees all three",
        )


def run_everywhere(submitter, machines, gate):
    """Run a job that this machine leads, and of which each of `machines` runs tasks."""
    # If the upgraded machine had a replica and won an election, the others would leave the job.
    job = submitter.detached(SPREAD_JOB, *gate.options, "--replicas", "1")
    until(lambda: gate.seen(*(machine.id for machine in machines)), "each machine runs a task")
    gate.open()
    assert submitter("wait", job).status == 0
    runs(submitter("logs", job), "465\n")


@pytest.mark.clocks("failures")
def test_a_running_job_and_stored_files_survive_a_rolling_upgrade(tmp_path, release):
    python = release(V0_1_0)
    old, new = probe("pickles", python)["code"], probe("pickles")["code"]
    assert [name for name in old if new[name] != old[name]] == [], (
        "these pickles have other bytes than in 0.1.0"
    )

    with Grid(tmp_path) as grid:
        leader, second, third = machines = [
            Machine(grid, name, python) for name in ("leader", "second", "third")
        ]
        leader.start()
        for machine in (second, third):
            machine.start(leader.invite)
        see_each_other(machines)
        assert leader("put", leader.script("kept", "kept.txt"), "grid://kept.txt").status == 0
        gate, diary = Gate(tmp_path / "gate"), Diary(tmp_path / "diary")
        job = leader.detached(LONG_JOB, *gate.options, *diary.options)

        def run_part(part):
            gate.open(part)
            until(lambda: f"part {part}" in third("logs", job).out, f"part {part} is shown")

        def upgrade(machine):
            identity = machine.id
            machine.stop()
            machine.python = None
            assert machine.start().id == identity
            see_each_other(machines)

        run_part(0)
        upgrade(second)
        run_everywhere(second, [second], Gate(tmp_path / "new-leads"))
        run_everywhere(third, machines, Gate(tmp_path / "old-leads"))
        run_part(1)
        upgrade(leader)
        run_part(2)
        upgrade(third)
        gate.open()

        for machine in machines:
            assert machine("wait", job).status == 0
            runs(
                machine("result", "--output", ".", job),
                "".join(f"part {n} {total}\n" for n, total in enumerate(TOTALS)),
            )
            assert (machine.folder / "output" / "total.txt").read_text() == str(TOTALS[-1])
            runs(machine("cat", "grid://kept.txt"), "kept")
            assert "Traceback" not in machine.log.read_text()
        # Each new leader recognised the calls in the log, so no task of an earlier part ran again.
        begun = [int(note.task) // PART for note in diary.notes()]
        assert begun == sorted(begun)
