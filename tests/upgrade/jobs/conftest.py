"""Fixtures for the files of single releases. Each file defines `old`, its release's Python."""

import pytest

from tests.e2e.gates import Gate
from tests.e2e.grids import Grid
from tests.e2e.survival.jobs import Diary
from tests.upgrade.jobs.machines import start


@pytest.fixture
def grid(tmp_path):
    """An empty grid, none of whose peers may log a traceback."""
    with Grid(tmp_path) as grid:
        yield grid
        for log in tmp_path.glob("peer*.log"):
            assert "Traceback" not in log.read_text()


@pytest.fixture
def gate(tmp_path):
    return Gate(tmp_path / "gate")


@pytest.fixture
def diary(tmp_path):
    return Diary(tmp_path / "diary")


@pytest.fixture
def old_and_new(grid, old):
    """A machine with `old` that submits jobs, and one with today's code that helps it."""
    return start(grid, old, None, same_owner=True)


@pytest.fixture(params=["old-leads", "new-leads"])
def pair(request, grid, old):
    """A machine that submits jobs and one that helps it. One of the two runs `old`."""
    pythons = (old, None) if request.param == "old-leads" else (None, old)
    return start(grid, *pythons, same_owner=True)
