"""Tests that a job's running time is shown apart from its time in the queue."""

from typing import Any

import pytest

from cli.commands.results import end_line
from cli.display.jobs import job_lines
from grid.ipc.answers.following import Ending
from grid.ipc.answers.jobs import Description, running_s
from grid.scheduler.summary import summary


def job(**fields: Any) -> Description:
    return Description(id="ab" * 32, name="a.py", submitted_s=100.0, **fields)


@pytest.mark.parametrize(
    ("times", "text"),
    [
        ({"started_s": 251.0, "ended_s": 255.0}, "4.0s (plus 2m 31s in the queue)"),
        ({"started_s": 101.0, "ended_s": 105.0}, "4.0s"),
        ({"started_s": 99.0, "ended_s": 98.0}, "0.0s"),
        ({"ended_s": 130.0}, "30s"),
    ],
    ids=["queued", "at once", "skewed clocks", "earlier release"],
)
def test_last_line_has_the_running_time(times: dict[str, float], text: str) -> None:
    line = end_line("a.py", Ending("finished", 0, None, None), job(state="finished", **times))
    assert "".join(span for span, _ in line) == f"a.py finished in {text}"


def test_only_a_started_job_has_a_running_time() -> None:
    assert running_s(summary(job(state="running", started_s=110.0)), 150.0) == 40
    assert running_s(job(state="pending"), 150.0) is None
    assert running_s(job(state="finished", started_s=110.0), 150.0) is None


def test_list_has_a_column_for_the_running_time() -> None:
    row = summary(job(state="finished", started_s=251.0, ended_s=255.0))
    assert "4.0s" in "".join(span for span, _ in job_lines([row], 120, 24)[1])
