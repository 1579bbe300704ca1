"""A fake peer whose driver is the test's process."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from grid.api.settings.modules import MODULES, Modules
from tests.api.fake_peer import FakePeer, driving


@pytest.fixture(autouse=True)
def no_earlier_modules(monkeypatch: pytest.MonkeyPatch) -> None:
    """Hide the test modules from the check for changes in a script's own modules.

    Each call would otherwise take milliseconds to scan them, and would depend on earlier tests.
    """
    monkeypatch.setattr(MODULES, "imported", Modules().imported)
    monkeypatch.setattr(MODULES, "_capture", None)
    monkeypatch.setattr("grid.api.settings.sources.SOURCES.versions", {})


@pytest.fixture
def peer(tmp_path: Path) -> Iterator[FakePeer]:
    with driving(tmp_path / "peer") as fake:
        yield fake
