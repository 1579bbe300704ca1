"""Volumes, large files, Slurm scripts and conda packages work across 0.9.0 and today's code.

Peers of an earlier release run with all their clocks, so an election may happen at any moment.
"""

import shutil

import pytest

from grid.platform import open_filter
from grid.protocol.traits import Trait
from grid.worker.sandbox.probe import probe
from tests.e2e.grids import runs
from tests.e2e.survival.jobs import can_come_back, see_each_other
from tests.program import until
from tests.upgrade.jobs import large_files
from tests.upgrade.jobs.long_job import (
    LONG_SCRIPT,
    LONG_TYPO,
    check_typo_is_reused,
    long_output,
)
from tests.upgrade.jobs.machines import (
    WAIT,
    has_printed,
    last_job,
    peers_of,
    replicas,
    sealed_tasks,
    start,
    trace_is_stored,
    upgrade,
)
from tests.upgrade.releases import V0_9_0

pytestmark = [pytest.mark.slow, pytest.mark.clocks("failures")]
with_large_files = pytest.mark.skipif(
    bool(probe().why) or not open_filter.is_supported(), reason="the kernel can't report opens"
)

OLD_LEADS = "--replicas", "1"
"""These options keep today's peer from taking a job over, at which the old one would leave it."""


@pytest.fixture
def old(release):
    """The Python of 0.9.0."""
    return release(V0_9_0)


def check_long_job(machine, job, diary):
    runs(machine("result", job), long_output())
    parts = [int(note.task) for note in diary.notes()]
    assert parts == sorted(parts), "a task of a finished part ran again"


# ---- volumes ----


def test_long_job_is_replayed_from_the_volumes_that_the_old_release_wrote(grid, old, gate, diary):
    (machine,) = start(grid, old)
    job = machine.detached(LONG_SCRIPT, *gate.options, *diary.options)
    gate.open(3)
    has_printed(machine, job, "part 3")
    until(lambda: sealed_tasks(machine.home), "the history moves to disk")
    upgrade(machine)
    gate.open()
    check_long_job(machine, job, diary)


def test_other_release_takes_over_a_job_with_volumes(old_and_new, gate, diary):
    leader, helper = old_and_new
    options = *gate.options, *diary.options, "--alone-after=1s"
    # The command stays attached, because detaching would hand the job to the other machine.
    submit = leader.begin("submit", *options, leader.script(LONG_SCRIPT))
    job = submit.lines_until("stderr", "job ").split()[1]
    until(lambda: replicas(helper, job) == 2, "both keep the log")
    gate.open(3)
    has_printed(helper, job, "part 3")
    until(lambda: sealed_tasks(helper.home), "the helper has a volume")
    leader.kill()
    gate.open()
    check_long_job(helper, job, diary)


def test_results_in_the_volumes_of_an_ended_job_are_reused(grid, old, gate):
    (machine,) = start(grid, old)
    job = machine.detached(LONG_TYPO, *gate.options)
    until(lambda: sealed_tasks(machine.home), "the history moves to disk")
    gate.open()
    assert machine("wait", job).status == 1
    trace_is_stored(machine, job)
    upgrade(machine)
    check_typo_is_reused(machine, job, gate)


def test_other_release_reuses_the_results_of_a_job_with_volumes(old_and_new, gate):
    leader, helper = old_and_new
    leader.begin("submit", *gate.options, leader.script(LONG_TYPO))
    # A replica reuses only the volumes on its own disk.
    until(lambda: sealed_tasks(helper.home), "the helper has a volume")
    gate.open()
    check_typo_is_reused(helper, last_job(leader), gate)


# ---- large files ----


@with_large_files
def test_both_releases_read_and_write_the_large_files_of_one_job(old_and_new, gate, diary):
    leader, helper = old_and_new
    options = *gate.options, *diary.options, *OLD_LEADS, "--output", "out"
    submit = leader.begin("submit", *options, *large_files.prepare(leader))
    for task, number in (("first", 2), ("second", 3)):
        until(
            lambda task=task: set(peers_of(diary, task)) == {leader.id, helper.id},
            f"both machines run tasks of the {task} map",
        )
        gate.open(number)
    large_files.check(submit.finish(), leader.folder / "out")
    assert peers_of(diary, "script")[0] == leader.id

    job = last_job(leader)
    assert Trait.OUTPUTS in leader.show(job)["needs"]
    large_files.check(helper("result", job, "-o", "out"), helper.folder / "out")


