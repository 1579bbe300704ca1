"""Tests how a name or a short id that the user types is resolved to a job."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

import pytest

from grid.ipc.answers.jobs import JobRow, Resolved
from grid.ipc.control_client import ControlError
from grid.peer.jobs.job_answers import LISTED_MAX
from grid.peer.jobs.job_list import JobList
from grid.peer.owners import Owners
from tests.security.test_odd_answers import job_list


@pytest.fixture
def jobs() -> JobList:
    rows = [
        ("2b2f2095", "old.py", 1.0),
        ("e9e2e509", "2b", 2.0),
        ("2b77aa00", "2b", 3.0),
        ("a1292e06", "job.py", 4.0),
    ]
    known = {
        id_: JobRow(id=id_, name=name, owner="ad", state="running", leader="", submitted_s=at_s)
        for id_, name, at_s in rows
    }
    part = SimpleNamespace(
        known=lambda also: known,
        contacts=list,
        archive=SimpleNamespace(matching=lambda *_: []),
        owner=b"\xad",
        owners=Owners(),
    )
    part.jobs = part
    parts = dict.fromkeys(JobList.__annotations__, part) | {"count_members": lambda: 1}
    return JobList(**cast(Any, parts))


@pytest.mark.parametrize(
    ("text", "found"),
    [("2b", "2b77aa00"), ("job.py", "a1292e06"), ("2b2", "2b2f2095"), ("E9", "e9e2e509")],
)
async def test_name_goes_before_the_start_of_an_id(jobs: JobList, text: str, found: str) -> None:
    assert await jobs.resolve(text) == Resolved(found)


async def test_name_means_a_colleagues_job_only_if_one_has_none(jobs: JobList) -> None:
    older, newer = (jobs.local.known(())[id_] for id_ in ("e9e2e509", "2b77aa00"))
    newer.owner, newer.owner_name = "b0", "bob@ws1"
    assert await jobs.resolve("2b") == Resolved("e9e2e509")
    older.owner = "b0"
    warning = (
        "you have no job of that name, and 2b (2b77aa00) is bob's. "
        "If you meant another job, look for it with: grid jobs"
    )
    assert await jobs.resolve("2b") == Resolved("2b77aa00", warning, is_own=False)


async def test_machine_that_is_cut_off_doubts_a_name_but_not_an_id(jobs: JobList) -> None:
    jobs.count_members = lambda: 2
    assert "too few machines answer" in (await jobs.resolve("2b")).warning
    assert await jobs.resolve("2b77aa00") == Resolved("2b77aa00")


async def test_start_of_two_ids_is_ambiguous(jobs: JobList) -> None:
    with pytest.raises(ControlError, match="may be"):
        await jobs.resolve("2")


@pytest.mark.slow
async def test_list_that_may_be_cut_is_used_but_does_not_count_as_whole() -> None:
    rows = [
        JobRow(id=f"{number:064x}", name="fit", state="finished", leader="", submitted_s=1.0)
        for number in range(LISTED_MAX)
    ]
    answered: list[Any] = []
    assert len(await job_list(rows, rows[:1]).rows(older=True, answered=answered)) == LISTED_MAX
    assert answered == [b"\x01"]
