"""A fake peer whose driver is the test's process."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from grid.api.settings.modules import MODULES
from tests.api.fake_peer import FakePeer, driving


@pytest.fixture
def peer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[FakePeer]:
    # Each submit checks the script's own modules for changes. Here those would be all the test
    # modules that pytest has collected, which would take milliseconds for each call.
    monkeypatch.setattr(MODULES, "_imported", {})
    monkeypatch.setattr(MODULES, "_last", (None, []))
    with driving(tmp_path / "peer") as fake:
        yield fake
