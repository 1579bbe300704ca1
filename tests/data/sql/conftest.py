"""Runs queries' tasks in the test's own process, and splits even small stages into several
tasks.
"""

from __future__ import annotations

import functools
from collections.abc import Iterator
from pathlib import Path

import pytest

from grid.api.session import current
from grid.platform import capacity

CAPACITY = {name: functools.cache(getattr(capacity, name)) for name in ("cpus", "memory_bytes")}
"""Every task asks for these. Reading the kernel's files would take a tenth of a query's time."""


@pytest.fixture
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """The working folder, empty."""
    monkeypatch.setenv("GRID_IN_PROCESS", "1")
    monkeypatch.setenv("GRID_SQL_PARTITIONS", "4")
    for name, cached in CAPACITY.items():
        monkeypatch.setattr(capacity, name, cached)
    monkeypatch.chdir(tmp_path)
    yield tmp_path
    if (session := current.attached()) is not None:
        current.leave(session)
