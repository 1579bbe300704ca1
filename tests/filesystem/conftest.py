"""Fixtures that provide a simulated group of peers on trio's mock clock."""

from __future__ import annotations

import time
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import trio

from tests.filesystem.world import World
from tests.simulations.virtual_time import shortcuts  # noqa: F401


@pytest.fixture
async def world(
    tmp_path: Path,
    nursery: trio.Nursery,
    autojump_clock: trio.abc.Clock,
    monkeypatch: pytest.MonkeyPatch,
    caplog,
) -> AsyncIterator[World]:
    monkeypatch.setattr(time, "clock_gettime", lambda which: autojump_clock.current_time())
    monkeypatch.setattr(time, "time", autojump_clock.current_time)
    yield World(tmp_path, nursery)
    assert "Traceback" not in caplog.text
