"""The advice names a script that ran alone, and stays silent about other jobs."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from cli.records import Advice
from cli.trace.advice import advice
from grid.protocol.reports import trace
from tests.cli.watching.made_traces import MadeJob, us

pytestmark = pytest.mark.slow


@pytest.fixture
def job() -> MadeJob:
    return MadeJob()


def said(job: MadeJob) -> Advice:
    found = advice(job.trace())
    assert found is not None
    return found


def test_serial_script(job):
    for _ in range(10):
        job.script(7)
        job.map([1] * 9)
    assert said(job).text == (
        "the script itself ran alone for 70 % of the time (1m 10s of 1m 40s). "
        "To spread that work too, move it into tasks"
    )


def test_plain_script_gets_no_advice(job):
    job.script(100)
    assert advice(job.trace()) is None


def test_serial_script_in_many_steps_is_found_in_a_coarsened_trace(job):
    for _ in range(1000):
        job.script(0.07)
        job.map([0.03] * 3)
    assert "70 %" in said(job).text


def test_script_that_waits_for_a_download_is_not_serial(job):
    job.script(20)
    job.span("a", trace.DOWNLOAD, 1, 19, size=45_000_000)
    job.map([1] * 6)
    assert advice(job.trace()) is None


# ---- healthy jobs ----


def nothing_recorded(job: MadeJob) -> None:
    job.lanes["a"].function("work")


def short_job(job: MadeJob) -> None:
    job.script(2)
    job.map([0.01] * 5 + [1])


def loop_of_small_maps(job: MadeJob) -> None:
    for _ in range(1500):
        job.span("b", trace.UPLOAD, job.now_s, job.now_s + 0.008, size=20_000, wait_us=us(0.1))
        job.script(0.005)
        job.map([0.001] * 2, "ab")


def wait_behind_another_job(job: MadeJob) -> None:
    job.script(6)
    job.now_s += 100
    job.map([0.1] * 30)


def replay_that_repeats_the_scripts_start(job: MadeJob) -> None:
    job.script(5)
    job.map([1] * 18)
    job.take_over("b", 3)
    job.script(5)
    job.map([1] * 8, "bc")


@pytest.mark.parametrize(
    "scenario",
    [
        nothing_recorded,
        short_job,
        loop_of_small_maps,
        wait_behind_another_job,
        replay_that_repeats_the_scripts_start,
    ],
)
def test_healthy_job_gets_no_advice(job, scenario: Callable[[MadeJob], None]):
    scenario(job)
    assert advice(job.trace()) is None
