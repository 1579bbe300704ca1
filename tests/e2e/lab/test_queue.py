"""Detached scripts and commands wait in one queue, and start where there is room."""

from textwrap import dedent

import pytest

from grid.worker.sandbox.probe import probe
from tests.e2e.grids import runs, until
from tests.e2e.lab.labs import lab, queue

pytestmark = pytest.mark.slow
sandboxed = pytest.mark.skipif(bool(probe().why), reason="only a sandboxed script moves unasked")

TRAIN = """
import os, sys, time

with open(os.environ["STARTS"], "a") as starts:
    print(sys.argv[1], file=starts)
while not os.path.exists(os.environ["GATE"]):
    time.sleep(0.1)
print(sys.argv[1], repr(os.environ.get("CUDA_VISIBLE_DEVICES")))
"""


class Sweep:
    """Submits runs of a script that makes no call, and holds them until `release`."""

    def __init__(self, folder):
        self._starts, self._gate = folder / "starts", folder / "gate"
        self._starts.touch()

    def submit(self, peer, seed, *options):
        """Return the job's id, and what the user is told."""
        variables = "--env", f"STARTS={self._starts}", "--env", f"GATE={self._gate}"
        done = peer("submit", "-d", *variables, *options, peer.script(TRAIN), str(seed))
        assert done.status == 0, done.err
        return done.out.strip(), " ".join(done.err.split())

    def started(self, count):
        """Wait for this many starts, and return the seeds of all in their order."""
        until(lambda: len(self._starts.read_text().split()) >= count, f"{count} scripts start")
        return list(map(int, self._starts.read_text().split()))

    def release(self):
        self._gate.touch()


@pytest.fixture
def sweep(tmp_path):
    return Sweep(tmp_path)


def has_phase(peer, job, phase):
    until(lambda: peer.show(job).get("phase") == phase, f"the job is {phase}")


def join_laptop(grid, desks, *options):
    laptop = grid.join(desks[0], *options)
    until(lambda: len(laptop.status()["peers"]) == len(desks) + 1, "the laptop sees the desks")
    return laptop


@sandboxed
@pytest.mark.clocks("failures")
def test_sweep_runs_on_the_desks_and_outlives_the_laptop(grid, sweep):
    desks = lab(grid, 2)
    laptop = join_laptop(grid, desks, "--no-work")
    jobs = [sweep.submit(laptop, seed, "--memory", f"{100 + seed}M")[0] for seed in range(5)]
    for job in jobs[2:]:
        has_phase(laptop, job, "queued")
    assert sorted(sweep.started(2)) == [0, 1]
    until(lambda: "behind 2 jobs" in laptop("explain", jobs[-1]).out, "the job's place is shown")
    laptop.kill()
    sweep.release()
    for seed, job in enumerate(jobs):
        runs(desks[0]("result", job), f"{seed} None\n")
    assert sorted(sweep.started(5)) == [0, 1, 2, 3, 4]


@pytest.mark.parametrize("slots", [1, 64])
def test_scripts_take_turns_on_one_gpu_by_priority_and_count_as_usage(grid, sweep, slots):
    desk = grid.home().start("--gpus", "0", slots=slots)
    jobs = []
    for seed, phase in enumerate(["running", "queued", "queued"]):
        jobs.append(sweep.submit(desk, seed, "--gpus", "1", "--priority", str(seed))[0])
        has_phase(desk, jobs[-1], phase)
    assert desk.status()["peers"][0]["slots"]["busy"] == 1
    sweep.release()
    for seed, job in enumerate(jobs):
        runs(desk("result", job), f"{seed} '0'\n")
    assert sweep.started(3) == [0, 2, 1]
    (owner,) = desk("usage", "--json").json["owners"]
    assert owner["used"]["gpu_hours"] > 0


def test_library_of_a_script_gets_the_only_slot_and_gpu_for_its_calls(grid):
    desk = grid.home().start("--gpus", "0")
    library = """
        import grid, os

        def devices():
            return grid.map(os.getenv, ["CUDA_VISIBLE_DEVICES"] * 3)
    """
    desk.script(dedent(library), "library.py")
    script = """
        import library

        print(*library.devices())
    """
    jobs = [queue(desk, "--gpus", "1", desk.script(dedent(script))) for _ in range(2)]
    for job in jobs:
        runs(desk("result", job), "0 0 0\n")


