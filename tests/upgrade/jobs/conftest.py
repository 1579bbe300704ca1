"""Fixtures for the tests with real peers of several releases."""

import pytest

from tests.e2e.gates import Gate
from tests.e2e.grids import Grid
from tests.e2e.survival.jobs import Diary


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
