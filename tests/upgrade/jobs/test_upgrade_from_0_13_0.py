"""Resumable jobs keep their snapshots across 0.13.0 and today's code.

A machine with 0.13.0 restores only the listings that it can decode. As a job's leader, it deletes
each blob that it doesn't find in the program's record. Today's code must allow for both.

Peers of an earlier release run with all their clocks. Today's peers here run without theirs, so
they never replace a leader with 0.13.0.
"""

import itertools

import msgspec
import pytest

from grid.ipc import progress
from tests.e2e.grids import runs
from tests.e2e.lab.labs import queue
from tests.e2e.survival.jobs import see_each_other
from tests.program import until
from tests.upgrade.jobs.machines import last_job, start
from tests.upgrade.jobs.training import Training
from tests.upgrade.probes import messages
from tests.upgrade.releases import V0_13_0, Machine, probe

pytestmark = pytest.mark.slow


@pytest.fixture
def old(release):
    """The Python of 0.13.0."""
    return release(V0_13_0)


@pytest.fixture
def training(tmp_path):
    return Training(tmp_path / "control")


def test_earlier_release_finds_all_blobs_of_a_record(old):
    # No field of the sample has its default, so a new field that names blobs is noticed.
    record = messages.sample(msgspec.inspect.type_info(progress.Progress), itertools.count(1))
    blobs = {blob.hex(): size for blob, size in record.blobs().items()}
    assert blobs
    assert probe("program_blobs", old, progress.encode(record).hex()) == blobs


def test_earlier_release_gets_no_shell_or_stream_and_is_named(grid, old, monkeypatch):
    monkeypatch.delenv("VIRTUAL_ENV", raising=False)
    station, laptop = start(grid, old, None, same_owner=True)
    assert laptop("set", "--slots", "0").status == 0
    (laptop.folder / "waits.py").write_text(
        "import time; print('begun', flush=True); time.sleep(1000)"
    )
    job = queue(laptop, "waits.py")
    until(lambda: "begun" in laptop("logs", job).out, "the script begins")
    for words in ("shell", job, "--", "true"), ("forward", job, "0:80"):
        assert (
            f"{station.home.name} leads the job, and has a release before 0.14.0"
            in laptop(*words).error
        )
    shell = laptop.begin("shell", "--", "true")
    assert station.home.name in shell.lines_until("stderr", "update peergrid there")


@pytest.mark.parametrize(("at_stop", "step"), [("save", 2), ("tear", 1)])
def test_running_program_resumes_from_its_last_complete_save(grid, old, training, at_stop, step):
    (machine,) = start(grid, old)
    job = queue(machine, *training.words(machine.folder))
    training.save(1, machine.home, job)
    training.order("at-stop", at_stop)
    machine.stop()
    training.order("end")
    machine.python = None
    machine.start()
    runs(machine("result", job), f"ends at step {step}\n")
    assert ("found a torn save" in training.events) == (at_stop == "tear")


def test_program_moves_to_the_earlier_release_and_back(grid, old, training):
    today, earlier = start(grid, None, old, same_owner=True)
    assert earlier("pause").status == 0
    job = queue(today, *training.words(today.folder))
    training.save(1, today.home, job)
    training.order("at-stop", "save")
    for step, (source, target) in enumerate([(today, earlier), (earlier, today)], 2):
        assert source("pause").status == target("resume").status == 0
        training.reaches(f"found step {step}")
        assert any("./trainer.py" in process.arguments for process in target.processes())
    training.order("end")
    runs(today("result", job), "ends at step 3\n")
    assert "found a torn save" not in training.events


@pytest.fixture
def led_by_old(grid, old, training):
    """A leader with 0.13.0, the machine with today's code that runs its program, and the job.

    The program has saved twice, and each save is in a snapshot.
    """
    leader = Machine(grid, "peer0", old).start("--no-work")
    worker = Machine(grid, "peer1", None)
    worker.start(leader("invite", "--json", "--same-owner").json["invite"])
    see_each_other([leader, worker])
    # A job stays with its submitter for as long as a command follows it there.
    leader.begin("submit", *training.words(leader.folder))
    training.reaches("found step 0")
    until((leader.home / "last").exists, "the job's id is stored")
    job = last_job(leader)
    for step in (1, 2):
        training.save(step, leader.home, job)
    return leader, worker, job


def interrupt(worker, training, at_stop, order):
    """Stop the program in order, and let it start again with this `order`."""
    training.order("at-stop", at_stop)
    assert worker("pause").status == 0
    training.reaches("stopped")
    training.order(order)
    assert worker("resume").status == 0


def test_earlier_leader_keeps_the_complete_save_behind_a_torn_one(led_by_old, training):
    leader, worker, job = led_by_old
    interrupt(worker, training, "tear", "end")
    runs(leader("result", job), "ends at step 2\n")
    assert "found a torn save" in training.events
    assert leader.show(job)["leader"] == leader.id


def test_earlier_leader_keeps_the_newest_save_while_every_start_fails(led_by_old, training):
    leader, worker, job = led_by_old
    interrupt(worker, training, "save", "no-data")
    assert leader("wait", job).status == 1
    training.withdraw("no-data")
    training.order("end")
    runs(training.retry(leader, job), "ends at step 3\n")
    assert leader.show(job)["leader"] == leader.id