def test_job_that_fits_nowhere_blocks_nobody_and_only_its_wait_counts_as_time(grid, sweep):
    (desk,) = lab(grid, 1)
    stuck = queue(desk, "--tag", "fast", "--", "echo", "at last")
    has_phase(desk, stuck, "awaiting-machine")
    assert "grid set --add-tag fast" in desk("explain", stuck).out
    sweep.submit(desk, 0)
    sweep.started(1)
    behind = queue(desk, "--timeout", "1s", "--", "true")
    assert desk("wait", queue(desk, "--timeout", "2s", "--gpus", "1", "--", "true")).status == 124
    assert desk.show(behind)["phase"] == "queued"
    runs(desk.job("print('attached')"), "attached\n")
    sweep.release()
    assert desk("set", "--add-tag", "fast").status == 0
    runs(desk("result", stuck), "at last\n")


@pytest.mark.clocks("failures")
def test_script_from_a_machine_without_a_sandbox_moves_only_if_asked(grid, sweep):
    desk = grid.home().start("--gpus", "0")
    desks = [desk, grid.join(desk)]
    grid.wrapper = ["env", "GRID_SANDBOX=off"]
    laptop = join_laptop(grid, desks)
    sweep.release()
    refused = laptop.job("", "-d", "--gpus", "1")
    assert (refused.status, "--script-on any" in " ".join(refused.err.split())) == (2, True)
    refused = laptop.job("", "-d", "--script-on", "any", "--tag", "x")
    assert (refused.status, "--script-on" in refused.err) == (2, False)
    job, said = sweep.submit(laptop, 1, "--gpus", "1", "--script-on", "any")
    assert "--script-on" not in said
    runs(laptop("result", job), "1 '0'\n")


@sandboxed
@pytest.mark.clocks("failures")
def test_script_waits_for_a_machine_with_the_submitters_shares(grid, sweep, tmp_path):
    laptop = join_laptop(grid, lab(grid, 2), "--share", "/usr/share")
    sweep.submit(laptop, 0)
    job, _ = sweep.submit(laptop, 1)
    has_phase(laptop, job, "queued")
    sweep.started(1)
    sweep.submit(laptop, 2, "--script-on", "any")
    assert sweep.started(2) == [0, 2]


@pytest.mark.clocks("failures")
def test_laptop_that_restarts_alone_runs_only_the_job_that_its_user_insists_on(grid, sweep):
    laptop, desk = lab(grid, 2)
    for peer in laptop, desk:
        assert peer("pause").status == 0
    jobs = [queue(laptop, "--alone-after", "1s", "--", "echo", word) for word in ("no", "yes")]
    for job in jobs:
        has_phase(laptop, job, "queued")
    laptop.kill()
    desk.kill()
    assert laptop.start()("resume").status == 0
    assert f"grid start {jobs[1][:8]}" in laptop("status", jobs[1]).out
    assert laptop("start", "--json", jobs[1]).json["was_held"]
    runs(laptop("result", jobs[1]), "yes\n")
    assert laptop.show(jobs[0])["state"] == "pending"


def test_script_without_a_core_starts_beside_another_and_its_tasks_take_one(grid, sweep):
    desk = grid.home().start(slots=1)
    for words in (["--cpus", "0", desk.script(TRAIN)], ["-d", "--cpus", "0", "--", "true"]):
        refused = desk("submit", *words)
        assert (refused.status, "--cpus 0 is only for" in refused.err) == (2, True)
    sweep.submit(desk, 0, "--cpus", "0")
    sweep.submit(desk, 1)
    sweep.submit(desk, 2, "--cpus", "0")
    assert sorted(sweep.started(3)) == [0, 1, 2]
    mapper = desk.script("import grid; print(sum(grid.map(abs, range(4))))")
    job = desk("submit", "-d", "--cpus", "0", mapper).out.strip()
    until(lambda: "slot" in desk("explain", job).out, "the tasks wait for the only slot")
    sweep.release()
    runs(desk("result", job), "6\n")


def test_explicit_cpus_limit_the_threads_of_scripts_and_commands_but_not_of_tasks(grid):
    desk = grid.home().start(slots=64)
    script = """
        import grid, os, subprocess

        def limit():
            return subprocess.getoutput("echo $OMP_NUM_THREADS")

        print(os.environ.get("OMP_NUM_THREADS"), int(grid.options(cpus=3).submit(limit).result()) % 3)
    """
    for options, expected in ((["--cpus", "1"], "1 0\n"), ([], "None 0\n")):
        job = desk("submit", "-d", *options, desk.script(dedent(script))).out.strip()
        runs(desk("result", job), expected)
    runs(desk("submit", "--cpus", "2", "--", "printenv", "OMP_NUM_THREADS"), "2\n")
    sbatch = "#!/bin/sh\n#SBATCH -c 2 -o /dev/null\ntest -z $OMP_NUM_THREADS\n"
    (desk.folder / "job.sh").write_text(sbatch)
    assert desk("submit", "job.sh").status == 0
