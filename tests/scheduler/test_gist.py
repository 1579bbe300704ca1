"""Tests that one cause is shown once, however many machines it keeps from running a job."""

from grid.scheduler.waiting import gist
from grid.worker.processes.tools import CANT_BUILD


def failure(other: str, cause: str) -> str:
    return f"{CANT_BUILD}no member has a wheel ({other}: it has gone). The index was tried: {cause}"


def test_installations_that_fail_for_one_cause_have_one_gist():
    assert gist(failure("a", "503 for url (/x)")) == gist(failure("b and c", "503 for url (/y)"))


def test_other_differences_remain():
    assert gist(failure("a", "503")) != gist(failure("a", "Connection refused"))
    assert gist("it lacks a folder (/a)") != gist("it lacks a folder (/b)")
