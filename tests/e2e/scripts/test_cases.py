"""Tests that cases share a job, and that a case which spoils the job is the last one in it."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.e2e.cases import Case, run_job
from tests.e2e.grids import Done

pytestmark = pytest.mark.slow


def outcomes(folder: Path, *scripts: str) -> list[Done]:
    cases = [Case(f"test_{index}.py", text, "python", 1) for index, text in enumerate(scripts)]
    return list(run_job(cases, folder / "cases", None).values())


def test_a_case_has_its_own_variables_output_lines_and_status(tmp_path: Path) -> None:
    first, second = outcomes(
        tmp_path,
        "import grid\nleft = grid.submit(print, 'unread', end='')",
        "print('second')\nleft",
        "print('not begun')",
    )
    assert first == Done(0, "unread", "")
    assert (second.status, second.out) == (1, "second\n")
    assert 'test_1.py", line 2' in second.err
    assert "NameError" in second.err


def test_no_case_follows_one_that_has_changed_a_setting(tmp_path: Path) -> None:
    found = outcomes(tmp_path, "import os\nos.environ['LEFT'] = '1'", "print('not begun')")
    assert found == [Done(0, "", "")]
