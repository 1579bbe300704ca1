"""Tests the table of jobs in `grid top`."""

import time

import pytest

from cli.display.jobs import plain_jobs, recent_failures, where
from cli.display.text import table_of
from cli.top.job_rows import holds, job_columns, plain_cells
from grid.ipc.answers.jobs import Held, JobRow


def job(number, arguments, **fields):
    usual = {"name": "train.py", "state": "running", "owner_label": "ada", "submitted_s": 1.0}
    return JobRow(id=f"{number:08}" * 8, leader="", arguments=arguments, **usual | fields)


def texts(cells, width=0):
    return ["".join(text for text, _ in line).rstrip() for line in table_of(cells, width)]


def screen(*jobs):
    return [line.split() for line in texts(job_columns(jobs).cells(jobs, 80), 79)]


def test_a_sweep_shows_its_times_and_resources_in_80_columns():
    started_s = time.time() - 7_230
    held = Held(4, 0.5, 8 << 30)
    assert screen(
        job(1, "--data x --lr 1", started_s=started_s, held=held, machines=["attic"]),
        job(2, "--data x --lr 2", state="finished", started_s=100.0, ended_s=104.0, held=held),
        job(3, "--data x --lr 3", state="pending", phase="queued", started_s=started_s),
    ) == [
        ["job", "state", "time", "cores", "gpus", "memory", "where"],
        ["train.py", "…--lr", "1", "running", "2h", "00m", "4", "0.5", "8", "GiB", "attic"],
        ["train.py", "…--lr", "2", "done", "4s"],
        ["train.py", "…--lr", "3", "queued", "in", "the", "queue"],
    ]
    assert holds(job(1, "", held=held)) == "holds 4 cores, 0.5 GPUs and 8 GiB of memory"


@pytest.mark.parametrize("template", ["--config {long}/lr-{n}.yaml", "--config lr-{n}/{long}"])
def test_long_arguments_keep_the_part_that_differs(template):
    jobs = [job(n, template.format(n=n, long="experiments/" * 9)) for n in (1, 2)]
    _, first, second = map(" ".join, screen(*jobs))
    assert "lr-1" in first
    assert "lr-2" in second


def test_ids_and_owners_appear_where_they_tell_jobs_apart():
    titles, first, _ = screen(job(1, "--lr 1"), job(2, "--lr 1", owner_label="bob"))
    assert titles == ["job", "id", "state", "by", "where"]
    assert first == ["train.py", "--lr", "1", "00000001", "running", "ada"]


def test_long_arguments_pad_no_other_row_of_a_pipe():
    _, brief, long = texts([plain_cells(job(1, "a"), {}), plain_cells(job(2, "b" * 240), {})])
    assert len(long) - len(brief) == 239


def test_a_retried_job_names_its_retry():
    failed = job(1, "--lr 1", state="failed")
    jobs = [failed, job(2, "--lr 1", reuses=failed.id), job(3, "--lr 2", state="failed")]
    piped = ["".join(text for text, _ in line) for line in plain_jobs(jobs)]
    for _, first, _, third in piped, map(" ".join, screen(*jobs)):
        assert "retried as 00000002" in first
        assert "why: grid logs 00000003" in third


def test_a_remark_is_no_part_of_a_command():
    restarted = job(1, "", state="finished", files=2, remarks=["restarted"])
    assert where(restarted) == "(restarted) 2 files: grid result 00000001 -o train.py-00000001"


def test_only_recent_failures_without_a_retry_are_counted():
    new, retried = (job(n, "", state="failed", ended_s=time.time()) for n in (1, 2))
    old = job(3, "", state="failed", ended_s=2.0)
    assert recent_failures([new, retried, old, job(4, "", reuses=retried.id)]) == [new]


@pytest.mark.parametrize("width", range(120, 200, 10))
def test_no_extra_column_cuts_off_where_a_job_runs(width):
    running = {"started_s": time.time() - 9, "held": Held(4, 1), "machines": ["workstation-12"]}
    jobs = [job(n, f"--seed {n} --data " + str(n) * 30, gpus=1, **running) for n in (1, 2)]
    assert job_columns(jobs).cells(jobs, width)[0]["where"] == "workstation-12 (1 GPU per task)"


def test_a_job_has_time_to_save_before_it_is_said_to_have_no_snapshot():
    young, old = (
        job(1, "", started_s=time.time() - age_s, remarks=["no-snapshot"], machines=["attic"])
        for age_s in (5, 3600)
    )
    assert (where(young), where(old)) == ("attic", "attic (no snapshot)")


def test_an_interrupted_job_that_waits_for_a_machine_is_not_called_running():
    waiting = job(1, "", remarks=["restarted"], wait_reason="1 task is waiting for a free core")
    resumed = job(2, "--lr 2", remarks=["restarted"], machines=["attic"])
    _, first, second = screen(waiting, resumed)
    assert ("queued" in first, "running" in second) == (True, True)


def test_a_shell_that_is_open_on_no_machine_is_not_called_running():
    lost = job(1, "a", is_shell=True, wait_reason="the job is being stopped on lap")
    _, first, second = screen(lost, job(2, "b", is_shell=True, running_on=["attic"]))
    assert ("waiting" in first, "running" in second) == (True, True)
