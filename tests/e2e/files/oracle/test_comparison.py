"""Tests that the oracle notices planted differences, and accepts only the right excuses."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.e2e.files.oracle import thresholds
from tests.e2e.files.oracle.comparison import judge, judge_whole_job
from tests.e2e.files.oracle.generator import generate
from tests.e2e.files.oracle.hazards import HOME_FILE
from tests.e2e.files.oracle.programs import Hazard, Program, Style
from tests.e2e.files.oracle.runs import Entry, Run
from tests.e2e.files.oracle.setups import SETUPS

OLD, NEW = Entry("file", b"old\n", 0o644, "1.000"), Entry("file", b"new\n", 0o644, "recent")
APPENDED, ROW = NEW._replace(content=b"old\nrow\n"), NEW._replace(content=b"row\n")
BEFORE = {"p7/removed": OLD, "x7/risky": OLD}
SERIAL = Run({"7.1": "one", "7.2": "two"}, BEFORE, {"p7/out": NEW, "x7/risky": APPENDED})
EXACT = replace(SERIAL, after=SERIAL.after | {"grid-0123abcd/previous/p7/removed": OLD})
SIBLING = Hazard("a sibling changes the file", ("x7/risky",), steps=("7.2",), is_race=True)
AT_HOME = Hazard(HOME_FILE, ("x7/risky",), files_may_differ=True, rows=("row",), may_fail=True)
WARNING = "grid: a task read 'x7/risky' while another changed it\n"
ADVICE = "grid: x7/risky was not sent: add --file x7/risky\n"


def verdict(hazard: Hazard | None = None, files: dict | None = None, **changes: object) -> str:
    """Judge a job that is exact but for `changes` and for `files`, in which None removes a file."""
    program = Program(7, Style("script", "light"), hazard=hazard, scratch=["p7/out"])
    for _ in SERIAL.observed:
        program.add(0, 0, "pass", is_shell=False)
    after = {path: entry for path, entry in (EXACT.after | (files or {})).items() if entry}
    job = replace(EXACT, after=after, **changes)
    if judge_whole_job([program], SERIAL, job):
        return "wrong"
    return judge(program, SERIAL, job).verdict


def test_documented_choices_are_exact() -> None:
    stderr = "grid: several tasks wrote 'p7/out' without seeing each other's versions\n"
    assert verdict() == verdict(stderr=stderr) == verdict(SIBLING) == "exact"


@pytest.mark.parametrize(
    "files",
    [
        {"p7/out": NEW._replace(content=b"\0\0\0\0")},
        {"p7/out": NEW._replace(mode=0o600)},
        {"p7/out": NEW._replace(time="1.000")},
        {"p7/out": NEW._replace(kind="link")},
        {"p7/out": None},
        {"p7/removed": OLD},
        {"grid-0123abcd/previous/p7/removed": None},
        {"grid-0123abcd/previous/p7/out": OLD},
        {"p7/more": NEW},
        {"stray": NEW},
        {"grid-versions/p7/out": NEW},
    ],
)
def test_any_other_file_at_home_is_wrong(files: dict) -> None:
    assert verdict(files=files) == "wrong"
    assert verdict(AT_HOME, files, stderr=ADVICE) == "wrong"


def test_other_observations_failures_and_warnings_are_wrong() -> None:
    assert verdict(observed={"7.1": "one", "7.2": "zwei"}) == "wrong"
    assert verdict(observed={"7.1": "one"}) == "wrong"
    assert verdict(status=1) == "wrong"
    assert verdict(stderr=WARNING) == "wrong"
    assert verdict(stderr="grid: something may be different\n") == "wrong"
    assert verdict(stderr="grid: several tasks wrote 'p7/removed'\n") == "wrong"


def test_warning_excuses_only_its_own_file_and_step() -> None:
    observed = {"7.1": "one", "7.2": "zwei"}
    assert verdict(SIBLING, observed=observed, stderr=WARNING) == "told"
    assert verdict(replace(SIBLING, is_race=False), observed=observed, stderr=WARNING) == "wrong"
    assert verdict(SIBLING, observed=observed) == "wrong"
    assert verdict(SIBLING, observed=observed, stderr=WARNING.replace("risky", "risky2")) == "wrong"
    assert verdict(SIBLING, observed={"7.1": "eins", "7.2": "two"}, stderr=WARNING) == "wrong"
    assert verdict(SIBLING, stderr=WARNING, status=1) == "wrong"


def test_no_message_excuses_lost_data() -> None:
    kept = {"x7/risky": OLD, "grid-3f9a12c4/x7/risky": ROW}
    unseen = replace(AT_HOME, is_unseen=True)
    assert verdict(unseen, kept, stderr=ADVICE) == "told"
    assert verdict(unseen, kept, stderr=WARNING) == "wrong"
    assert verdict(AT_HOME, kept, stderr=ADVICE) == "wrong"
    assert verdict(AT_HOME, {"x7/risky": OLD}, stderr=ADVICE) == "wrong"
    assert verdict(AT_HOME, {"x7/risky": OLD}, stderr=ADVICE, status=1) == "told"
    assert verdict(AT_HOME, {"x7/risky": ROW}, stderr=ADVICE) == "wrong"
    assert verdict(AT_HOME, {"x7/risky": ROW}, stderr=ADVICE, status=1) == "wrong"


def test_seed_gives_the_same_program_again() -> None:
    setup = SETUPS["listener"]
    assert generate(5, setup) == generate(5, setup) != generate(6, setup)


def test_threshold_is_rewritten_or_missed_loudly() -> None:
    source = "LIMIT: Final = (\n    1 << 20\n)\nHALF = LIMIT // 2\n"
    assert thresholds.rewritten(source, "LIMIT", 8, "limits") == "LIMIT = 8\nHALF = LIMIT // 2\n"
    with pytest.raises(LookupError, match="limits doesn't assign GONE"):
        thresholds.rewritten(source, "GONE", 8, "limits")
