"""Checks that the oracle's verdicts excuse only what its rules excuse."""

from __future__ import annotations

import pytest

from tests.e2e.scripts.oracle.comparison import judge
from tests.e2e.scripts.oracle.programs import Column, Program, Step
from tests.e2e.scripts.oracle.runs import Run
from tests.e2e.scripts.oracle.search import Result
from tests.e2e.scripts.oracle.tables import LOADED

STEPS = (
    Step("read", "", "7-0", (Column("keys", frozenset({"TOLL"})),)),
    Step("unrelated", "", "7-1", (Column("no table", frozenset()),)),
)
PROGRAM = Program(7, {}, STEPS, is_large=False)
RIGHT = "@7-0.0 [10]\n@7-1.0 [4]\n"
DIFFERENT = "@7-0.0 [1]\n@7-1.0 [4]\n"
SERIAL = Run(0, RIGHT, f"{LOADED} p7_data shard 1\n")
DOUBT = "grid: warning: tasks don't see the script's change to p7_data.TOLL"
LOST_UPDATE = "grid: f changes 'TOLL', and the script would not see the change"


@pytest.mark.parametrize(
    ("out", "err", "verdict"),
    [
        (RIGHT, SERIAL.err * 2, "right"),
        (RIGHT, DOUBT, "warned"),
        (RIGHT, DOUBT.replace("p7", "p70"), "right"),
        (RIGHT, f"{LOADED} p7_data shard 2\n{DOUBT}", "wrong"),
        (DIFFERENT, "", "wrong"),
        (DIFFERENT, DOUBT, "wrong"),
        (DIFFERENT, "job.py:3: UserWarning: p7_data.TOLL can't be sent", "wrong"),
        (DIFFERENT, DOUBT.replace("TOLL", "TOLLS"), "wrong"),
        (DIFFERENT, LOST_UPDATE, "wrong"),
        (DIFFERENT, "Traceback (most recent call last):\n    return TOLL[a]", "wrong"),
        ("@7-0 failed GridError: p7_data.TOLL can't be loaded\n@7-1.0 [4]", "", "told"),
        ("@7-0 failed NameError: name 'TOLL' is not defined\n@7-1.0 [4]", "", "wrong"),
        ("@7-0.0 [10]\n@7-1 failed GridError: p7_data.TOLL can't be loaded", DOUBT, "wrong"),
        ("", "", "wrong"),
    ],
)
def test_run_gets_its_verdict(out: str, err: str, verdict: str) -> None:
    assert judge(PROGRAM, SERIAL, Run(0, out, err)).verdict == verdict


def test_job_that_fails_after_the_right_output_is_wrong() -> None:
    assert judge(PROGRAM, SERIAL, Run(1, RIGHT, "")).verdict == "wrong"


def test_result_that_differs_is_told_only_by_a_failed_job() -> None:
    assert judge(PROGRAM, SERIAL, Run(1, DIFFERENT, DOUBT)).verdict == "told"


def test_failure_is_no_excuse_where_an_earlier_release_is_right() -> None:
    judgement = judge(PROGRAM, SERIAL, Run(1, DIFFERENT, DOUBT))
    assert Result(PROGRAM, "python", judgement, right_on="0.11.0").verdict == "regressed"
