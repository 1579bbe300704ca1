"""Jobs of b095fa27 outlast an upgrade, with their actors, checkpoints, results and traces."""

import contextlib

import pytest

from grid.protocol.features import HISTORY
from grid.replication.state.history import Volume
from grid.scheduler.actors.record import URGENT_BYTES
from grid.scheduler.history import fragments
from grid.scheduler.recorder import INLINE_JOB_BYTES
from tests.e2e.gates import GATE, Gate
from tests.e2e.grids import Grid, runs
from tests.e2e.reuse.conftest import summary
from tests.e2e.survival.jobs import NOTE, Diary, Watched, ask, can_come_back, see_each_other
from tests.e2e.survival.test_long_tasks import has_logged
from tests.program import until
from tests.upgrade.releases import THIRD, Machine, probe

pytestmark = [pytest.mark.real, pytest.mark.long, pytest.mark.clocks("failures")]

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

RESULT_BYTES, ANSWER_BYTES = 1500, 15_000
"""Values of these sizes lie in the log itself, so a few calls make a history that must move."""
MAPS = INLINE_JOB_BYTES // RESULT_BYTES // 12
"""The maps in each part. The results of three parts are enough for a volume."""
CALLS = URGENT_BYTES // ANSWER_BYTES + 300
"""The answers to this many calls are more than the log keeps for the sake of an old replica."""
LONG_SCRIPT = f"""{NOTE}
import random

class Total:
    def __init__(self):
        self.value = 0

    def add(self, number, padding=0):
        self.value += number
        return self.value, random.Random(self.value).randbytes(padding)

def step(part, number):
    note("+", part)
    return (3 * number + 1) % 1009, random.Random(number).randbytes({RESULT_BYTES})

def report(number):
    note("+", 4)
    gate(5)
    total.add(number).result()

total, best = grid.actor(Total), 0
for part in range(4):
    gate(part)
    each_of = grid.map_unordered if part % 2 else grid.map
    if part == 3:
        for _ in range({CALLS}):
            total.add(1, {ANSWER_BYTES}).result()
    for _ in range({MAPS}):
        best = sum(value for value, _ in each_of(step, [part] * 2, [best, best + 1]))
    print("part", part, best, total.add(best).result()[0], flush=True)
gate(4)
list(grid.map(report, range(30)))
print("all", total.add(0).result()[0])
"""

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

LONG_TYPO = f"""{GATE}
import random
import grid

def noise(number):
    return random.Random(number + 1).randbytes({RESULT_BYTES})

print(sum(len(grid.submit(noise, number).result()) for number in range({6 * MAPS})), flush=True)
gate()
grid.submit(noise, "typo").result()
"""


def long_output():
    """Return the output of `LONG_SCRIPT`."""
    text, best, total = "", 0, 0
    for part in range(4):
        for _ in range(MAPS):
            best = sum((3 * number + 1) % 1009 for number in (best, best + 1))
        total += best + (CALLS if part == 3 else 0)
        text += f"part {part} {best} {total}\n"
    return f"{text}all {total + sum(range(30))}\n"


def sealed_tasks(machine):
    """Return the number of tasks in the volumes on a machine's disk."""
    count, everything = 0, Volume(b"", 0, ((0, 1 << 32),))
    for path in machine.home.glob("blobs/??/*"):
        with contextlib.suppress(ValueError, FileNotFoundError):
            found = fragments.newest_first(everything, path.read_bytes())
            count += sum(fragment.hi - fragment.lo for fragment in found)
    return count


def replicas(machine, job):
    """Return the number of the job's replicas, as far as this machine knows."""
    return len((ask(machine, "show", job=job) or {}).get("replicas", ()))


def start(grid, python, count):
    first, *others = machines = [Machine(grid, f"peer{n}", python) for n in range(count)]
    first.start()
    for machine in others:
        machine.start(first.invite)
    see_each_other(machines)
    return machines


def upgrade(machine):
    machine.stop()
    machine.python = None
    machine.start()


def test_pickles_keep_their_bytes(release):
    old, new = probe("pickles", release(THIRD)), probe("pickles")
    for kind in ("plain", "code"):
        assert [name for name in old[kind] if new[kind][name] != old[kind][name]] == []


def test_actor_and_checkpoints_of_a_script_survive_a_rolling_upgrade(tmp_path, release):
    with Grid(tmp_path) as grid:
        leader, *others = machines = start(grid, release(THIRD), 3)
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