@with_large_files
@pytest.mark.parametrize("arguments", [(), ("--checkpoint",)], ids=["log", "checkpoint"])
def test_large_files_of_a_running_job_survive_a_rolling_upgrade(grid, old, gate, diary, arguments):
    submitter, *_ = machines = start(grid, old, old, old)
    can_come_back(machines)
    options = "-d", *gate.options, *diary.options
    done = submitter("submit", *options, *large_files.prepare(submitter), *arguments)
    assert done.status == 0, done.err
    job = done.out.strip()
    shutil.rmtree(submitter.folder / "inputs")
    until(lambda: len(set(peers_of(diary, "first"))) == 3, "each machine runs a task")
    gate.open(1)
    has_printed(submitter, job, "between the maps")
    assert Trait.OUTPUTS in submitter.show(job)["needs"]
    began = len(peers_of(diary, "first"))

    for machine in machines:
        upgrade(machine)
        see_each_other(machines)
    gate.open()
    large_files.check(submitter("result", job, "-o", "out"), submitter.folder / "out")
    assert len(peers_of(diary, "first")) == began, "a task of the first map ran again"


@with_large_files
def test_large_files_of_an_ended_job_are_downloaded_after_the_upgrade(grid, old, gate, diary):
    submitter, *_ = machines = start(grid, old, old, old)
    can_come_back(machines)
    gate.open()
    done = submitter("submit", "-d", *gate.options, *diary.options, *large_files.prepare(submitter))
    job = done.out.strip()
    for machine in machines:
        assert machine("wait", job).status == 0
    assert Trait.OUTPUTS in submitter.show(job)["needs"]

    # The submitter keeps no such files, and downloads them first from machines of 0.9.0.
    for number, upgraded in enumerate((machines[:1], machines[1:])):
        for machine in upgraded:
            upgrade(machine)
            see_each_other(machines)
        for machine in upgraded:
            done = machine("result", job, "-o", f"out{number}")
            large_files.check(done, machine.folder / f"out{number}")


# ---- commands ----

ARRAY = f"""#!/bin/bash
#SBATCH --job-name=sweep --array=1-6%2
#SBATCH --output=logs/%x_%A_%a.out
index=$SLURM_ARRAY_TASK_ID
echo "$index" >> "$DIARY"
if [ "$index" -gt 3 ]; then {WAIT}; fi
srun cat "in/$SLURM_ARRAY_TASK_ID.txt"
echo "$SLURM_ARRAY_JOB_ID $SLURM_ARRAY_TASK_COUNT" > "result$index.txt"
"""


def test_slurm_array_that_the_old_release_began_is_finished(grid, old, gate, diary):
    (machine,) = start(grid, old)
    texts = {index: f"input {index}\n" for index in range(1, 7)}
    (machine.folder / "in").mkdir()
    for index, text in texts.items():
        machine.script(text, f"in/{index}.txt")
    done = machine("submit", "-d", *gate.options, *diary.options, machine.script(ARRAY, "job.sh"))
    job = done.out.strip()
    has_printed(machine, job, texts[3])
    assert "command-options" in machine.show(job)["needs"]
    upgrade(machine)
    gate.open()

    runs(machine("result", "sweep", "-o", "out"), "".join(texts.values()))
    out = machine.folder / "out"
    array = (out / "result1.txt").read_text().split()[0]
    assert {
        str(path.relative_to(out)): path.read_text() for path in out.rglob("*") if path.is_file()
    } == {
        **{f"logs/sweep_{array}_{index}.out": text for index, text in texts.items()},
        **{f"result{index}.txt": f"{array} 6\n" for index in texts},
    }
    began = diary.path.read_text().split()
    assert [began.count(index) for index in "123"] == [1, 1, 1], "a finished index ran again"


ENVIRONMENT = "channels: [conda-forge, nodefaults]\ndependencies: [hyperfine]\nvariables: {A: set}"


@pytest.mark.full
def test_both_releases_install_a_jobs_conda_packages_and_it_survives_the_upgrade(
    old_and_new, gate, diary, tmp_path
):
    assert not shutil.which("hyperfine")
    leader, _ = old_and_new
    can_come_back(old_and_new)
    script = f"""command -v hyperfine >> "$DIARY"; {WAIT}; hyperfine -r 1 true >&2; echo $A $1"""
    options = "-d", *gate.options, *diary.options, "-r", leader.script(ENVIRONMENT, "conda.yml")
    words = *OLD_LEADS, "--array", "1-6", "--", "bash", "-ec", script, "_", "{}"
    done = leader("submit", *options, *words, XDG_CACHE_HOME=str(tmp_path / "cache"))
    assert done.status == 0, done.err
    job = done.out.strip()
    diary.path.touch()
    until(
        lambda: all(f"{each.home}/" in diary.path.read_text() for each in old_and_new),
        "each machine finds the program in its own home",
    )
    assert "conda" in leader.show(job)["needs"]
    for machine in old_and_new:
        if machine.python:
            upgrade(machine)
    see_each_other(old_and_new)
    gate.open()
    runs(leader("result", job), "".join(f"set {index}\n" for index in range(1, 7)))
