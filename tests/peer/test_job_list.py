"""Tests how a name or a short id that the user types is resolved to a job."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

import pytest

from grid.ipc.answers.jobs import JobRow, Resolved
from grid.ipc.control_client import ControlError
from grid.peer.jobs.job_list import JobList
from grid.peer.owners import Owners


@pytest.fixture
def jobs() -> JobList:
    rows = [
        ("2b2f2095", "old.py", 1.0),
        ("e9e2e509", "2b", 2.0),
        ("2b77aa00", "2b", 3.0),
        ("a1292e06", "job.py", 4.0),
    ]
    known = {
        id_: JobRow(id=id_, name=name, state="running", leader="", submitted_s=at_s)
        for id_, name, at_s in rows
    }
    part = SimpleNamespace(
        known=lambda also: known,
        contacts=list,
        archived=SimpleNamespace(matching=lambda *_: []),
        owner=b"\xad",
        owners=Owners(),
    )
    return JobList(**cast(Any, dict.fromkeys(JobList.__annotations__, part)))


@pytest.mark.parametrize(
    ("text", "found"),
    [("2b", "2b77aa00"), ("job.py", "a1292e06"), ("2b2", "2b2f2095"), ("E9", "e9e2e509")],
)
async def test_name_goes_before_the_start_of_an_id(jobs: JobList, text: str, found: str) -> None:
    assert await jobs.resolve(text) == Resolved(found)


async def test_name_warns_only_if_a_colleagues_job_hides_ones_own(jobs: JobList) -> None:
    older, newer = (jobs.jobs.known(())[id_] for id_ in ("e9e2e509", "2b77aa00"))
    older.owner, newer.owner, newer.owner_name = "ad", "b0", "bob@ws1"
    warning = "the newest 2b is bob's. For your own, give its id: e9e2e509"
    assert await jobs.resolve("2b") == Resolved("2b77aa00", warning)
    older.owner, newer.owner = "b0", "ad"
    assert await jobs.resolve("2b") == Resolved("2b77aa00")


async def test_start_of_two_ids_is_ambiguous(jobs: JobList) -> None:
    with pytest.raises(ControlError, match="may be"):
        await jobs.resolve("2")