def test_long_job_survives_a_rolling_upgrade_and_old_peers_still_help_it(tmp_path, release):
    with Grid(tmp_path) as grid:
        first, second, old = machines = start(grid, release(THIRD), 3)
        can_come_back(machines)
        gate, diary = Gate(tmp_path / "gate"), Diary(tmp_path / "diary")
        job = first.detached(LONG_SCRIPT, *gate.options, *diary.options)
        watched = Watched(job, machines, diary, gate)

        def run_part(part):
            gate.open(part)
            until(lambda: f"part {part}" in watched.stdout() or watched.over, f"part {part} ends")
            assert not watched.over, watched.output()
            return first.show(job)

        def all_keep_the_log():
            see_each_other(machines)
            until(lambda: all(replicas(each, job) == 3 for each in machines), "all keep the log")

        run_part(0)
        upgrade(second)
        all_keep_the_log()
        run_part(1)
        upgrade(first)
        all_keep_the_log()
        old.stop()
        assert watched.leader() in (first, second)
        old.start()
        all_keep_the_log()

        # The old peer keeps the log for as long as the history fits into memory.
        shown = run_part(2)
        assert (HISTORY in shown["needs"], old.id in shown["replicas"]) == (False, True)
        run_part(3)
        for machine in (first, second):
            until(lambda machine=machine: sealed_tasks(machine), "the history moves")
        leader = watched.leader()
        assert set(leader.show(job)["replicas"]) == {first.id, second.id}

        leader.kill()
        leader.start()
        gate.open(4)
        until(
            lambda: len({note.peer for note in diary.notes() if note.task == "4"}) == 3,
            "the old peer runs tasks beside the new ones",
        )
        gate.open()
        for machine in machines:
            runs(machine("result", job), long_output())
            assert machine("tasks", job, "--json").status == 0
            assert "Traceback" not in machine.log.read_text()
        parts = [int(note.task) for note in diary.notes()]
        assert parts == sorted(parts), "a task of a finished part ran again"


def test_task_resumes_from_the_checkpoint_that_the_old_release_stored(tmp_path, release):
    with Grid(tmp_path) as grid:
        (machine,) = start(grid, release(THIRD), 1)
        gate, diary = Gate(tmp_path / "gate"), Diary(tmp_path / "diary")
        job = machine.detached(LONG_TASK, *gate.options, *diary.options)
        until(lambda: diary.begun() == 3 and has_logged(machine, job, 2), "two steps are saved")
        upgrade(machine)
        gate.open()
        runs(machine("result", job), "(0, 1, 2, 3)\n")
        assert [note.task for note in diary.notes()] == ["0", "1", "2", "2", "3"]


def test_trace_and_reusable_results_of_an_ended_job_open_whole(tmp_path, release):
    with Grid(tmp_path) as grid:
        (machine,) = start(grid, release(THIRD), 1)
        job = machine.detached(TYPO)
        assert machine("wait", job).status == 1

        def failed_tasks():
            return machine("tasks", job, "--failed", "--json").json["tasks"]

        tasks = until(failed_tasks, "the trace is stored")
        assert [task["arguments"] for task in tasks] == ["('typo')"]
        shown = machine.show(job)
        upgrade(machine)
        assert failed_tasks() == tasks
        assert machine.show(job).items() >= shown.items()

        done = machine.job(TYPO.rpartition("grid.submit")[0], "--reuse", job)
        runs(done, "36100\n")
        assert summary(done) == "20 of 20"


def test_old_peer_reads_the_trace_and_reuses_the_results_of_a_job_with_volumes(tmp_path, release):
    with Grid(tmp_path) as grid:
        new, old = Machine(grid, "new", None), Machine(grid, "old", release(THIRD))
        gate = Gate(tmp_path / "gate")
        job = new.start().detached(LONG_TYPO, *gate.options)
        until(lambda: sealed_tasks(new), "the history moves to disk")
        old.start(new("invite", "--json", "--same-owner").json["invite"])
        see_each_other([new, old])
        gate.open()
        assert old("wait", job).status == 1
        tasks = until(lambda: old("tasks", job, "--failed", "--json").json["tasks"], "the trace")
        assert [task["arguments"] for task in tasks] == ["('typo')"]

        done = old.job(LONG_TYPO.rpartition("grid.submit")[0], "--reuse", job, *gate.options)
        runs(done, f"{6 * MAPS * RESULT_BYTES}\n")
        count = f"{6 * MAPS:,}"
        assert summary(done) == f"{count} of {count}"
