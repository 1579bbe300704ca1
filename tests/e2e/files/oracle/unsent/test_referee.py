"""Tests that the oracle for unsent files accepts right outcomes, and rejects each wrong kind."""

from __future__ import annotations

import pytest

from tests.e2e.files.oracle.runs import Entry
from tests.e2e.files.oracle.unsent.referee import Run, judge

OLD, NEW, ZEROS, OTHER = (Entry("file", data, 0o644) for data in (b"old", b"1", b"\0\0\0", b"0"))
BEFORE = {"in": OLD, "out": OLD}
AFTER = BEFORE | {"out": NEW}
HOME = Run("@@ cat in\nold", BEFORE, AFTER)
NEEDS_IN = "error: the job needs in, which was not sent with it: add --file in"


def stopped(after: dict[str, Entry], stderr: str = NEEDS_IN, exported: bytes = b"") -> Run:
    return Run("", BEFORE, after, 1, stderr, exported)


@pytest.mark.parametrize(
    "job",
    [
        HOME,
        Run(HOME.out, BEFORE, AFTER | {"grid-0a1b2c3d/previous/out": OLD}),
        stopped(BEFORE),
        stopped(AFTER),
        stopped(BEFORE | {"grid-0a1b2c3d/unfinished/out": NEW}),
    ],
)
def test_result_at_home_or_failure_that_names_the_file_is_right(job: Run) -> None:
    assert judge({"in"}, HOME, job) == []


@pytest.mark.parametrize(
    ("job", "kind"),
    [
        (Run("@@ cat in\nfailed", BEFORE, AFTER), "other output with status 0"),
        (Run("", BEFORE, AFTER), "other output with status 0"),
        (Run(HOME.out, BEFORE, BEFORE), "other files with status 0"),
        (Run(HOME.out, BEFORE, AFTER | {"more": NEW}), "other files with status 0"),
        (stopped(BEFORE, "cat: in: No such file"), "a failure names no unsent file"),
        (
            stopped(BEFORE, NEEDS_IN.replace("needs in", "needs out")),
            "a failure names a file that is not needed",
        ),
        (stopped(BEFORE | {"out": OTHER}), "a failed job has changed a file"),
        (stopped({"out": OLD}), "a failed job has changed a file"),
        (stopped(BEFORE | {"grid-0a1b2c3d/unfinished/out": ZEROS}), "zeros were downloaded"),
        (stopped(BEFORE, exported=b"\0"), "zeros in a shared folder"),
    ],
)
def test_any_other_outcome_is_wrong(job: Run, kind: str) -> None:
    assert [fault.kind for fault in judge({"in"}, HOME, job)] == [kind]
