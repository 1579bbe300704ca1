"""Real peers of releases before 0.10.0 stay members, but get nothing that they would misread."""

import pytest

from tests.e2e.gates import Gate
from tests.e2e.grids import Grid, runs
from tests.e2e.survival.jobs import NOTE, Diary, can_come_back, see_each_other
from tests.program import until
from tests.upgrade.jobs.machines import has_printed, peers_of, replicas, start
from tests.upgrade.releases import V0_1_0, V0_9_0

pytestmark = [pytest.mark.slow, pytest.mark.clocks("failures")]

LARGE_BYTES = 3 << 20
SCRIPT = f"""{NOTE}
class Total:
    value = 0

    def add(self, number):
        self.value += number
        return self.value

def work(number):
    note("+", "work")
    grid.checkpoint(grid.resume(0) + 1)
    with open(f"part{{number}}", "wb") as file:
        file.write(bytes([number]) * {LARGE_BYTES})
    os.system(f"echo {{number}} >> rows")
    return number

print("begun", flush=True)
gate(1)
total = grid.actor(Total)
for number in grid.map(work, range(6)):
    print(total.add(number).result())
"""
"""After its gate, this script uses features that an older machine lacks or gets wrong."""
OUTPUT = "begun\n0\n1\n3\n6\n10\n15\n"


@pytest.fixture(params=[V0_1_0, V0_9_0])
def old(request, release):
    return release(request.param)


def check_result(machine, job):
    runs(machine("result", job, "-o", "out"), OUTPUT)
    out = machine.folder / "out"
    assert (out / "rows").read_text().split() == [*"012345"]
    for number in range(6):
        assert (out / f"part{number}").read_bytes() == bytes([number]) * LARGE_BYTES
    assert "Traceback" not in machine.log.read_text()


def test_new_job_leaves_an_old_machine_out_and_names_it(tmp_path, old):
    with Grid(tmp_path) as grid:
        new, dusty = start(grid, None, old)
        gate, diary = Gate(tmp_path / "gate"), Diary(tmp_path / "diary")
        done = new("submit", "-d", *gate.options, *diary.options, new.script(SCRIPT))
        assert "Leave this machine on" in done.err
        assert "type: grid add peer1" in " ".join(done.err.split())
        job = done.out.strip()
        gate.open()
        check_result(new, job)
        assert set(peers_of(diary, "work")) == {new.id}
        assert new.show(job)["replicas"] == [new.id]
        runs(dusty("logs", job), OUTPUT)

        # The package is upgraded, but the old peer still runs.
        dusty.python = None
        assert "Restart the peer" in dusty("submit", "--", "true").error


def test_upgraded_leader_takes_the_old_machines_out_of_their_job(tmp_path, old):
    with Grid(tmp_path) as grid:
        submitter, new = machines = start(grid, old, None, same_owner=True)
        can_come_back(machines)
        gate, diary = Gate(tmp_path / "gate"), Diary(tmp_path / "diary")
        job = submitter.detached(SCRIPT, *gate.options, *diary.options, "--alone-after=1s")
        until(lambda: replicas(new, job) == 2, "both keep the log")
        has_printed(new, job, "begun")
        submitter.stop()
        until(lambda: gate.seen(new.id), "the upgraded machine runs the script")
        submitter.start()
        see_each_other(machines)
        gate.open()

        for machine in (new, submitter):
            check_result(machine, job)
        assert set(peers_of(diary, "work")) == {new.id}
        assert new.show(job)["replicas"] == [new.id]
