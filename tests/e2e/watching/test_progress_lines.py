"""Tests that `Done.said` drops every line of progress, and no other line.

Progress lines appear only when a job is slow. If one of them escaped the filter, the tests that
compare stderr would pass on a fast machine and fail on a busy one.
"""

from __future__ import annotations

import itertools

import pytest

from cli.display.progress import Progress
from tests.e2e.grids import Done

OTHER_LINES = (
    "… 12 printed lines left out. To see all output of a task: grid logs 0123abcd --task 0:1\n"
    "job.py finished in 14s: 120 tasks on 4 machines\n"
)


@pytest.mark.parametrize("name", ["work", "<lambda>", "Model.fit"])
@pytest.mark.parametrize("step_s", [11, 4000])
def test_a_slow_job_says_the_same_as_a_fast_one(capsys, name, step_s):
    clock = itertools.count(step=step_s)
    progress = Progress(now=lambda: next(clock))
    progress.take(
        "waiting", {"text": "the job is being set up on peer3", "code": "starting", "for_s": step_s}
    )
    for done in (0, 500, 1999):
        stage = {"name": name, "total": 2000, "done": done, "failed": 1}
        progress.take("progress", {"stages": [stage | {"index": 0}], "peers": 3})
    printed = capsys.readouterr().err
    assert len(printed.splitlines()) == 4  # The reason, two bars and the summary.
    assert Done(0, "", printed + OTHER_LINES).said == OTHER_LINES
