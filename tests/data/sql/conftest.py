"""Runs queries' tasks in the test's own process, and splits even small stages into several
tasks.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from grid.api.session import current


@pytest.fixture
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """The working folder, empty."""
    monkeypatch.setenv("GRID_IN_PROCESS", "1")
    monkeypatch.setenv("GRID_SQL_PARTITIONS", "4")
    monkeypatch.chdir(tmp_path)
    yield tmp_path
    if (session := current.attached()) is not None:
        current.leave(session)
